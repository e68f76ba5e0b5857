// Lines over time, from the samples that the broker keeps.

import { h, svg, fill } from "./dom.js";
import { withPointer } from "./pointer.js";

const WIDTH = 600, HEIGHT = 150, LEFT = 66, BOTTOM = 20, TOP = 8;

/** Samples of an answer, oldest first: `[[milliseconds, value], …]`. A growing count becomes its rate. */
export function points(details, isRate) {
  // The broker pads a window that reaches further back than its history.
  const samples = (details?.samples || []).filter((s) => s.timestamp >= (details.known_since ?? 0)).reverse();
  if (!isRate) return samples.map((s) => [s.timestamp, s.sample]);
  const out = [];
  for (let i = 1; i < samples.length; i++) {
    const seconds = (samples[i].timestamp - samples[i - 1].timestamp) / 1000;
    if (seconds > 0) out.push([samples[i].timestamp, Math.max(0, samples[i].sample - samples[i - 1].sample) / seconds]);
  }
  return out;
}

export function whileUp(node, field, isRate = false) {
  const absence = new Map(points(node.absence_details, false));
  const inRange = points(node[`${field}_details`], isRate).filter(([time]) => absence.has(time));
  return inRange.map(([time, value]) => [time, absence.get(time) ? null : value]);
}

/** The next "round" number at or above a value, never 1, whose half is no whole number of messages; bytes are round in powers of two. */
function ceiling(value, inBytes) {
  if (value <= 0) return inBytes ? 1 : 2;
  if (inBytes) return 2 ** Math.ceil(Math.log2(value));
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 4, 6, 10, 20].map((m) => m * power).find((c) => c >= value && c !== 1);
}

/** The times at which a chart begins and ends, below it. */
function ends(from, to, width, height) {
  if (!(to > from)) return [];
  const label = (time) => to - from > 12 * 3600e3
    ? new Date(time).toLocaleString(undefined, { weekday: "short", hour: "2-digit", minute: "2-digit" })
    : new Date(time).toLocaleTimeString();
  return [
    svg("text", { x: LEFT, y: height - 5 }, label(from)),
    svg("text", { x: width - 6, y: height - 5, "text-anchor": "end" }, label(to)),
  ];
}

/** Draws in pixels, so that the text has the same size on every screen. `draw(series, width)` also runs when the width changes. */
function resizing(element, draw) {
  let latest = [], width = WIDTH;
  new ResizeObserver(([{ contentRect }]) => {
    if (!contentRect.width || contentRect.width === width) return;
    width = contentRect.width;
    requestAnimationFrame(() => draw(latest, width));
  }).observe(element);
  draw(latest, width);
  return (series) => draw(latest = series, width);
}

const timesOf = (series) => [...new Set(series.flatMap((s) => s.points.map((p) => p[0])))].sort((a, b) => a - b);
const valueAt = (line, time) => line.points.find((p) => p[0] === time)?.[1];

/** A chart whose lines are set by `update([{name, points}])`; `show` writes a value. */
export function chart(title, show, inBytes = false) {
  const drawing = svg("svg", { height: HEIGHT, role: "img" });
  const legend = h("ul.legend");
  const pointer = withPointer(drawing);
  const element = h("section.chart", {}, h("h2", {}, title), pointer.element, legend);
  function draw(series, width) {
    const all = series.flatMap((s) => s.points);
    const high = ceiling(Math.max(0, ...all.map((p) => p[1])), inBytes);
    const times = timesOf(series);
    const from = Math.min(...times), to = Math.max(...times);
    const x = (t) => LEFT + (to > from ? (t - from) / (to - from) : 1) * (width - LEFT - 6);
    const y = (v) => TOP + (1 - v / high) * (HEIGHT - TOP - BOTTOM);
    const parts = [];
    for (const share of [0, 0.5, 1]) {
      const at = y(high * share);
      parts.push(svg("line", { class: "grid", x1: LEFT, x2: width - 6, y1: at, y2: at }));
      parts.push(svg("text", { x: LEFT - 6, y: at + 4, "text-anchor": "end" }, show(high * share)));
    }
    parts.push(...ends(from, to, width, HEIGHT));
    series.forEach((line, i) => {
      if (!line.points.length) return;
      const d = line.points.map((p, n) => p[1] === null ? "" : `${n && line.points[n - 1][1] !== null ? "L" : "M"}${x(p[0]).toFixed(1)} ${y(p[1]).toFixed(1)}`).join("");
      const path = svg("path", { d });
      path.style.stroke = `var(--s${(i % 6) + 1})`;
      // Lines that lie upon each other all show.
      if (i) path.style.strokeDasharray = `${6 + 2 * i} ${4 + 3 * i}`;
      parts.push(path);
    });
    if (series.length && !(to > from)) parts.push(svg("text", { x: (LEFT + width) / 2, y: y(high * 0.75) + 4, "text-anchor": "middle" }, "No samples in this range"));
    drawing.replaceChildren(...parts);
    pointer.update({ times, x, valuesAt: (time) => series.map((line, i) => {
      const value = valueAt(line, time);
      return { name: line.name, value: typeof value === "number" ? show(value) : "–", color: `var(--s${(i % 6) + 1})` };
    }) });
    const last = (line) => line.note || (typeof line.points.at(-1)?.[1] === "number" ? show(line.points.at(-1)[1]) : "–");
    drawing.setAttribute("aria-label", `${title}: ${series.map((s) => `${s.name} ${last(s)}`).join(", ")}`);
    fill(legend, series.map((line, i) => {
      const dot = h("i", { "aria-hidden": "true" });
      dot.style.background = `var(--s${(i % 6) + 1})`;
      return h("li", {}, dot, `${line.name} `, h("b", {}, last(line)));
    }));
  }
  return { element, update: resizing(pointer.element, draw) };
}

const ROW = 30;

/**
 * A band for each thing, over time, set by `update([{name, points}])`: the value of a point is the place of its state in `states`, `[{name, color}]`.
 * The further a state is down that list, the thinner is the band, so that nobody needs the colours.
 */
export function bands(title, states) {
  const drawing = svg("svg", { role: "img" });
  const legend = h("ul.legend");
  const pointer = withPointer(drawing);
  const element = h("section.chart", {}, h("h2", {}, title), pointer.element, legend);
  function draw(series, width) {
    const height = Math.max(HEIGHT, TOP + series.length * ROW + BOTTOM);
    const times = timesOf(series);
    const from = Math.min(...times), to = Math.max(...times);
    const x = (t) => LEFT + (to > from ? (t - from) / (to - from) : 1) * (width - LEFT - 6);
    const parts = ends(from, to, width, height);
    const said = series.map((row, i) => {
      const top = TOP + i * ROW;
      parts.push(svg("text", { x: LEFT, y: top + 9 }, row.name));
      const changes = row.points.filter((p, n) => n === 0 || p[1] !== row.points[n - 1][1]);
      changes.forEach(([time, value], n) => {
        const end = changes[n + 1]?.[0] ?? to, thick = 12 - 10 * value / Math.max(1, states.length - 1);
        const band = svg("rect", { x: x(time).toFixed(1), y: top + 13 + (12 - thick) / 2, width: Math.max(3, x(end) - x(time)).toFixed(1), height: thick });
        band.style.fill = states[value].color;
        parts.push(band);
      });
      const last = changes.at(-1);
      const since = changes.length > 1 ? ` since ${new Date(last[0]).toLocaleTimeString()}` : "";
      return { name: row.name, state: last && states[last[1]], since };
    });
    drawing.setAttribute("height", height);
    drawing.replaceChildren(...parts);
    pointer.update({ times, x, valuesAt: (time) => series.map((row) => {
      const state = states[valueAt(row, time)];
      return { name: row.name, value: state?.name ?? "–", color: state?.color };
    }) });
    drawing.setAttribute("aria-label", `${title}: ${said.map((s) => `${s.name} ${s.state?.name ?? "–"}${s.since}`).join(", ")}`);
    fill(legend, said.map(({ name, state, since }) => {
      const dot = h("i", { "aria-hidden": "true" });
      if (state) dot.style.background = state.color;
      return h("li", {}, dot, `${name} `, h("b", {}, state?.name ?? "–"), since);
    }));
  }
  return { element, update: resizing(pointer.element, draw) };
}
