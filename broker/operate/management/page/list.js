// Parts of lists that the browser handles itself: paging, and the selection of rows.

import { h, fill, tell } from "./dom.js";
import { count } from "./format.js";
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
  let page = 1;
  const filter = h("input.grow", { type: "search", placeholder: "Filter", "aria-label": `Filter ${caption.toLowerCase()}`, oninput: () => draw(1) });
  const previous = h("button", { type: "button", onclick: () => draw(page - 1) }, "Previous");
  const next = h("button", { type: "button", onclick: () => draw(page + 1) }, "Next");
  const position = h("span.quiet");
  const bar = h(".bar", { hidden: true }, filter, previous, next, position);
  const table = h("div");

  /** @param {number} wanted */
  function draw(wanted) {
    const text = filter.value.toLowerCase();
    const matches = items.filter((item) => !text || JSON.stringify(item).toLowerCase().includes(text));
    const pages = Math.max(1, Math.ceil(matches.length / PAGE_SIZE));
    page = Math.min(wanted, pages);
    bar.hidden = !text && pages === 1;
    previous.disabled = page === 1;
    next.disabled = page === pages;
    tell(position, `page ${page} of ${pages}`);
    fill(table, plainTable(`${caption} – ${count(matches.length)}`, columns, matches.slice((page - 1) * PAGE_SIZE, page * PAGE_SIZE)));
  }

  /** @param {T[]} all */
  function update(all) {
    items = all;
    draw(page);
  }
  return { element: h("section.dense", {}, bar, table), update };
}

/**
 * A column of checkboxes. Only visible rows stay selected, so an action never reaches a hidden one.
 * @template T
 * @param {(item: T) => string} keyOf
 * @param {(item: T) => string} nameOf
 * @param {(selected: T[]) => void} changed
 */
export function selection(keyOf, nameOf, changed) {
  /** @type {Map<string, {item: T, box: HTMLInputElement}>} */
  let rows = new Map();
  const selected = () => [...rows.values()].filter((row) => row.box.checked).map((row) => row.item);
  const all = h("input", { type: "checkbox", "aria-label": "Select all on this page", "data-key": "select-all", onchange: () => setAll(all.checked) });

  function onchange() {
    const items = selected();
    all.checked = items.length > 0 && items.length === rows.size;
    all.indeterminate = items.length > 0 && !all.checked;
    changed(items);
  }

  /** @param {boolean} checked */
  function setAll(checked) {
    for (const row of rows.values()) row.box.checked = checked;
    onchange();
  }

  /** @param {T[]} items The rows that are about to be drawn. */
  function show(items) {
    rows = new Map(items.map((item) => {
      const key = keyOf(item);
      const box = rows.get(key)?.box ?? h("input", { type: "checkbox", "aria-label": `Select ${nameOf(item)}`, "data-key": `select-${key}`, onchange });
      return [key, { item, box }];
    }));
    onchange();
  }

  /** @type {Column<T>} */
  const column = { name: all, class: "pick", cell: (item) => rows.get(keyOf(item))?.box };
  return { column, show, selected, clear: () => setAll(false) };
}
