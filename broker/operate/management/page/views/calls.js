// The view of calls: which service is slow, and what became of a call.

import { h, fill, attempt, sure, tell } from "../dom.js";
import { get, put, del, path, view } from "../api.js";
import { chart } from "../chart.js";
import { plainTable } from "../table.js";
import { searchField } from "../form.js";
import { count, counted, rate, when } from "../format.js";
import { administers, refresh as again, session } from "../main.js";

/**
 * @typedef {{connection: string, name: string}} Client
 * @typedef {{p50: number, p99: number}} Quantiles
 * @typedef {{timestamp: number, queue: string, method: string, message_id: string, request_id: ?string, outcome: string,
 *   explanation: string, wait_ms: ?number, service_ms: ?number, caller: Client}} Call
 * @typedef {"calls" | "replies" | "failures" | "unanswered" | "unknown" | "casts"} Counter
 * @typedef {Record<Counter, number> & {queue: string, method: string, wait_ms: ?Quantiles, service_ms: ?Quantiles, last_problem: ?Call}} Row
 * @typedef {{enabled: boolean, since: ?number, gaps: string[], unreadable: number, rows: Row[], recent: Call[],
 *   history: Record<string, ?number>[]}} Summary
 */

const ROWS_MAX = 100;
/** Without a chosen virtual host, the page looks among this many for one whose view is on. */
const VHOSTS_MAX = 50;
const UNANSWERED = ["not_routed", "expired_unread", "delivered_without_reply", "caller_gone"];

/** @param {?number} ms */
function time(ms) {
  if (ms === null) return "";
  return ms < 1000 ? `${Number(ms.toFixed(ms < 10 ? 1 : 0))} ms` : `${Number((ms / 1000).toFixed(1))} s`;
}

/**
 * @param {unknown} first
 * @param {?string} second
 */
function twoLines(first, second) {
  return [first, h("div.quiet", {}, h("small", {}, second))];
}

/** @param {?Quantiles} ms */
function quantiles(ms) {
  return ms && twoLines(time(ms.p50), `p99 ${time(ms.p99)}`);
}

/** @param {Call} call */
function explanation(call) {
  if (UNANSWERED.includes(call.outcome)) return h("span.bad", {}, call.explanation);
  return h(call.outcome === "failed" ? "span.warn" : "span", {}, call.explanation);
}

/**
 * @param {string} vhost
 * @param {Row} row
 */
function service(vhost, row) {
  // Casts may be listed under their exchange, and unrouted calls under their routing key.
  const isQueue = row.calls > 0 && row.last_problem?.outcome !== "not_routed" && row.queue !== "(other)";
  const link = { href: view("queues", vhost, row.queue), "data-key": `${row.queue} ${row.method}` };
  return twoLines(isQueue ? h("a", link, row.queue) : h("span", { "data-key": link["data-key"] }, row.queue), row.method);
}

/**
 * @param {string} name
 * @param {Counter} field
 * @param {string} emphasis The element of a count above zero.
 */
function counter(name, field, emphasis = "span") {
  return { name, number: true, cell: (/** @type {Row} */ row) => h(row[field] ? emphasis : "span.quiet", {}, count(row[field])) };
}

/**
 * @param {string} vhost
 * @returns {{name: string, number?: boolean, class?: string, cell: (row: Row) => unknown}[]}
 */
function rowColumns(vhost) {
  return [
    { name: "Queue and method", class: "wrap", cell: (row) => service(vhost, row) },
    counter("Calls", "calls"),
    counter("Replies", "replies"),
    counter("Failures", "failures", "b.warn"),
    counter("Unanswered", "unanswered", "b.bad"),
    counter("Unknown", "unknown"),
    counter("Casts", "casts"),
    { name: "In queue", number: true, cell: (row) => quantiles(row.wait_ms) },
    { name: "In service", number: true, cell: (row) => quantiles(row.service_ms) },
    { name: "Latest problem", class: "wrap", cell: ({ last_problem: call }) => call && twoLines(explanation(call), when(call.timestamp)) },
  ];
}

/** @type {{name: string, number?: boolean, class?: string, cell: (call: Call) => unknown}[]} */
const CALL_COLUMNS = [
  { name: "Time and caller", class: "wrap", cell: (call) => twoLines(when(call.timestamp), call.caller.name || call.caller.connection) },
  { name: "Queue and method", class: "wrap", cell: (call) => twoLines(call.queue, call.method) },
  { name: "What happened", class: "wrap", cell: explanation },
  { name: "In queue", number: true, cell: (call) => time(call.wait_ms) },
  { name: "In service", number: true, cell: (call) => time(call.service_ms) },
  { name: "Message id and request id", class: "wrap", cell: (call) => twoLines(h("span", { "data-key": `${call.timestamp} ${call.message_id}` }, call.message_id), call.request_id) },
];

/**
 * Returns null if the user has no access to the virtual host. That must not end the login.
 * @param {string} vhost
 * @param {Record<string, string>} query
 * @returns {Promise<?Summary>}
 */
function load(vhost, query) {
  return get(`calls/${path(vhost)}/summary?${new URLSearchParams(query)}`).catch((error) => {
    if (error.status === 401) return null;
    throw error;
  });
}

async function chooseVhost() {
  if (session.vhost) return session.vhost;
  for (const name of session.vhosts.slice(0, VHOSTS_MAX)) {
    if ((await load(name, { columns: "enabled" }).catch(() => null))?.enabled) return name;
  }
  return session.vhosts[0] ?? "/";
}

/**
 * @param {string} vhost
 * @param {?Summary} summary
 */
function describe(vhost, summary) {
  const others = !session.vhost && session.vhosts.length > 1 ? " Choose another virtual host at the top." : "";
  if (!summary) return `You have no access to the virtual host ${vhost}.${others}`;
  if (!summary.enabled) return `The view of calls is off for the virtual host ${vhost}. It pairs RPC requests with their replies.${others}`;
  const unreadable = summary.unreadable ? ` ${counted(summary.unreadable, "message")} could not be read.` : "";
  return `Virtual host ${vhost}, since ${when(summary.since)}.${unreadable}${others}`;
}

export function calls() {
  const chosen = chooseVhost();
  let [asked, isOn] = [0, false];
  const search = searchField("search-calls", "Message id, request id, queue or method", again);
  const toggle = h("button", { type: "button", hidden: true, onclick: async () => {
    const wasOn = isOn;
    if (wasOn && !(await sure(`Switch the view of calls in ${await chosen} off, and discard its data?`, "Switch off"))) return;
    await attempt(async () => (wasOn ? del : put)(`calls/${path(await chosen)}`));
    again();
  } });
  const [state, gaps] = [h("span.grow"), h("p.warn.stale", { role: "alert" })];
  const [rates, times] = [chart("Call rates", rate), chart("Longest times", time)];
  const [rows, recent] = [h("section"), h("section")];
  const content = h("div", { hidden: true },
    h(".charts", {}, rates.element, times.element),
    h(".bar", {}, search.element),
    rows, recent);

  /** @param {Summary} summary */
  function drawCharts({ history }) {
    /** @type {(name: string, field: string) => object} */
    const line = (name, field) => ({ name, points: history.filter((sample) => sample[field] !== null).map((sample) => [sample.timestamp, sample[field]]) });
    rates.update([line("Calls", "call_rate"), line("Unanswered", "unanswered_rate"), line("Failures", "failure_rate")]);
    times.update([line("In service", "longest_service_ms"), line("In queue", "longest_wait_ms")]);
  }

  async function refresh() {
    const [mine, wanted, vhost] = [++asked, search.input.value.trim(), await chosen];
    const [summary, lookup] = await Promise.all([load(vhost, {}), wanted ? load(vhost, { id: wanted, columns: "recent" }) : null]);
    if (mine !== asked) return;
    isOn = summary?.enabled ?? false;
    tell(state, describe(vhost, summary));
    tell(gaps, summary?.gaps.length ? `The view is incomplete. ${summary.gaps.join(" ")}` : "");
    tell(toggle, isOn ? "Switch off" : "Switch on");
    [toggle.hidden, content.hidden] = [!administers(), !isOn];
    if (!summary) return;
    drawCharts(summary);
    const matches = (/** @type {Row | Call} */ item) => item.queue.includes(wanted) || item.method.includes(wanted);
    const [found, matching] = [lookup?.recent ?? [], summary.rows.filter(matches)];
    const part = matching.length > ROWS_MAX ? `: ${ROWS_MAX} of ${count(matching.length)}` : "";
    rows.hidden = found.length > 0 && matching.length === 0;
    fill(rows, plainTable(`Services, worst first${part}. Times are medians`, rowColumns(vhost), matching.slice(0, ROWS_MAX)));
    if (found.length) fill(recent, plainTable("Calls with this id", CALL_COLUMNS, found));
    else fill(recent, plainTable("Recent unanswered, failed and slow calls", CALL_COLUMNS, summary.recent.filter(matches)));
  }
  return { element: h("div", {}, h(".bar", {}, state, toggle), gaps, content), refresh };
}
