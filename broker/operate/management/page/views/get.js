// The form that peeks at a queue's messages, or takes them from its head.

import { CANCELLED, runPlanned, sending } from "../action.js";
import { get } from "../api.js";
import { h } from "../dom.js";
import { form } from "../form.js";
import { count, counted } from "../format.js";
import { refresh } from "../main.js";
import { messageDetails, previewText } from "./message.js";

/** @typedef {import("./message.js").Message} Message */
/** @typedef {import("../edit.js").Values} Values */

const MODES = [
  ["peek", "Peek: change nothing"], ["ack_requeue_true", "Requeue as redelivered"], ["ack_requeue_false", "Acknowledge and remove"],
  ["reject_requeue_true", "Reject and requeue"], ["reject_requeue_false", "Reject: dead-letter or drop"],
];

/**
 * Takes messages from the head of a queue. Resolves to nothing if the user cancels.
 * @type {(where: string, queue: string, request: Values) => Promise<{messages: Message[], fate: string} | undefined>}
 */
async function take(where, queue, request) {
  const verb = request.ackmode.endsWith("false") ? "Remove" : "Get";
  const result = await runPlanned({
    text: `${verb} the first ${request.count === 1 ? "message" : `${count(request.count)} messages`} of ${queue}?`,
    verb, where: `${where}/get`, request: sending("POST", request), asksOnlyIfHarmful: true,
    details: ({ messages }) => messages.length > 0 && h("pre", {}, messages.map((/** @type {Message} */ message, /** @type {number} */ at) => `${at + 1}: ${previewText(message)}`).join("\n")),
  });
  return result && { messages: result.reply, fate: result.plan.summary.map(({ text }) => text).join(" ") };
}

/** @type {(where: string, isPeek: boolean, position: number) => Promise<string>} */
async function whyNone(where, isPeek, position) {
  const queue = await get(where);
  if (queue.messages === 0) return "The queue is empty.";
  if (queue.paused && !isPeek) return "The queue is paused. Peek at its messages, or resume it.";
  if (queue.messages_ready && !isPeek) return "No message can be delivered now. A key limit or a delivery rate may hold them back; peek to see them.";
  return `There is no message at position ${count(position)}. The queue has ${counted(queue.messages_ready, "ready message")}.`;
}

/**
 * @param {string} where The queue's path in the API.
 * @param {string} queue Names the queue in a question.
 */
export function getForm(where, queue) {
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
      if (removes || request.truncate === undefined) delete request.truncate;
      const taken = isPeek ? undefined : await take(where, queue, { ...request, ackmode });
      if (!isPeek && !taken) return CANCELLED;
      /** @type {Message[]} */
      const got = taken?.messages ?? await get(`${where}/peek?${new URLSearchParams({ ...request, position })}`);
      const isRejected = ackmode === "reject_requeue_false";
      shown.replaceChildren(...got.map((message, at) => h("section.message", {}, h("h2", {}, `Message ${count(position + at)}`, removes && (isRejected ? ", rejected" : ", removed")),
        messageDetails({ ...message, truncated: message.payload_bytes > request.truncate }))));
      refresh();
      if (isRejected && got.length > 0) return `Rejected ${counted(got.length, "message")}. ${taken?.fate}`;
      return got.length ? `${removes ? "Removed" : "Showing"} ${counted(got.length, "message")}.` : whyNone(where, isPeek, position);
    },
  });

  /** A stream allows only a peek. */
  function offerOnlyPeek() {
    for (const option of asking.querySelectorAll("[name=ackmode] option:not([value=peek])")) option.remove();
  }
  return { element: h("details.card", {}, h("summary", {}, "Get messages"), asking, shown), offerOnlyPeek };
}
