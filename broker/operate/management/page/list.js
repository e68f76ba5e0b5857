// Parts of lists that the browser handles itself: paging, and the selection of rows.

import { h, fill, tell } from "./dom.js";
import { options } from "./address.js";
import { viewState } from "./drafts.js";
import { count, hasWords } from "./format.js";
import { plainTable } from "./table.js";

export const PAGE_SIZE = 25;

/**
 * @template T
 * @typedef {{name: string | HTMLElement, number?: boolean, class?: string, cell: (item: T) => unknown}} Column
 */

/**
 * A table with pages and a filter, for a list that the API returns whole.
 * @template T
 * @param {string} caption
 * @param {Column<T>[]} columns
 */
export function localTable(caption, columns) {
  /** @type {T[]} */
  let items = [];
  const address = options(caption);
  let page = Math.max(1, Number.parseInt(address.get("page") ?? "") || 1);
  const filter = h("input.grow", { type: "search", placeholder: "Filter", "aria-label": `Filter ${caption.toLowerCase()}`, value: address.get("filter"), oninput: () => turn(1) });
  const previous = h("button", { type: "button", onclick: () => turn(page - 1) }, "Previous");
  const next = h("button", { type: "button", onclick: () => turn(page + 1) }, "Next");
  const position = h("span.quiet");
  const bar = h(".bar", { hidden: true }, filter, previous, next, position);
  const table = h("div");

  /** @param {number} wanted */
  function draw(wanted) {
    const text = filter.value.trim();
    /** @param {T} item */
    const shownText = (item) => h("div", {}, columns.map((column) => [column.cell(item), " "])).textContent;
    const matches = items.filter((item) => !text || hasWords(shownText(item), text));
    const pages = Math.max(1, Math.ceil(matches.length / PAGE_SIZE));
    page = Math.min(wanted, pages);
    bar.hidden = !text && pages === 1;
    previous.disabled = page === 1;
    next.disabled = page === pages;
    tell(position, `page ${page} of ${pages}`);
    fill(table, plainTable(`${caption} – ${count(matches.length)}`, columns, matches.slice((page - 1) * PAGE_SIZE, page * PAGE_SIZE)));
  }

  /** @param {number} wanted */
  function turn(wanted) {
    draw(wanted);
    address.set({ filter: filter.value, page: page > 1 && page });
  }

  /** @param {T[]} all */
  function update(all) {
    items = all;
    draw(page);
  }
  return { element: h("section.dense", {}, bar, table), update };
}

let selections = 0;

/**
 * A column of checkboxes.
 * @template T
 * @param {(item: T) => string} keyOf
 * @param {(item: T) => string} nameOf
 * @param {(selected: T[], keys: string[]) => void} changed Gets the visible selected rows, and the keys of all.
 * @param {boolean} [keepsHidden] Rows stay selected on other pages. Otherwise an action never reaches a hidden one.
 */
export function selection(keyOf, nameOf, changed, keepsHidden = false) {
  const id = ++selections;
  const state = viewState();
  /** @type {Map<string, T>} */
  let rows = new Map();
  let chosen = new Set(/** @type {string[] | undefined} */ (state.selected));
  const selected = () => [...rows].filter(([key]) => chosen.has(key)).map(([, item]) => item);

  function tick() {
    const visible = selected().length;
    for (const box of /** @type {NodeListOf<HTMLInputElement>} */ (document.querySelectorAll(`[data-selection="${id}"]`))) {
      const key = box.dataset.row;
      box.checked = key === undefined ? visible > 0 && visible === rows.size : chosen.has(key);
      box.indeterminate = key === undefined && visible > 0 && !box.checked;
    }
  }

  /** @param {string[]} keys */
  function choose(keys) {
    state.selected = keys;
    chosen = new Set(keys);
    // The caller may be about to draw the boxes.
    queueMicrotask(tick);
    changed(selected(), keys);
  }

  /** @type {(label: string, key?: string) => HTMLElement} Without a key, the box is for all rows. */
  const box = (label, key) => h("input", {
    type: "checkbox", "aria-label": label, "data-selection": id, "data-row": key, "data-key": `select-${key ?? "all"}`,
    onchange: (/** @type {{target: HTMLInputElement}} */ { target }) =>
      choose([...new Set([...chosen, ...rows.keys()])].filter((row) => (key === undefined ? rows.has(row) : row === key) ? target.checked : chosen.has(row))),
  });

  /** @param {T[]} items The rows that are about to be drawn. */
  function show(items) {
    rows = new Map(items.map((item) => [keyOf(item), item]));
    choose([...chosen].filter((key) => keepsHidden || rows.has(key)));
  }

  /** @type {Column<T>} */
  const column = {
    get name() { return box("Select all on this page"); },
    class: "pick",
    cell: (item) => box(`Select ${nameOf(item)}`, keyOf(item)),
  };
  return { column, show, selected, keys: () => [...chosen], clear: () => choose([]) };
}
