// Runs a destructive action: asks with its object and its harm, does it, and says what happened.

import { viewPath } from "./address.js";
import { attempt, h, sure } from "./dom.js";
import { refresh } from "./main.js";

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

/**
 * @param {object} action
 * @param {() => unknown} action.ask Returns the question, from figures that it reads anew.
 * @param {string} action.verb The button that agrees.
 * @param {() => Promise<unknown>} action.run Returns the notice.
 * @param {string} [action.next] The address to open afterwards, if the view's own object is gone then.
 */
export async function confirmAndRun({ ask, verb, run, next }) {
  const opened = viewPath();
  const notice = await attempt(async () => {
    const content = await ask();
    return viewPath() === opened && await sure(content, verb) ? run() : undefined;
  }, (/** @type {unknown} */ said) => said ?? "Cancelled. Nothing was changed.");
  if (notice !== undefined && next && viewPath() === opened) location.hash = next;
  else refresh();
}
