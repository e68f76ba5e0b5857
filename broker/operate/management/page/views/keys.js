// The blocked and the largest message keys of a queue.

import { h, fill, tell } from "../dom.js";
import { get, refusal, view } from "../api.js";
import { count, counted, duration, when } from "../format.js";
import { plainTable } from "../table.js";

/**
 * @typedef {{node: string, connection?: string, client?: string, consumer_tag?: string}} Holder
 * @typedef {object} Key
 * @property {string | null} key
 * @property {number} messages_ready
 * @property {number} messages_unsettled
 * @property {number} messages_delayed
 * @property {number} requeues
 * @property {boolean} blocked
 * @property {boolean} rate_limited
 * @property {number | null} held_ms
 * @property {number | null} held_since
 * @property {Holder[]} holders
 */

/** @param {Key} key */
function state(key) {
  if (key.messages_delayed) return h("span.warn", {}, "retrying");
  if (key.blocked) return "blocked";
  return key.rate_limited ? "rate-limited" : "running";
}

/** @type {(caption: string, keys: Key[]) => unknown} */
function keyTable(caption, keys) {
  /** @param {Key} key */
  const holders = (key) => key.holders.map((it, at) => h("div", {}, it.consumer_tag && `${it.consumer_tag} on `,
    it.connection && [h("a", { href: view("connections", it.connection), "data-key": `${caption}/${at}/${key.key}` }, it.client || it.connection), " on "], it.node));
  /** @type {{name: string, number?: boolean, class?: string, cell: (key: Key) => unknown}[]} */
  const columns = [
    { name: "Key", class: "wrap", cell: (it) => it.key ?? h("em.quiet", {}, "without a key") },
    { name: "State", cell: state },
    { name: "Ready", number: true, cell: (it) => count(it.messages_ready) },
    { name: "Unsettled", number: true, cell: (it) => count(it.messages_unsettled) },
    { name: "Requeues", number: true, cell: (it) => count(it.requeues) },
    { name: "Held since", cell: (it) => it.held_ms !== null && `${when(it.held_since)} (${duration(it.held_ms)})` },
    { name: "Held by", class: "wrap", cell: holders },
  ];
  return h("section", {}, plainTable(caption, columns, keys));
}

/** @param {string} where The queue's path in the API. */
export function keysPanel(where) {
  const [summary, note, tables] = [h("p"), h("p.warn.stale"), h("div")];
  async function refresh() {
    // A user without the read permission gets 401, which must not end the login.
    const listing = await get(`${where}/keys`).catch(refusal);
    const { message_key: source, messages_unindexed: unindexed } = listing;
    tell(summary, source
      ? `${counted(listing.keys, "key")} by ${source}, of which ${count(listing.blocked_keys)} blocked.`
      : listing.error ?? "The queue has no message-key. Set one by policy for order or fairness by key.");
    tell(note, unindexed ? `${listing.index_full ? "The index is full" : "The queue is indexing"}. Messages not indexed yet: ${count(unindexed)}.` : "");
    fill(tables, source && [keyTable("Longest blocked keys", listing.blocked), keyTable("Largest keys", listing.largest)]);
  }
  return { element: h("div", {}, summary, note, tables), refresh };
}
