// The form that publishes a message.

import { someOf } from "../action.js";
import { path, post } from "../api.js";
import { warning } from "../dom.js";
import { form } from "../form.js";
import { isTable } from "../json.js";
import { refresh } from "../main.js";

/** The API ignores any other property. */
const PROPERTIES = [
  "content_type", "content_encoding", "priority", "correlation_id", "reply_to", "expiration", "message_id", "timestamp", "type", "user_id", "app_id", "cluster_id",
];
const OWN_FIELDS = new Map([["headers", "Headers"], ["delivery_mode", "Delivery mode"]]);

/** @param {string} name */
const letters = (name) => name.toLowerCase().replace(/[^a-z]/g, "");

/**
 * The properties as texts, which the API also takes for numbers.
 * @param {Record<string, unknown>} typed
 */
function checked(typed) {
  return Object.fromEntries(Object.entries(typed).filter(([, value]) => value !== null).map(([name, value]) => {
    if (PROPERTIES.includes(name)) return [name, isTable(value) || Array.isArray(value) ? value : String(value)];
    const meant = [...PROPERTIES, ...OWN_FIELDS.keys()].find((known) => letters(known) === letters(name)) ?? "";
    let advice = meant ? `Write ${meant}.` : `Put it into Headers, or use one of ${PROPERTIES.join(", ")}.`;
    if (OWN_FIELDS.has(meant)) advice = `Use the field ${OWN_FIELDS.get(meant)}.`;
    throw new Error(`Nothing was published, because Properties cannot have “${name}”. ${advice}`);
  }));
}

/** @param {{queue: string, certain: boolean}[]} duplicates */
function duplicateNotice(duplicates) {
  const queues = someOf([...new Set(duplicates.map(({ queue }) => queue))]);
  return duplicates.every(({ certain }) => certain)
    ? `The message is a duplicate, and was not stored in ${queues}.`
    : `Published, but a duplicate was dropped in ${queues} at the same moment. It may be this message.`;
}

/**
 * @param {string} vhost
 * @param {string} exchange
 * @param {string} [key] The initial routing key.
 */
export function publishForm(vhost, exchange, key) {
  return form({
    title: "Publish a message", verb: "Publish",
    fields: [
      { name: "routing_key", label: "Routing key", value: key ?? "" },
      { name: "delivery_mode", label: "Delivery mode", type: "select", options: [["1", "transient"], ["2", "persistent"]], value: "2" },
      { name: "headers", label: "Headers", type: "json", hint: 'JSON, or one key = value per line. 7 is a number, and "7" is a text.' },
      { name: "properties", label: "Properties", type: "json", hasOnlyTexts: true, hint: "content_type = text/plain, reply_to = …; one per line" },
      { name: "payload", label: "Payload", type: "textarea" },
    ],
    submit: async (/** @type {import("../edit.js").Values} */ { routing_key, delivery_mode, headers, properties, payload }) => {
      const { routed, duplicates = [] } = await post(`exchanges/${path(vhost, exchange || "amq.default")}/publish?report=true`, {
        routing_key, payload, payload_encoding: "string",
        properties: { ...checked(properties), delivery_mode: Number(delivery_mode), headers: Object.keys(headers).length ? headers : undefined },
      });
      refresh();
      if (duplicates.length > 0) return warning(duplicateNotice(duplicates));
      return routed ? "Published." : warning("The message was routed to no queue, and is lost.");
    },
  });
}
