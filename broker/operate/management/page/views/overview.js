import { h, fill } from "../dom.js";
import { get, path, refusal, view } from "../api.js";
import { bands, chart, points, whileUp } from "../chart.js";
import { plainTable } from "../table.js";
import { bytes, count, countOrUnknown, duration, rate, rateOf, staleness } from "../format.js";
import { monitors, refresh as again, seeNodes, session } from "../main.js";
import { rangeBar, samplesOf } from "../range.js";
import { doctorPanel } from "./doctor.js";

/** What the API calls a node's absence: 0, 1, 2. */
export const STATES = [{ name: "up", color: "var(--good)" }, { name: "unreachable", color: "var(--warn)" }, { name: "down", color: "var(--bad)" }];

/** The figures of one virtual host, in the form of the cluster's. A count is unknown without permissions in it. */
async function figuresOf(vhost, window) {
  const own = path(vhost);
  const lists = { connections: `vhosts/${own}/connections`, channels: `vhosts/${own}/channels`, queues: `queues/${own}`, consumers: `consumers/${own}` };
  const counts = Object.entries(lists).map(async ([name, where]) =>
    [name, (await get(`${where}?page=1&page_size=1&columns=name`).catch(refusal)).total_count]);
  const [v, ...totals] = await Promise.all([get(`vhosts/${own}?${window}`), ...counts]);
  const empty = !v.queues_unavailable && { messages_ready: 0, messages_unacknowledged: 0 };
  return { object_totals: Object.fromEntries(totals), queue_totals: { ...empty, ...v }, message_stats: v.message_stats ?? {} };
}

export function overview() {
  const { vhost } = session;
  const doctor = doctorPanel();
  const stale = h("p.warn.stale");
  const tiles = h(".tiles");
  const depth = chart("Queued messages", (v) => count(Math.round(v)));
  const rates = chart("Message rates", rate);
  const usage = chart("Memory", bytes, true);
  const disk = chart("Free disk", bytes, true);
  const presence = bands("Node availability", STATES);
  const lag = chart("Replication lag, in entries", (v) => count(Math.round(v)));
  const nodes = h("section");
  const more = h(".tiles");
  const element = h("div", {}, doctor.element, nodes, vhost && h("h2", {}, `Virtual host ${vhost}`), tiles, stale, rangeBar(again),
    h(".charts", {}, depth.element, rates.element, monitors() && [usage.element, disk.element, presence.element, lag.element]),
    more);

  async function refresh() {
    const window = samplesOf("lengths", "msg_rates", "node_stats");
    const [all, list] = await Promise.all([vhost ? figuresOf(vhost, window) : get(`overview?${window}`), monitors() ? get(`nodes?${window}`) : []]);
    seeNodes(list);
    const totals = all.object_totals, queued = all.queue_totals, stats = all.message_stats;
    const tile = (number, name, where) => where
      ? h("a.tile", { href: where, "data-key": name.split(",")[0] }, h("b", {}, number), h("span", {}, name))
      : h(".tile", {}, h("b", {}, number), h("span", {}, name));
    const age = queued.messages_age_ms === undefined ? "" : `, ${duration(queued.messages_age_ms)} ago`;
    fill(tiles,
      tile(countOrUnknown(queued.messages_ready), `ready${age}`, "#/queues"),
      tile(countOrUnknown(queued.messages_unacknowledged), `unacked${age}`, "#/queues"),
      tile(rate(rateOf(stats, "publish") ?? 0), "published"),
      tile(rate(rateOf(stats, "deliver_get") ?? 0), "delivered"),
      tile(countOrUnknown(totals.connections), "connections", "#/connections"),
      tile(countOrUnknown(totals.channels), "channels", "#/channels"),
      tile(countOrUnknown(totals.queues), "queues", "#/queues"),
      tile(queued.queues_unavailable ? "unknown" : countOrUnknown(totals.consumers), "consumers", "#/consumers"));
    stale.textContent = staleness(queued);
    depth.update([["ready", "messages_ready"], ["unacknowledged", "messages_unacknowledged"]].map(([name, field]) =>
      ({ name, points: points(queued[`${field}_details`], false) })));
    rates.update([["publish", "publish"], ["confirm", "confirm"], ["deliver", "deliver_get"], ["acknowledge", "ack"], ["redeliver", "redeliver"]].map(([name, field]) =>
      ({ name, points: points(stats[`${field}_details`], true) })));
    const lines = (field) => list.map((n) => ({ name: n.name, points: whileUp(n, field), note: !n.running && (n.silent ? "unreachable" : "down") }));
    usage.update(lines("mem_used"));
    disk.update(lines("disk_free"));
    presence.update(list.map((n) => ({ name: n.name, points: points(n.absence_details, false) })));
    lag.update(list.map((n) => n.entries_behind === null
      ? { name: n.name, points: whileUp(n, "entries_behind"), note: "unknown" }
      : { name: n.name, points: points(n.entries_behind_details, false) }));
    fill(nodes, h("h2", {}, "Nodes"), nodeTable(list));
    const churn = all.churn_rates;
    fill(more, churn && ["connection_created", "connection_closed", "channel_created", "channel_closed", "queue_declared", "queue_created", "queue_deleted"].map((name) =>
      tile(rate(rateOf(churn, name)), name.replace("_", "s "))));
  }
  nodes.hidden = !monitors();
  return { element, refresh: () => Promise.all([refresh(), doctor.refresh()]), seesNodes: true };
}

/** A share of a limit, as a bar with words. */
export function meter(used, limit, words) {
  const share = limit ? Math.min(1, used / limit) : 0;
  const inner = h(share > 0.8 ? "i.high" : "i");
  inner.style.width = `${(share * 100).toFixed(1)}%`;
  return [h("span.meter", { "aria-hidden": "true" }, inner), h("small", {}, words)];
}

/** How a node is, in a word. */
export function stateOf(node) {
  if (!node.running) return h("span.bad", {}, node.silent ? "does not answer" : "down");
  if (node.being_in_minority) return h("span.bad", {}, "no majority");
  if (node.being_drained) return h("span.warn", {}, "drained");
  return h("span.good", {}, "running");
}

export function nodeTable(list) {
  const led = (n) => (n.raft_groups || []).filter((g) => g.leader === n.name).length;
  return plainTable(null, [
    { name: "Node", cell: (n) => h("a", { href: view("cluster", n.name), "data-key": `node-${n.name}` }, n.name) },
    { name: "State", cell: stateOf },
    list.length > 1 && { name: "Safe to stop", cell: (n) => !n.running ? "" : n.safe_to_stop ? "yes" : h("span.warn", { title: n.unsafe_because }, "no") },
    { name: "Uptime", cell: (n) => n.running ? duration(n.uptime) : "" },
    { name: "Memory", cell: (n) => n.running ? meter(n.mem_used, n.mem_limit, `${bytes(n.mem_used)} of ${bytes(n.mem_limit)}`) : "" },
    { name: "Free disk", cell: (n) => n.running ? [bytes(n.disk_free), h("div", {}, h("small", {}, `alarm below ${bytes(n.disk_free_limit)}`))] : "" },
    { name: "Files", cell: (n) => n.running ? meter(n.fd_used, n.fd_total, `${count(n.fd_used)} of ${count(n.fd_total)}`) : "" },
    { name: "Groups led", number: true, cell: (n) => n.running ? count(led(n)) : "" },
    { name: "Entries behind", number: true, cell: (n) => list.length === 1 ? "–" : countOrUnknown(n.entries_behind) },
  ].filter(Boolean), list);
}
