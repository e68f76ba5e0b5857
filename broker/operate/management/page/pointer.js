// Shows a chart's values at the time under the pointer. A touch and the arrow keys work too.

import { h, svg, fill } from "./dom.js";

/**
 * @typedef {object} Plot
 * @property {number[]} times The times of the samples, in rising order.
 * @property {(time: number) => number} x A time's distance from the left edge, in pixels.
 * @property {(time: number) => {name: string, value: string, color?: string}[]} valuesAt
 */

/**
 * Returns the element that holds the drawing, and a function to call after each redraw.
 * @param {SVGSVGElement} drawing
 */
export function withPointer(drawing) {
  const tip = h(".tip", { role: "tooltip", hidden: true });
  const line = svg("line", { class: "cursor", y1: 0, y2: "100%" });
  const element = h(".plot", {}, drawing, tip);
  /** @type {Plot | undefined} */
  let plot;
  /** @type {number | null} The pointer's distance from the left edge. */
  let position = null;

  /** The index of the sample that is nearest to the pointer, or -1. */
  function nearest() {
    const at = position;
    if (at === null || !plot) return -1;
    const { times, x } = plot;
    const distances = times.map((time) => Math.abs(x(time) - at));
    return distances.indexOf(Math.min(...distances));
  }

  /** @param {number | null} to */
  function move(to) {
    position = to;
    const time = plot?.times[nearest()];
    tip.hidden = time === undefined;
    if (!plot || time === undefined) {
      line.remove();
      return;
    }
    const x = plot.x(time);
    for (const name of ["x1", "x2"]) line.setAttribute(name, String(x));
    drawing.append(line);
    fill(tip, h("div.quiet", {}, new Date(time).toLocaleString()), plot.valuesAt(time).map(({ name, value, color }) => {
      const dot = h("i");
      dot.style.background = color ?? "";
      return h("div", {}, dot, `${name} `, h("b", {}, value));
    }));
    const beside = x > element.clientWidth / 2 ? x - tip.offsetWidth - 10 : x + 10;
    tip.style.left = `${Math.max(0, Math.min(beside, element.clientWidth - tip.offsetWidth))}px`;
  }

  drawing.onpointermove = drawing.onpointerdown = (event) => move(event.clientX - drawing.getBoundingClientRect().left);
  // A finger leaves as soon as it is lifted. Its values stay until the focus moves on.
  drawing.onpointerleave = (event) => { if (event.pointerType !== "touch") move(null); };
  element.tabIndex = 0;
  element.onblur = () => move(null);
  element.onkeydown = (/** @type {KeyboardEvent} */ event) => {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (event.key === "Escape") move(null);
    if (!step || event.altKey || !plot) return;
    const time = position === null ? plot.times.at(-1) : plot.times[nearest() + step];
    if (time !== undefined) move(plot.x(time));
  };

  /** @param {Plot} drawn */
  function update(drawn) {
    plot = drawn;
    move(position);
  }
  return { element, update };
}
