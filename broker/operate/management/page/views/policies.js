import { h, fill, sure, attempt } from "../dom.js";
import { options } from "../address.js";
import { get, put, del, path } from "../api.js";
import { plainTable } from "../table.js";
import { deliverySettings } from "../features.js";
import { form, searchField } from "../form.js";
import { oneLine } from "../format.js";
import { administers, inVhost, refresh as again, session } from "../main.js";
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

/** Asks about a change with its effect, or with the error that prevented its dry run. */
function confirm(question, verb, effect) {
  const shown = effect instanceof Error ? h("p.warn", {}, `The effect is unknown. ${effect.message}`) : effectView(effect);
  return sure([question, shown], verb);
}

/** The form for any policy, or for the existing policy `p`. `done` runs once the policy is set. */
function policyForm(kind, p, { done, ...rest }) {
  const preview = h(".wide", { "aria-live": "polite" });
  const targets = ["queues", "classic_queues", "quorum_queues", "streams"];
  const applies = kind === "policies" ? ["all", ...targets, "exchanges"] : targets;
  const send = ({ vhost = p.vhost, name = p.name, ...policy }, query = "") => put(`${kind}/${path(vhost, name)}${query}`, policy);
  const element = form({
    ...rest, footer: preview,
    fields: [
      ...p ? [] : [vhostField(), { name: "name", label: "Name", required: true }],
      { name: "pattern", label: "Pattern", required: true, value: p?.pattern, hint: "A regular expression that matches names" },
      { name: "apply-to", label: "Applies to", type: "select", value: p?.["apply-to"], options: [...new Set([...applies, p?.["apply-to"] ?? "queues"])] },
      { name: "priority", label: "Priority", type: "number", value: p?.priority ?? 0 },
      { name: "definition", label: "Definition", type: "json", value: p && JSON.stringify(p.definition, null, 2),
        hint: "JSON, or one key = value per line", known: kind === "policies" ? KNOWN : KNOWN_TO_OPERATORS },
    ],
    submit: async (values) => {
      const name = values.name ?? p.name;
      const effect = await dryRun((query) => send(values, query));
      const asks = effect instanceof Error || needsConsent(effect);
      if (asks && !await confirm(`Set the policy ${name}?`, "Set it", effect)) return "Cancelled. Nothing was changed.";
      await send(values);
      fill(preview);
      done();
      return `Policy ${name} is set.`;
    },
    others: [["Preview", async (values) => {
      const asked = edits;
      const effect = await dryRun((query) => send(values, query));
      if (effect instanceof Error) throw effect;
      if (asked === edits) fill(preview, effectView(effect));
      preview.scrollIntoView({ block: "nearest" });
      return "";
    }]],
  });
  let edits = 0;
  element.addEventListener("input", () => {
    edits += 1;
    fill(preview);
  });
  return element;
}

const keyOf = (p) => `${encodeURIComponent(p.vhost)}/${p.name}`;

function section(kind, title, note, search) {
  const list = h("section");
  const changes = administers() || session.user.tags.includes("policymaker");
  const add = policyForm(kind, undefined, { title: `Add or change ${note}`, verb: "Set policy", done: again });
  const address = options(kind);
  let all = [];
  /** The open editor stays the same element, whatever a refresh brings. */
  let editor = null;
  const edit = (p) => {
    address.set({ edit: p && keyOf(p) });
    editor = null;
    draw();
    editor?.querySelector("input").focus();
  };
  const remove = async (p) => {
    await attempt(async () => {
      const where = `${kind}/${path(p.vhost, p.name)}`;
      const effect = await dryRun((query) => del(where + query));
      if (!await confirm(`Clear the policy ${p.name}?`, "Clear it", effect)) return "Cancelled. Nothing was changed.";
      await del(where);
      return "Cleared.";
    }, (said) => said);
    again();
  };
  function draw() {
    const edited = changes && all.find((p) => keyOf(p) === address.get("edit"));
    const columns = [
      { name: "Virtual host", cell: (p) => p.vhost },
      { name: "Name", cell: (p) => h("span", { "data-key": keyOf(p) }, p.name) },
      { name: "Pattern", class: "wrap", cell: (p) => h("code", {}, p.pattern) },
      { name: "Applies to", cell: (p) => p["apply-to"] },
      { name: "Definition", class: "wrap", cell: (p) => oneLine(p.definition) },
      { name: "Priority", number: true, cell: (p) => p.priority },
      { name: "", class: "name", cell: (p) => changes && [
        h("button", { type: "button", "data-key": "edit", "aria-expanded": String(p === edited), onclick: () => edit(p !== edited && p) }, "Edit"), " ",
        h("button.danger", { type: "button", "data-key": "clear", onclick: () => remove(p) }, "Clear")] },
    ];
    const text = search.value.toLowerCase();
    const matches = all.filter((p) => p === edited || `${p.name} ${p.pattern} ${oneLine(p.definition)}`.toLowerCase().includes(text));
    fill(list, plainTable(title, columns, matches, (p) =>
      p === edited && h("tr.editor", { "data-key": `editor ${keyOf(p)}` }, h("td.slot", { colspan: columns.length }))));
    if (!edited) return;
    editor ??= policyForm(kind, edited, {
      verb: "Save policy", extra: h("button", { type: "button", onclick: () => edit(null) }, "Cancel"),
      done: () => { edit(null); again(); },
    });
    editor.dataset.key = `${kind} ${keyOf(edited)}`;
    const slot = list.querySelector(".slot");
    if (editor.parentNode !== slot) slot.append(editor);
  }
  async function refresh() {
    all = await get(inVhost(kind));
    draw();
  }
  return { element: h("div", {}, list, changes && add), refresh };
}

/** With a name, it opens that policy's editor, as RabbitMQ's address of a policy does. */
export function policies(vhost, name) {
  if (name !== undefined) {
    history.replaceState(history.state, "", location.hash.replace(/^[^?]*/, "#/policies"));
    options("policies").set({ edit: keyOf({ vhost, name }) });
  }
  const search = searchField("search-policies", "Filter policies", again);
  const users = section("policies", "Policies", "a policy", search.input);
  const operators = section("operator-policies", "Operator policies, which cap arguments and other policies", "an operator policy", search.input);
  return {
    element: h("div", {}, h(".bar", {}, search.element), users.element, administers() && operators.element),
    refresh: () => Promise.all([users.refresh(), administers() && operators.refresh()]),
  };
}
