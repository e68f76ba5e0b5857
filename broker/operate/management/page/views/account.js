// A queue's message account: the messages that came in, that it holds, and why the others left.

import { facts, h } from "../dom.js";
import { plainTable } from "../table.js";
import { count } from "../format.js";

/**
 * @typedef {{received: number, inherited: number, waiting: number, handed_over: number, left: Record<string, number>}} Account
 */

/** The reasons that an existing queue can have. `unroutable` and `deleted` occur only in the totals. */
const REASONS = [
  ["acknowledged", "Acknowledged"], ["moved", "Moved"], ["expired", "Expired"], ["maxlen", "Over the length"],
  ["delivery_limit", "Over the delivery limit"], ["rejected", "Rejected"], ["duplicate", "Duplicate"], ["purged", "Purged"],
  ["damaged", "Damaged"],
];

/**
 * The account of a queue, or `false` if it is unknown.
 * @param {Account | undefined} account
 */
export function accountView(account) {
  if (account === undefined) return false;
  const { received, inherited, waiting, handed_over: handedOver, left } = account;
  const carried = inherited - handedOver;
  const lines = [["Received", count(received)]];
  if (carried > 0) lines.push(["From before a restart or failover", count(carried)]);
  lines.push(["Waiting or unacknowledged", count(waiting)], ["Left or refused", count(Object.values(left).reduce((sum, more) => sum + more, 0))]);
  if (carried < 0) lines.push(["Left under a leader that has stopped", count(-carried)]);
  const columns = REASONS.map(([reason, name]) => ({ name, number: true, cell: () => count(left[reason]) }));
  return h("div", {}, h("h2", {}, "Message account"), facts(lines), plainTable("Left or refused, by reason", columns, [account]));
}
