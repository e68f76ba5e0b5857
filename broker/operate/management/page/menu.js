// The menu: which views there are, in which groups, and who sees them.

import { h, fill } from "./dom.js";
import { vhosts, vhost } from "./views/admin.js";
import { calls } from "./views/calls.js";
import { cluster, node } from "./views/cluster.js";
import { connections, connection, channels, channel } from "./views/connections.js";
import { consumers } from "./views/consumers.js";
import { definitions } from "./views/definitions.js";
import { events } from "./views/events.js";
import { exchanges, exchange } from "./views/exchanges.js";
import { federation } from "./views/federation.js";
import { find } from "./views/find.js";
import { limits } from "./views/limits.js";
import { log } from "./views/log.js";
import { overview } from "./views/overview.js";
import { policies } from "./views/policies.js";
import { queues, queue } from "./views/queues.js";
import { shovels } from "./views/shovels.js";
import { tracing } from "./views/tracing.js";
import { users, user } from "./views/users.js";

/**
 * @typedef {object} Page
 * @property {string} name The first word of its address.
 * @property {string} title
 * @property {Function} list Builds the view whose address has no further word.
 * @property {Function} [one] Builds the view of one object.
 * @property {string[]} [tags] Users without one of these would find only refusals there. An administrator needs none.
 */

/** @type {Record<string, Page[]>} */
const GROUPS = {
  Status: [
    { name: "", title: "Overview", list: overview },
    { name: "cluster", title: "Cluster", list: cluster, one: node, tags: ["monitoring"] },
  ],
  Messaging: [
    { name: "queues", title: "Queues", list: queues, one: queue },
    { name: "exchanges", title: "Exchanges", list: exchanges, one: exchange },
    { name: "policies", title: "Policies", list: policies, one: policies },
    { name: "shovels", title: "Shovels", list: shovels, tags: ["monitoring", "policymaker"] },
    { name: "federation", title: "Federation", list: federation, tags: ["monitoring", "policymaker"] },
  ],
  Clients: [
    { name: "connections", title: "Connections", list: connections, one: connection },
    { name: "channels", title: "Channels", list: channels, one: channel },
    { name: "consumers", title: "Consumers", list: consumers },
  ],
  Diagnosis: [
    { name: "calls", title: "Calls", list: calls, tags: ["monitoring"] },
    { name: "logs", title: "Logs", list: log, one: log, tags: ["administrator"] },
    { name: "events", title: "Events", list: events, tags: ["administrator"] },
    { name: "tracing", title: "Tracing", list: tracing, tags: ["administrator"] },
  ],
  Admin: [
    { name: "users", title: "Users", list: users, one: user, tags: ["administrator"] },
    { name: "vhosts", title: "Virtual hosts", list: vhosts, one: vhost },
    { name: "limits", title: "Limits", list: limits, tags: ["administrator"] },
    { name: "definitions", title: "Definitions", list: definitions, tags: ["administrator"] },
  ],
};
/** @type {Page} */
const SEARCH = { name: "search", title: "Search", list: find };
/** Bookmarks of RabbitMQ's page whose first word is another one here. */
const ALIASES = new Map([["nodes", "cluster"], ["feature-flags", "cluster"], ["dynamic-shovels", "shovels"], ["federation-upstreams", "federation"]]);

const nav = /** @type {HTMLElement} */ (document.getElementById("nav"));
/** A narrow screen has this button in place of the menu. */
const toggle = /** @type {HTMLElement} */ (document.getElementById("menu"));

/** @param {boolean} isOpen */
function unfold(isOpen) {
  toggle.ariaExpanded = String(isOpen);
  nav.classList.toggle("open", isOpen);
}
toggle.onclick = () => unfold(toggle.ariaExpanded !== "true");
nav.onclick = (/** @type {Event} */ event) => { if (event.target instanceof HTMLAnchorElement) unfold(false); };

/** @param {string[]} tags The user's tags. */
export function drawMenu(tags) {
  fill(nav, Object.entries(GROUPS).map(([title, pages]) => {
    const allowed = pages.filter((page) => !page.tags || page.tags.some((tag) => tags.includes(tag)) || tags.includes("administrator"));
    return allowed.length > 0 && h("div", { role: "group", "aria-labelledby": `group-${title}` },
      h("span", { id: `group-${title}` }, title),
      allowed.map((page) => h("a", { href: `#/${page.name}`, "data-page": page.name }, page.title)));
  }));
}

/**
 * Marks a page in the menu, and returns it.
 * @param {string} word The first word of the address.
 */
export function choosePage(word) {
  const name = ALIASES.get(word) ?? word;
  for (const link of nav.querySelectorAll("a")) link.ariaCurrent = link.dataset.page === name ? "page" : null;
  return [...Object.values(GROUPS).flat(), SEARCH].find((page) => page.name === name);
}
