// The audit trail, newest first.

import { h, fill } from "../dom.js";
import { get } from "../api.js";
import { plainTable } from "../table.js";
import { searchField } from "../form.js";
import { when } from "../format.js";
import { refresh as again, session } from "../main.js";

/** @typedef {Record<string, string>} Entry */

const SHOWN_MAX = 200;

/**
 * @param {string | Node} first
 * @param {string} second
 */
function twoLines(first, second) {
  return [first, h("div.quiet", {}, h("small", {}, second))];
}

/** @type {{name: string, cell: (entry: Entry) => unknown}[]} */
const COLUMNS = [
  { name: "Time and node", cell: (it) => twoLines(h("time", { datetime: it.time, "data-key": `${it.time} ${it.node}` }, when(Date.parse(it.time))), it.node) },
  { name: "User", cell: (it) => twoLines(it.user, `${it.via}, ${it.source}`) },
  { name: "Action", cell: (it) => it.action },
  { name: "Virtual host", cell: (it) => it.vhost },
  { name: "Object", cell: (it) => twoLines(it.object, it.details) },
  { name: "Result", cell: (it) => twoLines(h(it.result === "ok" ? "span.good" : "span.bad", {}, it.result), it.reason) },
];

export function events() {
  const list = h("div.events");
  let asked = 0;
  const search = searchField("search-events", "Search", again);

  async function refresh() {
    const mine = ++asked;
    const query = new URLSearchParams({ limit: String(SHOWN_MAX), search: search.input.value });
    if (session.vhost) query.set("vhost", session.vhost);
    /** @type {Entry[]} */
    const entries = await get(`events?${query}`);
    if (mine !== asked) return;
    const caption = entries.length < SHOWN_MAX ? "Administrative events, newest first" : `The newest ${SHOWN_MAX} administrative events. Search to find older ones`;
    fill(list, plainTable(caption, COLUMNS, entries.reverse()));
  }
  const bar = h(".bar", {}, search.element);
  return { element: h("section", {}, bar, list), refresh };
}
