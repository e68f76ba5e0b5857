// The publishers, consumers and stored offsets of the stream protocol.

import { h, tell } from "../dom.js";
import { get, path, refusal, view } from "../api.js";
import { count, countOrUnknown } from "../format.js";
import { localTable } from "../list.js";

/**
 * @typedef {{queue: {name: string, vhost: string}, connection_details: {name: string, node: string}}} Endpoint
 * @typedef {Endpoint & {publisher_id: number, reference: string, published: number, confirmed: number, errored: number}} Publisher
 * @typedef {{subscription_id: number, properties: Record<string, string>, activity_status: string}} Subscription
 * @typedef {Endpoint & Subscription & {consumed: number, credits: number, offset: number, offset_lag: number | null}} Consumer
 * @typedef {{name: string, value: number, lag?: number}} Tracked
 */

/** @type {import("../list.js").Column<Endpoint>} */
const STREAM = { name: "Stream", class: "wrap", cell: ({ queue }) => h("a", { href: view("queues", queue.vhost, queue.name) }, queue.name) };

/** @type {import("../list.js").Column<Endpoint>} */
const CONNECTION = { name: "Connection", class: "wrap", cell: ({ connection_details: { name } }) => h("a", { href: view("connections", name) }, name) };

/** @param {string | undefined} name */
const orUnnamed = (name) => name || h("span.quiet", {}, "unnamed");

/** @type {import("../list.js").Column<Consumer>[]} */
const CONSUMER_COLUMNS = [
  { name: "Name", class: "wrap", cell: ({ properties }) => orUnnamed(properties.name) },
  { name: "State", cell: (consumer) => consumer.activity_status.replace("_", " ") },
  { name: "Offset", number: true, cell: (consumer) => count(consumer.offset) },
  { name: "Lag", number: true, cell: (consumer) => countOrUnknown(consumer.offset_lag) },
  { name: "Consumed", number: true, cell: (consumer) => count(consumer.consumed) },
  { name: "Credits", number: true, cell: (consumer) => count(consumer.credits) },
];

/** @type {import("../list.js").Column<Publisher>[]} */
const PUBLISHER_COLUMNS = [
  { name: "Name", class: "wrap", cell: (publisher) => orUnnamed(publisher.reference) },
  { name: "Published", number: true, cell: (publisher) => count(publisher.published) },
  { name: "Confirmed", number: true, cell: (publisher) => count(publisher.confirmed) },
  { name: "Refused", number: true, cell: (publisher) => count(publisher.errored) },
];

/** @type {import("../list.js").Column<Tracked>[]} */
const OFFSET_COLUMNS = [
  { name: "Name", class: "wrap", cell: ({ name }) => name },
  { name: "Offset", number: true, cell: ({ value }) => count(value) },
  { name: "Lag", number: true, cell: ({ lag }) => countOrUnknown(lag) },
];

/**
 * Tables that stay hidden until their first refresh.
 * @param {import("../list.js").Column<Endpoint>} first
 */
function clientTables(first) {
  const consumers = localTable("Stream consumers", [first, ...CONSUMER_COLUMNS]);
  const publishers = localTable("Stream publishers", [first, ...PUBLISHER_COLUMNS]);
  const element = h("div", { hidden: true }, consumers.element, publishers.element);
  /** @param {(kind: string) => string} pathOf The API's path for "consumers" or "publishers". */
  async function refresh(pathOf) {
    const lists = await Promise.all([get(pathOf("consumers")), get(pathOf("publishers"))]);
    consumers.update(lists[0]);
    publishers.update(lists[1]);
    element.hidden = false;
  }
  return { element, refresh };
}

/** @param {string} name The connection's name. */
export function connectionStreams(name) {
  const clients = clientTables(STREAM);
  /** @param {string} vhost */
  const refresh = (vhost) => clients.refresh((kind) => `stream/connections/${path(vhost, name)}/${kind}`);
  return { element: clients.element, refresh };
}

/**
 * @param {string} vhost
 * @param {string} stream
 */
export function streamClients(vhost, stream) {
  const clients = clientTables(CONNECTION);
  const stored = localTable("Stored offsets", OFFSET_COLUMNS);
  const note = h("p.warn.stale");
  clients.element.append(stored.element, note);
  async function refresh() {
    await clients.refresh((kind) => `stream/${kind}/${path(vhost)}?stream=${path(stream)}`);
    // A user without the read permission gets 401, which must not end the login.
    const { offsets = {}, lags = {}, error } = await get(`stream/${path(vhost, stream)}/tracking?type=offset&lags=true`)
      .catch(refusal);
    tell(note, error ? `The stored offsets are unknown. ${error}` : "");
    stored.element.hidden = Boolean(error);
    stored.update(Object.entries(offsets).map(([name, value]) => ({ name, value, lag: lags[name] })));
  }
  return { element: clients.element, refresh };
}
