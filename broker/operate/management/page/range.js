// How far back the charts reach. The choice applies to all pages, and the browser remembers it.

import { h } from "./dom.js";
import { preference } from "./address.js";

const seconds = preference("range", "leveret-chart-range", "60");
/** The steps are the resolutions at which the broker keeps samples. */
const RANGES = [
  { age: 60, step: 5, name: "last minute" },
  { age: 600, step: 5, name: "last ten minutes" },
  { age: 3600, step: 60, name: "last hour" },
  { age: 28800, step: 600, name: "last eight hours" },
  { age: 86400, step: 600, name: "last day" },
];

function chosen() {
  return RANGES.find((range) => range.age === Number(seconds.get())) ?? RANGES[0];
}

/**
 * The query that asks for samples over the chosen range.
 * @param {...("lengths" | "msg_rates" | "data_rates" | "node_stats")} kinds
 */
export function samplesOf(...kinds) {
  const { age, step } = chosen();
  return kinds.map((kind) => `${kind}_age=${age}&${kind}_incr=${step}`).join("&");
}

/**
 * The control that chooses the range.
 * @param {() => void} changed
 */
export function rangeBar(changed) {
  seconds.publish();
  const select = h("select", { id: "age" }, RANGES.map((range) =>
    h("option", { value: range.age, selected: range === chosen() }, range.name)));
  select.addEventListener("change", () => {
    seconds.set(select.value);
    changed();
  });
  return h(".bar", {}, h(".field.inline", {}, h("label", { for: "age" }, "Charts show the"), select));
}
