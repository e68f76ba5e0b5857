import { h, fill, sure, attempt } from "../dom.js";
import { get, put, del, path } from "../api.js";
import { plainTable } from "../table.js";
import { deliverySettings } from "../features.js";
import { form } from "../form.js";
import { oneLine } from "../format.js";
import { administers, inVhost, refresh as again } from "../main.js";
import { vhostField } from "./exchanges.js";

/** Keys that RabbitMQ's page offers, with a value where there are few. */
const KNOWN = [
  ["Queues", { "max-length": "", "max-length-bytes": "", overflow: "reject-publish", "message-ttl": "", expires: "", "dead-letter-exchange": "", "dead-letter-routing-key": "" }],
  ["Classic queues", { "ha-mode": "all", "queue-mode": "lazy" }],
  ["Quorum queues", { "delivery-limit": "", "dead-letter-strategy": "at-least-once" }],
  ["Deduplication", { "deduplication-window": "", "deduplication-size": "", "x-message-deduplication": "true", "x-cache-size": "", "x-cache-ttl": "" }],
  ...deliverySettings(""),
  ["Exchanges", { "alternate-exchange": "" }],
  ["Federation", { "federation-upstream-set": "all", "federation-upstream": "" }],
];
const KNOWN_TO_OPERATORS = [
  ["Queues", { "max-length": "", "max-length-bytes": "", overflow: "reject-publish", "message-ttl": "", expires: "" }],
  ["Quorum queues", { "delivery-limit": "" }],
  ["Deliveries", { "delivery-rate": "", "delayed-retry-backoff": "exponential" }],
];

function section(kind, title, note) {
  const list = h("section");
  const add = form({
    title: `Add or change ${note}`, verb: "Set policy",
    fields: [
      vhostField(),
      { name: "name", label: "Name", required: true },
      { name: "pattern", label: "Pattern", required: true, hint: "A regular expression that matches names" },
      { name: "apply-to", label: "Applies to", type: "select", options: kind === "policies" ? ["all", "queues", "classic_queues", "quorum_queues", "exchanges"] : ["queues", "classic_queues", "quorum_queues"] },
      { name: "priority", label: "Priority", type: "number", value: 0 },
      { name: "definition", label: "Definition", type: "json", hint: "JSON, or one key = value per line", known: kind === "policies" ? KNOWN : KNOWN_TO_OPERATORS },
    ],
    submit: async ({ vhost, name, ...rest }) => {
      await put(`${kind}/${path(vhost, name)}`, rest);
      again();
      return `Policy ${name} is set.`;
    },
  });
  const remove = async (p) => {
    if (!await sure(`Clear the policy ${p.name}?`, "Clear it")) return;
    await attempt(() => del(`${kind}/${path(p.vhost, p.name)}`), "Cleared.");
    again();
  };
  async function refresh() {
    const all = await get(inVhost(kind));
    fill(list, plainTable(title, [
      { name: "Virtual host", cell: (p) => p.vhost },
      { name: "Name", cell: (p) => p.name },
      { name: "Pattern", cell: (p) => h("code", {}, p.pattern) },
      { name: "Applies to", cell: (p) => p["apply-to"] },
      { name: "Definition", cell: (p) => oneLine(p.definition) },
      { name: "Priority", number: true, cell: (p) => p.priority },
      { name: "", cell: (p) => h("button.danger", { type: "button", "data-key": `clear-${kind}-${p.vhost}-${p.name}`, onclick: () => remove(p) }, "Clear") },
    ], all));
  }
  return { element: h("div", {}, list, add), refresh };
}

export function policies() {
  const users = section("policies", "Policies", "a policy");
  const operators = section("operator-policies", "Operator policies, which cap arguments and other policies", "an operator policy");
  return {
    element: h("div", {}, users.element, administers() && operators.element),
    refresh: () => Promise.all([users.refresh(), administers() && operators.refresh()]),
  };
}
