// One message: its preview in a list and its details. Also the list of unacknowledged messages.

import { h, facts, tell } from "../dom.js";
import { get, refusal, view } from "../api.js";
import { bytes, count, counted, duration, oneLine, when } from "../format.js";
import { localTable } from "../list.js";

/**
 * @typedef {object} Message
 * @property {string} id
 * @property {string} state
 * @property {string} [stuck]
 * @property {number} age_ms
 * @property {number} [enqueued_at]
 * @property {number} [due_at]
 * @property {number} [offset]
 * @property {boolean} redelivered
 * @property {string} exchange
 * @property {string} routing_key
 * @property {{headers?: object}} properties
 * @property {string} payload
 * @property {"string" | "base64"} payload_encoding
 * @property {number} payload_bytes
 * @property {boolean} [truncated]
 * @property {string} [formatted]
 * @property {{queue: string, reason: string, count: number}} [death]
 * @property {Record<string, string | null>} [oslo]
 */
/** @typedef {Message & {unacked_ms: number, connection?: string, client?: string, user: string, consumer_tag: string | null}} Unacked */

const PREVIEW_CHARS = 160;
const UNACKED_MAX = 250;

/** @param {Message} message */
export function messageDetails(message) {
  const { oslo, death, formatted, payload } = message;
  const { headers, ...properties } = message.properties ?? {};
  const headerLines = Object.entries(headers ?? {}).map(([name, value]) => h("div", {}, oneLine({ [name]: value })));
  const lines = [
    ["Method", oslo?.method], ["Event type", oslo?.event_type], ["Request ID", oslo?.request_id], ["Reply queue", oslo?.reply_queue],
    ["Dead-lettered", death && `from ${death.queue}: ${death.reason}, ${counted(death.count, "time")}`],
    ["Stuck", message.stuck], ["Exchange", message.exchange || "(the default exchange)"], ["Routing key", message.routing_key],
    ["Enqueued", when(message.enqueued_at)], ["Due", when(message.due_at)], ["Offset", count(message.offset)],
    ["Redelivered", message.redelivered ? "yes" : "no"], ["Properties", oneLine(properties)], ["Headers", headerLines.length > 0 && headerLines],
    ["Size", [bytes(message.payload_bytes), message.payload_encoding === "base64" && ", shown in Base64", message.truncated && ", truncated here"]],
  ];
  const body = h("pre", { tabindex: "0", "aria-label": "Payload" }, formatted ?? payload);
  const raw = h("input", { type: "checkbox", onchange: () => tell(body, raw.checked ? payload : formatted) });
  return [facts(lines.filter(([, value]) => value)), body, formatted && h("label", {}, raw, " Show it as published")];
}

/**
 * The start of the body, or the name of its call.
 * @param {Message} message
 */
export function previewText(message) {
  const call = [message.oslo?.method ?? message.oslo?.event_type, message.oslo?.request_id].filter(Boolean).join(" ");
  const text = call || (message.payload_encoding === "base64" ? "(binary)" : message.payload?.trim());
  return text?.slice(0, PREVIEW_CHARS) || "(empty)";
}

/**
 * A line of the body, as a button that opens the details.
 * @param {Message} message
 */
export function preview(message) {
  function onclick() {
    const dialog = h("dialog.wide", { "aria-label": `Message ${message.id}`, onclose: () => dialog.remove() },
      h(".bar", {}, h("h2.grow", {}, `Message ${message.id}`), h("button", { type: "button", onclick: () => dialog.close() }, "Close")),
      messageDetails(message));
    document.getElementById("main")?.append(dialog);
    dialog.showModal();
  }
  return h("button.link", { type: "button", "data-key": `message-${message.id}`, onclick }, previewText(message));
}

/** @param {string} where The queue's path in the API. */
export function unackedPanel(where) {
  const note = h("p.warn.stale");
  const table = localTable("Unacknowledged messages", [
    { name: "Held for", number: true, cell: (/** @type {Unacked} */ it) => duration(it.unacked_ms) },
    { name: "Client", cell: (it) => it.connection && h("a", { href: view("connections", it.connection), "data-key": `holder-${it.id}` }, it.client || it.connection) },
    { name: "User", cell: (it) => it.user },
    { name: "Consumer", cell: (it) => it.connection && (it.consumer_tag ?? "basic.get") },
    { name: "Message", class: "rest", cell: preview },
  ]);
  async function refresh() {
    // A user without the read permission gets 401, which must not end the login.
    const { messages = [], total = 0, error = "" } = await get(`${where}/messages/unacked?limit=${UNACKED_MAX}&truncate=8000`).catch(refusal);
    tell(note, total > messages.length ? `These are the ${messages.length} longest held of ${count(total)}.` : error);
    table.element.hidden = Boolean(error);
    table.update(messages);
  }
  return { element: h("div", {}, note, table.element), refresh };
}
