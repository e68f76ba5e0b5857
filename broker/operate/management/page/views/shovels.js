import { h, attempt, sure } from "../dom.js";
import { confirmAndRun, question } from "../action.js";
import { create, get, del, path } from "../api.js";
import { editableTable, editForm, rowKey } from "../edit.js";
import { form } from "../form.js";
import { count } from "../format.js";
import { isCutOff } from "../freshness.js";
import { inVhost, makesPolicies, monitors, refresh as again } from "../main.js";
import { readable } from "../reasons.js";
import { vhostField } from "./exchanges.js";
import { ACK_FIELD, addresses, checkOthers, masked, noLinks, unmasked } from "./links.js";

const SIDES = { src: "Source", dest: "Destination" };
const KINDS = ["queue", "exchange", "address"];
/** The parameters that have a field. */
const OWNED = ["ack-mode", "src-delete-after", ...Object.keys(SIDES).flatMap((side) => ["uri", ...KINDS, "exchange-key"].map((part) => `${side}-${part}`))];

/** The fields of one end: `src` or `dest`. */
function end(side, isNew) {
  const title = SIDES[side];
  return [
    { name: `${side}-uri`, label: `${title} URI`, hint: "amqp://user:password@host/vhost; empty: this virtual host" },
    { name: `${side}-kind`, label: `${title} type`, type: "select", options: ["queue", "exchange"] },
    { name: `${side}-name`, label: title, required: isNew || side === "src" },
    { name: `${side}-key`, label: `${title} routing key`, hint: "Only for an exchange" },
  ];
}

const fields = (isNew) => [
  ...end("src", isNew),
  ...end("dest", isNew),
  ACK_FIELD,
  { name: "after", label: "Ends", type: "select", options: [["never", "never"], ["queue-length", "after moving the current backlog"]] },
  { name: "more", label: "Other settings", type: "json", hint: "JSON, or one key = value per line: src-prefetch-count, reconnect-delay, …" },
];

/** A shovel's parameters as the values of its fields. */
function toValues({ value }) {
  const more = Object.fromEntries(Object.entries(value).filter(([key]) => !OWNED.includes(key)));
  const values = { more, ack: value["ack-mode"] ?? "on-confirm", after: String(value["src-delete-after"] ?? "never") };
  for (const side of Object.keys(SIDES)) {
    const kind = KINDS.find((candidate) => `${side}-${candidate}` in value) ?? "queue";
    Object.assign(values, {
      [`${side}-uri`]: masked(value[`${side}-uri`]), [`${side}-kind`]: kind,
      [`${side}-name`]: value[`${side}-${kind}`] ?? "", [`${side}-key`]: value[`${side}-exchange-key`] ?? "",
    });
  }
  return values;
}

/** The inverse of `toValues`. What the user has left alone stays as it is in `stored`. */
function parameters(vhost, values, stored) {
  checkOthers(values.more, OWNED);
  const before = stored ? toValues(stored) : {};
  const isChanged = (name) => values[name] !== before[name];
  const out = { ...values.more, ...Object.fromEntries(Object.entries(stored?.value ?? {}).filter(([key]) => OWNED.includes(key))) };
  if (isChanged("ack")) out["ack-mode"] = values.ack;
  if (isChanged("after")) out["src-delete-after"] = /^\d+$/.test(values.after) ? Number(values.after) : values.after;
  for (const [side, title] of Object.entries(SIDES)) {
    const [uri, kind, name, key] = ["uri", "kind", "name", "key"].map((part) => values[`${side}-${part}`]);
    out[`${side}-uri`] = uri.trim() ? unmasked(uri, out[`${side}-uri`]) : `amqp:///${encodeURIComponent(vhost)}`;
    if (!["kind", "name", "key"].some((part) => isChanged(`${side}-${part}`))) continue;
    if (key && kind !== "exchange") throw new Error(`${title} routing key: only an exchange takes one. Nothing was saved.`);
    for (const part of [...KINDS, "exchange-key"]) delete out[`${side}-${part}`];
    if (name || kind === "exchange") out[`${side}-${kind}`] = name;
    if (key || (side === "src" && kind === "exchange")) out[`${side}-exchange-key`] = key;
  }
  return out;
}

/** Where an end is. An empty host is this broker. */
function placeOf(value, side) {
  const [, host = "", vhost = "%2F"] = /^\w+:\/\/([^/]*)(?:\/(.+))?/.exec(addresses([value[`${side}-uri`]].flat()[0])) ?? [];
  const kind = KINDS.find((candidate) => `${side}-${candidate}` in value);
  const isLocal = !host || value[`${side}-protocol`] === "local";
  return { host: isLocal ? "" : host.toLowerCase().replace(/:5672$/, ""), vhost: new URLSearchParams(`v=${vhost.replaceAll("+", "%2B")}`).get("v"), kind, name: value[`${side}-${kind}`] };
}

const isMissing = ({ host, vhost, kind, name }) => !host && name && kind !== "address" &&
  get(`${kind}s/${path(vhost, name)}?columns=name`).then(() => false, (error) => error.status === 404);

/** Refuses a shovel that loops or has no source, and asks about one that may surprise. */
async function mayRun(name, value, earlier = {}) {
  const [from, to] = [placeOf(value, "src"), placeOf(value, "dest")];
  const isNew = (place, side) => JSON.stringify(place) !== JSON.stringify(placeOf(earlier, side));
  if (!isNew(from, "src") && !isNew(to, "dest")) return true;
  const isSameVhost = from.host === to.host && from.vhost === to.vhost;
  const isSameEnd = isSameVhost && from.kind === to.kind && from.name === to.name;
  const keepsKey = [undefined, value["src-exchange-key"]].includes(value["dest-exchange-key"]);
  if (isSameEnd && (from.kind !== "exchange" || keepsKey)) {
    throw new Error(`Nothing was saved. The shovel would move the messages of the ${from.kind} ${from.name} in an endless loop.`);
  }
  const [lacksSource, lacksDestination] = await Promise.all([isMissing(from), isMissing(to)]);
  const missing = (lacksSource && from) || (lacksDestination && to.kind === "exchange" && to);
  if (missing) throw new Error(`Nothing was saved. The ${missing.kind} ${missing.name} does not exist in ${missing.vhost}.`);
  const isBoundBack = isSameVhost && !from.host && from.kind === "queue" && to.kind === "exchange" && to.name &&
    await get(`bindings/${path(to.vhost)}/e/${path(to.name)}/q/${path(from.name)}`).then((bindings) => bindings.length > 0, () => false);
  const harms = [
    lacksDestination && `The queue ${to.name} does not exist in ${to.vhost}. The shovel creates it, and moves the messages there.`,
    (isSameEnd || isBoundBack) && `The exchange ${to.name} can route the messages back to the source, in an endless loop.`,
  ];
  return !harms.some(Boolean) || sure(question(`Start the shovel ${name}?`, harms), "Start it");
}

const parameterPath = ({ vhost, name }) => `parameters/shovel/${path(vhost, name)}`;

async function add({ vhost, name, ...values }) {
  const value = parameters(vhost, values);
  // The page cannot look a remote source up, and the shovel would create a misspelled one.
  if (placeOf(value, "src").host && "src-queue" in value) value["src-predeclared"] ??= true;
  if (!await mayRun(name, value)) return "Cancelled. Nothing was changed.";
  await create(parameterPath({ vhost, name }), { value }, `The shovel ${name} in ${vhost}`);
  again();
  return `Shovel ${name} was added. The list shows whether it runs.`;
}

function editor(shovel, shared, close) {
  return editForm({
    ...shared, verb: "Save shovel", fields: fields(false), where: () => parameterPath(shovel), toValues,
    submit: async (values, { stored, put }) => {
      const value = parameters(shovel.vhost, values, stored);
      if (!await mayRun(shovel.name, value, stored?.value)) return "Cancelled. Nothing was changed.";
      await put(parameterPath(shovel), { value });
      close();
      return `Shovel ${shovel.name} is saved.`;
    },
  });
}

function stateOf({ state, reason, value, type }) {
  if (!state && !monitors()) return h("span.quiet", {}, "needs the tag monitoring");
  if (!state) return h("span.warn", {}, isCutOff() ? "unknown: no majority" : "not running");
  const retries = state === "terminated" && type === "dynamic" && Number(value["reconnect-delay"] ?? 1) !== 0;
  const word = retries ? "failing, and retries" : state;
  const bad = state === "terminated" || state === "blocked";
  return h(bad ? "span.bad" : "span", {}, bad && reason ? `${word}: ${readable(reason)}` : word);
}

function endOf(shovel, side) {
  const names = KINDS.map((kind) => shovel[`${side}_${kind}`] || shovel.value[`${side}-${kind}`]);
  return [shovel[`${side}_uri`] ?? addresses(shovel.value[`${side}-uri`]), " ", names.find(Boolean)];
}

/** Each shovel's parameters with its status. Only a policymaker can list the first, and a monitoring user the second. */
async function listShovels() {
  const [defined, reports] = await Promise.all([makesPolicies() ? get(inVhost("parameters/shovel")) : [], monitors() ? get(inVhost("shovels")) : []]);
  const all = new Map(defined.map((shovel) => [rowKey(shovel), shovel]));
  for (const report of reports) {
    // The status of a failing shovel has no addresses.
    const needsEnds = !makesPolicies() && report.type === "dynamic" && !report.src_uri;
    const known = needsEnds ? await get(`shovels/vhost/${path(report.vhost, report.name)}`).catch(() => null) : all.get(rowKey(report));
    // A static shovel runs on each node that has it.
    all.set(report.type === "static" ? `${report.node} ${report.name}` : rowKey(report), { ...report, value: known?.value ?? {} });
  }
  return [...all.values()];
}

export function shovels() {
  const table = editableTable("shovels", editor);
  const adding = form({ title: "Add a shovel", verb: "Add shovel", submit: add, fields: [vhostField(), { name: "name", label: "Name", required: true }, ...fields(true)] });
  const one = (s) => `shovels/vhost/${path(s.vhost, s.name)}`;
  const restart = async (s) => {
    await attempt(() => del(`${one(s)}/restart`), `The shovel ${s.name} is restarting.`);
    again();
  };
  const remove = (s) => confirmAndRun({
    ask: () => question(`Delete the shovel ${s.name} in ${s.vhost}?`, ["Messages that it has not moved stay in the source."]),
    verb: "Delete it",
    run: () => del(one(s)).then(() => `Deleted the shovel ${s.name}.`),
  });
  async function refresh() {
    table.draw("Shovels take messages from one queue or exchange to another, here or on another broker.", [
      { name: "Virtual host", cell: (s) => s.vhost },
      { name: "Name", class: "wrap", cell: (s) => h("span", { "data-key": rowKey(s) }, s.name) },
      { name: "State", class: "wrap", cell: stateOf },
      { name: "From", class: "wrap", cell: (s) => endOf(s, "src") },
      { name: "To", class: "wrap", cell: (s) => endOf(s, "dest") },
      { name: "Moved", number: true, cell: (s) => count(s.messages_moved) },
      { name: "Dropped", number: true, cell: (s) => count(s.messages_dropped) },
      { name: "Node", cell: (s) => s.node },
      { name: "", cell: (s) => makesPolicies() && s.type !== "static" && [
        table.button(s), " ",
        h("button", { type: "button", "data-key": "restart", onclick: () => restart(s) }, "Restart"), " ",
        h("button.danger", { type: "button", "data-key": "delete", onclick: () => remove(s) }, "Delete")] },
    ], await listShovels(), makesPolicies() ? undefined : noLinks());
  }
  return { element: h("div", {}, table.element, makesPolicies() && adding), refresh };
}
