// Replays, moves, copies and deletes messages. The broker runs these as jobs, which outlive the page.
// Each starts as a dry run, whose plan the user confirms and the job carries.

import { h, attempt, fill, sure, tell } from "../dom.js";
import { CANCELLED, OUTDATED, question, someOf } from "../action.js";
import { del, get, path, post } from "../api.js";
import { count, counted, when } from "../format.js";
import { refresh as again } from "../main.js";
import { progress, sleep } from "../progress.js";
import { readable } from "../reasons.js";
import { plainTable } from "../table.js";
import { checkDrops, DROPS_DONE, DROPS_HARM, exportMessages, importMessages } from "./files.js";

/** @typedef {import("../progress.js").Task} Task */
/**
 * @typedef {object} Job
 * @property {string} id
 * @property {string} user
 * @property {string} action
 * @property {boolean} dry_run
 * @property {"checking" | "running" | "interrupted" | "done" | "cancelled" | "failed"} state
 * @property {string | null} error
 * @property {number} total
 * @property {number} scanned
 * @property {number} matched
 * @property {number} done
 * @property {Record<string, number>} destinations
 * @property {string} [plan] The token of a finished dry run.
 * @property {boolean} [outdated] The job has done nothing, because its plan no longer covers it.
 * @property {number} started_at
 */

const POLL_MS = 300;
const CANCEL_ATTEMPTS_MAX = 20;
const HISTORY_MAX = 10;
/** @type {Record<string, {title: string, verb: string, past: string}>} */
const JOBS = {
  replay: { title: "Replay to where each died", verb: "Replay", past: "Replayed" },
  move: { title: "Move", verb: "Move", past: "Moved" },
  copy: { title: "Copy", verb: "Copy", past: "Copied" },
  delete: { title: "Delete", verb: "Delete", past: "Deleted" },
};

/** @param {Job} job */
const isActive = (job) => ["checking", "running", "interrupted"].includes(job.state);
/** @param {Job} job */
const outcome = (job) => `${JOBS[job.action]?.past ?? job.action} ${count(job.done)} of ${counted(job.matched, "message")}`;

/** @type {(jobs: string, request: object, task: Task) => Promise<Job>} */
async function follow(jobs, request, task) {
  let job = await post(jobs, request);
  let failure = "";
  let failedCancels = 0;
  // After Cancel, only the job's end gives the final count.
  while (isActive(job) && (task.isCancelled() || !task.mustStop())) {
    if (job.state === "checking") task.report(`Checked ${count(job.scanned)} of ${counted(job.total, "message")}…${failure}`, job.scanned, job.total);
    else task.report(`${outcome(job)}…${failure}`, job.done, job.matched);
    await sleep(POLL_MS);
    try {
      job = await (task.isCancelled() ? del : get)(`${jobs}/${path(job.id)}`);
      failure = "";
    } catch (error) {
      const { status, message } = /** @type {{status: number, message: string}} */ (error);
      // The job does not depend on this page's connection.
      if (task.isCancelled() && ++failedCancels > CANCEL_ATTEMPTS_MAX) throw new Error("The node does not answer, so the job may still run.", { cause: error });
      if (status !== 0 && status < 500) throw new Error(`The job may still run. ${message}`, { cause: error });
      failure = " The node does not answer now; the job continues.";
    }
  }
  if (job.state === "failed" && !job.outdated) throw new Error(`${job.dry_run ? "Nothing was changed" : outcome(job)}: ${readable(job.error).replace(/ Nothing was changed$/, "")}`);
  return job;
}

/** @typedef {{action: string, filter: Record<string, any>, limit?: number, destination?: object, dry_run: boolean, allow_drops?: boolean, queue_id?: number, waiting_only?: boolean}} Request */

/** @type {(request: Request, matched: number) => string} Says which messages a job takes. */
function scopeOf({ filter, limit }, matched) {
  if (filter.ids) return `These are the selected messages ${someOf(filter.ids)}.`;
  const all = Object.keys(filter).length ? "matches of the search" : "messages that wait in the queue";
  return matched === limit ? `These are the oldest ${all}.` : `No message is selected, so these are all ${all}.`;
}

/** @type {(jobs: string, queue: string, request: Request, task: Task, changed: () => void, isAgain?: boolean) => Promise<string>} */
async function runJob(jobs, queue, request, task, changed, isAgain = false) {
  const { result: plan, drops } = await checkDrops(request.allow_drops, (allow_drops) => follow(jobs, { ...request, allow_drops, rate: undefined, dry_run: true }, task)).catch((error) => {
    // The queue was replaced, so the results and the selection are those of another one.
    if (error.status === 412) changed();
    throw error;
  });
  if (task.mustStop() || plan.state !== "done") return CANCELLED;
  if (plan.matched === 0) return "No message matches.";
  const title = `${JOBS[request.action].verb} ${counted(plan.matched, "message")}`;
  const targets = Object.entries(plan.destinations ?? {}).map(([name, messages]) => `${count(messages)} to ${name}`);
  if (request.dry_run) return `Dry run: this would ${title.toLowerCase()}${targets.length ? ": " : ""}${targets.join(", ")}.${drops ? ` ${DROPS_HARM}` : ""}`;
  const isDelete = request.action === "delete";
  const harms = [isAgain && h("b.warn", {}, OUTDATED), drops && h("b.bad", {}, DROPS_HARM), scopeOf(request, plan.matched), isDelete && "This cannot be undone."];
  if (!await sure(question(`${title} from ${queue}?`, harms, !isDelete && h("pre", {}, targets.join("\n"))), title)) return CANCELLED;
  const job = await follow(jobs, { ...request, plan: plan.plan, allow_drops: drops || undefined }, task).finally(changed);
  if (job.outdated) return runJob(jobs, queue, request, task, changed, true);
  const gone = job.matched < plan.matched ? ` The other ${count(plan.matched - job.matched)} no longer matched.` : "";
  return `${job.state === "cancelled" ? "Cancelled. " : ""}${outcome(job)}.${gone}${drops ? ` ${DROPS_DONE}` : ""}`;
}

/**
 * @param {string} where The queue's path in the API.
 * @param {string} queue Names the queue in a question.
 * @param {() => {filter: object, queue_id?: number}} target Returns the messages to act on, and the queue in which the search has found them.
 * @param {() => void} changed Called when the queue's messages may have changed.
 */
export function actionsPanel(where, queue, target, changed) {
  const jobs = `${where}/messages/jobs`;
  /** @type {(options: string[][]) => HTMLSelectElement} */
  const select = (options) => h("select", { onchange: adapt }, options.map(([value, title]) => h("option", { value }, title)));
  const action = select([...Object.entries(JOBS).map(([name, it]) => [name, it.title]), ["export", "Export to a file"], ["import", "Import from a file"]]);
  const kind = select([["queue", "queue"], ["exchange", "exchange"]]);
  const name = h("input", { required: true, autocomplete: "off" });
  const key = h("input", { placeholder: "each message's own" });
  const file = h("input", { type: "file", required: true });
  const [limit, rate] = ["all", "no limit"].map((placeholder) => h("input.short", { type: "number", min: 1, placeholder }));
  const overflow = select([["", "refuse"], ["drop", "allow drops"]]);
  const hasDestination = () => action.value === "move" || action.value === "copy";
  /** @type {[label: string, input: HTMLInputElement | HTMLSelectElement, applies?: () => boolean][]} */
  const inputs = [
    ["Action", action], ["To", kind, hasDestination], ["Destination", name, hasDestination],
    ["New routing key", key, () => hasDestination() && kind.value === "exchange"],
    ["JSON Lines file", file, () => action.value === "import"], ["At most", limit, () => action.value !== "import"], ["Per second", rate],
    ["If full", overflow, () => !["delete", "export"].includes(action.value)],
  ];
  const fields = inputs.map(([label, input], at) => {
    input.id = `action-${at}`;
    return h(".field", {}, h("label", { for: input.id }, label), input);
  });
  const dryRun = h("button", { type: "submit" }, "Dry run");
  const start = h("button.main", { type: "submit" }, "Start");
  const scope = h("span.quiet");
  const status = progress();
  const [active, history] = [h(".dense"), h("section.dense")];

  function adapt() {
    inputs.forEach(([, input, applies], at) => { fields[at].hidden = input.disabled = applies?.() === false; });
    scope.hidden = action.value === "import";
  }

  /** @param {SubmitEvent} event */
  async function onsubmit(event) {
    event.preventDefault();
    const options = { dry_run: event.submitter === dryRun, rate: Number(rate.value) || undefined, allow_drops: (!overflow.disabled && overflow.value === "drop") || undefined };
    dryRun.disabled = start.disabled = true;
    // The browser runs these two itself, so it asks before a reload ends them.
    const warn = (/** @type {Event} */ leaving) => leaving.preventDefault();
    if (["import", "export"].includes(action.value)) addEventListener("beforeunload", warn);
    await status.run(async (task) => {
      if (action.value === "import") return importMessages(where, queue, file.files[0], options, task).finally(changed);
      const { filter, queue_id } = target();
      const request = { ...options, filter, limit: Number(limit.value) || undefined };
      if (action.value === "export") return exportMessages(where, request, task);
      const to = kind.value === "queue" ? { queue: name.value } : { exchange: name.value, routing_key: key.value || undefined };
      return runJob(jobs, queue, { ...request, queue_id, waiting_only: true, action: action.value, destination: hasDestination() ? to : undefined }, task, changed);
    });
    removeEventListener("beforeunload", warn);
    dryRun.disabled = start.disabled = false;
    again();
  }

  /** @type {import("../list.js").Column<Job>[]} */
  const columns = [
    { name: "Started", cell: (job) => when(job.started_at) },
    { name: "User", cell: (job) => job.user },
    { name: "Progress", cell: outcome },
    { name: "State", cell: (job) => job.error ? h("span.bad", {}, `${job.state}: ${readable(job.error)}`) : job.state },
    { name: "", cell: (job) => isActive(job) && h("button", {
      type: "button", "data-key": job.id, onclick: () => attempt(() => del(`${jobs}/${path(job.id)}`), "The job stops after its current batch.").then(again),
    }, "Cancel job") },
  ];
  async function refresh() {
    // The search already shows a missing permission or leader.
    /** @type {Job[]} */
    const all = await get(jobs).catch(() => []);
    const real = all.filter((job) => !job.dry_run);
    const [running, ended] = [real.filter(isActive), real.filter((job) => !isActive(job))];
    fill(active, running.length > 0 && !start.disabled && plainTable("Running jobs", columns, running));
    fill(history, ended.length > 0 && plainTable("Recent jobs", columns, ended.slice(0, HISTORY_MAX)));
  }

  /** @param {{type: string, exclusive: boolean}} about Removes the actions that the queue would refuse. */
  function setQueue({ type, exclusive }) {
    const refused = exclusive ? Object.keys(JOBS) : type === "stream" ? ["move", "delete"] : [];
    for (const option of [...action.options]) if (refused.includes(option.value)) option.remove();
    adapt();
  }

  adapt();
  const element = h("form.card", { "aria-label": "Act on messages", onsubmit }, h(".bar", {}, fields, dryRun, start, scope), status.element, active);
  return { element, history, refresh, setQueue, setScope: (/** @type {string} */ text) => { tell(scope, `Applies to ${text}.`); } };
}
