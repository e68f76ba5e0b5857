// The deduplication keys of a queue, or those that the queues behind an exchange keep for it.

import { h } from "../dom.js";
import { view } from "../api.js";
import { plainTable } from "../table.js";
import { count } from "../format.js";

/**
 * @typedef {{queue: string, by: string, exchange: string | null, keys: number, duplicates: number, evicted: number}} KeySet
 */

/**
 * The table of an object's sets of keys, or `false` if it has none.
 * @param {{vhost: string, deduplication?: KeySet[]}} object
 */
export function deduplicationTable({ vhost, deduplication }) {
  /** @type {(kind: string, name: string, set: KeySet) => unknown} */
  const link = (kind, name, set) => h("a", { href: view(kind, vhost, name), "data-key": JSON.stringify([kind, set.queue, set.by, set.exchange]) }, name);
  /** @type {{name: string, number?: boolean, cell: (set: KeySet) => unknown}[]} */
  const columns = [
    { name: "Queue", cell: (set) => link("queues", set.queue, set) },
    { name: "By", cell: (set) => set.exchange === null ? set.by : ["exchange ", link("exchanges", set.exchange, set)] },
    { name: "Keys", number: true, cell: (set) => count(set.keys) },
    { name: "Duplicates", number: true, cell: (set) => count(set.duplicates) },
    { name: "Evicted early", number: true, cell: (set) => count(set.evicted) },
  ];
  return deduplication !== undefined && plainTable("Deduplication", columns, deduplication);
}
