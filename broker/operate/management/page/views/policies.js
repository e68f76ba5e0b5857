import { h, fill, sure } from "../dom.js";
import { confirmAndRun, question } from "../action.js";
import { options } from "../address.js";
import { create, get, delIf, path, read } from "../api.js";
import { editableTable, editForm, rowKey } from "../edit.js";
import { deliverySettings } from "../features.js";
import { form, searchField } from "../form.js";
import { hasWords, oneLine } from "../format.js";
import { administers, inVhost, makesPolicies, refresh as again } from "../main.js";
import { vhostField } from "./exchanges.js";
import { effectView, needsConsent } from "./policy_effect.js";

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

/** Sends a change as a dry run. Resolves to its effect, or to the error of a cluster that cannot tell it now. */
function dryRun(send) {
  return send("?dry_run=true").catch((error) => {
    if (error.status >= 500) return error;
    throw error;
  });
}

/** The question about a change, with its effect or with the error that prevented its dry run. */
function withEffect(text, effect) {
  return question(text, [], effect instanceof Error ? h("p.warn", {}, `The effect is unknown. ${effect.message}`) : effectView(effect));
}

/** Sets a policy through `write(where, body)`. `done` runs once it is set. */
function policyActions(kind, target, done) {
  const preview = h(".wide", { "aria-live": "polite" });
  let edits = 0;
  const send = ({ vhost, name, ...policy }, write) => (query = "") => write(`${kind}/${path(vhost, name)}${query}`, policy);
  async function submit(typed, write) {
    const values = { ...typed, ...target };
    const effect = await dryRun(send(values, write));
    const asks = effect instanceof Error || needsConsent(effect);
    if (asks && !await sure(withEffect(`Set the policy ${values.name} in ${values.vhost}?`, effect), "Set it")) return "Cancelled. Nothing was changed.";
    await send(values, write)();
    fill(preview);
    done();
    return `Policy ${values.name} is set.`;
  }
  async function showPreview(typed, write) {
    const asked = edits;
    const effect = await dryRun(send({ ...typed, ...target }, write));
    if (effect instanceof Error) throw effect;
    if (asked === edits) fill(preview, effectView(effect));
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
  const adding = (run) => (values) => run(values, (where, body) => create(where, body, `The policy ${values.name} in ${values.vhost}`));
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
  const remove = (p) => {
    let clear;
    return confirmAndRun({
      ask: async () => {
        const where = `${kind}/${path(p.vhost, p.name)}`;
        const { condition } = await read(where);
        clear = (query = "") => delIf(where + query, condition);
        return withEffect(`Clear the policy ${p.name} in ${p.vhost}?`, await dryRun(clear));
      },
      verb: "Clear it",
      run: () => clear().then(() => `Cleared the policy ${p.name}.`),
    });
  };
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
