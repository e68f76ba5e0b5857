import { h, fill } from "../dom.js";
import { CANCELLED, confirmPlan, planOf, runPlanned, withDrops } from "../action.js";
import { options } from "../address.js";
import { create, get, path } from "../api.js";
import { editableTable, editForm, rowKey } from "../edit.js";
import { deliverySettings } from "../features.js";
import { form, searchField } from "../form.js";
import { hasWords, oneLine } from "../format.js";
import { administers, inVhost, makesPolicies, refresh as again } from "../main.js";
import { planView } from "../plan.js";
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

/** Sets a policy through `write(where, body, headers)`. `done` runs once it is set. */
function policyActions(kind, target, done) {
  const preview = h(".wide", { "aria-live": "polite" });
  let edits = 0;
  function requestOf(typed, write) {
    const { vhost, name, ...policy } = { ...typed, ...target };
    return { vhost, name, where: `${kind}/${path(vhost, name)}`, request: (where, headers) => write(where, policy, headers) };
  }
  async function submit(typed, write) {
    const { vhost, name, where, request } = requestOf(typed, write);
    const result = await runPlanned({ text: `Set the policy ${name} in ${vhost}?`, verb: "Set it", where, request, asksOnlyIfHarmful: true });
    if (!result) return CANCELLED;
    fill(preview);
    done();
    return withDrops(`Policy ${name} is set.`, result.reply);
  }
  async function showPreview(typed, write) {
    const asked = edits;
    const { where, request } = requestOf(typed, write);
    const plan = await planOf(where, request);
    if (asked === edits) fill(preview, planView(plan));
    preview.firstChild?.firstChild.scrollIntoView({ block: "nearest" });
    return "";
  }
  function onInput() {
    edits += 1;
    fill(preview);
  }
  return { preview, submit, showPreview, onInput };
}

function policyFields(kind) {
  const targets = ["queues", "classic_queues", "quorum_queues", "streams"];
  return [
    { name: "pattern", label: "Pattern", hint: "A regular expression that matches names" },
    { name: "apply-to", label: "Applies to", type: "select", options: kind === "policies" ? ["all", ...targets, "exchanges"] : targets },
    { name: "priority", label: "Priority", type: "number", value: 0 },
    { name: "definition", label: "Definition", type: "json", hint: "JSON, or one key = value per line", known: kind === "policies" ? KNOWN : KNOWN_TO_OPERATORS },
  ];
}

function addForm(kind, note) {
  const { preview, submit, showPreview, onInput } = policyActions(kind, {}, again);
  const adding = (run) => (values) => run(values, (where, body, headers) => create(where, body, `The policy ${values.name} in ${values.vhost}`, headers));
  const [pattern, ...rest] = policyFields(kind);
  const element = form({
    title: `Add ${note}`, verb: "Add policy", footer: preview, submit: adding(submit), others: [["Preview", adding(showPreview)]],
    fields: [vhostField(), { name: "name", label: "Name", required: true }, { ...pattern, required: true }, ...rest],
  });
  element.addEventListener("input", onInput);
  return element;
}

function editor(kind, { vhost, name, pattern }, shared, close) {
  const { preview, submit, showPreview, onInput } = policyActions(kind, { vhost, name }, close);
  const editing = (run) => (values, { put }) => run(values, put);
  const [first, ...rest] = policyFields(kind);
  const made = editForm({
    ...shared, verb: "Save policy", footer: preview, submit: editing(submit), others: [["Preview", editing(showPreview)]],
    fields: [{ ...first, required: pattern !== "" }, ...rest], where: () => `${kind}/${path(vhost, name)}`, toValues: (policy) => policy,
  });
  made.element.addEventListener("input", onInput);
  return made;
}

function section(kind, title, note, search) {
  const table = editableTable(kind, (...row) => editor(kind, ...row));
  const remove = (p) => confirmPlan({
    text: `Clear the policy ${p.name} in ${p.vhost}?`, verb: "Clear it", where: () => `${kind}/${path(p.vhost, p.name)}`, done: `Cleared the policy ${p.name}.`,
  });
  const columns = [
    { name: "Virtual host", cell: (p) => p.vhost },
    { name: "Name", class: "wrap", cell: (p) => h("span", { "data-key": rowKey(p) }, p.name) },
    { name: "Pattern", class: "wrap", cell: (p) => h("code", {}, p.pattern) },
    { name: "Applies to", cell: (p) => p["apply-to"] },
    { name: "Definition", class: "wrap", cell: (p) => oneLine(p.definition) },
    { name: "Priority", number: true, cell: (p) => p.priority },
    { name: "", class: "name", cell: (p) => makesPolicies() && [
      table.button(p), " ", h("button.danger", { type: "button", "data-key": "clear", onclick: () => remove(p) }, "Clear")] },
  ];
  async function refresh() {
    const all = await get(inVhost(kind));
    table.draw(title, columns, all.filter((p) => table.isEdited(p) || hasWords(`${p.name} ${p.pattern} ${oneLine(p.definition)}`, search.value)));
  }
  return { element: h("div", {}, table.element, makesPolicies() && addForm(kind, note)), refresh };
}

/** With a name, it opens that policy's editor, as RabbitMQ's address of a policy does. */
export function policies(vhost, name) {
  if (name !== undefined) {
    history.replaceState(history.state, "", location.hash.replace(/^[^?]*/, "#/policies"));
    options("policies").set({ edit: rowKey({ vhost, name }) });
  }
  const search = searchField("search-policies", "Filter policies", again);
  const users = section("policies", "Policies", "a policy", search.input);
  const operators = section("operator-policies", "Operator policies, which cap arguments and other policies", "an operator policy", search.input);
  return {
    element: h("div", {}, h(".bar", {}, search.element), users.element, administers() && operators.element),
    refresh: () => Promise.all([users.refresh(), administers() && operators.refresh()]),
  };
}
