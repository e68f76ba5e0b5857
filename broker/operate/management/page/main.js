// Login, navigation, and what is asked again every five seconds.

import { h, fill, say, tell } from "./dom.js";
import * as api from "./api.js";
import * as sso from "./sso.js";
import { overview } from "./views/overview.js";
import { connections, connection, channels, channel } from "./views/connections.js";
import { exchanges, exchange } from "./views/exchanges.js";
import { queues, queue } from "./views/queues.js";
import { calls } from "./views/calls.js";
import { cluster, node } from "./views/cluster.js";
import { users, user, vhosts, vhost } from "./views/admin.js";
import { policies } from "./views/policies.js";
import { limits } from "./views/limits.js";
import { shovels } from "./views/shovels.js";
import { federation } from "./views/federation.js";
import { tracing } from "./views/tracing.js";
import { definitions } from "./views/definitions.js";
import { events } from "./views/events.js";

const EVERY_MS = 5000;
const PAGES = [
  ["", "Overview", overview],
  ["connections", "Connections", connections],
  ["channels", "Channels", channels],
  ["exchanges", "Exchanges", exchanges],
  ["queues", "Queues", queues],
  ["calls", "Calls", calls],
  ["cluster", "Cluster", cluster],
  ["policies", "Policies", policies],
  ["shovels", "Shovels", shovels],
  ["federation", "Federation", federation],
  ["tracing", "Tracing", tracing],
  ["users", "Users", users],
  ["vhosts", "Virtual hosts", vhosts],
  ["limits", "Limits", limits],
  ["definitions", "Definitions", definitions],
  ["events", "Events", events],
];
/** Pages that only some may see: the others would find nothing but refusals there. */
const ADMINISTRATORS = ["tracing", "users", "limits", "definitions", "events"];
const MONITORS = ["calls", "cluster", "shovels", "federation"];
const DETAILS = { connections: connection, channels: channel, exchanges: exchange, queues: queue, cluster: node, users: user, vhosts: vhost };
/** Bookmarks of RabbitMQ's page whose first word is another one here. */
const ALIASES = { nodes: "cluster", "feature-flags": "cluster", "dynamic-shovels": "shovels", "federation-upstreams": "federation" };

const main = document.getElementById("main");
const alarms = document.getElementById("alarms");
/** What all pages share: who is logged in, the chosen virtual host ("" is all of them), and whether there are several. */
export const session = { user: null, vhost: "", vhosts: [] };
let shown = null;
let timer;

/** The list of a kind of object, in the chosen virtual host. */
export function inVhost(kind) {
  return session.vhost ? `${kind}/${api.path(session.vhost)}` : kind;
}

/** A part of the address; one that somebody typed with a bare % is taken as it is. */
function decoded(word) {
  try { return decodeURIComponent(word); } catch { return word; }
}

function words() {
  return location.hash.replace(/^#\/?/, "").split("/").filter((w) => w !== "").map(decoded);
}

function viewOf(make, names) {
  if (!make) return { element: h("section", {}, h("p", {}, "There is no such page.")) };
  try {
    return make(...names);
  } catch (error) {
    return { title: names.at(-1), element: h("section", {}, h("p.bad", { role: "alert" }, error.message)) };
  }
}

async function show() {
  clearTimeout(timer);
  if (!api.loggedIn()) return login();
  if (!session.user && !(await begin())) return undefined;
  await seeVhosts();
  const [first = "", ...names] = words();
  const page = ALIASES[first] ?? first;
  const found = PAGES.find(([name]) => name === page);
  const make = names.length ? DETAILS[page] : found?.[2];
  for (const link of document.querySelectorAll("#nav a")) {
    if (link.dataset.page === page) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const view = viewOf(make, names);
  shown = view;
  const title = view.title || found?.[1] || "Leveret";
  document.title = `${title} – Leveret`;
  main.replaceChildren(h("h1", {}, title), view.element);
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
  return again(view);
}

async function again(view) {
  clearTimeout(timer);
  if (view !== shown) return;
  try {
    await Promise.all([view.refresh?.(), askForNodes(view)]);
    main.removeAttribute("data-stale");
  } catch (error) {
    if (error.status === 401) return leave(error.message);
    if (view === shown) say(error.message, true);
    main.setAttribute("data-stale", "true");
  }
  main.setAttribute("data-ready", location.hash || "#/");
  if (view !== shown) return;
  clearTimeout(timer);
  timer = setTimeout(() => again(view), EVERY_MS);
}

/** Shows at once what an action has changed. */
export function refresh() {
  if (shown) again(shown);
}

/** Says on top of every page what is wrong with nodes. A view that asks for them itself tells what it got. */
export function seeNodes(nodes) {
  const wrong = [];
  for (const n of nodes) {
    if (!n.running) wrong.push(`${n.name} ${n.silent ? "does not answer" : "is down"}`);
    if (n.being_in_minority) wrong.push(`${n.name} cannot reach a majority`);
    const paused = n.publishers_blocked ? "its replicas are paused and its publishers are blocked" : "its replicas are paused";
    const effect = n.replicas_paused ? paused : "publishers are blocked";
    if (n.mem_alarm) wrong.push(`${n.name}: memory alarm, ${effect}`);
    if (n.disk_free_alarm) wrong.push(`${n.name}: disk alarm, ${effect}`);
    if (n.slow_disk) wrong.push(`${n.name}: slow disk, the other nodes lead`);
    if (n.slow_link) wrong.push(`${n.name}: slow link, the other nodes lead`);
  }
  tell(alarms, wrong.join("; "));
}

async function askForNodes(view) {
  if (monitors() && !view.seesNodes) seeNodes(await api.get("nodes"));
}

/** Whether the user may look at nodes. */
export function monitors() {
  return session.user.tags.some((tag) => tag === "administrator" || tag === "monitoring");
}

export function administers() {
  return session.user.tags.includes("administrator");
}

function login(message) {
  document.getElementById("top").hidden = true;
  alarms.textContent = "";
  shown = null;
  const problem = h("p.bad", { role: "alert" }, message);
  const name = h("input", { id: "name", autocomplete: "username", required: true });
  const password = h("input", { id: "password", type: "password", autocomplete: "current-password", required: true });
  const enter = async (event) => {
    event.preventDefault();
    api.logIn(name.value, password.value);
    if (await begin(problem)) show();
  };
  document.title = "Log in – Leveret";
  fill(main, h("section.login", {}, h("h1", {}, "Log in to Leveret"),
    h("form", { onsubmit: enter },
      h(".field", {}, h("label", { for: "name" }, "Name"), name),
      h(".field", {}, h("label", { for: "password" }, "Password"), password),
      problem,
      h("button.main", { type: "submit" }, "Log in"))));
  main.firstChild.append(sso.buttons(name.form, problem));
  name.focus();
}

function leave(message) {
  api.logOut();
  session.user = null;
  login(message);
}

// Enforces management.login_session_timeout.
setInterval(() => {
  const minutes = session.user?.login_session_timeout;
  if (minutes !== undefined && api.loginAge() >= minutes * 60_000) leave("The session has expired. Log in again.");
}, 1000);

async function begin(problem) {
  try {
    const user = await api.get("whoami");
    user.tags = Array.isArray(user.tags) ? user.tags : String(user.tags || "").split(",");
    session.user = user;
    const named = await api.get("cluster-name").catch(() => ({ name: "" }));
    document.getElementById("cluster-name").textContent = named.name;
    const about = await api.get("overview?columns=product_version").catch(() => ({}));
    document.getElementById("version").textContent = about.product_version ?? "";
  } catch (error) {
    api.logOut();
    if (problem) problem.textContent = error.message;
    else login(error.message);
    return false;
  }
  const pages = PAGES.filter(([name]) =>
    (administers() || !ADMINISTRATORS.includes(name)) && (monitors() || !MONITORS.includes(name)));
  fill(document.getElementById("nav"), pages.map(([name, title]) =>
    h("a", { href: `#/${name}`, "data-page": name }, title)));
  document.getElementById("who").textContent = session.user.name;
  document.getElementById("top").hidden = false;
  return true;
}

/** Virtual hosts come and go. */
export async function seeVhosts() {
  try {
    session.vhosts = (await api.get("vhosts")).map((v) => v.name);
  } catch {
    // The view will say what is wrong.
  }
  const choice = document.getElementById("vhost");
  fill(choice, [h("option", { value: "" }, "all"), ...session.vhosts.map((name) => h("option", { value: name }, name))]);
  choice.value = session.vhosts.includes(session.vhost) ? session.vhost : "";
  session.vhost = choice.value;
}

document.getElementById("vhost").addEventListener("change", (event) => {
  session.vhost = event.target.value;
  show();
});
document.getElementById("logout").addEventListener("click", () => { sso.signOut(); leave(); });
document.getElementById("theme").addEventListener("click", () => {
  const dark = document.documentElement.dataset.theme
    ? document.documentElement.dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  document.documentElement.dataset.theme = dark ? "light" : "dark";
  localStorage.setItem("leveret-theme", document.documentElement.dataset.theme);
});
const theme = localStorage.getItem("leveret-theme");
if (theme === "light" || theme === "dark") document.documentElement.dataset.theme = theme;
addEventListener("hashchange", show);
sso.finish().then(show, (error) => leave(error.message));
