import { h, facts, fill, sure, attempt } from "../dom.js";
import { get, put, post, del, path, view } from "../api.js";
import { chart, points } from "../chart.js";
import { pagedTable, plainTable } from "../table.js";
import { form } from "../form.js";
import { bytes, count, countOrUnknown, oneLine, rate, rateOf, when } from "../format.js";
import { inVhost, refresh as again, session } from "../main.js";
import { rangeBar, samplesOf } from "../range.js";
import { accountView } from "./account.js";
import { deduplicationTable } from "./deduplication.js";
import { bindingTable, features, fromSource, publishForm, vhostField } from "./exchanges.js";

const link = (q) => h("a", { href: view("queues", q.vhost, q.name), "data-key": `${q.vhost}/${q.name}` }, q.name);

/** Where a queue is: its leader, and how many of its mirrors are there. */
function place(q) {
  const members = q.members || [], online = q.online || members;
  const few = members.length > 1 && online.length < members.length;
  return [q.leader || q.node || h("span.warn", {}, "no leader"),
    members.length > 1 && h(few ? "div.warn" : "div.quiet", {}, `${online.length} of ${members.length} mirrors`)];
}

export function queues() {
  const table = pagedTable({
    caption: "Queues", key: "queues", where: () => inVhost("queues"),
    columns: [
      !session.vhost && session.vhosts.length > 1 && { name: "Virtual host", sort: "vhost", cell: (q) => q.vhost },
      { name: "Name", sort: "name", class: "name", cell: link },
      { name: "Type", sort: "type", cell: (q) => q.type },
      { name: "Features", cell: features },
      { name: "Policy", sort: "policy", cell: (q) => q.policy || "" },
      { name: "Leader", cell: place },
      { name: "State", sort: "state", cell: (q) => h(q.state === "running" ? "span" : "span.warn", {}, q.state) },
      { name: "Ready", sort: "messages_ready", number: true, cell: (q) => countOrUnknown(q.messages_ready) },
      { name: "Unacked", sort: "messages_unacknowledged", number: true, cell: (q) => countOrUnknown(q.messages_unacknowledged) },
      { name: "Total", sort: "messages", number: true, cell: (q) => countOrUnknown(q.messages) },
      { name: "Consumers", sort: "consumers", number: true, cell: (q) => countOrUnknown(q.consumers) },
      { name: "Incoming", sort: "message_stats.publish_details.rate", number: true, cell: (q) => rate(rateOf(q.message_stats, "publish")) },
      { name: "Delivered", sort: "message_stats.deliver_get_details.rate", number: true, cell: (q) => rate(rateOf(q.message_stats, "deliver_get")) },
      { name: "Acked", sort: "message_stats.ack_details.rate", number: true, cell: (q) => rate(rateOf(q.message_stats, "ack")) },
    ],
  });
  const add = form({
    title: "Add a queue", verb: "Add queue",
    fields: [
      vhostField(),
      { name: "name", label: "Name", required: true },
      { name: "type", label: "Type", type: "select", options: [["classic", "classic"], ["quorum", "quorum"]] },
      { name: "durable", label: "Durable", type: "checkbox", value: true },
      { name: "auto_delete", label: "Deleted with its last consumer", type: "checkbox" },
      { name: "arguments", label: "Arguments", type: "json", hint: "JSON, or one key = value a line: x-message-ttl, x-expires, x-max-length, x-max-priority, x-dead-letter-exchange, x-single-active-consumer, …" },
    ],
    submit: async ({ vhost, name, type, ...rest }) => {
      if (type === "quorum") rest.arguments["x-queue-type"] = "quorum";
      await put(`queues/${path(vhost, name)}`, rest);
      again();
      return `Queue ${name} is there.`;
    },
  });
  return { element: h("div", {}, table.element, add), refresh: table.refresh };
}

function messageCard(message, number) {
  const properties = message.properties || {};
  return h("section", {},
    h("h2", {}, `Message ${number}`),
    h("dl", {},
      [["Exchange", message.exchange || "(the default exchange)"], ["Routing key", message.routing_key], ["Redelivered", message.redelivered ? "yes" : "no"],
        ["Behind it in the queue", count(message.message_count)], ["Properties", oneLine(properties)], ["Size", bytes(message.payload_bytes)],
        ["Encoding", message.payload_encoding], ...message.due_at ? [["Due", when(message.due_at)]] : []].map(([key, value]) => [h("dt", {}, key), h("dd", {}, value)])),
    h("pre", { tabindex: "0", "aria-label": "Payload" }, message.payload));
}

function getForm(where) {
  const shown = h("div", { "aria-live": "polite" });
  const asking = form({
    verb: "Get messages",
    fields: [
      { name: "ackmode", label: "What becomes of them", type: "select", options: [
        ["peek", "nothing: they are only looked at"], ["ack_requeue_true", "go back to the queue, marked redelivered"], ["ack_requeue_false", "are taken out of the queue"],
        ["reject_requeue_true", "are rejected and go back"], ["reject_requeue_false", "are rejected (and dead-lettered)"]] },
      { name: "position", label: "From position, if looked at", type: "number", value: 1, min: 1 },
      { name: "count", label: "Messages at most", type: "number", value: 1, min: 1 },
      { name: "encoding", label: "Encoding", type: "select", options: [["auto", "text if it is, else base64"], ["base64", "base64"]] },
      { name: "truncate", label: "Bytes of each at most", type: "number", value: 50000, min: 1 },
    ],
    submit: async ({ position, ...values }) => {
      const { ackmode, ...rest } = values;
      const given = Object.entries({ position, ...rest }).filter(([, value]) => value !== undefined);
      const got = ackmode === "peek"
        ? await get(`${where}/peek?${new URLSearchParams(given)}`)
        : await post(`${where}/get`, values);
      fill(shown, got.map((message, i) => messageCard(message, i + 1)));
      again();
      return got.length ? `${got.length} got.` : "The queue is empty.";
    },
  });
  return h("details.card", {}, h("summary", {}, "Get messages"), asking, shown);
}

/** A shovel that ends when the queue is empty, as RabbitMQ's page makes one. */
function moveForm(vhost, name) {
  return form({
    title: "Move messages", verb: "Move messages",
    fields: [
      { name: "to", label: "To the queue", required: true, hint: "In the same virtual host; a durable one is made if it is not there. What waits now moves in order, each message confirmed there before it leaves here." },
    ],
    submit: async ({ to }) => {
      const here = `amqp:///${encodeURIComponent(vhost)}`;
      await put(`parameters/shovel/${path(vhost, `Move from ${name}`)}`, { value: {
        "src-uri": here, "src-queue": name, "src-delete-after": "queue-length", "dest-uri": here, "dest-queue": to,
        "src-protocol": "amqp091", "dest-protocol": "amqp091", "ack-mode": "on-confirm", "add-forward-headers": false,
      } });
      again();
      return `Messages of ${name} are on their way to ${to}.`;
    },
  });
}

/** What a mirror has of a queue on its disk. Entries are of the log that the queue shares with others of its group. */
function onDisk(q, member) {
  const behind = member["Entries Behind"];
  if (behind === null || behind === undefined) return h("span.warn", {}, member["Raft State"] === "noproc" ? "not known until it is back" : "not known at the moment");
  if (behind === 0) return q.durable ? "all messages" : "all messages, not synced";
  return h("span.warn", {}, `all but what the last ${count(behind)} entries of its log brought`);
}

const ROLES = { leader: "leader", follower: "mirror", candidate: "mirror" };

function mirrorTable(q, members) {
  const caption = q.durable ? "Mirrors" : "Mirrors – as the queue is not durable, a power cut of most nodes empties it";
  return plainTable(caption, [
    { name: "Node", cell: (m) => m["Node Name"] },
    { name: "Is", cell: (m) => ROLES[m["Raft State"]] || h("span.bad", {}, "not there") },
    { name: "On its disk", cell: (m) => onDisk(q, m) },
    { name: "Entries behind", number: true, cell: (m) => count(m["Entries Behind"]) },
  ], members);
}

export function queue(vhost, name) {
  const where = `queues/${path(vhost, name)}`;
  const about = h("section");
  const account = h("section");
  const mirrors = h("section");
  const bound = bindingTable("Bindings", `${where}/bindings`, fromSource);
  const taking = h("section");
  const depth = chart("Messages", (v) => count(Math.round(v)));
  const rates = chart("Rates", rate);
  const purge = async () => {
    if (!await sure(`Throw away all messages that wait in ${name}?`, "Purge it")) return;
    await attempt(() => del(`${where}/contents`), "Purged.");
    again();
  };
  const remove = async () => {
    if (!await sure(`Delete the queue ${name} with all its messages?`, "Delete it")) return;
    const gone = await attempt(async () => { await del(where); return true; }, "Deleted.");
    if (gone) location.hash = "#/queues";
  };
  const bind = form({
    title: "Bind this queue to an exchange", verb: "Bind",
    fields: [
      { name: "source", label: "Exchange", required: true },
      { name: "routing_key", label: "Routing key" },
      { name: "arguments", label: "Arguments", type: "json" },
    ],
    submit: async ({ source, ...rest }) => {
      await post(`bindings/${path(vhost)}/e/${path(source)}/q/${path(name)}`, rest);
      again();
      return "Bound.";
    },
  });
  const element = h("div", {}, rangeBar(again), h(".charts", {}, depth.element, rates.element), about, account, mirrors, taking, bound.element, bind,
    publishForm(vhost, "", name), getForm(where), moveForm(vhost, name),
    h("section", {}, h(".bar", {},
      h("button.danger", { type: "button", onclick: purge }, "Purge"),
      h("button.danger", { type: "button", onclick: remove }, "Delete"))));
  async function refresh() {
    const window = samplesOf("lengths", "msg_rates");
    const [q] = await Promise.all([get(`${where}?${window}&client_names=true`), bound.refresh()]);
    const members = q.members || [], online = q.online || members;
    const several = members.length > 1;
    const status = several ? await get(`queues/quorum/${path(vhost, name)}/status`) : [];
    fill(mirrors, several && mirrorTable(q, status));
    const known = (text) => q.state === "down" ? h("span.warn", {}, "unknown while the queue has no leader") : text;
    const lines = [
      ["Virtual host", q.vhost], ["Type", q.type], ["Features", features(q)], ["Arguments", oneLine(q.arguments) || "none"],
      ["Policy", q.policy || "none"], ["In force", oneLine(q.effective_policy_definition) || "nothing"], ["State", q.state],
      ["Leader", q.leader || q.node || "none known"],
      ["Mirrors", several ? `${online.length} of ${members.length} are there` : "none"],
      ["Replicas asked for", String(q.requested_replicas ?? "") || "the default"],
      ["On disk", several ? "see its mirrors" : `${count(q.messages_persistent)} of ${count(q.messages)} messages`],
      ["Messages", known(`${count(q.messages_ready)} ready, ${count(q.messages_unacknowledged)} unacknowledged${q.messages_delayed ? `, ${count(q.messages_delayed)} delayed` : ""}${q.messages_dlx ? `; ${count(q.messages_dlx)} stuck: ${q.messages_dlx_cause}` : ""}`)],
      ["Bytes", known(`${bytes(q.message_bytes_ready)} ready, ${bytes(q.message_bytes_unacknowledged)} unacknowledged`)],
      ["Consumers", known(count(q.consumers))], ["Idle since", known(q.idle_since ? when(Date.parse(q.idle_since) || q.idle_since) : "in use")],
    ];
    if (q.next_delayed_at) lines.push(["Next retry", when(q.next_delayed_at)], ["Last retry", when(q.last_delayed_at)]);
    fill(about, facts(lines), deduplicationTable(q));
    fill(account, accountView(q.message_account));
    depth.update([["ready", "messages_ready"], ["unacknowledged", "messages_unacknowledged"]].map(([title, field]) =>
      ({ name: title, points: points(q[`${field}_details`], false) })));
    rates.update([["publish", "publish"], ["deliver", "deliver_get"], ["acknowledge", "ack"], ["redeliver", "redeliver"]].map(([title, field]) =>
      ({ name: title, points: points(q.message_stats?.[`${field}_details`], true) })));
    fill(taking, plainTable("Consumers", [
      { name: "Client", cell: (c) => c.channel_details.user_provided_name || h("span.quiet", {}, "unnamed") },
      { name: "Tag", cell: (c) => c.consumer_tag },
      { name: "Channel", cell: (c) => h("a", { href: view("channels", c.channel_details.name), "data-key": `${c.channel_details.name}/${c.consumer_tag}` }, c.channel_details.name) },
      { name: "Acknowledges", cell: (c) => c.ack_required ? "yes" : "no" },
      { name: "Prefetch", number: true, cell: (c) => count(c.prefetch_count) },
      { name: "Exclusive", cell: (c) => c.exclusive ? "yes" : "no" },
      { name: "Active", cell: (c) => c.active ? "yes" : "no" },
    ], q.consumer_details || []));
  }
  return { title: `Queue ${name}`, element, refresh };
}
