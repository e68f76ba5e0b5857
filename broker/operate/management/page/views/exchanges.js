import { h, facts, fill, warning } from "../dom.js";
import { confirmPlan } from "../action.js";
import { create, get, post, path, view } from "../api.js";
import { pagedTable } from "../table.js";
import { RESERVED_NAMES, form } from "../form.js";
import { chart, points } from "../chart.js";
import { countOrUnknown, oneLine, rate, rateOf } from "../format.js";
import { isSame } from "../json.js";
import { inVhost, refresh as again, session } from "../main.js";
import { settingBadges } from "../features.js";
import { rangeBar, samplesOf } from "../range.js";
import { deduplicationTable } from "./deduplication.js";
import { publishForm } from "./publish.js";

const TYPES = ["direct", "fanout", "topic", "headers", "x-consistent-hash", "x-modulus-hash", "x-random", "x-local-random", "x-recent-history", "x-jms-topic", "x-delayed-message", "x-message-deduplication"];

/** Badges of what an object is. */
export function features(object) {
  return [
    object.durable && h("span.badge", { title: "durable" }, "durable"),
    object.auto_delete && h("span.badge", {}, "auto-delete"),
    object.exclusive && h("span.badge", {}, "exclusive"),
    object.internal && h("span.badge", {}, "internal"),
    settingBadges(object),
  ];
}

export function vhostField() {
  return { name: "vhost", label: "Virtual host", type: "select", options: session.vhosts, value: session.vhost || session.vhosts[0] };
}

export function exchanges() {
  const table = pagedTable({
    caption: "Exchanges", key: "exchanges", where: () => inVhost("exchanges"),
    columns: [
      { name: "Virtual host", sort: "vhost", cell: (x) => x.vhost },
      { name: "Name", sort: "name", class: "wrap", cell: (x) => x.name === ""
        ? "(the default exchange)"
        : h("a", { href: view("exchanges", x.vhost, x.name), "data-key": `${x.vhost}/${x.name}` }, x.name) },
      { name: "Type", sort: "type", cell: (x) => x.type },
      { name: "Features", cell: features },
      { name: "Policy", sort: "policy", cell: (x) => x.policy || "" },
      { name: "Published in", number: true, cell: (x) => rate(rateOf(x.message_stats, "publish_in")) },
      { name: "Published out", number: true, cell: (x) => rate(rateOf(x.message_stats, "publish_out")) },
    ],
  });
  const add = form({
    title: "Add an exchange", verb: "Add exchange",
    fields: [
      vhostField(),
      { name: "name", label: "Name", required: true, refuses: RESERVED_NAMES },
      { name: "type", label: "Type", type: "select", options: TYPES },
      { name: "durable", label: "Durable", type: "checkbox", value: true },
      { name: "auto_delete", label: "Auto-delete", type: "checkbox" },
      { name: "internal", label: "Internal (closed to publishers)", type: "checkbox" },
      { name: "arguments", label: "Arguments", type: "json", hint: "JSON, or one key = value per line; alternate-exchange = name, x-delayed-type = direct" },
    ],
    submit: async ({ vhost, name, ...rest }) => {
      await create(`exchanges/${path(vhost, name)}`, rest, `The exchange ${name} in ${vhost}`);
      again();
      return `Exchange ${name} was added.`;
    },
  });
  return { element: h("div", {}, add, table.element), refresh: table.refresh };
}

/** What stays the same of a link or a button of a binding when it is drawn again. */
const keyOf = (what, b) => [what, b.source, b.destination_type, b.destination, b.properties_key].join("/");

/** A table of bindings, each with a button to remove it. */
export function bindingTable(caption, where, column) {
  const remove = (b) => confirmPlan({
    text: `Remove the binding from ${b.source} to the ${b.destination_type} ${b.destination} in ${b.vhost}?`, verb: "Remove it",
    where: () => `bindings/${path(b.vhost)}/e/${path(b.source)}/${b.destination_type === "queue" ? "q" : "e"}/${path(b.destination)}/${path(b.properties_key)}`,
    done: `Removed the binding from ${b.source} to ${b.destination}.`,
  });
  return pagedTable({ caption, where, named: false, pageSize: 25, key: caption, columns: [
    column,
    { name: "Routing key", sort: "routing_key", cell: (b) => h("code", {}, b.routing_key) },
    { name: "Arguments", cell: (b) => oneLine(b.arguments) },
    { name: "", cell: (b) => b.source !== "" && h("button.danger", { type: "button", "data-key": keyOf("unbind", b), onclick: () => remove(b) }, "Unbind") },
  ] });
}

export const toDestination = { name: "To", cell: (b) => h("a", { href: view(b.destination_type === "queue" ? "queues" : "exchanges", b.vhost, b.destination), "data-key": keyOf("to", b) }, `${b.destination_type} ${b.destination}`) };
export const fromSource = { name: "From", cell: (b) => b.source === "" ? "(the default exchange)" : h("a", { href: view("exchanges", b.vhost, b.source), "data-key": keyOf("from", b) }, `exchange ${b.source}`) };

/** Binds a queue (`q`) or an exchange (`e`), and returns the notice. */
export async function addBinding(vhost, source, kind, destination, binding) {
  const where = `bindings/${path(vhost)}/e/${path(source)}/${kind}/${path(destination)}`;
  // The bind itself names an end that is missing.
  const before = await get(where).catch(() => []);
  await post(where, binding);
  again();
  const existed = before.some((b) => b.routing_key === binding.routing_key && isSame(b.arguments, binding.arguments));
  return existed ? warning("This binding exists already. Nothing was changed.") : `Bound ${destination} to ${source}.`;
}

export function exchange(vhost, name) {
  const about = h("section");
  const rates = chart("Rates", rate);
  const where = `exchanges/${path(vhost, name)}`;
  const out = bindingTable("Bindings from this exchange", `${where}/bindings/source`, toDestination);
  const into = bindingTable("Bindings to this exchange", `${where}/bindings/destination`, fromSource);
  const remove = () => confirmPlan({ text: `Delete the exchange ${name} in ${vhost}?`, verb: "Delete it", where: () => where, done: `Deleted the exchange ${name}.`, next: "#/exchanges" });
  const bind = form({
    title: "Bind a queue or an exchange to this one", verb: "Bind",
    fields: [
      { name: "kind", label: "To", type: "select", options: [["q", "queue"], ["e", "exchange"]] },
      { name: "destination", label: "Name", required: true },
      { name: "routing_key", label: "Routing key" },
      { name: "arguments", label: "Arguments", type: "json" },
    ],
    submit: ({ kind, destination, ...rest }) => addBinding(vhost, name, kind, destination, rest),
  });
  const element = h("div", {}, rangeBar(again), h(".charts", {}, rates.element), about, out.element, into.element, bind, publishForm(vhost, name),
    // The broker refuses to delete its own exchanges.
    !name.startsWith("amq.") && h("section", {}, h("button.danger", { type: "button", onclick: remove }, "Delete this exchange")));
  async function refresh() {
    const [x] = await Promise.all([get(`${where}?${samplesOf("msg_rates")}`), out.refresh(), into.refresh()]);
    const lines = [["Type", x.type], ["Virtual host", x.vhost], ["Features", features(x)], ["Arguments", oneLine(x.arguments)], ["Policy", x.policy || ""]];
    if (x.delay_queue) lines.push(["Waiting messages", h("a", { href: view("queues", x.vhost, x.delay_queue), "data-key": "delayed" }, `${countOrUnknown(x.messages_delayed)} in ${x.delay_queue}`)]);
    fill(about, facts(lines), deduplicationTable(x));
    rates.update([["published in", "publish_in"], ["published out", "publish_out"]].map(([title, field]) =>
      ({ name: title, points: points(x.message_stats?.[`${field}_details`], true) })));
  }
  return { title: `Exchange ${name}`, element, refresh };
}
