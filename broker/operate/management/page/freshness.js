// Dims data that is not current, gives its age, and links to the pages of the other nodes.

import { h, fill, tell } from "./dom.js";
import { duration } from "./format.js";

/**
 * @typedef {object} NodeInfo
 * @property {string} name
 * @property {boolean} [running]
 * @property {boolean} [silent] It does not answer, and may still run.
 * @property {boolean} [being_in_minority]
 * @property {{protocol: string, ip_address: string, port: number}[]} [listeners]
 * @property {{port: string, path: string}[]} [contexts]
 * @property {{name: string, peer_addr?: string}[]} [cluster_links]
 */

/** A node that hangs causes no error, so data also expires. This is two intervals of the refresh. */
const CURRENT_MS = 10_000;

/** @param {string} id */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
const cause = h("b", { role: "alert" });
const age = h("span");
const links = h("span.others");
byId("outdated").append(cause, age, links);

let isWatching = false;
/** When a refresh of any view last got an answer. */
let answeredAt = 0;
/** @type {number | null} When the current view last got all its data. */
let updatedAt = null;
/** @type {{status?: number, message: string} | null} Why the last refresh failed. */
let failure = null;
let ownName = "";
let isInMinority = false;
/** @type {Map<string, string>} The address of each other node's page. It stays known while the node is down. */
let pages = new Map();
/** @type {string[]} The nodes that are known to have exited. */
let exited = [];

/** @param {string} host */
const isLoopback = (host) => /^(localhost$|127\.|\[?::1\]?$)/.test(host);

/**
 * The address at which this browser most likely reaches a node's page.
 * @param {NodeInfo} node
 * @param {NodeInfo[]} nodes
 */
function pageOf(node, nodes) {
  const usable = (node.listeners ?? []).filter(({ protocol, ip_address: ip }) =>
    /^https?$/.test(protocol) && (!isLoopback(ip) || isLoopback(location.hostname)));
  const listener = usable.find(({ protocol }) => `${protocol}:` === location.protocol) ?? usable[0];
  if (!listener) return undefined;
  const usesAddresses = /^[\d.]+$|^\[/.test(location.hostname);
  const peerAddress = nodes.flatMap((other) => other.cluster_links ?? []).find(({ name }) => name === node.name)?.peer_addr;
  const isWildcard = ["0.0.0.0", "::"].includes(listener.ip_address);
  // A certificate has the host's name.
  const wantsName = isWildcard || listener.protocol === "https";
  const host = wantsName ? (usesAddresses && peerAddress) || node.name.split("@").at(-1) : listener.ip_address;
  const path = node.contexts?.find(({ port }) => Number(port) === listener.port)?.path ?? "/";
  return `${listener.protocol}://${host?.includes(":") ? `[${host}]` : host}:${listener.port}${path.replace(/\/?$/, "/")}`;
}

/** @param {NodeInfo[]} nodes */
export function learnNodes(nodes) {
  isInMinority = nodes.some((node) => node.name === ownName && node.being_in_minority);
  exited = nodes.filter((node) => !node.running && !node.silent).map((node) => node.name);
  pages = new Map(nodes.flatMap((node) => {
    const page = node.name !== ownName && (pageOf(node, nodes) ?? pages.get(node.name));
    return page ? [[node.name, page]] : [];
  }));
}

/** Whether the node that serves this page cannot reach a majority. */
export const isCutOff = () => isWatching && isInMinority;

function problem() {
  if (failure?.status === 404) return "This object does not exist.";
  if (failure && failure.status !== 0) return failure.message.replace(/\.?$/, ".");
  return failure || Date.now() - answeredAt > CURRENT_MS ? `${ownName || "The node"} does not answer.` : "";
}

function draw() {
  const text = isWatching ? problem() : "";
  for (const id of ["main", "alarms"]) byId(id).toggleAttribute("data-stale", text !== "");
  byId("outdated").hidden = !text && !isCutOff();
  tell(cause, text || (isCutOff() ? `${ownName} cannot reach a majority, so the other nodes may know more.` : ""));
  const time = updatedAt === null ? "" : new Date(updatedAt).toLocaleTimeString();
  tell(age, text && updatedAt !== null ? `The data below is ${duration(Date.now() - updatedAt)} old, from ${time}.` : "");
  tell(byId("updated"), time && `Updated ${time}`);
  // Another node would refuse the request too.
  const isRefusal = String(failure?.status).startsWith("4");
  const offered = [...pages].filter(([name]) => !exited.includes(name) && !text.includes(`${name} does not answer`));
  fill(links, (text || isCutOff()) && !isRefusal && offered.length > 0 &&
    ["Open this view on", offered.map(([name, page]) => h("a", { href: page + location.hash }, name))]);
}

/** Whether the node has stopped answering. */
export const isUnreachable = () => failure?.status === 0 || Date.now() - answeredAt > CURRENT_MS;

/** @param {string} name The node that serves this page. */
export function start(name) {
  isWatching = true;
  ownName = name;
  answeredAt = Date.now();
  failure = null;
}

export function stop() {
  isWatching = false;
  pages.clear();
  draw();
}

/** The user has opened a view, which has no data yet. */
export function viewChanged() {
  updatedAt = null;
  if (failure?.status !== 0) failure = null;
  draw();
}

export function refreshed() {
  updatedAt = answeredAt = Date.now();
  failure = null;
  draw();
}

/** @param {{status?: number, message: string}} error */
export function failed(error) {
  failure = error;
  if (error.status !== 0) answeredAt = Date.now();
  draw();
}

setInterval(draw, 1000);
document.addEventListener("visibilitychange", draw);
