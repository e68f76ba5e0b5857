// Federation links and their upstreams.

import { h, fill, attempt, sure } from "../dom.js";
import { get, put, del, path } from "../api.js";
import { plainTable } from "../table.js";
import { form } from "../form.js";
import { count } from "../format.js";
import { administers, inVhost, refresh as again, session } from "../main.js";
import { vhostField } from "./exchanges.js";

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

/**
 * An upstream's URIs without credentials and query, which can hold passwords.
 * @param {Upstream} upstream
 */
function addresses({ value }) {
  return [value?.uri ?? []].flat().map((uri) => String(uri).replace(/\/\/.*@/s, "//").replace(/\?.*/s, "")).join(" ");
}

/** @param {Upstream} upstream */
function settings({ value }) {
  const shown = Object.entries(value ?? {}).filter(([key, setting]) => key !== "uri" && !String(setting).includes("://"));
  return shown.map(([key, setting]) => `${key}: ${setting}`).join(", ");
}

/** @param {Link} link */
async function restart(link) {
  await attempt(() => del(`federation-links/vhost/${path(link.vhost, link.id, link.node)}/restart`), "The link restarts.");
  again();
}

/** @param {Upstream} upstream */
async function remove({ vhost, name }) {
  if (!await sure(`Delete the upstream ${name}? Its links stop. Messages that wait on it stay there.`, "Delete it")) return;
  await attempt(() => del(`${PARAMETERS}/${path(vhost, name)}`), "Deleted.");
  again();
}

/** @param {{vhost: string, name: string, uri: string, ack: string, more: object}} values */
async function add({ vhost, name, uri, ack, more }) {
  const uris = uri.trim().split(/\s+/);
  await put(`${PARAMETERS}/${path(vhost, name)}`, { value: { ...more, uri: uris.length > 1 ? uris : uris[0], "ack-mode": ack } });
  again();
  return `The upstream ${name} is set. A policy with federation-upstream starts its links.`;
}

export function federation() {
  const [links, upstreams] = [h("section"), h("section")];
  const user = /** @type {{tags: string[]} | null} */ (session.user);
  const changes = administers() || Boolean(user?.tags.includes("policymaker"));
  const adding = form({
    title: "Add or change an upstream", verb: "Set upstream", submit: add,
    fields: [
      vhostField(),
      { name: "name", label: "Name", required: true },
      { name: "uri", label: "URI", required: true, hint: "amqp://user:password@host/vhost; separate several with spaces" },
      { name: "ack", label: "Acknowledgement", type: "select", options: ["on-confirm", "on-publish", "no-ack"] },
      { name: "more", label: "Other settings", type: "json", hint: "JSON, or one key = value per line", known: KNOWN },
    ],
  });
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
    { name: "Name", cell: (upstream) => upstream.name },
    { name: "URI", cell: addresses },
    { name: "Settings", cell: settings },
    { name: "", cell: (upstream) => h("button.danger", { type: "button", "data-key": `delete-${upstream.vhost}-${upstream.name}`, onclick: () => remove(upstream) }, "Delete") },
  ];
  async function refresh() {
    fill(links, plainTable("Links", linkColumns, await get(inVhost("federation-links"))));
    if (changes) fill(upstreams, plainTable("Upstreams", upstreamColumns, await get(inVhost(PARAMETERS))));
  }
  return { element: h("div", {}, links, upstreams, changes && adding), refresh };
}
