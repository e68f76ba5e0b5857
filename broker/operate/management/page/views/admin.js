import { h, facts, fill } from "../dom.js";
import { confirmPlan, withDrops } from "../action.js";
import { create, get, path, view } from "../api.js";
import { plainTable } from "../table.js";
import { form } from "../form.js";
import { chart, points } from "../chart.js";
import { count, countOrUnknown, duration, limitValue, rate, rateOf, staleness, visible } from "../format.js";
import { administers, refresh as again, seeVhosts } from "../main.js";
import { rangeBar, samplesOf } from "../range.js";

/** A virtual host's message count, with its age if it is not current. One without queues has no counts. */
function held(v, messages) {
  if (!v.queues_unavailable) return count(messages ?? 0);
  const age = v.messages_age_ms === undefined ? "" : ` (${duration(v.messages_age_ms)} ago)`;
  return h("span.warn", { title: staleness(v) }, countOrUnknown(messages), age);
}

export function vhosts() {
  const list = h("section");
  const add = form({
    title: "Add a virtual host", verb: "Add virtual host",
    fields: [
      { name: "name", label: "Name", required: true },
      { name: "description", label: "Description" },
      { name: "tags", label: "Tags" },
    ],
    submit: async ({ name, description, tags }) => {
      await create(`vhosts/${path(name)}`, { description, tags }, `The virtual host ${name}`);
      await seeVhosts();
      again();
      return `Virtual host ${name} was added.`;
    },
  });
  const remove = (name) => confirmPlan({
    text: `Delete the virtual host ${name}?`, verb: "Delete it", where: () => `vhosts/${path(name)}`,
    done: (reply) => seeVhosts().then(() => withDrops(`Deleted the virtual host ${name}.`, reply)),
  });
  async function refresh() {
    const all = await get("vhosts");
    fill(list, plainTable("Virtual hosts", [
      { name: "Name", class: "wrap", cell: (v) => h("a", { href: view("vhosts", v.name), "data-key": v.name }, v.name) },
      { name: "Description", class: "wrap", cell: (v) => v.description },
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
  return { title: `Virtual host ${visible(name)}`, element, refresh };
}
