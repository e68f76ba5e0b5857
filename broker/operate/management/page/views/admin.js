import { h, facts, fill, sure, attempt } from "../dom.js";
import { get, put, del, path, view } from "../api.js";
import { pagedTable, plainTable } from "../table.js";
import { form } from "../form.js";
import { chart, points } from "../chart.js";
import { count, countOrUnknown, duration, limitValue, rate, rateOf, staleness } from "../format.js";
import { administers, refresh as again, seeVhosts, session } from "../main.js";
import { rangeBar, samplesOf } from "../range.js";

const TAGS = "administrator, monitoring, policymaker, management; none: no access to this page";
const tagsOf = (text) => text.split(",").map((tag) => tag.trim()).filter(Boolean).join(",");

export function users() {
  let permissions = [];
  const hosts = (name) => permissions.filter((p) => p.user === name).map((p) => p.vhost);
  const table = pagedTable({ caption: "Users", key: "users", where: "users", columns: [
    { name: "Name", sort: "name", class: "wrap", cell: (u) => h("a", { href: view("users", u.name), "data-key": u.name }, u.name) },
    { name: "Tags", cell: (u) => u.tags.map((tag) => h("span.badge", {}, tag)) },
    { name: "Virtual hosts", cell: (u) => hosts(u.name).join(", ") || h("span.warn", {}, "none") },
    { name: "Password", cell: (u) => u.password_hash ? "set" : "none" },
  ] });
  const list = h("section");
  const add = form({
    title: "Add a user", verb: "Add user",
    fields: [
      { name: "name", label: "Name", required: true },
      { name: "password", label: "Password", type: "password", required: true },
      { name: "tags", label: "Tags", hint: TAGS },
    ],
    submit: async ({ name, password, tags }, shown) => {
      await put(`users/${path(name)}`, { password, tags: tagsOf(tags) });
      shown.reset();
      again();
      return `User ${name} was added. It needs permissions before it can connect.`;
    },
  });
  async function refresh() {
    const [granted, backends] = await Promise.all([get("permissions"), get("auth/backends")]);
    permissions = granted;
    await table.refresh();
    fill(list, backends.length > 0 && plainTable("Authentication backends of this node", [
      { name: "Backend", cell: (b) => b.name },
      { name: "Allowed", number: true, cell: (b) => count(b.allowed) },
      { name: "Refused", number: true, cell: (b) => count(b.refused) },
      { name: "Failed", number: true, cell: (b) => count(b.failed) },
      { name: "State", cell: (b) => b.failure ? h("span.bad", {}, b.failure) : "ok" },
    ], backends));
  }
  return { element: h("div", {}, table.element, list, add), refresh };
}

export function user(name) {
  const where = `users/${path(name)}`;
  const list = h("section");
  const allow = form({
    title: "Set permissions in a virtual host", verb: "Set permissions", open: true,
    fields: [
      { name: "vhost", label: "Virtual host", type: "select", options: session.vhosts },
      { name: "configure", label: "Configure", value: ".*" },
      { name: "write", label: "Write", value: ".*" },
      { name: "read", label: "Read", value: ".*" },
    ],
    submit: async ({ vhost, ...rest }) => { await put(`permissions/${path(vhost, name)}`, rest); again(); return "Set."; },
  });
  const topics = form({
    title: "Set topic permissions", verb: "Set topic permissions",
    fields: [
      { name: "vhost", label: "Virtual host", type: "select", options: session.vhosts },
      { name: "exchange", label: "Exchange", required: true, value: "amq.topic" },
      { name: "write", label: "Write", value: ".*" },
      { name: "read", label: "Read", value: ".*" },
    ],
    submit: async ({ vhost, ...rest }) => { await put(`topic-permissions/${path(vhost, name)}`, rest); again(); return "Set."; },
  });
  const change = form({
    title: "Change the password or the tags", verb: "Change",
    fields: [
      { name: "password", label: "New password", type: "password", hint: "Leave it empty to keep the current one." },
      { name: "tags", label: "Tags", hint: TAGS },
    ],
    submit: async ({ password, tags }) => {
      const present = await get(where);
      const secret = password ? { password } : { password_hash: present.password_hash, hashing_algorithm: present.hashing_algorithm };
      await put(where, { ...secret, tags: tagsOf(tags) });
      again();
      return "Changed.";
    },
  });
  const remove = async () => {
    if (!await sure(`Delete the user ${name}? Its connections are closed.`, "Delete it")) return;
    const gone = await attempt(async () => { await del(where); return true; }, "Deleted.");
    if (gone) location.hash = "#/users";
  };
  const revoke = async (p) => {
    if (!await sure(`Clear the permissions of ${name} in ${p.vhost}?`, "Clear permissions")) return;
    await attempt(() => del(`permissions/${path(p.vhost, name)}`), "Taken away.");
    again();
  };
  let first = true;
  async function refresh() {
    const [u, permissions, topic] = await Promise.all([get(where), get(`${where}/permissions`), get(`${where}/topic-permissions`)]);
    if (first) {
      change.querySelector("input[name=tags]").value = u.tags.join(", ");
      first = false;
    }
    fill(list, h("p", {}, "Tags: ", u.tags.length ? u.tags.map((tag) => h("span.badge", {}, tag)) : "none"),
      plainTable("Permissions, as regular expressions", [
        { name: "Virtual host", cell: (p) => p.vhost },
        { name: "Configure", cell: (p) => h("code", {}, p.configure) },
        { name: "Write", cell: (p) => h("code", {}, p.write) },
        { name: "Read", cell: (p) => h("code", {}, p.read) },
        { name: "", cell: (p) => h("button.danger", { type: "button", "data-key": `revoke-${p.vhost}`, onclick: () => revoke(p) }, "Take away") },
      ], permissions),
      plainTable("Topic permissions", [
        { name: "Virtual host", cell: (p) => p.vhost },
        { name: "Exchange", cell: (p) => p.exchange },
        { name: "Write", cell: (p) => h("code", {}, p.write) },
        { name: "Read", cell: (p) => h("code", {}, p.read) },
      ], topic));
  }
  const element = h("div", {}, list, allow, topics, change,
    h("section", {}, h("button.danger", { type: "button", onclick: remove }, "Delete this user")));
  return { title: `User ${name}`, element, refresh };
}

/** A virtual host's message count, with its age if it is not current. One without queues has no counts. */
function held(v, messages) {
  if (!v.queues_unavailable) return count(messages ?? 0);
  const age = v.messages_age_ms === undefined ? "" : ` (${duration(v.messages_age_ms)} ago)`;
  return h("span.warn", { title: staleness(v) }, countOrUnknown(messages), age);
}

export function vhosts() {
  const list = h("section");
  const changed = async () => {
    await seeVhosts();
    again();
  };
  const add = form({
    title: "Add a virtual host", verb: "Add virtual host",
    fields: [
      { name: "name", label: "Name", required: true },
      { name: "description", label: "Description" },
      { name: "tags", label: "Tags" },
    ],
    submit: async ({ name, description, tags }) => {
      await put(`vhosts/${path(name)}`, { description, tags: tagsOf(tags) });
      await changed();
      return `Virtual host ${name} was added.`;
    },
  });
  const remove = async (name) => {
    if (!await sure(`Delete the virtual host ${name} with all its queues and messages?`, "Delete it")) return;
    await attempt(() => del(`vhosts/${path(name)}`), "Deleted.");
    changed();
  };
  async function refresh() {
    const all = await get("vhosts");
    fill(list, plainTable("Virtual hosts", [
      { name: "Name", cell: (v) => h("a", { href: view("vhosts", v.name), "data-key": v.name }, v.name) },
      { name: "Description", cell: (v) => v.description },
      { name: "Ready", number: true, cell: (v) => held(v, v.messages_ready) },
      { name: "Unacked", number: true, cell: (v) => held(v, v.messages_unacknowledged) },
      { name: "Published", number: true, cell: (v) => rate(rateOf(v.message_stats, "publish")) },
      { name: "Delivered", number: true, cell: (v) => rate(rateOf(v.message_stats, "deliver_get")) },
      { name: "", cell: (v) => administers() && h("button.danger", { type: "button", "data-key": `delete-${v.name}`, onclick: () => remove(v.name) }, "Delete") },
    ], all));
  }
  return { element: h("div", {}, list, administers() && add), refresh };
}

export function vhost(name) {
  const where = `vhosts/${path(name)}`;
  const about = h("section");
  const allowed = h("section");
  const limited = h("section");
  const depth = chart("Messages", (v) => count(Math.round(v)));
  const rates = chart("Rates", rate);
  const element = h("div", {}, rangeBar(again), h(".charts", {}, depth.element, rates.element), about, administers() && allowed, limited);
  async function refresh() {
    const window = samplesOf("lengths", "msg_rates");
    const [v, permissions, limits] = await Promise.all([
      get(`${where}?${window}`), administers() ? get(`${where}/permissions`) : [], get(`vhost-limits/${path(name)}`)]);
    const states = Object.entries(v.cluster_state || {}).map(([node, state]) => `${node}: ${state}`);
    const lines = [["Description", v.description || "none"], ["Tags", v.tags.join(", ") || "none"],
      ["Default queue type", v.default_queue_type === "undefined" ? "classic" : v.default_queue_type],
      ["Protected from deletion", v.protected_from_deletion ? "yes" : "no"], ["Traced", v.tracing ? "yes" : "no"], ["State", states.join(", ")],
      ["Messages", [held(v, v.messages_ready), " ready, ", held(v, v.messages_unacknowledged), " unacknowledged", h("div.warn", {}, staleness(v))]]];
    fill(about, facts(lines));
    depth.update([["ready", "messages_ready"], ["unacknowledged", "messages_unacknowledged"]].map(([title, field]) =>
      ({ name: title, points: points(v[`${field}_details`], false) })));
    rates.update([["publish", "publish"], ["deliver", "deliver_get"], ["acknowledge", "ack"]].map(([title, field]) =>
      ({ name: title, points: points(v.message_stats?.[`${field}_details`], true) })));
    fill(allowed, plainTable("Permissions, as regular expressions", [
      { name: "User", cell: (p) => h("a", { href: view("users", p.user), "data-key": p.user }, p.user) },
      { name: "Configure", cell: (p) => h("code", {}, p.configure) },
      { name: "Write", cell: (p) => h("code", {}, p.write) },
      { name: "Read", cell: (p) => h("code", {}, p.read) },
    ], permissions));
    fill(limited, plainTable("Limits", [
      { name: "Limit", cell: ([limit]) => limit },
      { name: "Value", number: true, cell: ([limit]) => limitValue(limits[0], limit) },
    ], limits.flatMap((l) => Object.entries(l.value))));
  }
  return { title: `Virtual host ${name}`, element, refresh };
}
