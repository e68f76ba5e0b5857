// How long a queue's messages waited, and the connections and users that publish most to it.

import { h, facts, fill } from "../dom.js";
import { get, view } from "../api.js";
import { count, duration, rate } from "../format.js";
import { plainTable } from "../table.js";

/**
 * @typedef {{up_to_ms: number | null, count: number}} Bucket
 * @typedef {{count: number, sum_ms: number, p50_ms: number, p99_ms: number, max_ms: number, buckets: Bucket[]}} Waits
 * @typedef {{user: string, messages: number, rate: number}} Publishes
 * @typedef {Publishes & {name: string, client: string | null, node: string, open: boolean}} Connection
 */

/** @param {number} ms */
function time(ms) {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  return ms < 60_000 ? `${Math.ceil(ms / 100) / 10} s` : duration(ms).replace(/ 0 \w+$/, "");
}

/** @type {import("../list.js").Column<Publishes>[]} */
const USER_COLUMNS = [
  { name: "User", class: "wrap", cell: (publisher) => publisher.user },
  { name: "Recent rate", number: true, cell: (publisher) => rate(publisher.rate) },
  { name: "Messages", number: true, cell: (publisher) => count(publisher.messages) },
];

/** @type {import("../list.js").Column<Connection>[]} */
const CONNECTION_COLUMNS = [
  { name: "Client", class: "wrap", cell: ({ client }) => client ?? h("span.quiet", {}, "unnamed") },
  { name: "Connection", class: "wrap", cell: ({ name, open }) => open ? h("a", { href: view("connections", name) }, name) : `${name} (closed)` },
  { name: "Node", cell: ({ node }) => node },
  ...USER_COLUMNS,
];

/** @param {number} share */
function bar(share) {
  const filled = h("i");
  filled.style.width = `${100 * share}%`;
  return h("span.meter", { role: "img", "aria-label": `${Math.round(100 * share)} %` }, filled);
}

/** @param {Waits | null} waits */
function histogram(waits) {
  if (!waits) return h("p.warn", {}, "Unknown, because the queue's leader has not reported.");
  if (!waits.count) return h("p.quiet", {}, "No wait has been measured. Redeliveries and streams do not count.");
  /** @type {import("../list.js").Column<Bucket>[]} */
  const columns = [
    { name: "Wait", cell: (bucket) => bucket.up_to_ms === null ? "longer" : `up to ${time(bucket.up_to_ms)}` },
    { name: "Messages", number: true, cell: (bucket) => count(bucket.count) },
    { name: "Share", cell: (bucket) => bar(bucket.count / waits.count) },
  ];
  const used = waits.buckets.map((bucket) => bucket.count > 0).lastIndexOf(true) + 1;
  return [
    facts([["Mean", time(waits.sum_ms / waits.count)], ["50 % within", time(waits.p50_ms)], ["99 % within", time(waits.p99_ms)], ["Longest", time(waits.max_ms)]]),
    plainTable("From publish to first delivery, since the queue's leader took over", columns, waits.buckets.slice(0, used)),
  ];
}

/** @param {string} where The queue's path in the API. */
export function activityPanel(where) {
  const element = h("div");
  async function refresh() {
    const { wait, connections, users, missing_nodes: missing } = await get(`${where}/activity`);
    fill(element,
      missing.length > 0 && h("p.warn", {}, `Incomplete: no report from ${missing.join(", ")}.`),
      h(".charts", {},
        h("section", {}, h("h2", {}, "Wait in the queue"), histogram(wait)),
        h("section", {}, h("h2", {}, "Users that publish most"), plainTable(null, USER_COLUMNS, users))),
      h("section", {}, h("h2", {}, "Connections that publish most"), plainTable(null, CONNECTION_COLUMNS, connections)));
  }
  return { element, refresh };
}
