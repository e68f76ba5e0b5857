// Login, navigation, and what is asked again every five seconds.

import { h, cancelQuestions, fill, say, tell } from "./dom.js";
import { options, viewPath, words } from "./address.js";
import * as api from "./api.js";
import * as drafts from "./drafts.js";
import * as freshness from "./freshness.js";
import * as sso from "./sso.js";
import { visible } from "./format.js";
import { choosePage, drawMenu } from "./menu.js";
import { sleep } from "./progress.js";

const EVERY_MS = 5000;
/** A view opens after this long without the list of virtual hosts. */
const VHOSTS_TIMEOUT_MS = 3000;

const main = document.getElementById("main");
const alarms = document.getElementById("alarms");
/** What all pages share: who is logged in, the node that answers, the chosen virtual host ("" is all of them), and whether there are several. */
export const session = { user: null, node: "", vhost: "", vhosts: [] };
let shown = null;
let visits = 0;
let timer;
/** The user whose session has ended in this tab. */
let lastUser;

/** The list of a kind of object, in the chosen virtual host. */
export function inVhost(kind) {
  return session.vhost ? `${kind}/${api.path(session.vhost)}` : kind;
}

function viewOf(make, names) {
  if (!make) return { element: h("section", {}, h("p", {}, "There is no such page.")) };
  try {
    return make(...names);
  } catch (error) {
    return { title: names.at(-1), element: h("section", {}, h("p.bad", { role: "alert" }, error.message)) };
  }
}

/** Opens the view that the address names. `carried` are the drafts of that view, if it is only rebuilt. */
async function show(carried = null) {
  clearTimeout(timer);
  const visit = ++visits;
  shown = null;
  cancelQuestions();
  if (!api.loggedIn()) return login();
  if (!session.user && !(await begin())) return undefined;
  // An address such as `#/queues/%2F` names only a virtual host.
  const [kind, ...path] = words();
  if (path.length === 1 && choosePage(kind)?.one?.length === 2) history.replaceState(history.state, "", `${api.view(kind)}?${new URLSearchParams({ vhost: path[0] })}`);
  session.vhost = options().get("vhost") ?? session.vhost;
  await Promise.race([seeVhosts(), sleep(freshness.isUnreachable() ? 0 : VHOSTS_TIMEOUT_MS)]);
  if (visit !== visits) return undefined;
  options().set({ vhost: session.vhost });
  const [first = "", ...names] = words();
  const page = choosePage(first);
  const restore = drafts.begin(carried ?? drafts.takeStored());
  const view = { ...viewOf(names.length ? page?.one : page?.list, names), path: viewPath(), restore };
  shown = view;
  const title = view.title || page?.title || "Leveret";
  document.title = `${title} – Leveret`;
  main.replaceChildren(h("h1", {}, title), view.element);
  (view.focus ?? main).focus({ preventScroll: true });
  scrollTo(0, 0);
  freshness.viewChanged();
  return again(view);
}

async function again(view) {
  clearTimeout(timer);
  const error = await Promise.all([view.refresh?.(), askForNodes(view)]).then(() => null, (failure) => failure);
  // The API also answers 401 to a valid login that lacks a permission.
  const isLoggedOut = error?.status === 401 && await api.get("whoami").then(() => false, (failure) => failure.status === 401);
  if (view !== shown) return;
  if (isLoggedOut) return leave(error.message);
  if (error) freshness.failed(error);
  else freshness.refreshed();
  view.restore?.();
  view.restore = null;
  main.setAttribute("data-ready", view.path);
  clearTimeout(timer);
  timer = setTimeout(refresh, EVERY_MS);
}

/** Shows at once what an action has changed. */
export function refresh() {
  return shown ? again(shown) : undefined;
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
  freshness.learnNodes(nodes);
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

/** Whether the user may set policies, shovels and upstreams. */
export const makesPolicies = () => administers() || session.user.tags.includes("policymaker");

export const isOwnUser = (name) => name === session.user.name;

/** Starts again at the overview, after a change of the user's own tags. */
export function reenter() {
  forgetView();
  session.user = null;
  show();
}

function forgetView() {
  history.replaceState(null, "", location.pathname);
  session.vhost = "";
  document.getElementById("find").value = "";
}

function login(message) {
  cancelQuestions();
  for (const id of ["top", "nav"]) document.getElementById(id).hidden = true;
  freshness.stop();
  alarms.textContent = "";
  shown = null;
  const problem = h("p.bad", { role: "alert" }, message);
  const name = h("input", { id: "name", autocomplete: "username", required: true });
  const password = h("input", { id: "password", type: "password", autocomplete: "current-password", required: true });
  const enter = async (event) => {
    event.preventDefault();
    if (name.value.includes(":")) return tell(problem, "A user with a colon in its name cannot log in over HTTP.");
    api.logIn(name.value, password.value);
    if (!await begin(problem)) return;
    if (lastUser !== undefined && !isOwnUser(lastUser)) forgetView();
    show();
  };
  document.title = "Log in – Leveret";
  main.replaceChildren(h("section.login", {}, h("h1", {}, "Log in to Leveret"),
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
  drafts.takeStored();
  visits += 1;
  lastUser = session.user?.name;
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
    const named = await api.get("cluster-name").catch(() => ({ name: "" }));
    const about = await api.get("overview?columns=product_version,node");
    document.getElementById("version").textContent = about.product_version;
    // A cluster without a name of its own has that of its first node.
    const names = named.name && !named.name.includes("@") ? `${about.node} in ${named.name}` : about.node;
    Object.assign(document.getElementById("node-name"), { textContent: names, title: `Node ${about.node}, cluster ${named.name}` });
    session.user = user;
    session.node = about.node;
  } catch (error) {
    // After a reload, a node that fails for a moment must not end the login.
    if (!problem && error.status !== 401) {
      main.replaceChildren(h("section", {}, h("p.bad", { role: "alert" }, `${error.message} The page keeps trying.`)));
      timer = setTimeout(show, EVERY_MS);
      return false;
    }
    api.logOut();
    if (problem) problem.textContent = error.message;
    else login(error.message);
    return false;
  }
  drawMenu(session.user.tags);
  freshness.start(session.node);
  document.getElementById("who").textContent = session.user.name;
  for (const id of ["top", "nav"]) document.getElementById(id).hidden = false;
  return true;
}

/** Virtual hosts come and go. */
export async function seeVhosts() {
  try {
    session.vhosts = (await api.get("vhosts?columns=name")).map((v) => v.name);
    if (session.vhost && !session.vhosts.includes(session.vhost)) {
      say(`The virtual host ${session.vhost} does not exist, or you have no access to it. The page shows all.`, true);
      session.vhost = "";
    }
  } catch {
    // The view will say what is wrong.
  }
  const choice = document.getElementById("vhost");
  fill(choice, [...new Set(["", ...session.vhosts, session.vhost])].map((name) => h("option", { value: name }, visible(name) || "all")));
  choice.value = session.vhost;
}

document.getElementById("vhost").addEventListener("change", (event) => {
  session.vhost = event.target.value;
  options().set({ vhost: session.vhost, page: null });
  show(drafts.collect());
});
// The link's own target would replace the view's address.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
document.getElementById("logout").addEventListener("click", () => {
  forgetView();
  say("");
  sso.signOut();
  leave();
  lastUser = undefined;
});
document.getElementById("theme").addEventListener("click", () => {
  const dark = document.documentElement.dataset.theme
    ? document.documentElement.dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  document.documentElement.dataset.theme = dark ? "light" : "dark";
  localStorage.setItem("leveret-theme", document.documentElement.dataset.theme);
});
const theme = localStorage.getItem("leveret-theme");
if (theme === "light" || theme === "dark") document.documentElement.dataset.theme = theme;
addEventListener("hashchange", () => show());
addEventListener("pagehide", () => shown && drafts.store());
// Browsers slow down the timers of a hidden tab.
document.addEventListener("visibilitychange", () => document.hidden || refresh());
sso.finish().then(() => show(), (error) => leave(error.message));
