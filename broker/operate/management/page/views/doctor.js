// The panel at the top of the overview: what is wrong right now, worst first.

import { h, fill } from "../dom.js";
import { get, view } from "../api.js";
import { counted } from "../format.js";
import { inVhost } from "../main.js";

/**
 * @typedef {object} Finding
 * @property {string} kind
 * @property {"serious" | "warning" | "notice"} severity
 * @property {string} summary
 * @property {string[]} evidence
 * @property {string} advice
 * @property {string | null} command
 * @property {{warning: string, command: string}} [last_resort]
 * @property {string} [node]
 * @property {string} [vhost]
 * @property {string} [queue]
 * @property {string} [connection]
 * @property {Finding[]} [effects] The findings that this one causes.
 * @property {Finding[]} [similar] Further findings of its kind.
 */
/** @typedef {{findings: Finding[], notes: string[]}} Diagnosis */

const COLOURS = { serious: "bad", warning: "warn", notice: "quiet" };

/**
 * Links to the objects that a finding is about.
 * @param {Finding} finding
 * @param {string} key
 */
function links({ node, vhost, queue, connection }, key) {
  const all = [
    queue !== undefined && ["Show the queue", view("queues", vhost, queue)],
    connection !== undefined && ["Show the connection", view("connections", connection)],
    node !== undefined && ["Show the node", view("cluster", node)],
  ];
  return all.map((link) => link && h("a", { href: link[1], "data-key": `${key}/${link[0]}` }, link[0]));
}

/**
 * @param {Finding} finding
 * @param {boolean} open Whether it is unfolded when it first appears.
 * @returns {HTMLElement}
 */
function item(finding, open) {
  // A summary's figures change, and the user's fold must outlast that.
  const key = JSON.stringify([finding.kind, finding.node, finding.vhost, finding.queue, finding.connection, finding.summary.replace(/('[^']*')|\d+/g, "$1")]);
  const { effects = [], similar = [] } = finding;
  return h("details", { open, "data-key": key },
    h("summary", {}, h(`b.${COLOURS[finding.severity]}`, {}, finding.severity), " ", finding.summary,
      effects.length > 0 && h("span.quiet", {}, ` (${counted(effects.length, "effect")})`),
      similar.length > 0 && h("span.quiet", {}, " (and more of this kind)")),
    h("div", {},
      finding.evidence.map((line) => h("p", {}, line)),
      h("p", { "data-key": "advice" }, finding.advice),
      finding.command && h("pre", {}, finding.command),
      finding.last_resort && [h("p.warn", {}, finding.last_resort.warning), h("pre", {}, finding.last_resort.command)],
      h("p.links", { "data-key": "links" }, links(finding, key)),
      effects.length > 0 && h(".effects", { role: "group", "aria-label": "Effects" },
        h("p.quiet", {}, "Effects of this cause:"), effects.map((effect) => item(effect, false))),
      similar.length > 0 && h(".effects", { role: "group", "aria-label": "Likewise" },
        h("p.quiet", {}, "Likewise:"), similar.map((other) => item(other, false)))));
}

export function doctorPanel() {
  const element = h("section.doctor", { "aria-labelledby": "doctor" });

  async function refresh() {
    /** @type {Diagnosis} */
    const diagnosis = await get(inVhost("doctor")).catch((error) => {
      // Without the node, the last findings stay, and the page marks them as old.
      if (error.status === 0) throw error;
      return { findings: [], notes: [], error: error.status === 401 ? "You have no permissions in this virtual host." : error.message };
    });
    const none = "error" in diagnosis ? h("p.warn", {}, `Unknown. ${diagnosis.error}`) : h("p.good", {}, "No problems found.");
    fill(element, h("h2", { id: "doctor" }, "What is wrong right now?"),
      diagnosis.findings.length ? diagnosis.findings.map((finding, at) => item(finding, at === 0 && finding.severity !== "notice")) : none,
      diagnosis.notes.map((note) => h("p.quiet", {}, h("small", {}, `Not checked: ${note}`))));
  }
  return { element, refresh };
}
