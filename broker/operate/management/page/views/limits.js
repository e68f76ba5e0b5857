import { h, fill, attempt } from "../dom.js";
import { get, del, path } from "../api.js";
import { editForm } from "../edit.js";
import { plainTable } from "../table.js";
import { count, limitValue } from "../format.js";
import { refresh as again } from "../main.js";
import { vhostField } from "./exchanges.js";

/** Limits of virtual hosts, or of users. */
function section({ kind, title, of, owner, names }) {
  const list = h("section");
  let items = [];
  const editor = editForm({
    title: `Set a limit of a ${of}`, verb: "Set limit", keys: [owner.name, "limit"],
    fields: [
      owner,
      { name: "limit", label: "Limit", type: "select", options: names },
      { name: "value", label: "Value", type: "number", required: true, hint: "-1: none" },
    ],
    find: (keys) => items.some((item) => item[owner.name] === keys[owner.name]) && items.filter((item) => item[owner.name] === keys[owner.name]),
    where: (keys) => `${kind}/${path(keys[owner.name])}`,
    toValues: ([item], { limit }) => limit in item.value ? { value: item.value[limit] } : undefined,
    submit: async ({ limit, value, [owner.name]: name }, { put }) => {
      await put(`${kind}/${path(name, limit)}`, { value });
      return `The limit ${limit} of ${name} is set to ${value < 0 ? "none" : count(value)}.`;
    },
  });
  const clear = async (l) => {
    await attempt(() => del(`${kind}/${path(l.owner, l.name)}`), `Cleared the limit ${l.name} of ${l.owner}. It was ${count(l.item.value[l.name])}.`);
    again();
  };
  async function refresh() {
    items = await get(kind);
    editor.update();
    const all = items.flatMap((item) =>
      Object.keys(item.value).map((name) => ({ owner: item[owner.name], name, item })));
    fill(list, plainTable(title, [
      { name: owner.label, cell: (l) => l.owner },
      { name: "Limit", cell: (l) => l.name },
      { name: "Value", number: true, cell: (l) => limitValue(l.item, l.name) },
      { name: "", cell: (l) => h("button.danger", { type: "button", "data-key": `clear-${kind}-${l.owner}-${l.name}`, onclick: () => clear(l) }, "Clear") },
    ], all));
  }
  return { element: h("div", {}, list, editor.element), refresh };
}

export function limits() {
  const hosts = section({
    kind: "vhost-limits", title: "Limits of virtual hosts", of: "virtual host", names: ["max-connections", "max-queues", "max-bytes"],
    owner: vhostField(),
  });
  const users = section({
    kind: "user-limits", title: "Limits of users", of: "user", names: ["max-connections", "max-channels"],
    owner: { name: "user", label: "User", required: true },
  });
  return { element: h("div", {}, hosts.element, users.element), refresh: () => Promise.all([hosts.refresh(), users.refresh()]) };
}
