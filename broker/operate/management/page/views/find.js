// One search for queues, exchanges, connections and users, in all virtual hosts.

import { h, fill } from "../dom.js";
import { options, viewPath } from "../address.js";
import { get, view } from "../api.js";
import { count, countOrUnknown } from "../format.js";
import { administers, refresh as again } from "../main.js";
import { plainTable } from "../table.js";

/** @typedef {{name: string, vhost: string, user_provided_name?: string, client_id?: string, user?: string, type?: string, messages?: number, consumers?: number, tags?: string[]}} Found */
/** @typedef {import("../list.js").Column<Found>} Column */

const SHOWN_MAX = 10;
const ADDRESS = "#/search";

/** @type {(address: (found: Found) => string) => Column} */
const named = (address) => ({ name: "Name", class: "wrap", cell: (found) => [
  h("a", { href: address(found) }, found.user_provided_name || found.client_id || found.name),
  (found.user_provided_name || found.client_id) && h("div.quiet", {}, h("small", {}, found.name))] });
/** @type {Column} */
const VHOST = { name: "Virtual host", cell: (found) => found.vhost };

/** @type {{kind: string, title: string, fields: string, columns: Column[]}[]} */
const KINDS = [
  { kind: "queues", title: "Queues", fields: "name,vhost,messages,consumers", columns: [
    named((queue) => view("queues", queue.vhost, queue.name)), VHOST,
    { name: "Messages", number: true, cell: (queue) => countOrUnknown(queue.messages) },
    { name: "Consumers", number: true, cell: (queue) => countOrUnknown(queue.consumers) }] },
  { kind: "exchanges", title: "Exchanges", fields: "name,vhost,type", columns: [
    named((exchange) => view("exchanges", exchange.vhost, exchange.name)), VHOST, { name: "Type", cell: (exchange) => exchange.type }] },
  { kind: "connections", title: "Connections", fields: "name,vhost,user,user_provided_name,client_id", columns: [
    named((connection) => view("connections", connection.name)), VHOST, { name: "User", cell: (connection) => connection.user }] },
  { kind: "users", title: "Users", fields: "name,tags", columns: [
    named((user) => view("users", user.name)), { name: "Tags", cell: (user) => user.tags?.join(", ") }] },
];

/** The field is in the header of every view. */
const input = /** @type {HTMLInputElement} */ (document.getElementById("find"));
let typing = 0;

function search() {
  clearTimeout(typing);
  if (viewPath() === ADDRESS) {
    options().set({ q: input.value });
    again();
  } else {
    location.hash = `${ADDRESS}?${new URLSearchParams({ q: input.value })}`;
  }
}

input.form?.addEventListener("submit", (event) => {
  event.preventDefault();
  search();
});
input.addEventListener("input", () => {
  clearTimeout(typing);
  // In another view the search waits for Enter, because leaving that view would discard its forms.
  typing = window.setTimeout(() => viewPath() === ADDRESS && search(), 250);
});
addEventListener("hashchange", () => {
  // A search that is still due belongs to the previous address, and would replace the text of this one.
  clearTimeout(typing);
  if (viewPath() !== ADDRESS) input.value = "";
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || document.activeElement?.matches("input, select, textarea")) return;
  event.preventDefault();
  input.select();
});

export function find() {
  const chosen = options();
  const element = h("div.found");
  input.value = chosen.get("q") ?? "";
  let asked = 0;

  /** @type {(kind: typeof KINDS[number], name: string) => Promise<unknown>} */
  async function results({ kind, title, fields, columns }, name) {
    if (kind === "users" && !administers()) return false;
    const query = new URLSearchParams({ words: name, page: "1", page_size: String(SHOWN_MAX), columns: fields });
    const { items, filtered_count: total } = await get(`${kind}?${query}`);
    const list = `${view(kind)}?${new URLSearchParams({ name, vhost: "" })}`;
    return total > 0 && h("section", { "data-key": kind }, plainTable(`${title} – ${count(total)}`, columns, items),
      total > items.length && h("p", {}, h("a", { href: list }, `Show all ${count(total)} ${kind}`)));
  }

  async function refresh() {
    const mine = ++asked;
    const text = chosen.get("q")?.trim();
    const sections = text ? await Promise.all(KINDS.map((kind) => results(kind, text))) : [];
    if (mine !== asked) return;
    const nothing = text ? `No name contains “${text}”.` : "Type a part of a name into the field at the top.";
    fill(element, sections.some(Boolean) ? sections : h("section", {}, h("p", {}, nothing)));
  }
  return { element, refresh, focus: input };
}
