import { h, fill, attempt } from "../dom.js";
import { get, put, del, path } from "../api.js";
import { plainTable } from "../table.js";
import { form } from "../form.js";
import { limitValue } from "../format.js";
import { refresh as again, session } from "../main.js";

/** Limits of virtual hosts, or of users. */
function section({ kind, title, of, owner, names }) {
  const list = h("section");
  const add = form({
    title: `Set a limit of a ${of}`, verb: "Set limit",
    fields: [
      owner,
      { name: "limit", label: "Limit", type: "select", options: names },
      { name: "value", label: "Value", type: "number", required: true, hint: "-1: none" },
    ],
    submit: async ({ limit, value, ...rest }) => {
      await put(`${kind}/${path(rest[owner.name], limit)}`, { value });
      again();
      return "The limit is set.";
    },
  });
  const clear = async (l) => {
    await attempt(() => del(`${kind}/${path(l.owner, l.name)}`), "Cleared.");
    again();
  };
  async function refresh() {
    const all = (await get(kind)).flatMap((item) =>
      Object.keys(item.value).map((name) => ({ owner: item[owner.name], name, item })));
    fill(list, plainTable(title, [
      { name: owner.label, cell: (l) => l.owner },
      { name: "Limit", cell: (l) => l.name },
      { name: "Value", number: true, cell: (l) => limitValue(l.item, l.name) },
      { name: "", cell: (l) => h("button.danger", { type: "button", "data-key": `clear-${kind}-${l.owner}-${l.name}`, onclick: () => clear(l) }, "Clear") },
    ], all));
  }
  return { element: h("div", {}, list, add), refresh };
}

export function limits() {
  const hosts = section({
    kind: "vhost-limits", title: "Limits of virtual hosts", of: "virtual host", names: ["max-connections", "max-queues", "max-bytes"],
    owner: { name: "vhost", label: "Virtual host", type: "select", options: session.vhosts },
  });
  const users = section({
    kind: "user-limits", title: "Limits of users", of: "user", names: ["max-connections", "max-channels"],
    owner: { name: "user", label: "User", required: true },
  });
  return { element: h("div", {}, hosts.element, users.element), refresh: () => Promise.all([hosts.refresh(), users.refresh()]) };
}
