// Federation links and their upstreams.

import { h, fill, attempt } from "../dom.js";
import { confirmPlan } from "../action.js";
import { create, get, del, path } from "../api.js";
import { editableTable, editForm, rowKey } from "../edit.js";
import { plainTable } from "../table.js";
import { form } from "../form.js";
import { count, oneLine } from "../format.js";
import { inVhost, makesPolicies, monitors, refresh as again } from "../main.js";
import { vhostField } from "./exchanges.js";
import { ACK_FIELD, addresses, checkOthers, masked, noLinks, unmasked } from "./links.js";

/**
 * @typedef {object} Link
 * @property {string} id
 * @property {string} node
 * @property {string} vhost
 * @property {"exchange" | "queue"} type
 * @property {string} [exchange]
 * @property {string} [queue]
 * @property {string} upstream
 * @property {string} [upstream_exchange]
 * @property {string} [upstream_queue]
 * @property {string} uri
 * @property {string} status
 * @property {string} [error]
 * @property {number} messages_moved
 * @property {number} messages_dropped
 */
/** @typedef {{vhost: string, name: string, value: Record<string, unknown> | null}} Upstream */

const PARAMETERS = "parameters/federation-upstream";
const KNOWN = [
  ["All links", { "prefetch-count": 1000, "reconnect-delay": 5, "trust-user-id": true }],
  ["Exchanges", { exchange: "", "max-hops": 1, expires: "", "message-ttl": "", "queue-type": "quorum" }],
  ["Queues", { queue: "", "consumer-tag": "" }],
];

const FIELDS = [
  { name: "uri", label: "URI", required: true, hint: "amqp://user:password@host/vhost; separate several with spaces" },
  ACK_FIELD,
  { name: "more", label: "Other settings", type: "json", hint: "JSON, or one key = value per line", known: KNOWN },
];

/** @param {Upstream} upstream */
function settings({ value }) {
  const shown = Object.entries(value ?? {}).filter(([key, setting]) => key !== "uri" && !String(setting).includes("://"));
  return oneLine(Object.fromEntries(shown));
}

/** @param {Link} link */
async function restart(link) {
  await attempt(() => del(`federation-links/vhost/${path(link.vhost, link.id, link.node)}/restart`), "The link restarts.");
  again();
}

/** @param {Upstream} upstream */
function remove({ vhost, name }) {
  return confirmPlan({
    text: `Delete the upstream ${name} in ${vhost}?`, verb: "Delete it", where: () => `${PARAMETERS}/${path(vhost, name)}`, done: `Deleted the upstream ${name}.`,
  });
}

/** @type {(values: import("../edit.js").Values, stored?: Upstream) => object} */
function bodyOf({ uri, ack, more }, stored) {
  checkOthers(more, ["uri", "ack-mode"]);
  const keepsDefault = stored && !stored.value?.["ack-mode"] && ack === ACK_FIELD.value;
  return { value: { ...more, uri: unmasked(uri, stored?.value?.uri), "ack-mode": keepsDefault ? undefined : ack } };
}

/** @param {import("../edit.js").Values} values */
async function add({ vhost, name, ...values }) {
  await create(`${PARAMETERS}/${path(vhost, name)}`, bodyOf(values), `The upstream ${name} in ${vhost}`);
  again();
  return `The upstream ${name} was added. A policy with federation-upstream starts its links.`;
}

/** @type {(upstream: Upstream, shared: {find: () => Upstream | undefined}, close: () => void) => ReturnType<typeof editForm>} */
function editor({ vhost, name }, shared, close) {
  const where = () => `${PARAMETERS}/${path(vhost, name)}`;
  return editForm({
    ...shared, verb: "Save upstream", fields: FIELDS, where,
    toValues: (/** @type {Upstream} */ { value }) => {
      const { uri, "ack-mode": ack = ACK_FIELD.value, ...more } = value ?? {};
      return { uri: masked(uri), ack, more };
    },
    submit: async (values, { stored, put }) => {
      await put(where(), bodyOf(values, stored));
      close();
      return `The upstream ${name} is saved.`;
    },
  });
}

export function federation() {
  const links = h("section");
  const upstreams = editableTable("upstreams", editor);
  const changes = makesPolicies();
  const adding = form({ title: "Add an upstream", verb: "Add upstream", submit: add, fields: [vhostField(), { name: "name", label: "Name", required: true }, ...FIELDS] });
  /** @type {{name: string, number?: boolean, cell: (link: Link) => unknown}[]} */
  const linkColumns = [
    { name: "Virtual host", cell: (link) => link.vhost },
    { name: "To", cell: (link) => `${link.type} ${link[link.type]}` },
    { name: "Upstream", cell: (link) => link.upstream },
    { name: "From", cell: (link) => `${link.uri} ${link.upstream_exchange ?? link.upstream_queue}` },
    { name: "State", cell: (link) => (link.error ? h("span.bad", {}, `${link.status}: ${link.error}`) : link.status) },
    { name: "Moved", number: true, cell: (link) => count(link.messages_moved) },
    { name: "Dropped", number: true, cell: (link) => count(link.messages_dropped) },
    { name: "Node", cell: (link) => link.node },
    { name: "", cell: (link) => changes && h("button", { type: "button", "data-key": `restart-${link.id}`, onclick: () => restart(link) }, "Restart") },
  ];
  /** @type {{name: string, cell: (upstream: Upstream) => unknown}[]} */
  const upstreamColumns = [
    { name: "Virtual host", cell: (upstream) => upstream.vhost },
    { name: "Name", cell: (upstream) => h("span", { "data-key": rowKey(upstream) }, upstream.name) },
    { name: "URI", cell: (upstream) => addresses(upstream.value?.uri) },
    { name: "Settings", cell: settings },
    { name: "", cell: (upstream) => [upstreams.button(upstream), " ", h("button.danger", { type: "button", "data-key": "delete", onclick: () => remove(upstream) }, "Delete")] },
  ];
  async function refresh() {
    const running = monitors() ? await get(inVhost("federation-links")) : [];
    fill(links, plainTable("Links", linkColumns, running, undefined, monitors() ? noLinks() : "The state of links needs the tag monitoring."));
    if (changes) upstreams.draw("Upstreams", upstreamColumns, await get(inVhost(PARAMETERS)));
  }
  return { element: h("div", {}, links, upstreams.element, changes && adding), refresh };
}
