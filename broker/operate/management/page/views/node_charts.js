// The charts of one node.

import { h } from "../dom.js";
import { bands, chart, points, whileUp } from "../chart.js";
import { bytes, count, rate } from "../format.js";
import { STATES } from "./overview.js";

/** @param {number} value */
const whole = (value) => count(Math.round(value));
/** @param {number} value */
const bytesPerSecond = (value) => `${bytes(Math.round(value))}/s`;

export function nodeCharts() {
  /** @type {{drawn: ReturnType<typeof chart>, fields: Record<string, string>, isRate?: boolean}[]} */
  const charts = [
    { drawn: chart("Memory", bytes, true), fields: { used: "mem_used" } },
    { drawn: chart("Free disk", bytes, true), fields: { free: "disk_free" } },
    { drawn: chart("Open files", whole), fields: { all: "fd_used", sockets: "sockets_used" } },
    { drawn: chart("Replication lag, in entries", whole), fields: { behind: "entries_behind" } },
    { drawn: chart("Journal throughput", bytesPerSecond, true), fields: { written: "io_write_bytes" }, isRate: true },
    { drawn: chart("Journal operations", rate), fields: { writes: "io_write_count", syncs: "io_sync_count" }, isRate: true },
    { drawn: chart("Churn", rate), fields: { "connections opened": "connection_created", "channels opened": "channel_created", "queues created": "queue_created" }, isRate: true },
  ];
  const presence = bands("Availability", STATES);

  /** @param {Record<string, unknown>} node The API's reply, with samples. */
  function update(node) {
    const note = !node.running && (node.silent ? "unreachable" : "down");
    for (const { drawn, fields, isRate } of charts) {
      drawn.update(Object.entries(fields).map(([name, field]) => ({ name, note, points: whileUp(node, field, isRate) })));
    }
    presence.update([{ name: node.name, points: points(node.absence_details, false) }]);
  }
  return { element: h(".charts", {}, charts.map(({ drawn }) => drawn.element), presence.element), update };
}
