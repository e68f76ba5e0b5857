// The controls of the list of queues: actions on the selected queues, and the choice of columns.

import { h, say, sure, tell } from "../dom.js";
import { question } from "../action.js";
import { preference } from "../address.js";
import { del, path, put } from "../api.js";
import { counted, countedOrUnknown } from "../format.js";
import { selection } from "../list.js";
import { refresh } from "../main.js";

/** @typedef {{vhost: string, name: string, type: string, exclusive: boolean, messages?: number, messages_ready?: number, messages_delayed?: number, consumers?: number}} Queue */

/** These leave no room for names as long as OpenStack's. */
const HIDDEN_BY_DEFAULT = "Type,Policy,Leader,Total,Acked";
const hiddenColumns = preference("hide", "leveret-hidden-queue-columns", HIDDEN_BY_DEFAULT);

/** @type {(queues: Queue[], of: (queue: Queue) => number | undefined, noun: string) => string} */
function total(queues, of, noun) {
  const sum = queues.reduce((before, queue) => before + (of(queue) ?? NaN), 0);
  return countedOrUnknown(sum, noun);
}

/** @param {Queue[]} queues */
export const purgeLoss = (queues) => `This deletes ${total(queues, (queue) => (queue.messages_ready ?? NaN) + (queue.messages_delayed ?? 0), "message")}.`;
/** @param {Queue[]} queues */
export const deletionLoss = (queues) =>
  `This deletes ${total(queues, (queue) => queue.messages, "message")} and cancels ${total(queues, (queue) => queue.consumers, "consumer")}.`;

/** @type {{verb: string, past: string, run: (where: string) => Promise<unknown>, loss?: (queues: Queue[]) => string, skips?: (queue: Queue) => boolean}[]} */
const ACTIONS = [
  { verb: "Pause", past: "Paused", run: (where) => put(`${where}/pause`), skips: (queue) => queue.exclusive },
  { verb: "Resume", past: "Resumed", run: (where) => del(`${where}/pause`), skips: (queue) => queue.exclusive },
  { verb: "Purge", past: "Purged", run: (where) => del(`${where}/contents`), loss: purgeLoss, skips: (queue) => queue.type === "stream" || queue.exclusive },
  { verb: "Delete", past: "Deleted", run: (where) => del(where), loss: deletionLoss, skips: (queue) => queue.exclusive },
];

export function bulkActions() {
  const label = h("span.quiet");
  const failures = h("pre.bad", { role: "alert", hidden: true });
  const buttons = ACTIONS.map((action) =>
    h(action.loss ? "button.danger" : "button", { type: "button", disabled: true, onclick: () => apply(action) }, action.verb));
  const rows = selection((/** @type {Queue} */ it) => JSON.stringify([it.vhost, it.name]), (it) => it.name, (selected) => {
    tell(label, `${selected.length} selected`);
    buttons.forEach((button, at) => { button.disabled = selected.every((queue) => ACTIONS[at].skips?.(queue)); });
  });

  /** @param {typeof ACTIONS[number]} action */
  async function apply({ verb, past, run, loss, skips }) {
    const queues = rows.selected().filter((queue) => !skips?.(queue));
    const skipped = rows.selected().length - queues.length;
    const title = `${verb} ${counted(queues.length, "queue")}`;
    const names = h("pre", {}, queues.map((it) => `${it.name} in ${it.vhost}`).join("\n"));
    if (!await sure(question(`${title}?`, [loss?.(queues), skipped > 0 && `This skips ${counted(skipped, "selected queue")} that cannot be ${past.toLowerCase()}.`], names), title)) return;
    rows.clear();
    const failed = [];
    for (const { vhost, name } of queues) {
      try {
        await run(`queues/${path(vhost, name)}`);
      } catch (error) {
        failed.push(`${verb} failed for ${name}: ${/** @type {Error} */ (error).message}`);
      }
    }
    failures.hidden = failed.length === 0;
    tell(failures, failed.join("\n"));
    say(`${past} ${queues.length - failed.length} of ${counted(queues.length, "queue")}.`, failed.length > 0);
    refresh();
  }
  return { ...rows, failures, tools: [label, ...buttons] };
}

/**
 * A menu that sets `hidden` in the columns. The browser remembers the choice.
 * @param {{name: string, hidden?: boolean}[]} columns
 */
export function columnMenu(columns) {
  hiddenColumns.publish();
  const hidden = hiddenColumns.get().split(",");
  return h("details.menu", {}, h("summary.button", {}, "Columns"), h(".card", {}, columns.map((column) => {
    column.hidden = hidden.includes(column.name);
    const onchange = () => {
      column.hidden = !column.hidden;
      hiddenColumns.set(columns.filter((it) => it.hidden).map((it) => it.name).join() || "none");
      refresh();
    };
    return h("label", {}, h("input", { type: "checkbox", checked: !column.hidden, onchange }), ` ${column.name}`);
  })));
}
