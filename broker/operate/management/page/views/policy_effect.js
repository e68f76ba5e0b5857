// What setting or clearing a policy would do, from the broker's dry run.

import { h } from "../dom.js";
import { bytes, count, counted } from "../format.js";
import { plainTable } from "../table.js";

/**
 * @template T
 * @typedef {import("../list.js").Column<T>[]} Columns
 */
/**
 * The lists are bounded, and `totals` counts everything.
 * @typedef {object} Effect
 * @property {{name: string, policy_before: ?string, policy_after: ?string}[]} queues
 * @property {Effect["queues"]} [exchanges]
 * @property {string[]} [unknown_nodes] The names in `ha-params` that no member has.
 * @property {{queue: string, from: string[], to: string[], bytes: number, waits_for: ?string}[]} moves
 * @property {{name: string, bytes_needed: number, bytes_available?: number, reachable?: boolean}[]} nodes
 * @property {{queue: string, messages: number, bytes: number, reason: string, dead_lettered?: boolean, estimated?: boolean}[]} drops
 * @property {{queues: number, exchanges?: number, moves: number, dropped_messages: number, uncounted_queues?: number}} totals
 */

/** @param {?string} name */
const orNone = (name) => name ?? h("span.quiet", {}, "none");

/** @type {Columns<Effect["queues"][number]>} */
const QUEUES = [
  { name: "Queue", class: "wrap", cell: (queue) => queue.name },
  { name: "Policy now", cell: (queue) => orNone(queue.policy_before) },
  { name: "Policy afterwards", cell: (queue) => orNone(queue.policy_after) },
];
const EXCHANGES = [{ ...QUEUES[0], name: "Exchange" }, ...QUEUES.slice(1)];
/** @type {Columns<Effect["moves"][number]>} */
const MOVES = [
  { name: "Queue", class: "wrap", cell: (move) => move.queue },
  { name: "From", cell: (move) => move.from.join(", ") },
  { name: "To", cell: (move) => move.to.join(", ") },
  { name: "Size", number: true, cell: (move) => bytes(move.bytes) },
  { name: "Waits for", class: "wrap", cell: (move) => move.waits_for && h("span.warn", {}, move.waits_for) },
];
/** @type {Columns<Effect["nodes"][number]>} */
const NODES = [
  { name: "Node", cell: (node) => node.name },
  { name: "Needed", number: true, cell: (node) => h(node.bytes_needed > (node.bytes_available ?? Infinity) ? "b.bad" : "span", {}, bytes(node.bytes_needed)) },
  { name: "Available", number: true, cell: (node) => node.reachable === false ? h("span.warn", {}, "unreachable") : bytes(node.bytes_available) || "unknown" },
];
/** @type {Columns<Effect["drops"][number]>} */
const DROPS = [
  { name: "Queue", class: "wrap", cell: (drop) => drop.queue },
  { name: "Messages", number: true, cell: (drop) => `${drop.estimated ? "about " : ""}${count(drop.messages)}` },
  { name: "Size", number: true, cell: (drop) => bytes(drop.bytes) },
  { name: "Reason", class: "wrap", cell: (drop) => [drop.reason, drop.dead_lettered && " (dead-lettered)"] },
];

/** @type {(caption: string, columns: unknown[], rows: unknown[], total?: number) => unknown} */
function table(caption, columns, rows, total = rows.length) {
  const part = total > rows.length ? `: ${count(rows.length)} of ${count(total)}` : "";
  return rows.length > 0 && plainTable(caption + part, columns, rows);
}

/** @param {Effect} effect */
export const needsConsent = ({ totals, unknown_nodes: unknown }) =>
  totals.dropped_messages > 0 || totals.moves > 0 || Boolean(totals.uncounted_queues) || Boolean(unknown?.length);

/** @param {Effect} effect */
export function effectView({ queues, exchanges = [], unknown_nodes: unknown = [], moves, nodes, drops, totals }) {
  const affected = counted(totals.queues, "queue") + (totals.exchanges ? ` and ${counted(totals.exchanges, "exchange")}` : "");
  return h(".effect", {},
    h("p", {}, `This affects ${affected}, moves ${count(totals.moves)}, and `,
      h(totals.dropped_messages > 0 ? "b.bad" : "span", {}, `drops ${counted(totals.dropped_messages, "message")}`), "."),
    unknown.length > 0 && h("p.bad", {}, `The cluster has no node named ${unknown.join(", ")}. Check ha-params; other nodes would get the replicas.`),
    totals.uncounted_queues ? h("p.warn", {}, `These figures leave out ${counted(totals.uncounted_queues, "queue")} that could not be counted.`) : null,
    table("Dropped messages", DROPS, drops),
    table("Moves", MOVES, moves, totals.moves),
    totals.moves > 0 && table("Disk space for the moves", NODES, nodes),
    table("Affected queues", QUEUES, queues, totals.queues),
    table("Affected exchanges", EXCHANGES, exchanges, totals.exchanges));
}
