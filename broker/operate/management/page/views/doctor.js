// The panel at the top of the overview: what is wrong right now, worst first.

import { h, fill } from "../dom.js";
import { get, view } from "../api.js";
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

export function doctorPanel() {
  const element = h("section.doctor", { "aria-labelledby": "doctor" });
  /** @type {Map<string, boolean>} The findings that the user folded or unfolded. */
  const unfolded = new Map();
  let shown = "";

  /**
   * @param {Finding} finding
   * @param {number} at
   */
  function item(finding, at) {
    const key = JSON.stringify([finding.kind, finding.summary]);
    const open = unfolded.get(key) ?? (at === 0 && finding.severity !== "notice");
    const details = h("details", { open },
      h("summary", { "data-key": key, onclick: () => unfolded.set(key, !details.open) },
        h(`b.${COLOURS[finding.severity]}`, {}, finding.severity), " ", finding.summary),
      h("div", {},
        finding.evidence.map((line) => h("p", {}, line)),
        h("p", {}, finding.advice),
        finding.command && h("pre", {}, finding.command),
        finding.last_resort && [h("p.warn", {}, finding.last_resort.warning), h("pre", {}, finding.last_resort.command)],
        h("p.links", {}, links(finding, key))));
    return details;
  }

  async function refresh() {
    /** @type {Diagnosis} */
    const diagnosis = await get(inVhost("doctor")).catch((error) => {
      if (error.status === 401) throw error;
      return { findings: [], notes: [], error: error.message };
    });
    // Redrawing would drop the selection while somebody copies a command.
    const text = JSON.stringify(diagnosis);
    const selection = getSelection();
    if (text === shown || (selection && !selection.isCollapsed && element.contains(selection.anchorNode))) return;
    shown = text;
    const none = "error" in diagnosis ? h("p.warn", {}, `Unknown. ${diagnosis.error}`) : h("p.good", {}, "No problems found.");
    fill(element, h("h2", { id: "doctor" }, "What is wrong right now?"),
      diagnosis.findings.length ? diagnosis.findings.map(item) : none,
      diagnosis.notes.map((note) => h("p.quiet", {}, h("small", {}, `Not checked: ${note}`))));
  }
  return { element, refresh };
}
