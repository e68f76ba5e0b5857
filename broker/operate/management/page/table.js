// Tables. The broker pages, sorts and filters, so that ten thousand queues are as fast as ten.

import { h, fill, tell } from "./dom.js";
import { count } from "./format.js";
import { get } from "./api.js";

/**
 * A table of a list of the API.
 * columns: {name, title?, cell(item), number?, sort?: field, phone?: its place on a narrow screen}; one that is false is left out
 * named: its items have names to filter by; else there is nothing above the table while it has one page
 */
export function pagedTable({ caption, where, columns: given, key, pageSize = 100, query = {}, regex = true, named = true, tools = [], onItems = undefined }) {
  let columns;
  // The state is kept in the browser's history entry, so it survives Back and reload.
  const state = { page: 1, name: "", use_regex: false, sort: undefined, reverse: false, ...history.state?.[key] };
  const head = h("tr");
  const body = h("tbody");
  const text = h("caption");
  const previous = h("button", { type: "button", onclick: () => turn(-1) }, "Previous");
  const next = h("button", { type: "button", onclick: () => turn(1) }, "Next");
  const where_ = h("span.quiet", { "aria-live": "polite" });
  let typing;
  const filter = h("input", { type: "search", id: `filter-${key}`, class: "grow", "aria-label": "Filter by name", placeholder: "Filter by name", autocomplete: "off", value: state.name, oninput: (event) => {
    clearTimeout(typing);
    typing = setTimeout(() => { state.name = event.target.value; state.page = 1; refresh(); }, 250);
  } });
  const pattern = h("input", { type: "checkbox", id: `regex-${key}`, checked: state.use_regex, onchange: (event) => {
    state.use_regex = event.target.checked;
    state.page = 1;
    refresh();
  } });
  const bar = h(".bar", { hidden: !named },
    named && filter,
    named && regex && h(".field.inline", {}, pattern, h("label", { for: `regex-${key}` }, "Regular expression")),
    previous, next, where_, tools);
  const element = h("section", {}, bar,
    h(".scroll", {}, h("table", {}, text, h("thead", {}, head), body)));

  function headings() {
    columns = given.filter((column) => column && !column.hidden);
    fill(head, columns.map((column) => {
      const sorted = state.sort === column.sort && column.sort ? (state.reverse ? "descending" : "ascending") : undefined;
      const inner = column.sort
        ? h("button", { type: "button", "data-key": `sort-${column.sort}`, onclick: () => {
          state.reverse = state.sort === column.sort ? !state.reverse : false;
          state.sort = column.sort;
          refresh();
        } }, column.name)
        : column.name;
      return h(column.number ? "th.number" : "th", { scope: "col", "aria-sort": sorted, "data-phone": column.phone }, inner);
    }));
  }

  function turn(by) {
    state.page += by;
    refresh();
  }

  let asked = 0;
  const address = location.hash;
  async function refresh() {
    const mine = ++asked;
    // A table that was left may still refresh, and must not write into the next page's entry.
    if (location.hash === address) history.replaceState({ ...history.state, [key]: state }, "");
    const parameters = new URLSearchParams({ ...query, page: state.page, page_size: pageSize });
    if (state.name) {
      parameters.set("name", state.name);
      parameters.set("use_regex", state.use_regex);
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
      if (error.status === 400 && state.page > 1) { state.page = 1; return refresh(); }
      if (error.status === 400) { tell(where_, error.message); return undefined; }
      throw error;
    }
    // Somebody typed on meanwhile.
    if (mine !== asked) return undefined;
    const pages = Math.max(1, answer.page_count);
    bar.hidden = !named && pages === 1;
    fill(text, `${caption} – ${named ? `${count(answer.filtered_count)} of ` : ""}${count(answer.total_count)}`);
    tell(where_, `page ${answer.page} of ${pages}`);
    previous.disabled = answer.page <= 1;
    next.disabled = answer.page >= pages;
    onItems?.(answer.items);
    const rows = answer.items.map((item) => h("tr", {}, columns.map((column) =>
      h(column.number ? "td.number" : column.class ? `td.${column.class}` : "td", { "data-phone": column.phone }, column.cell(item)))));
    fill(body, rows.length ? rows : h("tr", {}, h("td.quiet", { colspan: columns.length }, "None.")));
    return answer;
  }
  return { element, refresh };
}

/** A table of what is there already. */
export function plainTable(caption, columns, items) {
  return h(".scroll", {}, h("table", {},
    caption && h("caption", {}, caption),
    h("thead", {}, h("tr", {}, columns.map((c) => h(c.number ? "th.number" : "th", { scope: "col" }, c.name)))),
    h("tbody", {}, items.length
      ? items.map((item) => h("tr", {}, columns.map((c) => h(c.number ? "td.number" : c.class ? `td.${c.class}` : "td", {}, c.cell(item)))))
      : h("tr", {}, h("td.quiet", { colspan: columns.length }, "None.")))));
}
