import { h, fill, attempt, sure } from "../dom.js";
import { get, put, del, path } from "../api.js";
import { plainTable } from "../table.js";
import { form } from "../form.js";
import { count } from "../format.js";
import { administers, inVhost, refresh as again, session } from "../main.js";
import { vhostField } from "./exchanges.js";

/** The fields of one end: `src` or `dest`. */
function end(side, title) {
  return [
    { name: `${side}-uri`, label: title, hint: "amqp://user:password@host/vhost; empty: this virtual host" },
    { name: `${side}-kind`, label: "Type", type: "select", options: ["queue", "exchange"] },
    { name: `${side}-name`, label: "Name", required: true },
    { name: `${side}-key`, label: "Routing key", hint: "Only for an exchange" },
  ];
}

/** The same as a shovel's parameters. */
function parameters(side, values, here) {
  const [kind, name] = [values[`${side}-kind`], values[`${side}-name`]];
  const out = { [`${side}-uri`]: values[`${side}-uri`] || here, [`${side}-${kind}`]: name };
  if (kind === "exchange" && values[`${side}-key`]) out[`${side}-exchange-key`] = values[`${side}-key`];
  return out;
}

function stateOf(shovel) {
  const bad = shovel.state === "terminated" || shovel.state === "blocked";
  return h(bad ? "span.bad" : "span", {}, bad && shovel.reason ? `${shovel.state}: ${shovel.reason}` : shovel.state);
}

export function shovels() {
  const list = h("section");
  const add = form({
    title: "Add a shovel", verb: "Add shovel",
    fields: [
      vhostField(),
      { name: "name", label: "Name", required: true },
      ...end("src", "From"),
      ...end("dest", "To"),
      { name: "ack", label: "Acknowledges", type: "select", options: [["on-confirm", "after the destination confirms"], ["on-publish", "after publishing"], ["no-ack", "never"]] },
      { name: "after", label: "Ends", type: "select", options: [["never", "never"], ["queue-length", "after moving the current backlog"]] },
    ],
    submit: async ({ vhost, name, ack, after, ...ends }) => {
      const here = `amqp:///${encodeURIComponent(vhost)}`;
      await put(`parameters/shovel/${path(vhost, name)}`, { value: {
        ...parameters("src", ends, here), ...parameters("dest", ends, here), "ack-mode": ack, "src-delete-after": after,
      } });
      again();
      return `Shovel ${name} was added.`;
    },
  });
  const one = (s) => `shovels/vhost/${path(s.vhost, s.name)}`;
  const restart = async (s) => {
    await attempt(() => del(`${one(s)}/restart`), "The shovel is restarting.");
    again();
  };
  const remove = async (s) => {
    if (!await sure(`Delete the shovel ${s.name}? Messages that it has not moved stay in the source.`, "Delete it")) return;
    await attempt(() => del(one(s)), "Deleted.");
    again();
  };
  const changes = administers() || session.user.tags.includes("policymaker");
  async function refresh() {
    fill(list, plainTable("Shovels take messages from one queue or exchange to another, here or on another broker.", [
      { name: "Virtual host", cell: (s) => s.vhost },
      { name: "Name", cell: (s) => s.name },
      { name: "State", cell: stateOf },
      { name: "From", cell: (s) => [s.src_uri, " ", s.src_queue || s.src_exchange || s.src_address] },
      { name: "To", cell: (s) => [s.dest_uri, " ", s.dest_queue || s.dest_exchange || s.dest_address] },
      { name: "Moved", number: true, cell: (s) => count(s.messages_moved) },
      { name: "Dropped", number: true, cell: (s) => count(s.messages_dropped) },
      { name: "Node", cell: (s) => s.node },
      { name: "", cell: (s) => changes && [
        h("button", { type: "button", "data-key": `restart-${s.vhost}-${s.name}`, onclick: () => restart(s) }, "Restart"), " ",
        h("button.danger", { type: "button", "data-key": `delete-${s.vhost}-${s.name}`, onclick: () => remove(s) }, "Delete")] },
    ], await get(inVhost("shovels"))));
  }
  return { element: h("div", {}, list, changes && add), refresh };
}
