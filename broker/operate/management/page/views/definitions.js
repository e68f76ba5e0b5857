import { h, attempt, offer, say, sure } from "../dom.js";
import { get, post } from "../api.js";
import { inVhost, session } from "../main.js";

export function definitions() {
  const save = () => attempt(async () => {
    const value = await get(inVhost("definitions"));
    const name = `leveret-definitions-${new Date().toISOString().slice(0, 10)}.json`;
    offer(name, JSON.stringify(value, null, 2), "application/json");
  }, "Exported.");
  const file = h("input", { id: "definitions-file", type: "file", accept: "application/json,.json" });
  const load = async () => {
    if (!file.files.length) return say("Choose a file first.", true);
    const [chosen] = file.files;
    const where = session.vhost ? `the virtual host ${session.vhost}` : "the whole cluster";
    if (!await sure(`Import ${chosen.name} into ${where}? Objects with the same name are replaced, and the others are kept.`, "Import it")) return undefined;
    return attempt(() => post(inVhost("definitions"), chosen), (answer) => ["Imported.", ...answer?.warnings ?? []].join(" Warning: "));
  };
  const element = h("div", {},
    h("section", {}, h("h2", {}, "Export"),
      h("p", {}, "The file contains users with their password hashes, virtual hosts, permissions, parameters, policies, exchanges, queues and bindings. It has no messages and no passwords; an import keeps the passwords of existing shovels. Choose a virtual host above to export only that one."),
      h("button", { type: "button", onclick: save }, "Export definitions")),
    h("section", {}, h("h2", {}, "Import"),
      h(".bar", {}, h(".field", {}, h("label", { for: "definitions-file" }, "Definitions file"), file),
        h("button", { type: "button", onclick: load }, "Import definitions"))));
  return { element };
}
