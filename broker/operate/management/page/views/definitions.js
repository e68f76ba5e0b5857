import { h, attempt, fill, offer, warning } from "../dom.js";
import { confirmPlan, sending, withDrops } from "../action.js";
import { text } from "../api.js";
import { count, counted } from "../format.js";
import { parse } from "../json.js";
import { inVhost, seeVhosts, session } from "../main.js";

const listed = (title, lines) => lines.length > 0 && [h("p", {}, `${title}:`), h("pre", {}, lines.join("\n"))];

export function definitions() {
  const where = inVhost("definitions");
  const target = session.vhost ? `the virtual host ${session.vhost}` : "the whole cluster";
  const scope = session.vhost ? `vhost-${encodeURIComponent(session.vhost)}` : "cluster";
  const save = () => attempt(async () => {
    const name = `leveret-definitions-${scope}-${new Date().toISOString().slice(0, 10)}.json`;
    offer(name, JSON.stringify(parse(await text(where)), null, 2), "application/json");
  }, `Exported the definitions of ${target}.`);
  const file = h("input", { id: "definitions-file", type: "file", accept: "application/json,.json" });
  const result = h("div");
  const load = () => {
    const [chosen] = file.files;
    fill(result);
    const request = (to, headers) => sending("POST", chosen)(to, headers).catch((cause) => {
      if (cause.plan) throw cause;
      const message = `${headers ? "The import stopped; any objects before this error stay imported." : "Nothing was imported."} ${cause.message}`;
      fill(result, h("p.bad", {}, message));
      throw new Error(message, { cause });
    });
    return confirmPlan({
      text: `Import ${chosen?.name} into ${target}?`, verb: "Import it", request,
      where: () => {
        if (!chosen) throw new Error("Choose a file first.");
        return `${where}?report=true`;
      },
      details: ({ totals, warnings }) => {
        if (totals.objects > 0) return listed("Warnings", warnings);
        fill(result, listed("Warnings", warnings));
        throw new Error(`${chosen.name} has no definitions for ${target}. Nothing was imported.`);
      },
      done: (reply) => {
        const { objects, changed, warnings } = reply;
        seeVhosts();
        const notice = `Imported ${chosen.name}: ${count(changed)} of ${counted(objects, "object")} created or changed.`;
        fill(result, h("p", {}, withDrops(notice, reply)), listed("Warnings", warnings));
        return warnings.length ? warning(withDrops(`${notice} ${counted(warnings.length, "warning")}: ${warnings[0]}`, reply)) : withDrops(notice, reply);
      },
    });
  };
  const element = h("div", {},
    h("section", {}, h("h2", {}, `Export from ${target}`),
      h("p", {}, session.vhost
        ? "The file contains parameters, policies, exchanges, queues and bindings. "
        : "The file contains users with their password hashes, virtual hosts, permissions, parameters, policies, exchanges, queues and bindings. ",
      "It has no messages and no passwords; an import keeps the passwords of existing shovels. The choice of a virtual host above applies to the export and the import."),
      h("button", { type: "button", onclick: save }, "Export definitions")),
    h("section", {}, h("h2", {}, `Import into ${target}`),
      h(".bar", {}, h(".field", {}, h("label", { for: "definitions-file" }, "Definitions file"), file),
        h("button", { type: "button", onclick: load }, "Import definitions")), result));
  return { element };
}
