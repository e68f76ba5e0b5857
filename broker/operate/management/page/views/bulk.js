// The controls of the list of queues: actions on the selected queues, and the choice of columns.

import { h, say, sure, tell } from "../dom.js";
import { confirmPlan, purged, question, sending, withDrops } from "../action.js";
import { preference } from "../address.js";
import { del, path, put } from "../api.js";
import { counted } from "../format.js";
import { selection } from "../list.js";
import { refresh } from "../main.js";

/** @typedef {{vhost: string, name: string, type: string, exclusive: boolean}} Queue */

/** These leave no room for names as long as OpenStack's. */
const HIDDEN_BY_DEFAULT = "Type,Policy,Leader,Total,Acked";
const hiddenColumns = preference("hide", "leveret-hidden-queue-columns", HIDDEN_BY_DEFAULT);

/**
 * An action has either `run` for each queue, or `done` for the result of one planned request.
 * @type {{verb: string, past: string, skips: (queue: Queue) => boolean, run?: (where: string) => Promise<unknown>, done?: (queues: string, reply: any) => unknown}[]}
 */
const ACTIONS = [
  { verb: "Pause", past: "Paused", run: (where) => put(`${where}/pause`), skips: (queue) => queue.exclusive },
  { verb: "Resume", past: "Resumed", run: (where) => del(`${where}/pause`), skips: (queue) => queue.exclusive },
  { verb: "Purge", past: "Purged", done: purged, skips: (queue) => queue.exclusive || queue.type === "stream" },
  { verb: "Delete", past: "Deleted", done: (queues, reply) => withDrops(`Deleted ${queues}.`, reply), skips: (queue) => queue.exclusive && !queue.name.startsWith("amq.ending.") },
];

export function bulkActions() {
  const label = h("span.quiet");
  const failures = h("pre.bad", { role: "alert", hidden: true });
  const buttons = ACTIONS.map((action) =>
    h(action.done ? "button.danger" : "button", { type: "button", disabled: true, onclick: () => apply(action) }, action.verb));
  const rows = selection((/** @type {Queue} */ it) => JSON.stringify([it.vhost, it.name]), (it) => it.name, (selected) => {
    tell(label, `${selected.length} selected`);
    buttons.forEach((button, at) => { button.disabled = selected.every((queue) => ACTIONS[at].skips(queue)); });
  });

  /** @param {typeof ACTIONS[number]} action */
  async function apply({ verb, past, run, done, skips }) {
    const queues = rows.selected().filter((queue) => !skips(queue));
    const skipped = rows.selected().length - queues.length;
    const title = `${verb} ${counted(queues.length, "queue")}`;
    const names = h("pre", {}, queues.map((it) => `${it.name} in ${it.vhost}`).join("\n"));
    const skipping = skipped > 0 && `This skips ${counted(skipped, "selected queue")} that cannot be ${past.toLowerCase()}.`;
    if (done) {
      failures.hidden = true;
      await confirmPlan({
        text: `${title}?`, verb: title, where: () => `bulk/queues/${verb.toLowerCase()}`,
        request: sending("POST", { queues: queues.map(({ vhost, name }) => ({ vhost, name })) }),
        details: ({ effects }) => [skipping && h("p", {}, skipping), effects.length === 0 && names],
        done: (reply) => {
          rows.clear();
          return done(counted(queues.length, "queue"), reply);
        },
      });
      return;
    }
    if (!await sure(question(`${title}?`, [skipping], names), title)) return;
    rows.clear();
    const failed = [];
    for (const { vhost, name } of queues) {
      try {
        await run?.(`queues/${path(vhost, name)}`);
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
