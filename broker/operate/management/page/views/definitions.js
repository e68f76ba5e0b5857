import { h, attempt, fill, offer, warning } from "../dom.js";
import { confirmAndRun, question } from "../action.js";
import { post, text } from "../api.js";
import { count, counted } from "../format.js";
import { parse } from "../json.js";
import { inVhost, seeVhosts, session } from "../main.js";

const listed = (title, lines, total = lines.length) => lines.length > 0 &&
  [h("p", {}, total > lines.length ? `${title}, ${count(lines.length)} of ${count(total)}:` : `${title}:`), h("pre", {}, lines.join("\n"))];

/** The question about an import, from its dry run. */
function importQuestion(name, target, { totals, replaced, replaces_own_user: replacesOwn, policies, warnings }) {
  const harmful = (field) => policies.filter((policy) => policy.totals[field] > 0);
  return question(`Import ${name} into ${target}?`, [
    ...harmful("dropped_messages").map((policy) => h("b.bad", {}, `The ${policy.object} drops ${counted(policy.totals.dropped_messages, "message")}.`)),
    replacesOwn && h("b.bad", {}, "The file replaces your own password and tags, which can lock you out."),
    ...policies.filter((policy) => policy.unknown_nodes?.length).map((policy) =>
      h("b.bad", {}, `The ${policy.object} names ${policy.unknown_nodes.join(", ")}, which the cluster lacks. Other nodes would get the replicas.`)),
    ...harmful("moves").map((policy) => `The ${policy.object} moves ${counted(policy.totals.moves, "queue")}.`),
    (totals.unchecked_policies > 0 || harmful("uncounted_queues").length > 0) && h("span.warn", {}, "The effect of some policies is unknown. They may drop messages."),
    `Of its ${counted(totals.objects, "object")}, this adds ${count(totals.added)} and replaces ${count(totals.replaced)}. Existing queues and exchanges stay as they are.`,
  ], [listed("Replaced", replaced, totals.replaced), listed("Warnings", warnings, totals.warnings)]);
}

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
    return confirmAndRun({
      verb: "Import it",
      ask: async () => {
        if (!chosen) throw new Error("Choose a file first.");
        const plan = await post(`${where}?dry_run=true`, chosen);
        if (plan.totals.objects > 0) return importQuestion(chosen.name, target, plan);
        fill(result, listed("Warnings", plan.warnings));
        throw new Error(`${chosen.name} has no definitions for ${target}. Nothing was imported.`);
      },
      run: async () => {
        const { objects, changed, warnings } = await post(`${where}?report=true`, chosen).catch((cause) => {
          const message = `The import stopped; the objects before this error stay imported. ${cause.message}`;
          fill(result, h("p.bad", {}, message));
          throw new Error(message, { cause });
        });
        seeVhosts();
        const notice = `Imported ${chosen.name}: ${count(changed)} of ${counted(objects, "object")} created or changed.`;
        fill(result, h("p", {}, notice), listed("Warnings", warnings));
        return warnings.length ? warning(`${notice} ${counted(warnings.length, "warning")}: ${warnings[0]}`) : notice;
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
