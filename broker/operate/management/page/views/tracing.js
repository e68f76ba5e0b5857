import { h, fill, attempt, offer, warning } from "../dom.js";
import { confirmAndRun, question } from "../action.js";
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
      // Traces of one name would share their file, even across virtual hosts.
      const same = (await get("traces")).find((t) => t.name === name);
      if (same) throw new Error(`The trace ${name} exists already in ${same.vhost}. Nothing was changed.`);
      await put(`traces/${path(vhost, name)}`, rest);
      again();
      return `Trace ${name} has started.`;
    },
  });
  const end = (t) => del(`traces/node/${path(t.node, t.vhost, t.name)}`);
  const writes = (t, f) => f.node === t.node && f.name === `${t.name}.log`;
  const stop = async (t) => {
    await attempt(async () => {
      await end(t);
      const hasFile = (await get("trace-files")).some((f) => writes(t, f));
      return hasFile ? `The trace ${t.name} has ended. Its file is kept.` : warning(`The trace ${t.name} has ended. Its file was deleted earlier.`);
    }, (said) => said);
    again();
  };
  const fileOf = (f) => `trace-files/node/${path(f.node, f.name)}`;
  const save = (f) => attempt(async () => offer(f.name, await text(fileOf(f)), "text/plain"));
  const remove = (f) => {
    let writers;
    return confirmAndRun({
      ask: async () => {
        writers = (await get("traces")).filter((t) => writes(t, f));
        return question(`Delete the file ${f.name} on ${f.node}?`, [`Its records are lost.`, writers.length > 0 && `This also stops the trace ${writers[0].name}, which writes to it.`]);
      },
      verb: "Delete it",
      run: async () => {
        await Promise.all(writers.map(end));
        await del(fileOf(f));
        return `Deleted the file ${f.name}${writers.length ? ", and stopped its trace" : ""}.`;
      },
    });
  };
  async function refresh() {
    const [running, written] = await Promise.all([get("traces"), get("trace-files")]);
    fill(traces, plainTable("Active traces. Each one copies the messages that it matches, so stop it when you are done.", [
      { name: "Virtual host", cell: (t) => t.vhost },
      { name: "Name", cell: (t) => t.name },
      { name: "Pattern", cell: (t) => h("code", {}, t.pattern) },
      { name: "Format", cell: (t) => t.format },
      { name: "", cell: (t) => h("button.danger", { type: "button", "data-key": `stop-${t.node}-${t.vhost}-${t.name}`, onclick: () => stop(t) }, "Stop") },
    ], running));
    fill(files, plainTable("Files", [
      { name: "Name", cell: (f) => f.name },
      { name: "Node", cell: (f) => f.node },
      { name: "Size", number: true, cell: (f) => bytes(f.size) },
      { name: "", cell: (f) => [
        h("button", { type: "button", "data-key": `save-${f.node}-${f.name}`, onclick: () => save(f) }, "Download"), " ",
        h("button.danger", { type: "button", "data-key": `delete-${f.name}`, onclick: () => remove(f) }, "Delete")] },
    ], written));
  }
  return { element: h("div", {}, traces, add, files), refresh };
}
