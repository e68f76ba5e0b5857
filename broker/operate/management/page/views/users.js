// The list of users, and one user with its permissions.

import { CANCELLED, confirmPlan, runPlanned } from "../action.js";
import { changePassword, create, get, path, view } from "../api.js";
import { fill, h, warning } from "../dom.js";
import { editForm } from "../edit.js";
import { form, setText } from "../form.js";
import { count } from "../format.js";
import { isOwnUser, reenter, refresh as again, session } from "../main.js";
import { pagedTable, plainTable } from "../table.js";
import { vhostField } from "./exchanges.js";

/** @typedef {{name: string, tags: string[], password_hash: string, hashing_algorithm: string}} User */
/** @typedef {{user: string, vhost: string, exchange?: string, configure?: string, write: string, read: string}} Grant */
/** @typedef {import("../edit.js").Values} Values */

const KNOWN_TAGS = ["administrator", "monitoring", "policymaker", "management", "impersonator", "protected"];
const TAGS_FIELD = { name: "tags", label: "Tags", hint: "administrator, monitoring, policymaker, management; none: no access to this page" };

/** @param {string} text */
const tagsOf = (text) => text.split(",").map((tag) => tag.trim()).filter(Boolean);

/** @param {string[]} tags */
const badges = (tags) => tags.map((tag) => KNOWN_TAGS.includes(tag) ? h("span.badge", {}, tag) : h("span.badge.warn", { title: "This tag allows nothing." }, tag));

/** @type {(notice: string, tags: string[]) => unknown} */
function withTagWarning(notice, tags) {
  const unknown = tags.filter((tag) => !KNOWN_TAGS.includes(tag)).map((tag) => `The tag “${tag}” allows nothing.`);
  return unknown.length ? warning(`${notice} ${unknown.join(" ")} The roles are ${KNOWN_TAGS.slice(0, 5).join(", ")}.`) : notice;
}

export function users() {
  /** @type {Grant[]} */
  let permissions = [];
  /** @type {(import("../list.js").Column<User> & {sort?: string})[]} */
  const columns = [
    { name: "Name", sort: "name", class: "wrap", cell: ({ name }) => h("a", { href: view("users", name), "data-key": name }, name) },
    { name: "Tags", cell: ({ tags }) => badges(tags) },
    { name: "Virtual hosts", cell: ({ name }) => permissions.filter((grant) => grant.user === name).map((grant) => grant.vhost).join(", ") || h("span.warn", {}, "none") },
    { name: "Password", cell: (listed) => listed.password_hash ? "set" : "none" },
  ];
  const table = pagedTable({ caption: "Users", key: "users", where: "users", columns });
  const list = h("section");
  const add = form({
    title: "Add a user", verb: "Add user",
    fields: [{ name: "name", label: "Name", required: true, refuses: [/:/, "a user with a colon in its name cannot log in over HTTP"] }, { name: "password", label: "Password", type: "password", required: true }, TAGS_FIELD],
    submit: async (/** @type {Values} */ { name, password, tags }, /** @type {HTMLFormElement} */ shown) => {
      await create(`users/${path(name)}`, { password, tags: tagsOf(tags) }, `The user ${name}`);
      shown.reset();
      again();
      return withTagWarning(`User ${name} was added. It needs permissions before it can connect.`, tagsOf(tags));
    },
  });
  /** @type {import("../list.js").Column<{name: string, allowed: number, refused: number, failed: number, failure?: string}>[]} */
  const backendColumns = [
    { name: "Backend", cell: (backend) => backend.name },
    { name: "Allowed", number: true, cell: (backend) => count(backend.allowed) },
    { name: "Refused", number: true, cell: (backend) => count(backend.refused) },
    { name: "Failed", number: true, cell: (backend) => count(backend.failed) },
    { name: "State", cell: (backend) => backend.failure ? h("span.bad", {}, backend.failure) : "ok" },
  ];
  async function refresh() {
    const [granted, backends] = await Promise.all([get("permissions"), get("auth/backends")]);
    permissions = granted;
    await table.refresh();
    fill(list, backends.length > 0 && plainTable("Authentication backends of this node", backendColumns, backends));
  }
  return { element: h("div", {}, table.element, list, add), refresh };
}

/** @type {(name: string, find: () => User | undefined) => ReturnType<typeof editForm>} */
function loginForm(name, find) {
  const where = `users/${path(name)}`;
  return editForm({
    title: "Change the password or the tags", verb: "Change", find, where: () => where,
    fields: [{ name: "password", label: "New password", type: "password", hint: "Leave it empty to keep the current one." }, TAGS_FIELD],
    toValues: (/** @type {User} */ stored) => ({ tags: stored.tags.join(", ") }),
    submit: async ({ password, tags: text }, { stored, put }) => {
      if (!stored) throw new Error(`The user ${name} does not exist.`);
      const hasNewTags = text !== stored.tags.join(", ");
      const tags = hasNewTags ? tagsOf(text) : stored.tags;
      if (!password && !hasNewTags) return "Nothing was changed.";
      const resigns = isOwnUser(name) && stored.tags.includes("administrator") && !tags.includes("administrator");
      // A node of the previous release ignores `keep_password`, and needs the hash.
      const secret = password ? { password } : { keep_password: true, password_hash: stored.password_hash, hashing_algorithm: stored.hashing_algorithm };
      const isDone = await runPlanned({
        text: resigns ? `Remove the tag administrator from ${name}?` : `Change the user ${name}?`, verb: resigns ? "Remove it" : "Change it",
        where, request: (to, headers) => put(to, { ...secret, tags }, headers), asksOnlyIfHarmful: true,
      });
      if (!isDone) return CANCELLED;
      if (password && isOwnUser(name)) changePassword(name, password);
      if (resigns) reenter();
      const changed = [password && "the password", hasNewTags && "the tags"].filter(Boolean).join(" and ");
      return withTagWarning(`Changed ${changed} of ${name}.`, hasNewTags ? tags : []);
    },
  });
}

/** @param {string} part */
const patternField = (part) => ({ name: part.toLowerCase(), label: part, value: ".*" });
/** @type {(part: string) => import("../list.js").Column<Values>} */
const patternColumn = (part) => ({ name: part, cell: (grant) => h("code", {}, grant[part.toLowerCase()]) });

/** @param {string} name */
export function user(name) {
  const where = `users/${path(name)}`;
  const list = h("section");
  /** @type {[User | undefined, Grant[], Grant[]]} */
  let [current, permissions, topics] = [undefined, [], []];
  const login = loginForm(name, () => current);
  const allow = editForm({
    title: "Set permissions in a virtual host", verb: "Set permissions", open: true, keys: ["vhost"],
    fields: [vhostField(), ...["Configure", "Write", "Read"].map(patternField)],
    find: ({ vhost }) => permissions.find((grant) => grant.vhost === vhost),
    where: ({ vhost }) => `permissions/${path(vhost, name)}`,
    toValues: (grant) => grant,
    submit: async ({ vhost, ...patterns }, { put }) => {
      await put(`permissions/${path(vhost, name)}`, patterns);
      return `The permissions of ${name} in ${vhost} are set: configure “${patterns.configure}”, write “${patterns.write}”, read “${patterns.read}”.`;
    },
  });
  const allowTopics = editForm({
    title: "Set topic permissions", verb: "Set topic permissions", keys: ["vhost", "exchange"],
    fields: [vhostField(), { name: "exchange", label: "Exchange", required: true, value: "amq.topic" }, ...["Write", "Read"].map(patternField)],
    find: ({ vhost }) => topics.some((grant) => grant.vhost === vhost) && topics.filter((grant) => grant.vhost === vhost),
    where: ({ vhost }) => `topic-permissions/${path(vhost, name)}`,
    toValues: (/** @type {Grant[]} */ grants, { exchange }) => grants.find((grant) => grant.exchange === exchange),
    submit: async ({ vhost, ...patterns }, { put }) => {
      await put(`topic-permissions/${path(vhost, name)}`, patterns);
      return `The topic permissions of ${name} for ${patterns.exchange} in ${vhost} are set.`;
    },
  });
  const remove = () => confirmPlan({ text: `Delete the user ${name}?`, verb: "Delete it", where: () => where, done: `Deleted the user ${name}.`, next: "#/users" });
  /** @param {Grant} grant */
  const revoke = ({ vhost }) => confirmPlan({
    text: `Clear the permissions of ${name} in ${vhost}?`, verb: "Clear permissions",
    where: () => `permissions/${path(vhost, name)}`, done: `Cleared the permissions of ${name} in ${vhost}.`,
  });
  /** @param {Grant} grant */
  const clearTopic = ({ vhost, exchange }) => confirmPlan({
    text: `Clear the topic permissions of ${name} for ${exchange} in ${vhost}?`, verb: "Clear topic permissions",
    where: () => `topic-permissions/${path(vhost, name, exchange)}`, done: `Cleared the topic permissions of ${name} for ${exchange} in ${vhost}.`,
  });
  /** @type {(editor: typeof allow, verb: string, clear: (grant: Grant) => void) => import("../list.js").Column<Grant>} */
  const buttons = (editor, verb, clear) => ({ name: "", class: "name", cell: (grant) => {
    const key = JSON.stringify([grant.vhost, grant.exchange]);
    return [h("button", { type: "button", "data-key": `edit ${key}`, onclick: () => editor.choose(grant) }, "Edit"), " ",
      h("button.danger", { type: "button", "data-key": `clear ${key}`, onclick: () => clear(grant) }, verb)];
  } });
  const inVhost = { name: "Virtual host", cell: (/** @type {Grant} */ grant) => grant.vhost };
  async function refresh() {
    const found = await Promise.all([get(where), get(`${where}/permissions`), get(`${where}/topic-permissions`)]);
    const choice = allow.element.querySelector("select");
    const grants = /** @type {Grant[]} */ (found[1]).map((grant) => grant.vhost);
    // The form opens with permissions that the user has, unless a virtual host is chosen at the top.
    if (!current && !session.vhost && grants.length > 0 && choice.selectedIndex === 0) setText(choice, grants[0]);
    [current, permissions, topics] = found;
    for (const editor of [login, allow, allowTopics]) editor.update();
    fill(list, h("p", {}, "Tags: ", found[0].tags.length ? badges(found[0].tags) : "none"),
      plainTable("Permissions, as regular expressions", [inVhost, ...["Configure", "Write", "Read"].map(patternColumn), buttons(allow, "Take away", revoke)], permissions),
      plainTable("Topic permissions", [inVhost, { name: "Exchange", cell: (/** @type {Grant} */ grant) => grant.exchange },
        ...["Write", "Read"].map(patternColumn), buttons(allowTopics, "Clear", clearTopic)], topics));
  }
  const element = h("div", {}, list, allow.element, allowTopics.element, login.element,
    h("section", {}, h("button.danger", { type: "button", onclick: remove }, "Delete this user")));
  return { title: `User ${name}`, element, refresh };
}
