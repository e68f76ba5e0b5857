import { h, attempt } from "../dom.js";
import { CANCELLED, confirmPlan, runPlanned } from "../action.js";
import { create, get, del, path } from "../api.js";
import { editableTable, editForm, rowKey } from "../edit.js";
import { form } from "../form.js";
import { count, counted } from "../format.js";
import { isCutOff } from "../freshness.js";
import { inVhost, makesPolicies, monitors, refresh as again } from "../main.js";
import { readable } from "../reasons.js";
import { vhostField } from "./exchanges.js";
import { ACK_FIELD, addresses, checkOthers, masked, noLinks, unmasked } from "./links.js";

const SIDES = { src: "Source", dest: "Destination" };
const KINDS = ["queue", "exchange", "address"];
/** The parameters that have a field. */
const OWNED = ["ack-mode", "src-delete-after", ...Object.keys(SIDES).flatMap((side) => ["uri", ...KINDS, "exchange-key"].map((part) => `${side}-${part}`))];

const isUrl = (uri) => /^https?:\/\//i.test(String(uri).trim());

/** The fields of one end: `src` or `dest`. */
function end(side) {
  const title = SIDES[side];
  return [
    { name: `${side}-uri`, label: `${title} URI`, hint: "amqp://user:password@host/vhost; empty: this virtual host" },
    { name: `${side}-kind`, label: `${title} type`, type: "select", options: ["queue", "exchange", ...side === "dest" ? ["URL"] : []] },
    { name: `${side}-name`, label: title, required: side === "src" },
    { name: `${side}-key`, label: `${title} routing key`, hint: "Only for an exchange" },
  ];
}

const fields = () => [
  ...end("src"),
  ...end("dest"),
  ACK_FIELD,
  { name: "after", label: "Ends", type: "select", options: [["never", "never"], ["queue-length", "after moving the current backlog"]] },
  { name: "more", label: "Other settings", type: "json", hint: "JSON, or one key = value per line: src-prefetch-count, reconnect-delay, …" },
];

/** A shovel's parameters as the values of its fields. */
function toValues({ value }) {
  const more = Object.fromEntries(Object.entries(value).filter(([key]) => !OWNED.includes(key)));
  const values = { more, ack: value["ack-mode"] ?? "on-confirm", after: String(value["src-delete-after"] ?? "never") };
  for (const side of Object.keys(SIDES)) {
    const kind = KINDS.find((candidate) => `${side}-${candidate}` in value) ?? (isUrl(value[`${side}-uri`]) ? "URL" : "queue");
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
    if (kind === "URL" && (name || !isUrl(uri))) throw new Error(`${title} type URL: put an http or https URL into ${title} URI, and leave ${title} empty. Nothing was saved.`);
    if (!stored && !name && !isUrl(uri)) throw new Error(`${title}: name a queue or an exchange. Nothing was saved.`);
    if (key && kind !== "exchange") throw new Error(`${title} routing key: only an exchange takes one. Nothing was saved.`);
    for (const part of [...KINDS, "exchange-key"]) delete out[`${side}-${part}`];
    if (name || kind === "exchange") out[`${side}-${kind}`] = name;
    if (key || (side === "src" && kind === "exchange")) out[`${side}-exchange-key`] = key;
  }
  return out;
}

/** Sets a shovel through `write(where, body, headers)`, unless the broker's plan names a mistake or the user cancels. */
function save(shovel, value, write) {
  return runPlanned({
    text: `Start the shovel ${shovel.name}?`, verb: "Start it", asksOnlyIfHarmful: true,
    where: parameterPath(shovel), request: (where, headers) => write(where, { value }, headers),
    details: ({ summary }) => {
      const mistakes = summary.filter(({ level }) => level === "mistake").map(({ text }) => text);
      if (mistakes.length > 0) throw new Error(`Nothing was saved. ${mistakes.join(" ")}`);
    },
  });
}

const parameterPath = ({ vhost, name }) => `parameters/shovel/${path(vhost, name)}`;

async function add({ vhost, name, ...values }) {
  const value = parameters(vhost, values);
  // The page cannot look a remote source up, and the shovel would create a misspelled one.
  const isRemote = /^\w+:\/\/[^/]/.test(addresses(value["src-uri"])) && value["src-protocol"] !== "local";
  if (isRemote && "src-queue" in value) value["src-predeclared"] ??= true;
  if (!await save({ vhost, name }, value, (where, body, headers) => create(where, body, `The shovel ${name} in ${vhost}`, headers))) return CANCELLED;
  again();
  return `Shovel ${name} was added. The list shows whether it runs.`;
}

function editor(shovel, shared, close) {
  return editForm({
    ...shared, verb: "Save shovel", fields: fields(), where: () => parameterPath(shovel), toValues,
    submit: async (values, { stored, put }) => {
      const value = parameters(shovel.vhost, values, stored);
      if (!await save(shovel, value, put)) return CANCELLED;
      close();
      return `Shovel ${shovel.name} is saved.`;
    },
  });
}

function stateOf({ state, reason, value, type, messages_moved: moved, timestamp }) {
  if (state === "finished") return `finished at ${timestamp} UTC, and has moved ${counted(moved, "message")}`;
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
  const [defined, reports] = await Promise.all([makesPolicies() ? get(inVhost("parameters/shovel")) : [], monitors() ? get(`${inVhost("shovels")}?finished=true`) : []]);
  const all = new Map(defined.map((shovel) => [rowKey(shovel), shovel]));
  for (const report of reports.filter(({ state }) => state === "finished")) all.set(`finished ${report.node} ${rowKey(report)}`, { ...report, value: {} });
  for (const report of reports.filter(({ state }) => state !== "finished")) {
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
  const adding = form({ title: "Add a shovel", verb: "Add shovel", submit: add, fields: [vhostField(), { name: "name", label: "Name", required: true }, ...fields()] });
  const one = (s) => `shovels/vhost/${path(s.vhost, s.name)}`;
  const restart = async (s) => {
    await attempt(() => del(`${one(s)}/restart`), `The shovel ${s.name} is restarting.`);
    again();
  };
  const remove = (s) => confirmPlan({ text: `Delete the shovel ${s.name} in ${s.vhost}?`, verb: "Delete it", where: () => one(s), done: `Deleted the shovel ${s.name}.` });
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
      { name: "", cell: (s) => makesPolicies() && s.type !== "static" && s.state !== "finished" && [
        table.button(s), " ",
        h("button", { type: "button", "data-key": "restart", onclick: () => restart(s) }, "Restart"), " ",
        h("button.danger", { type: "button", "data-key": "delete", onclick: () => remove(s) }, "Delete")] },
    ], await listShovels(), makesPolicies() ? undefined : noLinks());
  }
  return { element: h("div", {}, table.element, makesPolicies() && adding), refresh };
}
