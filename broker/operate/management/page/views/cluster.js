import { h, facts, fill, attempt } from "../dom.js";
import { get, post, path, view } from "../api.js";
import { plainTable } from "../table.js";
import { bytes, count, countOrUnknown, duration } from "../format.js";
import { rangeBar, samplesOf } from "../range.js";
import { nodeCharts } from "./node_charts.js";
import { nodeTable, stateOf, meter } from "./overview.js";
import { administers, refresh as again, seeNodes } from "../main.js";

function kindOf(group) {
  if (group === 0) return "metadata";
  if (group < 256) return "one node's queues";
  return group < 512 ? "durable queues" : "non-durable queues";
}

/** Each group once, as its leader sees it; without one, as any member does. */
function groupsOf(nodes) {
  const groups = new Map();
  for (const node of nodes) {
    for (const group of node.raft_groups || []) {
      const known = groups.get(group.group);
      if (!known || group.leader === node.name) groups.set(group.group, { ...group, seenBy: node.name });
    }
  }
  return [...groups.values()].sort((a, b) => a.group - b.group);
}

/** Which nodes can be stopped: each has looked whether all its groups would have a majority without it. */
function safety(list) {
  if (list.length === 1) return h("p", {}, "This is the only node. Its queues are unavailable while it is stopped.");
  const running = list.filter((n) => n.running);
  const names = (nodes) => nodes.map((n) => n.name).join(", ");
  const safe = running.filter((n) => n.safe_to_stop);
  const reasons = new Set(running.filter((n) => !n.safe_to_stop).map((n) => n.unsafe_because));
  return [
    safe.length > 0 && h("p", {}, `Safe to stop, one at a time: ${names(safe)}.`),
    [...reasons].map((reason) => h("p.bad", {},
      `Not safe to stop ${names(running.filter((n) => !n.safe_to_stop && n.unsafe_because === reason))}: ${reason}.`)),
  ];
}

/** The groups that have their own members, and a warning for each group whose queues wait. */
function placement(conditions) {
  const placed = conditions.filter((g) => g.replicas_asked !== null);
  const waiting = conditions.filter((g) => !g.has_majority && g.queues > 0);
  const replica = (g, name) => g.unreachable.includes(name) ? h("div.bad", {}, `${name} (unreachable)`)
    : h("div", {}, g.removing.includes(name) ? `${name} (leaving)` : name);
  const state = (g) => !g.has_majority ? h("span.bad", {}, "no majority")
    : g.publishers_blocked ? h("span.bad", {}, "publishers blocked")
      : g.adding.length + g.removing.length > 0 ? "moving" : "running";
  return placed.length > 0 && [
    h("h2", {}, "Placement"),
    waiting.map((g) => h("p.bad", {},
      `Group ${g.group} has no majority without ${g.unreachable.join(", ")}. Queues that wait: ${count(g.queues)}.`)),
    plainTable("Queues that ask for a number of replicas are in these groups.", [
      { name: "Group", number: true, cell: (g) => g.group },
      { name: "Queues", number: true, cell: (g) => count(g.queues) },
      { name: "Requested", number: true, cell: (g) => g.replicas_asked },
      { name: "Replicas", cell: (g) => [
        g.voters.filter((name) => !g.adding.includes(name)).map((name) => replica(g, name)),
        g.adding.map((name) => h("div.warn", {}, `${name} (catching up)`))] },
      { name: "State", cell: state },
    ], placed),
  ];
}

/** Has the leaders spread, and says how many each node has then. */
async function spread() {
  await post("rebalance/queues");
  const running = (await get("nodes")).filter((n) => n.running);
  const led = (n) => n.raft_groups.filter((g) => g.group > 0 && g.leader === n.name).length;
  return `Queue groups led by each node: ${running.map((n) => `${n.name} ${led(n)}`).join(", ")}.`;
}

export function cluster() {
  const nodes = h("section");
  const safe = h("section");
  const groups = h("section");
  const placed = h("section");
  const versions = h("section");
  const flags = h("section");
  const even = h("section", {}, h("button", { type: "button", onclick: () => attempt(spread, (said) => said).then(again) }, "Rebalance leaders"));
  const element = h("div", {}, nodes, safe, placed, groups, administers() && even, versions, flags);
  async function refresh() {
    const list = await get("nodes");
    seeNodes(list);
    fill(nodes, h("h2", {}, "Nodes"), nodeTable(list));
    even.hidden = list.length === 1;
    fill(safe, safety(list));
    const conditions = await get("groups");
    fill(placed, placement(conditions));
    const votersOf = new Map(conditions.filter((g) => g.replicas_asked !== null).map((g) => [g.group, g.voters]));
    const follows = (g, name) => name !== g.leader && (votersOf.get(g.group)?.includes(name) ?? true);
    const all = groupsOf(list);
    fill(groups, h("h2", {}, "Groups"), plainTable(all.length ? "Each queue belongs to one Raft group." : "A standalone node has no Raft groups.", [
      { name: "Group", number: true, cell: (g) => g.group },
      { name: "Contents", cell: (g) => kindOf(g.group) },
      { name: "Leader", cell: (g) => g.leader || h("span.bad", {}, "none") },
      { name: "Term", number: true, cell: (g) => count(g.term) },
      { name: "Committed", number: true, cell: (g) => count(g.commit_index) },
      { name: "Entries behind", cell: (g) => !g.leader ? "unknown" : list.filter((n) => follows(g, n.name)).map(({ name }) =>
        h(g.lags?.[name] <= 1000 ? "div" : "div.warn", {}, `${name}: ${countOrUnknown(g.lags?.[name])}`)) },
    ], all));
    const upgrade = await get("cluster-version");
    fill(versions, h("h2", {}, "Versions"),
      h(upgrade.finalize_due ? "p.warn" : "p", {}, `Cluster version ${upgrade.cluster_version}. ${upgrade.upgrade_status}.`),
      plainTable(null, [
        { name: "Node", cell: (n) => n.name },
        { name: "Build", cell: (n) => n.build ?? "unknown" },
        { name: "Data version", number: true, cell: (n) => n.data_version ?? "" },
        { name: "Newest version", number: true, cell: (n) => n.newest_version ?? "" },
      ], upgrade.nodes));
    fill(flags, h("h2", {}, "Feature flags"), plainTable("RabbitMQ's flags are always enabled.", [
      { name: "Name", cell: (f) => f.name },
      { name: "State", cell: (f) => f.state },
      { name: "Description", cell: (f) => f.desc },
    ], await get("feature-flags")));
  }
  return { title: "Cluster", element, refresh, seesNodes: true };
}

const MEMORY = {
  binary: "Message bodies",
  queue_procs: "Queues, consumers and their lists of messages",
  msg_index: "Index of the messages on disk",
  connection_other: "Connections and their buffers",
  other_system: "Metadata, Raft logs, statistics and free memory that is not returned yet",
  mapped_files: "Mapped files: the journal and the program (the kernel reclaims these, so they do not count towards the limit)",
};
const PROTOCOLS = {
  amqp: "AMQP", "amqp/ssl": "AMQP over TLS", http: "HTTP API and this page", https: "HTTP API and this page over TLS",
  "http/prometheus": "Prometheus metrics", "https/prometheus": "Prometheus metrics over TLS",
  "mqtt": "MQTT", "mqtt/ssl": "MQTT over TLS", "http/web-mqtt": "MQTT over WebSockets", "https/web-mqtt": "MQTT over WebSockets with TLS",
  "stomp": "STOMP", "stomp/ssl": "STOMP over TLS", "http/web-stomp": "STOMP over WebSockets", "https/web-stomp": "STOMP over WebSockets with TLS",
  "stream": "Stream protocol", "stream/ssl": "Stream protocol over TLS",
  "http/web-amqp": "AMQP over WebSockets", "https/web-amqp": "AMQP over WebSockets with TLS",
};

export function node(name) {
  const about = h("section");
  const listens = h("section");
  const memory = h("section");
  const where = `nodes/${path(name)}`;
  const charts = nodeCharts();
  async function refresh() {
    const n = await get(`${where}?${samplesOf("node_stats")}`);
    charts.update(n);
    const lines = [["State", stateOf(n)]];
    if (n.running) {
      const plugins = n.enabled_plugins || [];
      lines.push(["Uptime", duration(n.uptime)], ["Process", n.os_pid], ["Cores", n.processors],
        ["Safe to stop", n.safe_to_stop ? "yes, if no other node is stopped" : h("span.bad", {}, `no: ${n.unsafe_because}`)],
        ["Memory", meter(n.mem_used, n.mem_limit, `${bytes(n.mem_used)} of ${bytes(n.mem_limit)}`)],
        ["Free disk", `${bytes(n.disk_free)} (alarm below ${bytes(n.disk_free_limit)})`],
        ["Files", meter(n.fd_used, n.fd_total, `${count(n.fd_used)} of ${count(n.fd_total)}`)],
        ["Data", n.db_dir], ["Configuration", n.config_files?.join(", ") || "no file"], ["Log outputs", n.log_files?.join(", ") || "none"],
        ["Plugins", h("details", { "data-key": "plugins" }, h("summary", {}, `${plugins.length} enabled`), plugins.join(", "))]);
    }
    if (administers()) lines.push(["Log", h("a", { href: view("logs", name) }, "Show the recent log")]);
    fill(about, facts(lines));
    const { memory: parts } = n.running ? await get(`${where}/memory`) : {};
    fill(memory, plainTable("Memory", [
      { name: "Category", cell: ([part]) => MEMORY[part] ?? part },
      { name: "Size", number: true, cell: ([, size]) => bytes(size) },
    ], Object.entries(parts || {}).filter(([part, size]) => part in MEMORY && size >= 0).sort((a, b) => b[1] - a[1])));
    fill(listens, h("h2", {}, "Listeners"), plainTable(null, [
      { name: "Protocol", cell: (l) => PROTOCOLS[l.protocol] ?? l.protocol },
      { name: "Address", cell: (l) => `${l.ip_address.includes(":") ? `[${l.ip_address}]` : l.ip_address}:${l.port}` },
    ], n.listeners || []));
  }
  return { title: `Node ${name}`, element: h("div", {}, about, rangeBar(again), charts.element, memory, listens), refresh };
}
