// A node's recent log, newest first.

import { h, fill } from "../dom.js";
import { options } from "../address.js";
import { get, path, view } from "../api.js";
import { when } from "../format.js";
import { searchField } from "../form.js";
import { refresh as again, seeNodes, session } from "../main.js";
import { plainTable } from "../table.js";

/** @typedef {{number: number, time: string, level: string, message: string}} Line */

const SHOWN_MAX = 500;
const LEVELS = [["", "all"], ["warning", "warnings and errors"], ["error", "errors"]];
/** @type {Record<string, string>} */
const COLOURS = { error: "span.bad", warning: "span.warn" };

/** @type {import("../list.js").Column<Line>[]} */
const COLUMNS = [
  { name: "Time", class: "name", cell: (line) => h("time", { datetime: line.time, title: line.time, "data-key": `${line.number} ${line.time}` }, when(Date.parse(line.time))) },
  { name: "Level", class: "name", cell: (line) => h(COLOURS[line.level] ?? "span.quiet", {}, line.level) },
  { name: "Message", class: "wrap", cell: (line) => h("code", {}, line.message) },
];

/** @param {string} [name] The node; by default the one that serves the page. */
export function log(name) {
  const node = name ?? session.node;
  // A shared address must mean the same node on every node's page.
  if (!name) history.replaceState(history.state, "", location.hash.replace(/^[^?]*/, () => view("logs", node)));
  const where = `nodes/${path(node)}/log`;
  const chosen = options();
  const search = searchField("search-log", "Filter lines", again);
  const level = h("select", { id: "log-level", onchange: () => {
    chosen.set({ level: level.value });
    again();
  } }, LEVELS.map(([value, title]) => h("option", { value, selected: value === chosen.get("level") }, title)));
  const nodes = h("nav.tabs", { "aria-label": "Nodes" });
  const list = h("div.log");
  let asked = 0;

  async function listNodes() {
    /** @type {{name: string}[]} */
    const all = await get("nodes");
    seeNodes(all);
    const filter = /\?.*/s.exec(location.hash)?.[0] ?? "";
    fill(nodes, all.map((other) => h("a", { href: view("logs", other.name) + filter, "data-key": other.name, "aria-current": other.name === node && "page" }, other.name)));
  }

  async function listLines() {
    const mine = ++asked;
    const query = new URLSearchParams({ limit: String(SHOWN_MAX), search: search.input.value, level: level.value || "debug" });
    /** @type {Line[]} */
    const lines = await get(`${where}?${query}`);
    if (mine !== asked) return;
    const caption = lines.length < SHOWN_MAX ? "Recent lines, newest first" : `The newest ${SHOWN_MAX} lines. Filter to find older ones`;
    fill(list, plainTable(caption, COLUMNS, lines.reverse()));
  }

  const bar = h(".bar", {}, search.element, h(".field", {}, h("label", { for: "log-level" }, "Level"), level));
  return { element: h("div", {}, nodes, h("section", {}, bar, list)), refresh: () => Promise.all([listNodes(), listLines()]), seesNodes: true };
}
