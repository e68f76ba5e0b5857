// Tabs within a view. The browser's history entry keeps the chosen one across Back and reload.

import { h } from "./dom.js";

/** @typedef {{element: HTMLElement, refresh?: () => unknown}} Panel */

/**
 * Only the visible panel is refreshed.
 * @param {Record<string, Panel>} panels By title.
 * @param {() => void} changed
 */
export function tabs(panels, changed) {
  const titles = Object.keys(panels);
  let chosen = Math.max(0, titles.indexOf(history.state?.tab));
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
    history.replaceState({ ...history.state, tab: titles[chosen] }, "");
    draw();
    buttons[chosen].focus();
    changed();
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step && !event.altKey) choose(chosen + step);
  }

  draw();
  return { element: h("div", {}, h(".tabs", { role: "tablist", onkeydown }, buttons), bodies), refresh: () => panels[titles[chosen]].refresh?.() };
}
