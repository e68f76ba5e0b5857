// Runs a destructive action: asks with its object and its harm, does it, and says what happened.
// The harm is the plan that the broker makes, and the action carries it.

import { viewPath } from "./address.js";
import { send } from "./api.js";
import { attempt, h, sure, warning } from "./dom.js";
import { counted } from "./format.js";
import { refresh } from "./main.js";
import { isHarmful, planView } from "./plan.js";

/** @typedef {import("./plan.js").Plan & Record<string, any>} Plan */
/** @typedef {(where: string, headers?: Record<string, string>) => Promise<any>} Send */

export const CANCELLED = "Cancelled. Nothing was changed.";
export const OUTDATED = "Nothing was changed, because the effect is no longer the one that was shown. This is the effect now.";

// The second click of a double click would send a form again, or agree to a question that nobody has read.
addEventListener("click", (event) => {
  if (event.detail < 2 || !(event.target instanceof Element) || !event.target.closest("button[type=submit], dialog.question button")) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });

/**
 * The content of a dialog. It opens with the question and the harms in view, and the details follow.
 * @param {string} text Names the object.
 * @param {unknown[]} harms Sentences. A falsy one is left out.
 * @param {unknown} [details]
 */
export function question(text, harms, details) {
  return [h("p", {}, h("b", {}, text)), harms.filter(Boolean).map((harm) => h("p", {}, harm)), details];
}

/**
 * Up to five names, and the number of the others.
 * @param {string[]} names
 */
export const someOf = (names) => names.slice(0, 5).join(", ") + (names.length > 5 ? ` and ${names.length - 5} more` : "");

/** @type {(method: string, body?: unknown) => Send} */
export const sending = (method, body) => (where, headers) => send(method, where, body, headers);

/** @type {(where: string, request: Send) => Promise<Plan>} */
export const planOf = (where, request) => request(`dry-run/${where}`);

/**
 * @typedef {object} Planned
 * @property {string} text The question.
 * @property {string} verb The button that agrees.
 * @property {string} where The request's path in the API.
 * @property {Send} [request] A DELETE by default.
 * @property {boolean} [asksOnlyIfHarmful]
 * @property {(plan: Plan) => unknown} [details] Returns more to show, or throws to refuse the plan.
 */

/**
 * Gets a request's plan, asks, and sends the request with that plan. It asks again if the plan no longer covers the request.
 * @param {Planned} action
 * @returns {Promise<{plan: Plan, reply: any} | undefined>} Nothing if the user has cancelled.
 */
export async function runPlanned({ text, verb, where, request = sending("DELETE"), asksOnlyIfHarmful = false, details }) {
  const opened = viewPath();
  let plan = await planOf(where, request);
  for (let refusals = 0; ; refusals += 1) {
    // A plan that is outdated twice belongs to a busy queue, and would never hold.
    const growth = h("input", { type: "checkbox", checked: refusals > 1 });
    const again = refusals > 0 && [
      h("b.warn", {}, OUTDATED), h("br"),
      h("label", {}, growth, " Also accept what clients add until I confirm")];
    const content = question(text, [again], [planView(plan), details?.(plan)]);
    const asks = refusals > 0 || !asksOnlyIfHarmful || isHarmful(plan);
    if (viewPath() !== opened || (asks && !await sure(content, verb))) return undefined;
    const query = growth.checked ? `${where.includes("?") ? "&" : "?"}allow_growth=true` : "";
    try {
      return { plan, reply: await request(where + query, { "X-Leveret-Plan": plan.plan }) };
    } catch (error) {
      const newer = /** @type {{plan?: Plan}} */ (error).plan;
      if (!newer) throw error;
      plan = newer;
    }
  }
}

/** @type {(notice: string, reply: {dropped: number}) => string} Adds the messages that a confirmed request has dropped. */
export const withDrops = (notice, { dropped }) => dropped > 0 ? `${notice} This removed ${counted(dropped, "message")}.` : notice;

/** @type {(from: string, reply: {dropped: number, kept: string[]}) => unknown} The notice of a purge. */
export function purged(from, { dropped, kept }) {
  const notice = [`Purged ${counted(dropped, "message")} from ${from}.`, ...kept.slice(0, 3)].join(" ");
  return kept.length > 0 ? warning(notice) : notice;
}

/** @type {(work: () => Promise<unknown>, next?: string) => Promise<void>} `work` returns the notice, or nothing if it was cancelled. */
async function runAndSay(work, next) {
  const opened = viewPath();
  const notice = await attempt(work, (/** @type {unknown} */ said) => said ?? CANCELLED);
  if (notice !== undefined && next && viewPath() === opened) location.hash = next;
  else refresh();
}

/**
 * Runs a request that has a plan, and says what happened.
 * @param {Omit<Planned, "where"> & {where: () => string, done: string | ((reply: any) => unknown), next?: string}} action
 * `done` is the notice. `next` is the address to open afterwards, if the view's own object is gone then.
 */
export function confirmPlan({ where, done, next, ...rest }) {
  return runAndSay(async () => {
    const result = await runPlanned({ ...rest, where: where() });
    return result && (typeof done === "string" ? withDrops(done, result.reply) : done(result.reply));
  }, next);
}

/**
 * For an action that loses no stored object or message, and so has no plan.
 * @param {object} action
 * @param {() => unknown} action.ask Returns the question.
 * @param {string} action.verb The button that agrees.
 * @param {() => Promise<unknown>} action.run Returns the notice.
 * @param {string} [action.next] The address to open afterwards, if the view's own object is gone then.
 */
export function confirmAndRun({ ask, verb, run, next }) {
  const opened = viewPath();
  return runAndSay(async () => {
    const content = await ask();
    return viewPath() === opened && await sure(content, verb) ? run() : undefined;
  }, next);
}
