import { h, fill, attempt, offer, sure } from "../dom.js";
import { get, put, del, path, text } from "../api.js";
import { plainTable } from "../table.js";
import { form } from "../form.js";
import { bytes } from "../format.js";
import { refresh as again } from "../main.js";
import { vhostField } from "./exchanges.js";

const PATTERN = "#: all; publish.#: what is published; deliver.#: what is delivered; publish.X: to the exchange X; deliver.Q: from the queue Q";

export function tracing() {
  const traces = h("section");
  const files = h("section");
  const add = form({
    title: "Add a trace", verb: "Add trace",
    fields: [
      vhostField(),
      { name: "name", label: "Name", required: true, hint: "Also names the trace file" },
      { name: "format", label: "Format", type: "select", options: ["text", "json"] },
      { name: "max_payload_bytes", label: "Maximum bytes of a body", type: "number", min: 0, hint: "empty: all" },
      { name: "pattern", label: "Pattern", value: "#", required: true, hint: PATTERN, wide: true },
    ],
    submit: async ({ vhost, name, ...rest }) => {
      await put(`traces/${path(vhost, name)}`, rest);
      again();
      return `Trace ${name} has started.`;
    },
  });
  const stop = async (t) => {
    await attempt(() => del(`traces/${path(t.vhost, t.name)}`), "The trace has ended. Its file is kept.");
    again();
  };
  const save = (f) => attempt(async () => offer(f.name, await text(`trace-files/${path(f.name)}`), "text/plain"));
  const remove = async (f) => {
    if (!await sure(`Delete the file ${f.name}?`, "Delete it")) return;
    await attempt(() => del(`trace-files/${path(f.name)}`), "Deleted.");
    again();
  };
  async function refresh() {
    const [running, written] = await Promise.all([get("traces"), get("trace-files")]);
    fill(traces, plainTable("Active traces. Each one copies the messages that it matches, so stop it when you are done.", [
      { name: "Virtual host", cell: (t) => t.vhost },
      { name: "Name", cell: (t) => t.name },
      { name: "Pattern", cell: (t) => h("code", {}, t.pattern) },
      { name: "Format", cell: (t) => t.format },
      { name: "", cell: (t) => h("button.danger", { type: "button", "data-key": `stop-${t.vhost}-${t.name}`, onclick: () => stop(t) }, "Stop") },
    ], running));
    fill(files, plainTable("Files", [
      { name: "Name", cell: (f) => f.name },
      { name: "Size", number: true, cell: (f) => bytes(f.size) },
      { name: "", cell: (f) => [
        h("button", { type: "button", "data-key": `save-${f.name}`, onclick: () => save(f) }, "Download"), " ",
        h("button.danger", { type: "button", "data-key": `delete-${f.name}`, onclick: () => remove(f) }, "Delete")] },
    ], written));
  }
  return { element: h("div", {}, traces, add, files), refresh };
}
