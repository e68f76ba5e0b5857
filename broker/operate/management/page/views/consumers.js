// The list of all consumers.

import { h } from "../dom.js";
import { view } from "../api.js";
import { count } from "../format.js";
import { inVhost, session } from "../main.js";
import { pagedTable } from "../table.js";

/**
 * @typedef {object} Consumer
 * @property {string} consumer_tag
 * @property {{name: string, vhost: string}} queue
 * @property {{name: string, node: string, user: string, user_provided_name?: string}} channel_details
 * @property {boolean} ack_required
 * @property {number} prefetch_count
 * @property {boolean} exclusive
 * @property {string} activity_status
 */

/** @type {(consumer: Consumer, address: string, text: string) => unknown} */
const link = ({ channel_details: { node, name }, consumer_tag: tag }, address, text) =>
  h("a", { href: address, "data-key": JSON.stringify([node, name, tag]) }, text);

export function consumers() {
  /** @type {(import("../list.js").Column<Consumer> & {sort?: string, hidden?: boolean})[]} */
  const columns = [
    { name: "Queue", sort: "queue.name", class: "wrap", cell: (consumer) => link(consumer, view("queues", consumer.queue.vhost, consumer.queue.name), consumer.queue.name) },
    { name: "Virtual host", sort: "queue.vhost", hidden: Boolean(session.vhost) || session.vhosts.length < 2, cell: ({ queue }) => queue.vhost },
    { name: "Client and channel", sort: "channel_details.user_provided_name", class: "wrap", cell: (consumer) => {
      const { name, user_provided_name: client } = consumer.channel_details;
      return [link(consumer, view("channels", name), client || name), client && h("div.quiet", {}, h("small", {}, name))];
    } },
    { name: "Tag", sort: "consumer_tag", class: "wrap", cell: (consumer) => consumer.consumer_tag },
    { name: "User", sort: "channel_details.user", cell: (consumer) => consumer.channel_details.user },
    { name: "State", sort: "activity_status", cell: (consumer) => [consumer.activity_status.replace("_", " "), consumer.exclusive && ", exclusive"] },
    { name: "Acks", sort: "ack_required", cell: (consumer) => consumer.ack_required ? "manual" : "automatic" },
    { name: "Prefetch", sort: "prefetch_count", number: true, cell: (consumer) => count(consumer.prefetch_count) },
  ];
  return pagedTable({ caption: "Consumers", key: "consumers", hint: "Filter by queue, client, channel or tag", where: () => inVhost("consumers"), columns });
}
