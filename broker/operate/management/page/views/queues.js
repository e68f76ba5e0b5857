import { h, facts, fill, attempt, sure, tell } from "../dom.js";
import { confirmPlan, purged } from "../action.js";
import { create, get, put, del, path, view } from "../api.js";
import { chart, points } from "../chart.js";
import { pagedTable, plainTable } from "../table.js";
import { deliverySettings } from "../features.js";
import { RESERVED_NAMES, form } from "../form.js";
import { bytes, count, counted, countOrUnknown, duration, oneLine, rate, rateOf, visible, when } from "../format.js";
import { inVhost, refresh as again, session } from "../main.js";
import { rangeBar, samplesOf } from "../range.js";
import { localTable } from "../list.js";
import { tabs } from "../tabs.js";
import { bulkActions, columnMenu } from "./bulk.js";
import { getForm } from "./get.js";
import { keysPanel } from "./keys.js";
import { unackedPanel } from "./message.js";
import { publishForm } from "./publish.js";
import { messagesPanel } from "./search.js";
import { accountView } from "./account.js";
import { activityPanel } from "./activity.js";
import { streamClients } from "./streams.js";
import { deduplicationTable } from "./deduplication.js";
import { addBinding, bindingTable, features, fromSource, vhostField } from "./exchanges.js";

const link = (q) => h("a", { href: view("queues", q.vhost, q.name), "data-key": `${q.vhost}/${q.name}` }, q.name);

function state(q) {
  const members = q.members || [], online = q.online || members;
  if (q.state !== "running") return h("span.warn", {}, q.state);
  if (q.messages_dlx) return h("span.bad", {}, `${count(q.messages_dlx)} stuck${q.paused ? ", paused" : ""}`);
  if (q.paused) return h("span.warn", {}, "paused");
  return online.length < members.length ? h("span.warn", {}, `${online.length} of ${members.length} replicas`) : q.state;
}

/** Says why a queue's dead letters or due messages do not move on, if it has any. */
function stuckCause(q) {
  const href = `${view("queues", q.vhost, q.name)}?tab=messages&find.stuck=any`;
  return q.messages_dlx > 0 && [
    h("span.bad", {}, `${counted(q.messages_dlx, "message")} ${q.messages_dlx === 1 ? "is" : "are"} stuck: ${q.messages_dlx_cause}.`), " ",
    h("a", { href, "data-key": `stuck ${q.vhost}/${q.name}` }, "Show them")];
}

/** Asks before a queue gets a dead-letter route that leads nowhere, because its arguments cannot change later. */
async function acceptsRoute(vhost, name, { "x-dead-letter-exchange": exchange, "x-dead-letter-routing-key": key }) {
  const [kind, target] = exchange === "" ? ["queue", key] : ["exchange", exchange];
  if (typeof target !== "string" || !target || (kind === "queue" && target === name)) return true;
  const exists = await get(`${kind}s/${path(vhost, target)}?columns=name&disable_stats=true`).then(() => true, (error) => error.status !== 404);
  return exists || sure([h("p", {}, h("b", {}, `Add the queue ${name}?`)),
    h("p", {}, `Its dead letters go to the ${kind} ${visible(target)}, which does not exist in ${visible(vhost)}. Until it does, they are stuck or dropped.`)], "Add it");
}

const oldest = (q) => typeof q.oldest_message_age_ms === "number" ? duration(q.oldest_message_age_ms) : "";

export function queues() {
  const bulk = bulkActions();
  const optional = [
    { name: "Type", sort: "type", cell: (q) => q.type },
    { name: "Features", class: "rest", cell: features },
    { name: "Policy", sort: "policy", cell: (q) => q.policy || "" },
    { name: "Leader", cell: (q) => q.leader || q.node || h("span.warn", {}, "no leader") },
    { name: "State", phone: "figure", sort: "state", cell: state },
    { name: "Ready", phone: "figure", sort: "messages_ready", number: true, cell: (q) => countOrUnknown(q.messages_ready) },
    { name: "Unacked", phone: "figure", sort: "messages_unacknowledged", number: true, cell: (q) => countOrUnknown(q.messages_unacknowledged) },
    { name: "Total", sort: "messages", number: true, cell: (q) => countOrUnknown(q.messages) },
    { name: "Oldest", sort: "oldest_message_age_ms", number: true, cell: oldest },
    { name: "Consumers", phone: "figure", sort: "consumers", number: true, cell: (q) => countOrUnknown(q.consumers) },
    { name: "Incoming", sort: "message_stats.publish_details.rate", number: true, cell: (q) => rate(rateOf(q.message_stats, "publish")) },
    { name: "Delivered", sort: "message_stats.deliver_get_details.rate", number: true, cell: (q) => rate(rateOf(q.message_stats, "deliver_get")) },
    { name: "Acked", sort: "message_stats.ack_details.rate", number: true, cell: (q) => rate(rateOf(q.message_stats, "ack")) },
  ];
  const table = pagedTable({
    caption: "Queues", key: "queues", where: () => inVhost("queues"), tools: [columnMenu(optional), bulk.tools], onItems: bulk.show, below: stuckCause,
    columns: [
      bulk.column,
      !session.vhost && session.vhosts.length > 1 && { name: "Vhost", phone: "vhost", sort: "vhost", cell: (q) => q.vhost },
      { name: "Name", phone: "name", sort: "name", class: "name", cell: link },
      ...optional,
    ],
  });
  const add = form({
    title: "Add a queue", verb: "Add queue",
    fields: [
      vhostField(),
      { name: "name", label: "Name", required: true, refuses: RESERVED_NAMES },
      { name: "type", label: "Type", type: "select", options: [["", "the virtual host's default"], "classic", "quorum", "stream"] },
      { name: "durable", label: "Durable", type: "checkbox", value: true },
      { name: "auto_delete", label: "Auto-delete", type: "checkbox" },
      { name: "arguments", label: "Arguments", type: "json", hint: "JSON, or one key = value per line: x-message-ttl, x-expires, x-max-length, x-max-priority, x-dead-letter-exchange, x-single-active-consumer, …", known: deliverySettings("x-") },
    ],
    submit: async ({ vhost, name, type, ...rest }) => {
      const where = `queues/${path(vhost, name)}`;
      if (type && (rest.arguments["x-queue-type"] ??= type) !== type) throw new Error("The argument x-queue-type differs from the field Type. Nothing was added.");
      if (!await acceptsRoute(vhost, name, rest.arguments)) return "Cancelled. Nothing was changed.";
      await create(where, rest, `The queue ${name} in ${vhost}`);
      again();
      const made = await get(`${where}?columns=type&disable_stats=true`).catch(() => null);
      return `Queue ${name} was added${made ? `, with the type ${made.type}` : ""}.`;
    },
  });
  return { element: h(".dense.queues", {}, add, bulk.failures, table.element), refresh: table.refresh };
}

/** What a mirror has of a queue on its disk. Entries are of the log that the queue shares with others of its group. */
function onDisk(q, member) {
  const behind = member["Entries Behind"];
  if (behind === null || behind === undefined) return h("span.warn", {}, member["Raft State"] === "noproc" ? "unknown until the node returns" : "unknown");
  if (behind === 0) return q.durable ? "all messages" : "all messages, not synced";
  return h("span.warn", {}, `all except the last ${count(behind)} log entries`);
}

const ROLES = { leader: "leader", follower: "follower", candidate: "candidate" };

function mirrorTable(q, members) {
  const caption = q.durable ? "Replicas" : "Replicas – the queue is not durable, so a power cut on most nodes empties it";
  return plainTable(caption, [
    { name: "Node", cell: (m) => m["Node Name"] },
    { name: "Role", cell: (m) => ROLES[m["Raft State"]] || h("span.bad", {}, "down") },
    { name: "On disk", cell: (m) => onDisk(q, m) },
    { name: "Entries behind", number: true, cell: (m) => count(m["Entries Behind"]) },
  ], members);
}

export function queue(vhost, name) {
  const where = `queues/${path(vhost, name)}`;
  const about = h("section");
  const account = h("section");
  const mirrors = h("section");
  const clients = streamClients(vhost, name);
  const bound = bindingTable("Bindings", `${where}/bindings`, fromSource);
  const consumers = localTable("Consumers", [
    { name: "Client", class: "wrap", cell: (c) => c.channel_details.user_provided_name || h("span.quiet", {}, "unnamed") },
    { name: "Tag", class: "wrap", cell: (c) => c.consumer_tag },
    { name: "Channel", cell: (c) => h("a", { href: view("channels", c.channel_details.name), "data-key": `${c.channel_details.name}/${c.consumer_tag}` }, c.channel_details.name) },
    { name: "Acknowledges", cell: (c) => c.ack_required ? "yes" : "no" },
    { name: "Prefetch", number: true, cell: (c) => count(c.prefetch_count) },
    { name: "Exclusive", cell: (c) => c.exclusive ? "yes" : "no" },
    { name: "Active", cell: (c) => c.active ? "yes" : "no" },
  ]);
  const headline = h("span.grow");
  const stuck = h("section.stuck");
  let latest = {};
  const pause = h("button", { type: "button", disabled: true, onclick: async () => {
    await attempt(() => (latest.paused ? del : put)(`${where}/pause`), latest.paused ? "Deliveries resumed." : "Deliveries paused.");
    again();
  } }, "Pause deliveries");
  const depth = chart("Messages", (v) => count(Math.round(v)));
  const rates = chart("Rates", rate);
  const messages = messagesPanel(where, `the queue ${name} in ${vhost}`);
  const getting = getForm(where, `the queue ${name} in ${vhost}`);
  const purge = () => confirmPlan({
    text: `Purge the queue ${name} in ${vhost}?`, verb: "Purge it", where: () => `${where}/contents`,
    done: (reply) => {
      messages.invalidate();
      return purged(`the queue ${name}`, reply);
    },
  });
  const purging = h("button.danger", { type: "button", onclick: purge }, "Purge queue");
  const remove = () => confirmPlan({ text: `Delete the queue ${name} in ${vhost}?`, verb: "Delete it", where: () => where, done: `Deleted the queue ${name}.`, next: "#/queues" });
  const bind = form({
    title: "Bind this queue to an exchange", verb: "Bind",
    fields: [
      { name: "source", label: "Exchange", required: true },
      { name: "routing_key", label: "Routing key" },
      { name: "arguments", label: "Arguments", type: "json" },
    ],
    submit: ({ source, ...rest }) => addBinding(vhost, source, "q", name, rest),
  });
  const panels = tabs({
    Overview: { element: h("div", {}, rangeBar(again), h(".charts", {}, depth.element, rates.element), clients.element, about, account, mirrors) },
    Messages: messages,
    Unacknowledged: unackedPanel(where),
    Consumers: consumers,
    Activity: activityPanel(where),
    Keys: keysPanel(where),
    Bindings: { element: h(".dense", {}, bind, bound.element), refresh: bound.refresh },
    "Publish and get": { element: h("div", {}, publishForm(vhost, "", name), getting.element) },
  }, again);
  const deleting = h("button.danger", { type: "button", onclick: remove }, "Delete queue");
  const element = h("div", {},
    h(".bar", {}, headline, pause, purging, deleting),
    stuck, panels.element);
  async function refresh() {
    const window = samplesOf("lengths", "msg_rates");
    const [q] = await Promise.all([get(`${where}?${window}&client_names=true`), panels.refresh()]);
    latest = q;
    pause.disabled = false;
    // Only its own connection may change an exclusive queue.
    pause.hidden = deleting.hidden = q.exclusive;
    purging.hidden = q.type === "stream" || q.exclusive;
    fill(stuck, stuckCause(q));
    if (q.type === "stream") getting.offerOnlyPeek();
    messages.setQueue(q);
    tell(pause, q.paused ? "Resume deliveries" : "Pause deliveries");
    fill(headline, state(q), q.messages !== undefined && ` · ${counted(q.messages, "message")} · ${counted(q.consumers, "consumer")}`,
      oldest(q) && ` · oldest message: ${oldest(q)}`);
    const members = q.members || [], online = q.online || members;
    const several = members.length > 1;
    const status = several ? await get(`queues/quorum/${path(vhost, name)}/status`) : [];
    fill(mirrors, several && mirrorTable(q, status));
    const known = (text) => q.state === "down" ? h("span.warn", {}, "unknown while the queue has no leader") : text;
    const lines = [
      ["Virtual host", visible(q.vhost)], ["Type", q.type], ["Features", features(q)], ["Arguments", oneLine(q.arguments) || "none"],
      ["Policy", q.policy ? h("a", { href: view("policies", q.vhost, q.policy) }, q.policy) : "none"], ["Operator policy", q.operator_policy || "none"],
      ["Effective policy", oneLine(q.effective_policy_definition) || "none"],
      ["Leader", q.leader || q.node || "unknown"],
      ["Replicas", several ? `${online.length} of ${members.length} online` : "1"],
      ["Requested replicas", (String(q.requested_replicas ?? "") || "the default") + (q.replica_move ? ` (${q.replica_move})` : "")],
      ["On disk", several ? "see the replicas below" : `${count(q.messages_persistent)} of ${count(q.messages)} messages`],
      ["Messages", known(`${count(q.messages_ready)} ready, ${count(q.messages_unacknowledged)} unacknowledged${q.messages_delayed ? `, ${count(q.messages_delayed)} delayed` : ""}${q.messages_dlx ? `; ${count(q.messages_dlx)} stuck` : ""}`)],
      ["Bytes", known(`${bytes(q.message_bytes_ready)} ready, ${bytes(q.message_bytes_unacknowledged)} unacknowledged`)],
      ["Stored size", known(bytes(q.stored_bytes))],
      ["Consumers", known(count(q.consumers))], ["Idle since", known(q.idle_since ? when(Date.parse(q.idle_since) || q.idle_since) : "in use")],
    ];
    if (q.next_delayed_at) lines.push(["Next retry", when(q.next_delayed_at)], ["Last retry", when(q.last_delayed_at)]);
    fill(about, facts(lines), deduplicationTable(q));
    fill(account, accountView(q.message_account));
    depth.update([["ready", "messages_ready"], ["unacknowledged", "messages_unacknowledged"]].map(([title, field]) =>
      ({ name: title, points: points(q[`${field}_details`], false) })));
    rates.update([["publish", "publish"], ["deliver", "deliver_get"], ["acknowledge", "ack"], ["redeliver", "redeliver"]].map(([title, field]) =>
      ({ name: title, points: points(q.message_stats?.[`${field}_details`], true) })));
    consumers.update(q.consumer_details || []);
    if (q.type === "stream") await clients.refresh();
  }
  return { title: `Queue ${visible(name)}`, element, refresh };
}
