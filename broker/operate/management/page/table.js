// Tables. The broker pages, sorts and filters, so that ten thousand queues are as fast as ten.

import { h, fill, tell } from "./dom.js";
import { count, visible } from "./format.js";
import { get } from "./api.js";
import { options } from "./address.js";
import { refresh as again } from "./main.js";

/**
 * A table of a list of the API.
 * columns: {name, title?, cell(item), number?, sort?: field, phone?: its place on a narrow screen}; one that is false is left out
 * below: returns the content of a further row that follows an item's own, if it has one
 * named: its items have names to filter by; else there is nothing above the table while it has one page
 */
export function pagedTable({ caption, where, columns: given, key, pageSize = 100, query = {}, regex = true, named = true, hint = "Filter by name", tools = [], onItems = undefined, below = undefined }) {
  let columns;
  const address = options(named ? undefined : key);
  const state = {
    page: Math.max(1, Number.parseInt(address.get("page")) || 1), name: address.get("name") ?? "", use_regex: address.get("regex") === "true",
    sort: address.get("sort"), reverse: address.get("reverse") === "true",
  };
  function choose(changes) {
    Object.assign(state, changes);
    address.set({ name: state.name, regex: state.use_regex, sort: state.sort, reverse: state.reverse, page: state.page > 1 && state.page });
  }
  function change(changes) {
    choose(changes);
    again();
  }
  const head = h("tr");
  const body = h("tbody");
  const text = h("caption");
  const previous = h("button", { type: "button", onclick: () => change({ page: Math.max(1, state.page - 1) }) }, "Previous");
  const next = h("button", { type: "button", onclick: () => change({ page: state.page + 1 }) }, "Next");
  const where_ = h("span.quiet", { "aria-live": "polite" });
  const pager = h(".pager", {}, previous, next, where_);
  let typing;
  const filter = h("input", { type: "search", id: `filter-${key}`, class: "grow", "aria-label": hint, placeholder: hint, autocomplete: "off", value: state.name, oninput: (event) => {
    clearTimeout(typing);
    choose({ name: event.target.value, page: 1 });
    typing = setTimeout(again, 250);
  } });
  const pattern = h("input", { type: "checkbox", id: `regex-${key}`, checked: state.use_regex, onchange: (event) => change({ use_regex: event.target.checked, page: 1 }) });
  const bar = h(".bar", { hidden: !named },
    named && filter,
    named && regex && h(".field.inline", {}, pattern, h("label", { for: `regex-${key}` }, "Regular expression")),
    pager, tools);
  const box = h(".scroll", {}, h("table.stacked", {}, text, h("thead", {}, head), body));
  const element = h("section", {}, bar, box);

  /** Names stay on one line, unless the table would scroll sideways then. */
  function fit() {
    const position = scrollY;
    box.classList.remove("tight");
    box.classList.toggle("tight", box.scrollWidth > box.clientWidth);
    if (scrollY !== position) scrollTo(scrollX, position);
  }

  function headings() {
    columns = given.filter((column) => column && !column.hidden);
    fill(head, columns.map((column) => {
      const sorted = state.sort === column.sort && column.sort ? (state.reverse ? "descending" : "ascending") : undefined;
      const inner = column.sort
        ? h("button", { type: "button", "data-key": `sort-${column.sort}`, onclick: () => change({ sort: column.sort, reverse: state.sort === column.sort && !state.reverse }) }, column.name)
        : column.name;
      return h(column.number ? "th.number" : "th", { scope: "col", "aria-sort": sorted, "data-phone": column.phone }, inner);
    }));
  }

  let asked = 0;
  async function refresh() {
    const mine = ++asked;
    const parameters = new URLSearchParams({ ...query, page: state.page, page_size: pageSize });
    if (state.name && state.use_regex) {
      parameters.set("name", state.name);
      parameters.set("use_regex", true);
    } else if (state.name) {
      parameters.set("words", state.name);
    }
    if (state.sort) {
      parameters.set("sort", state.sort);
      parameters.set("sort_reverse", state.reverse);
    }
    headings();
    let answer;
    try {
      answer = await get(`${typeof where === "function" ? where() : where}?${parameters}`);
    } catch (error) {
      // The last page went away, or the pattern is half written.
      if (error.status === 400 && state.page > 1) { choose({ page: 1 }); return refresh(); }
      const reason = state.use_regex && error.message.includes("Pagination") ? `“${state.name}” is not a valid regular expression.` : error.message;
      if (error.status === 400) { tell(where_, ""); onItems?.([]); fill(text, h("span.bad", { role: "alert" }, reason)); fill(body); return undefined; }
      throw error;
    }
    // Somebody typed on meanwhile.
    if (mine !== asked) return undefined;
    const pages = Math.max(1, answer.page_count);
    pager.classList.toggle("single", pages === 1);
    bar.hidden = !named && pages === 1;
    fill(text, `${caption} – ${named ? `${count(answer.filtered_count)} of ` : ""}${count(answer.total_count)}`);
    tell(where_, `page ${answer.page} of ${pages}`);
    previous.disabled = answer.page <= 1;
    next.disabled = answer.page >= pages;
    onItems?.(answer.items);
    const further = (content) => content && h("tr.further", {}, h("td", { colspan: columns.length }, content));
    const rows = answer.items.map((item) => [h("tr", {}, columns.map((column) => cell(column, item))), further(below?.(item))]);
    fill(body, rows.length ? rows : h("tr", {}, h("td.quiet", { colspan: columns.length }, "None.")));
    fit();
    return answer;
  }
  return { element, refresh };
}

/** A narrow screen shows a row of a `stacked` table as a card, with the column's name above each value. */
function cell(column, item) {
  const { name } = column;
  const attributes = { "data-label": typeof name === "string" && name, "data-phone": column.phone };
  const content = column.cell(item);
  const element = h(column.number ? "td.number" : column.class ? `td.${column.class}` : "td", attributes, content);
  // Objects and virtual hosts are named by links, or by the texts of these columns.
  const isName = typeof content === "string" && /^(Name|Vhost|Virtual host|User)$/.test(name);
  for (const named of isName ? [element] : element.querySelectorAll("a")) {
    if (named.childElementCount === 0) tell(named, visible(named.textContent));
  }
  return element;
}

/**
 * A table of what is there already.
 * @param {(item: any) => unknown} [below] Returns a further row that follows an item's own.
 * @param {unknown} [empty] The text of a table without items.
 */
export function plainTable(caption, columns, items, below, empty = "None.") {
  return h(".scroll", { "data-key": columns.map((c) => c.name).join() }, h(columns.length > 3 || columns.some((c) => c.class === "wrap") ? "table.stacked" : "table", {},
    caption && h("caption", {}, caption),
    h("thead", {}, h("tr", {}, columns.map((c) => h(c.number ? "th.number" : "th", { scope: "col" }, c.name)))),
    h("tbody", {}, items.length
      ? items.map((item) => [h("tr", {}, columns.map((c) => cell(c, item))), below?.(item)])
      : h("tr", {}, h("td.quiet", { colspan: columns.length }, empty)))));
}
