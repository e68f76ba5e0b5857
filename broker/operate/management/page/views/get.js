// The form that peeks at a queue's messages, or takes them from its head.

import { question } from "../action.js";
import { get, post } from "../api.js";
import { h, sure } from "../dom.js";
import { form } from "../form.js";
import { count, counted } from "../format.js";
import { refresh } from "../main.js";
import { messageDetails, previewText } from "./message.js";

/** @typedef {import("./message.js").Message} Message */
/** @typedef {import("../edit.js").Values} Values */

const PREVIEWS_MAX = 5;
const MODES = [
  ["peek", "Peek: change nothing"], ["ack_requeue_true", "Requeue as redelivered"], ["ack_requeue_false", "Acknowledge and remove"],
  ["reject_requeue_true", "Reject and requeue"], ["reject_requeue_false", "Reject: dead-letter or drop"],
];

/** @type {(queue: Values, key: string) => unknown} */
export const settingOf = (queue, key) => queue.arguments?.[`x-${key}`] ?? queue.effective_policy_definition?.[key];

/**
 * What a mode other than a peek does to the messages, or nothing if they all stay.
 * @type {(mode: string, queue: Values) => string | undefined}
 */
function harmOf(mode, queue) {
  if (mode === "ack_requeue_false") return "They are deleted, and shown here once.";
  const exchange = settingOf(queue, "dead-letter-exchange");
  const fate = exchange === undefined ? "deleted, because the queue has no dead-letter exchange" : `dead-lettered to ${exchange || "the default exchange"}`;
  if (mode === "reject_requeue_false") return `They are ${fate}.`;
  const limit = Number(queue.delivery_limit ?? settingOf(queue, "delivery-limit"));
  return limit >= 0 ? `This counts as a delivery. A message over the delivery limit of ${limit} is ${fate}.` : undefined;
}

/** @type {(where: string, mode: string, wanted: number) => Promise<boolean>} */
async function mayTake(where, mode, wanted) {
  const queue = await get(where);
  const harm = harmOf(mode, queue);
  if (!harm) return true;
  /** @type {() => Promise<Message[]>} */
  const peek = () => get(`${where}/peek?count=${Math.min(wanted, PREVIEWS_MAX)}&truncate=8000`);
  const first = await peek();
  const verb = mode.endsWith("false") ? "Remove" : "Get";
  const text = `${verb} the first ${wanted === 1 ? "message" : `${count(wanted)} messages`} of the queue ${queue.name} in ${queue.vhost}?`;
  const head = first.length > 0 && h("pre", {}, first.map((message, at) => `${at + 1}: ${previewText(message)}`).join("\n"));
  if (!await sure(question(text, [harm], head), verb)) return false;
  const contents = (/** @type {Message[]} */ messages) => JSON.stringify(messages.map(({ id, payload }) => [id, payload]));
  if (contents(await peek()) !== contents(first)) throw new Error("Nothing was changed. Other messages are at the head of the queue now. Try again to see them.");
  return true;
}

/** @type {(where: string, isPeek: boolean, position: number) => Promise<string>} */
async function whyNone(where, isPeek, position) {
  const queue = await get(where);
  if (queue.messages === 0) return "The queue is empty.";
  if (queue.paused && !isPeek) return "The queue is paused. Peek at its messages, or resume it.";
  if (queue.messages_ready && !isPeek) return "No message can be delivered now. A key limit or a delivery rate may hold them back; peek to see them.";
  return `There is no message at position ${count(position)}. The queue has ${counted(queue.messages_ready, "ready message")}.`;
}

/** @param {string} where The queue's path in the API. */
export function getForm(where) {
  const shown = h("div", { "aria-live": "polite" });
  const asking = form({
    title: undefined, verb: "Get messages",
    fields: [
      { name: "ackmode", label: "Mode", type: "select", options: MODES },
      { name: "position", label: "Peek from position", type: "number", value: 1, min: 1 },
      { name: "count", label: "Number of messages", type: "number", value: 1, min: 1, required: true },
      { name: "encoding", label: "Encoding", type: "select", options: [["auto", "Text, or Base64 if binary"], ["base64", "Base64"]] },
      { name: "truncate", label: "Maximum bytes of a body", type: "number", value: 50000, min: 1, hint: "A removed message is shown whole." },
    ],
    submit: async (/** @type {Values} */ { ackmode, position = 1, ...request }) => {
      const isPeek = ackmode === "peek";
      const removes = ackmode.endsWith("false");
      if (!isPeek && position !== 1) {
        throw new Error(`Nothing was changed. This mode takes messages from position 1, not ${count(position)}. To delete another message, select it in the tab Messages.`);
      }
      if (!isPeek && !await mayTake(where, ackmode, request.count)) return "Cancelled. Nothing was changed.";
      if (removes || request.truncate === undefined) delete request.truncate;
      /** @type {Message[]} */
      const got = await (isPeek ? get(`${where}/peek?${new URLSearchParams({ ...request, position })}`) : post(`${where}/get`, { ...request, ackmode }));
      shown.replaceChildren(...got.map((message, at) => h("section.message", {}, h("h2", {}, `Message ${count(position + at)}`, removes && ", removed"),
        messageDetails({ ...message, truncated: message.payload_bytes > request.truncate }))));
      refresh();
      return got.length ? `${removes ? "Removed" : "Showing"} ${counted(got.length, "message")}.` : whyNone(where, isPeek, position);
    },
  });

  /** A stream allows only a peek. */
  function offerOnlyPeek() {
    for (const option of asking.querySelectorAll("[name=ackmode] option:not([value=peek])")) option.remove();
  }
  return { element: h("details.card", {}, h("summary", {}, "Get messages"), asking, shown), offerOnlyPeek };
}
