// Tabs within a view. The address names the chosen one.

import { h } from "./dom.js";
import { options, slug } from "./address.js";

/** @typedef {{element: HTMLElement, refresh?: () => unknown, invalidate?: () => void}} Panel */

/**
 * Only the visible panel is refreshed.
 * @param {Record<string, Panel>} panels By title.
 * @param {() => void} changed
 */
export function tabs(panels, changed) {
  const titles = Object.keys(panels);
  const address = options();
  let chosen = Math.max(0, titles.map(slug).indexOf(address.get("tab") ?? ""));
  const buttons = titles.map((title, at) =>
    h("button", { type: "button", role: "tab", id: `tab-${at}`, "aria-controls": `panel-${at}`, onclick: () => choose(at) }, title));
  const bodies = titles.map((title, at) => h("div", { role: "tabpanel", id: `panel-${at}`, "aria-labelledby": `tab-${at}` }, panels[title].element));

  function draw() {
    buttons.forEach((button, at) => {
      button.setAttribute("aria-selected", at === chosen);
      button.tabIndex = at === chosen ? 0 : -1;
      bodies[at].hidden = at !== chosen;
    });
  }

  /** @param {number} at */
  function choose(at) {
    chosen = (at + titles.length) % titles.length;
    address.set({ tab: chosen > 0 && slug(titles[chosen]) });
    panels[titles[chosen]].invalidate?.();
    // The panel was not refreshed while it was hidden, so it is dimmed until it is.
    if (panels[titles[chosen]].refresh) bodies[chosen].ariaBusy = "true";
    draw();
    buttons[chosen].focus();
    changed();
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step && !event.altKey) choose(chosen + step);
  }

  async function refresh() {
    const at = chosen;
    await panels[titles[at]].refresh?.();
    bodies[at].ariaBusy = null;
  }

  draw();
  return { element: h("div", {}, h(".tabs", { role: "tablist", onkeydown }, buttons), bodies), refresh };
}
