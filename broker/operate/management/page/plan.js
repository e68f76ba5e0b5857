// Shows the broker's plan of a request. The page computes no plan of its own.

import { h } from "./dom.js";
import { bytes, count } from "./format.js";
import { plainTable } from "./table.js";

/**
 * @template T
 * @typedef {import("./list.js").Column<T>[]} Columns
 */
/**
 * The lists are bounded, and `totals` counts everything.
 * @typedef {object} Plan
 * @property {string} plan The token that the confirmed request carries.
 * @property {{level: "mistake" | "harm" | "info", text: string}[]} summary
 * @property {string[]} kept
 * @property {{change: string, kind: string, vhost: ?string, name: string, detail: string}[]} effects
 * @property {number} effect_count
 * @property {{virtual_host: string, name: string, messages: ?number}[]} losses
 * @property {{vhost?: string, name: string, policy_before: ?string, policy_after: ?string}[]} queues
 * @property {Plan["queues"]} exchanges
 * @property {{vhost?: string, queue: string, from: string[], to: string[], bytes: ?number, waits_for: ?string}[]} moves
 * @property {{name: string, bytes_needed: number, bytes_available?: number, reachable?: boolean}[]} nodes
 * @property {{vhost?: string, queue: string, messages: number, bytes: number, reason: string, dead_lettered?: boolean, estimated?: boolean}[]} drops
 * @property {{queues: number, exchanges?: number}} totals
 */

/** @param {?string} name */
const orNone = (name) => name ?? h("span.quiet", {}, "none");

/** @type {(name: string, vhost?: ?string) => string} */
const placed = (name, vhost) => vhost ? `${name} in ${vhost}` : name;

/** @type {Columns<Plan["queues"][number]>} */
const QUEUES = [
  { name: "Queue", class: "wrap", cell: (queue) => placed(queue.name, queue.vhost) },
  { name: "Policy now", cell: (queue) => orNone(queue.policy_before) },
  { name: "Policy afterwards", cell: (queue) => orNone(queue.policy_after) },
];
const EXCHANGES = [{ ...QUEUES[0], name: "Exchange" }, ...QUEUES.slice(1)];
/** @type {Columns<Plan["moves"][number]>} */
const MOVES = [
  { name: "Queue", class: "wrap", cell: (move) => placed(move.queue, move.vhost) },
  { name: "From", cell: (move) => move.from.join(", ") },
  { name: "To", cell: (move) => move.to.join() === move.from.join() ? "the same nodes" : move.to.join(", ") },
  { name: "Size", number: true, cell: (move) => bytes(move.bytes) || "unknown" },
  { name: "Waits for", class: "wrap", cell: (move) => move.waits_for && h("span.warn", {}, move.waits_for) },
];
/** @type {Columns<Plan["nodes"][number]>} */
const NODES = [
  { name: "Node", cell: (node) => node.name },
  { name: "Needed", number: true, cell: (node) => h(node.bytes_needed > (node.bytes_available ?? Infinity) ? "b.bad" : "span", {}, bytes(node.bytes_needed)) },
  { name: "Available", number: true, cell: (node) => node.reachable === false ? h("span.warn", {}, "unreachable") : bytes(node.bytes_available) || "unknown" },
];
/** @type {Columns<Plan["drops"][number]>} */
const DROPS = [
  { name: "Queue", class: "wrap", cell: (drop) => placed(drop.queue, drop.vhost) },
  { name: "Messages", number: true, cell: (drop) => `${drop.estimated ? "about " : ""}${count(drop.messages)}` },
  { name: "Size", number: true, cell: (drop) => bytes(drop.bytes) },
  { name: "Reason", class: "wrap", cell: (drop) => [drop.reason, drop.dead_lettered && " (dead-lettered)"] },
];

/** @type {(caption: string, columns: unknown[], rows: unknown[], total?: number) => unknown} */
function table(caption, columns, rows, total = rows.length) {
  const part = total > rows.length ? `: ${count(rows.length)} of ${count(total)}` : "";
  return rows.length > 0 && plainTable(caption + part, columns, rows);
}

/** @param {Plan} plan */
export const isHarmful = ({ summary }) => summary.some(({ level }) => level !== "info");

/** @param {Plan} plan One line for each object, and for each queue that loses messages. */
function lines({ effects, effect_count: total, losses }) {
  const all = [
    ...losses.filter(({ messages }) => messages !== 0).map((loss) => `${placed(loss.name, loss.virtual_host)} loses ${count(loss.messages) || "an unknown number"}`),
    ...effects.map(({ change, kind, vhost, name, detail }) => `${change} ${kind} ${placed(name, vhost)}${detail && `: ${detail}`}`),
    ...total > effects.length ? [`and ${count(total - effects.length)} more`] : [],
  ];
  return all.length > 0 && h("pre", { tabindex: 0, "aria-label": "All changes" }, all.join("\n"));
}

/** @param {Plan} plan */
export function planView(plan) {
  const { summary, kept, queues, exchanges, moves, nodes, drops, totals } = plan;
  return h(".effect", {},
    summary.map(({ level, text }) => h("p", {}, level === "info" ? text : h("b.bad", {}, text))),
    kept.map((text) => h("p.warn", {}, text)),
    table("Dropped messages", DROPS, drops),
    table("Moves", MOVES, moves),
    table("Disk space for the moves", NODES, nodes),
    table("Affected queues", QUEUES, queues, totals.queues),
    table("Affected exchanges", EXCHANGES, exchanges, totals.exchanges),
    lines(plan));
}
