import { h, facts, fill } from "../dom.js";
import { confirmAndRun, question } from "../action.js";
import { get, del, path, view } from "../api.js";
import { pagedTable, plainTable } from "../table.js";
import { chart, points } from "../chart.js";
import { bytes, count, counted, rate, when, rateOf } from "../format.js";
import { isTable } from "../json.js";
import { refresh as again, session } from "../main.js";
import { rangeBar, samplesOf } from "../range.js";
import { connectionStreams } from "./streams.js";

const listIn = (kind) => session.vhost ? `vhosts/${path(session.vhost)}/${kind}` : kind;

export function connections() {
  return pagedTable({
    caption: "Connections", key: "connections", where: () => listIn("connections"),
    columns: [
      { name: "Name", sort: "name", class: "wrap", cell: (c) => [
        h("a", { href: view("connections", c.name), "data-key": c.name }, c.user_provided_name || c.client_id || c.name),
        (c.user_provided_name || c.client_id) && h("div.quiet", {}, c.name)] },
      { name: "User", sort: "user", cell: (c) => c.user },
      { name: "Virtual host", sort: "vhost", cell: (c) => c.vhost },
      { name: "Node", sort: "node", cell: (c) => c.node },
      { name: "State", cell: (c) => h(c.state === "blocked" || c.state === "blocking" ? "span.warn" : "span", {}, c.state) },
      { name: "Protocol", sort: "protocol", class: "name", cell: (c) => c.protocol },
      { name: "TLS", cell: (c) => c.ssl ? "yes" : "no" },
      { name: "Channels", sort: "channels", number: true, cell: (c) => count(c.channels) },
      { name: "From client", number: true, cell: (c) => c.recv_oct_details && `${bytes(Math.round(c.recv_oct_details.rate))}/s` },
      { name: "To client", number: true, cell: (c) => c.send_oct_details && `${bytes(Math.round(c.send_oct_details.rate))}/s` },
      { name: "Connected", sort: "connected_at", cell: (c) => when(c.connected_at) },
    ],
  });
}

export function connection(name) {
  const about = h("section");
  const open = h("section");
  const streams = connectionStreams(name);
  const traffic = chart("Traffic", (v) => `${bytes(Math.round(v))}/s`, true);
  const where = `connections/${path(name)}`;
  const close = () => confirmAndRun({
    ask: async () => {
      const [c, channels] = await Promise.all([get(where), get(`${where}/channels`)]);
      const unacked = channels.reduce((sum, channel) => sum + (channel.messages_unacknowledged ?? 0), 0);
      return question(`Close the connection ${name}?`, [
        `It belongs to ${c.user_provided_name || c.client_id || "a client"} of the user ${c.user} in ${c.vhost}.`,
        `Its exclusive queues are deleted with their messages. Its ${counted(unacked, "unacknowledged message")} will be requeued.`]);
    },
    verb: "Close it", next: "#/connections",
    run: () => del(where).then(() => `Closed the connection ${name}.`),
  });
  const element = h("div", {}, rangeBar(again), h(".charts", {}, traffic.element), about, streams.element, open,
    h("section", {}, h("button.danger", { type: "button", onclick: close }, "Close this connection")));
  async function refresh() {
    const [c, channels] = await Promise.all([get(`${where}?${samplesOf("data_rates")}`), get(`${where}/channels`)]);
    const lines = [["Node", c.node], ["User", c.user], ["Virtual host", c.vhost], ["Client", `${c.peer_host}:${c.peer_port}`],
      ["Protocol", c.protocol], ["TLS", c.ssl ? "yes" : "no"], ["State", c.state], ["Connected", when(c.connected_at)],
      ["Heartbeat", c.timeout ? `${c.timeout} s` : "none"], ["Frame size", bytes(c.frame_max)], ["Channel limit", count(c.channel_max)]];
    for (const [key, value] of Object.entries(c.client_properties || {})) {
      if (value !== null && !isTable(value) && !Array.isArray(value)) lines.push([`Client: ${key}`, value]);
    }
    fill(about, facts(lines));
    traffic.update([["from the client", "recv_oct"], ["to the client", "send_oct"]].map(([title, field]) =>
      ({ name: title, points: points(c[`${field}_details`], true) })));
    fill(open, h("h2", {}, "Channels"), plainTable(null, channelColumns, channels));
    if (c.protocol === "stream") await streams.refresh(c.vhost);
  }
  return { title: name, element, refresh };
}

const channelColumns = [
  { name: "Channel", sort: "name", class: "wrap", cell: (c) => h("a", { href: view("channels", c.name), "data-key": c.name }, c.name) },
  { name: "Client", sort: "user_provided_name", class: "wrap", cell: (c) => c.user_provided_name || "" },
  { name: "User", sort: "user", cell: (c) => c.user },
  { name: "Virtual host", sort: "vhost", cell: (c) => c.vhost },
  { name: "Node", sort: "node", cell: (c) => c.node },
  { name: "Mode", cell: (c) => [c.confirm && h("span.badge", {}, "confirms"), c.transactional && h("span.badge", {}, "transactions")] },
  { name: "Prefetch", number: true, cell: (c) => count(c.prefetch_count || c.global_prefetch_count) || "0" },
  { name: "Consumers", sort: "consumer_count", number: true, cell: (c) => count(c.consumer_count) },
  { name: "Unacked", sort: "messages_unacknowledged", number: true, cell: (c) => count(c.messages_unacknowledged) },
  { name: "Publish", number: true, cell: (c) => rate(rateOf(c.message_stats, "publish")) },
  { name: "Deliver", number: true, cell: (c) => rate(rateOf(c.message_stats, "deliver_get")) },
];

export function channel(name) {
  const about = h("section");
  const consuming = h("section");
  const flows = h("section");
  const rates = chart("Rates", rate);
  const element = h("div", {}, rangeBar(again), h(".charts", {}, rates.element), about, consuming, flows);
  async function refresh() {
    const c = await get(`channels/${path(name)}?${samplesOf("msg_rates")}`);
    const modes = [c.confirm && "confirms", c.transactional && "transactions"].filter(Boolean);
    const lines = [["Connection", h("a", { href: view("connections", c.connection_details.name), "data-key": "connection" }, c.connection_details.name)],
      ["Client", c.user_provided_name || "unnamed"], ["Node", c.node], ["User", c.user], ["Virtual host", c.vhost], ["State", c.state], ["Mode", modes.join(", ") || "plain"],
      ["Prefetch", `${count(c.prefetch_count)} for each consumer, ${count(c.global_prefetch_count)} for all (0: no limit)`],
      ["Unacknowledged", count(c.messages_unacknowledged)], ["Unconfirmed", count(c.messages_unconfirmed)],
      ["Uncommitted", `${count(c.messages_uncommitted)} messages, ${count(c.acks_uncommitted)} acks`]];
    fill(about, facts(lines));
    rates.update([["publish", "publish"], ["confirm", "confirm"], ["deliver", "deliver_get"], ["acknowledge", "ack"]].map(([title, field]) =>
      ({ name: title, points: points(c.message_stats?.[`${field}_details`], true) })));
    const queue = (q, key) => h("a", { href: view("queues", q.vhost, q.name), "data-key": key }, q.name);
    fill(consuming, plainTable("Consumers", [
      { name: "Tag", class: "wrap", cell: (k) => k.consumer_tag },
      { name: "Queue", class: "wrap", cell: (k) => queue(k.queue, `consumer/${k.consumer_tag}`) },
      { name: "Acknowledges", cell: (k) => k.ack_required ? "yes" : "no" },
      { name: "Prefetch", number: true, cell: (k) => count(k.prefetch_count) },
      { name: "Exclusive", cell: (k) => k.exclusive ? "yes" : "no" },
      { name: "Active", cell: (k) => k.active ? "yes" : "no" },
    ], c.consumer_details || []));
    fill(flows, plainTable("Publishes to", [
      { name: "Exchange", cell: (f) => f.exchange.name === "" ? "(the default exchange)"
        : h("a", { href: view("exchanges", f.exchange.vhost, f.exchange.name), "data-key": `to/${f.exchange.name}` }, f.exchange.name) },
      { name: "Publish", number: true, cell: (f) => rate(rateOf(f.stats, "publish")) },
    ], c.publishes || []), plainTable("Receives from", [
      { name: "Queue", class: "wrap", cell: (f) => queue(f.queue, `from/${f.queue.name}`) },
      { name: "Deliver", number: true, cell: (f) => rate(rateOf(f.stats, "deliver_get")) },
      { name: "Acknowledge", number: true, cell: (f) => rate(rateOf(f.stats, "ack")) },
    ], c.deliveries || []));
  }
  return { title: `Channel ${name}`, element, refresh };
}

export function channels() {
  return pagedTable({ caption: "Channels", key: "channels", where: () => listIn("channels"), columns: channelColumns });
}
