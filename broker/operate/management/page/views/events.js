// The audit trail, newest first.

import { h, fill } from "../dom.js";
import { get } from "../api.js";
import { plainTable } from "../table.js";
import { searchField } from "../form.js";
import { visible, when } from "../format.js";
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
    const { vhost } = session;
    // Users and nodes belong to no virtual host.
    const filters = vhost ? [`&vhost=${encodeURIComponent(vhost)}`, "&vhost="] : [""];
    /** @type {Entry[][]} */
    const lists = await Promise.all(filters.map((filter) => get(`events?${query}${filter}`)));
    if (mine !== asked) return;
    const entries = lists.flat().sort((first, second) => Date.parse(first.time) - Date.parse(second.time)).slice(-SHOWN_MAX);
    const caption = entries.length < SHOWN_MAX ? "Administrative events, newest first" : `The newest ${SHOWN_MAX} administrative events. Search to find older ones`;
    const scope = Boolean(vhost) && `The events of other virtual hosts than ${visible(vhost)} are left out. Choose “all” at the top to see them.`;
    fill(list, scope && h("p.quiet", {}, scope), plainTable(caption, COLUMNS, entries.reverse()));
  }
  const bar = h(".bar", {}, search.element);
  return { element: h("section", {}, bar, list), refresh };
}
