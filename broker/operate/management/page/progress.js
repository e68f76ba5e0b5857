// The progress, the result and the Cancel button of a task that takes several requests.

import { h, tell } from "./dom.js";

/**
 * @typedef {object} Task
 * @property {(text: string, done?: number, total?: number) => void} report
 * @property {() => boolean} isCancelled The user has pressed Cancel.
 * @property {() => boolean} mustStop The same, or the user has left the view.
 * @property {(done: number, rate?: number) => Promise<void>} pace Waits until `rate` a second allows more.
 */

/** @param {number} ms */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export function progress() {
  let latest = { isCancelled: false };
  const text = h("span", { "aria-live": "polite" });
  const bar = h("progress", { "aria-label": "Progress" });
  const cancel = h("button", { type: "button", onclick: () => { latest.isCancelled = true; } }, "Cancel");
  const element = h(".progress", { hidden: true }, bar, text, cancel);

  /**
   * Runs a task, and shows its result or its error. It cancels the previous one.
   * @param {(task: Task) => Promise<string>} work
   */
  async function run(work) {
    latest.isCancelled = true;
    const own = latest = { isCancelled: false };
    let pacedFrom = 0;
    /** @type {Task} */
    const task = {
      isCancelled: () => own.isCancelled,
      mustStop: () => own.isCancelled || !element.isConnected,
      report(words, done = 0, total = 0) {
        if (own !== latest) return;
        tell(text, words);
        bar.value = total ? done / total : 0;
      },
      async pace(done, rate) {
        if (done === 0) pacedFrom = performance.now();
        while (rate && !task.mustStop() && performance.now() < pacedFrom + done * 1000 / rate) await sleep(50);
      },
    };
    element.hidden = bar.hidden = cancel.hidden = false;
    text.className = "";
    task.report("Starting…");
    const [result, colour] = await work(task).then((words) => [words, ""], (error) => [error.message, "bad"]);
    if (own !== latest) return;
    task.report(result);
    text.className = colour;
    bar.hidden = cancel.hidden = true;
  }
  return { element, run };
}
