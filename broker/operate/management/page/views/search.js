// A queue's tab "Messages": the search, its results, and the summary of dead letters.

import { h, fill, tell } from "../dom.js";
import { options } from "../address.js";
import { post } from "../api.js";
import { viewState } from "../drafts.js";
import { bytes, count, counted, duration, when } from "../format.js";
import { parseCondition } from "../json.js";
import { PAGE_SIZE, localTable, selection } from "../list.js";
import { progress } from "../progress.js";
import { plainTable } from "../table.js";
import { actionsPanel } from "./actions.js";
import { preview } from "./message.js";

/** @typedef {import("./message.js").Message} Message */
/** @typedef {{origin: string | null, reason: string | null, messages: number, bytes: number, oldest_at: number}} Group */

/** @type {Record<string, number>} */
const UNITS_MS = { s: 1e3, m: 60e3, min: 60e3, h: 3600e3, d: 86400e3 };

/** @param {string} text */
function age(text) {
  const [, number, unit] = /^(\d+(?:\.\d+)?) *(s|m|min|h|d)$/.exec(text.trim()) ?? [];
  if (!unit) throw new Error(`"${text}" is not an age. Write it like 30s, 10m, 2h or 7d.`);
  return Math.round(Number(number) * UNITS_MS[unit]);
}

/** @type {[key: string, label: string, example: string, parse: (text: string) => unknown][]} */
const FILTERS = [
  ["body", "Body contains", "", String],
  ["routing_key", "Routing key", "compute.*", String],
  ["headers", "Header", "name=value", parseCondition],
  ["properties", "Property", "message_id=7", parseCondition],
  ["older_than_ms", "Older than", "10m", age],
  ["newer_than_ms", "Newer than", "2h", age],
  ["origin", "Died in queue", "", String],
  ["reason", "Death reason", "rejected", String],
  ["stuck", "Stuck for", "any", String],
];

/**
 * @param {string} where The queue's path in the API.
 * @param {string} queue Names the queue in a question.
 */
export function messagesPanel(where, queue) {
  const address = options("find");
  const inputs = Object.fromEntries(FILTERS.map(([key, , placeholder]) => [key, h("input", { id: `find-${key}`, placeholder, autocomplete: "off", value: address.get(key) })]));
  const readFilter = () => Object.fromEntries(FILTERS.filter(([key]) => inputs[key].value).map(([key, , , parse]) => [key, parse(inputs[key].value)]));
  /** The filter of the visible results. */
  let filter = {};
  /** @type {(string | null | undefined)[]} The cursor at which each page starts; `null` is the end. */
  let starts = [];
  let page = 0;
  const state = /** @type {{search?: [object, number, typeof starts], queueId?: number}} */ (viewState());
  if (state.search) [filter, page, starts] = state.search;

  const status = progress();
  const results = h("div");
  const position = h("span.quiet");
  const previous = h("button", { type: "button", disabled: true, onclick: () => search(page - 1) }, "Previous");
  const next = h("button", { type: "button", disabled: true, onclick: () => search(page + 1) }, "Next");
  const rows = selection((/** @type {Message} */ it) => it.id, (it) => `message ${it.id}`, (visible, ids) => {
    const hidden = ids.length > visible.length ? `, ${count(ids.length - visible.length)} of them not on this page` : "";
    const unselected = Object.keys(filter).length ? "all matches" : "all messages";
    actions.setScope(ids.length ? counted(ids.length, "selected message") + hidden : unselected);
    deselect.hidden = ids.length === 0;
  }, true);
  const deselect = h("button", { type: "button", hidden: true, onclick: () => rows.clear() }, "Clear the selection");
  const actions = actionsPanel(where, queue, target, () => { rows.clear(); summary.element.hidden = true; search(0); });
  const summary = localTable("Messages by origin and reason", [
    { name: "Died in", cell: (/** @type {Group} */ it) => it.origin === null ? "(not dead-lettered)" : h("button.link", { type: "button", onclick: () => narrow(it) }, it.origin) },
    { name: "Reason", cell: (it) => it.reason },
    { name: "Messages", number: true, cell: (it) => count(it.messages) },
    { name: "Size", number: true, cell: (it) => bytes(it.bytes) },
    { name: "Oldest", cell: (it) => when(it.oldest_at) },
  ]);
  summary.element.hidden = true;

  /** The messages for an action. */
  function target() {
    const ids = rows.keys();
    if (ids.length) return { filter: { ids }, queue_id: state.queueId };
    if (JSON.stringify(readFilter()) !== JSON.stringify(filter)) throw new Error("The filter has changed. Search first, to see what it matches.");
    return { filter, queue_id: state.queueId };
  }

  /** @param {Message[]} messages */
  function draw(messages) {
    rows.show(messages);
    /** @type {(import("../list.js").Column<Message> | false)[]} */
    const columns = [
      rows.column,
      { name: "ID", number: true, cell: (it) => it.id },
      { name: "Age", number: true, cell: (it) => duration(it.age_ms) },
      messages.some((it) => it.state !== "ready") && { name: "State", cell: (it) => it.due_at ? `due ${when(it.due_at)}` : it.state },
      { name: "Routing key", cell: (it) => it.routing_key },
      messages.some((it) => it.death) && { name: "Died in", cell: (it) => it.death && `${it.death.queue} (${it.death.reason})` },
      { name: "Size", number: true, cell: (it) => bytes(it.payload_bytes) },
      { name: "Message", class: "rest", cell: preview },
    ];
    fill(results, plainTable(`Messages, oldest first, as of ${new Date().toLocaleTimeString()}`, columns.filter(Boolean), messages));
    previous.disabled = page === 0;
    next.disabled = !starts[page + 1];
    tell(position, `page ${page + 1}`);
  }

  /** @param {number} wanted The page, from 0. */
  function search(wanted) {
    return status.run(async (task) => {
      const asked = wanted === 0 ? readFilter() : filter;
      if (wanted === 0) address.set(Object.fromEntries(FILTERS.map(([key]) => [key, inputs[key].value])));
      const found = [];
      let cursor = starts[wanted], scanned = 0, answer;
      do {
        answer = await post(`${where}/messages/search`, { filter: asked, cursor, limit: PAGE_SIZE - found.length, truncate: 200_000 });
        if (task.mustStop()) return "The search was cancelled.";
        found.push(...answer.messages);
        cursor = answer.cursor;
        scanned += answer.scanned;
        task.report(`Searched ${count(scanned)} of ${counted(answer.total, "message")}…`, scanned, answer.total);
      } while (cursor && found.length < PAGE_SIZE);
      [filter, page, starts] = [asked, wanted, [undefined, ...starts.slice(1, wanted + 1), cursor]];
      state.search = [filter, page, starts];
      // A queue that is declared again gives the same ids to other messages.
      if (state.queueId !== answer.queue_id) rows.clear();
      state.queueId = answer.queue_id;
      draw(found);
      return `Found ${cursor ? "at least " : ""}${count(page * PAGE_SIZE + found.length)} of ${counted(answer.total, "message")}.`;
    });
  }

  const summarise = () => status.run(async (task) => {
    /** @type {Map<string, Group>} */
    const groups = new Map();
    const request = { filter: readFilter(), cursor: undefined };
    let scanned = 0;
    do {
      const answer = await post(`${where}/messages/summary`, request);
      if (task.mustStop()) return "The summary was cancelled.";
      for (const part of answer.groups) {
        const key = JSON.stringify([part.origin, part.reason]);
        const sum = groups.get(key) ?? { messages: 0, bytes: 0, oldest_at: Infinity };
        groups.set(key, { ...part, messages: sum.messages + part.messages, bytes: sum.bytes + part.bytes, oldest_at: Math.min(sum.oldest_at, part.oldest_at) });
      }
      request.cursor = answer.cursor;
      scanned += answer.scanned;
      task.report(`Read ${count(scanned)} of ${counted(answer.total, "message")}…`, scanned, answer.total);
    } while (request.cursor);
    summary.update([...groups.values()].sort((a, b) => b.messages - a.messages));
    summary.element.hidden = false;
    return `Read ${counted(scanned, "message")}.`;
  });

  /** @param {Group} group */
  function narrow({ origin, reason }) {
    inputs.origin.value = origin?.replaceAll("*", "\\*");
    inputs.reason.value = reason;
    search(0);
  }

  const form = h("form.card", { "aria-label": "Search", onsubmit: (/** @type {Event} */ event) => { event.preventDefault(); search(0); } },
    h(".filters", {}, FILTERS.map(([key, label]) => h(".field", {}, h("label", { for: `find-${key}` }, label), inputs[key]))),
    h(".bar", {}, h("button.main", { type: "submit" }, "Search"), h("button", { type: "button", onclick: summarise }, "Summarise"),
      h(".grow", {}, status.element), deselect, previous, next, position));
  /** @type {number | null} The page to read at the next refresh. */
  let due = page;
  function refresh() {
    if (due !== null) search(due);
    due = null;
    return actions.refresh();
  }

  /** The queue's messages may have changed since the last search. */
  function invalidate() {
    due = 0;
    summary.element.hidden = true;
  }
  return { element: h("div", {}, form, summary.element, actions.element, h("section.dense", {}, results), actions.history), refresh, invalidate, setQueue: actions.setQueue };
}
