// Forms, from a list of fields.

import { h, attempt } from "./dom.js";
import { options } from "./address.js";
import { visible } from "./format.js";
import { numberOf, parseTable } from "./json.js";

let made = 0;

/**
 * fields: {name, label, type?: text|number|password|select|checkbox|textarea|json, options?, value?, required?, hint?, wide?, hasOnlyTexts?, refuses?}
 * `refuses` is `[pattern, reason]`. The text field `name` names a new object, and takes no characters that a page does not show.
 * A `json` field is read as JSON, or as lines of `key = value`; `known` are buttons below it that add a key: `[[title, {key: value}], …]`.
 * `others` are further buttons, `[[verb, submit], …]`; `extra` follows the buttons, and `footer` their line.
 */
export function form({ title, fields, verb, submit, open = false, danger = false, others = [], extra = false, footer = false }) {
  const id = `form-${++made}`;
  const inputs = new Map();
  const rows = fields.map((field) => {
    const name = `${id}-${field.name}`;
    const common = { id: name, name: field.name, required: field.required, "aria-describedby": field.hint && `${name}-hint` };
    let input;
    if (field.type === "select") {
      input = h("select", common, field.options.map((option) => {
        const [value, label] = Array.isArray(option) ? option : [option, visible(String(option))];
        return h("option", { value, selected: value === field.value }, label);
      }));
    } else if (field.type === "textarea" || field.type === "json") {
      input = h("textarea", { ...common, spellcheck: "false", value: field.value ?? "" });
    } else if (field.type === "checkbox") {
      input = h("input", { ...common, type: "checkbox", checked: Boolean(field.value) });
    } else {
      const type = field.type || "text";
      input = h("input", { ...common, type, value: field.value ?? "", autocomplete: type === "password" ? "new-password" : "off", min: field.min });
    }
    inputs.set(field.name, { input, field });
    const label = h("label", { for: name }, field.label);
    const hint = field.hint && h("small.quiet", { id: `${name}-hint` }, field.hint);
    const kind = field.type === "checkbox" ? "inline" : field.wide || field.type === "json" || field.type === "textarea" ? "wide" : "plain";
    return h(`.field.${kind}`, {}, field.type === "checkbox" ? [input, label] : [label, input], hint, field.known && helpers(input, field));
  });
  async function submitted(event) {
    event.preventDefault();
    const button = event.submitter ?? buttons[0];
    const [, run] = actions[buttons.indexOf(button)];
    button.disabled = true;
    await attempt(async () => {
      const values = {};
      for (const [name, { input, field }] of inputs) values[name] = readField(field, checked(field, textOf(input)));
      const said = await run(values, event.target);
      return said;
    }, (said) => said ?? "Done.");
    button.disabled = false;
  }
  const actions = [[verb, submit], ...others];
  const buttons = actions.map(([text], at) => h(at ? "button" : danger ? "button.danger" : "button.main", { type: "submit" }, text));
  const inner = h("form.grid", { onsubmit: submitted, "data-key": title ?? verb }, rows, h(".wide.buttons", {}, buttons, extra), footer);
  return title ? h("details.card", { open }, h("summary", {}, title), inner) : inner;
}

/** Returns a field's text, unless it is a typing mistake. */
function checked(field, text) {
  if (field.name === "name" && !field.type && visible(text) !== text) {
    throw new Error(`${field.label}: ${visible(text)} has a space or another character that lists do not show. Remove it. Nothing was changed.`);
  }
  if (field.refuses?.[0].test(text)) throw new Error(`${field.label}: ${field.refuses[1]}. Nothing was changed.`);
  return text;
}

/** For `refuses` of the name of a queue or an exchange. */
export const RESERVED_NAMES = [/^amq\./, "names that begin with amq. are reserved for the broker"];

/** A labelled field whose text is the address's option `q`. It calls `changed` when the typing pauses. */
export function searchField(id, label, changed) {
  const chosen = options();
  let typing;
  const input = h("input", { type: "search", id, autocomplete: "off", value: chosen.get("q") ?? "", oninput: () => {
    chosen.set({ q: input.value });
    clearTimeout(typing);
    typing = setTimeout(changed, 250);
  } });
  return { input, element: h(".field.grow", {}, h("label", { for: id }, label), input) };
}

function helpers(input, field) {
  const add = (key, value) => attempt(() => {
    const text = input.value.trimEnd();
    const table = readField(field, text);
    if (key in table) return input.focus();
    input.value = text.startsWith("{")
      ? JSON.stringify({ ...table, ...parseTable(`${key} = ${value}`) }, null, 2)
      : `${text}${text && "\n"}${key} = ${value}`;
    input.dispatchEvent(new Event("input", { bubbles: true }));
    return input.focus();
  });
  return h("dl.known", {}, field.known.map(([title, keys]) => [h("dt", {}, title), h("dd", {}, Object.entries(keys).map(([key, value]) =>
    h("button", { type: "button", onclick: () => add(key, value) }, key)))]));
}

/** What an input shows, as a text. */
export const textOf = (input) => input.type === "checkbox" ? String(input.checked) : input.value;

export function setText(input, text) {
  if (textOf(input) === text) return;
  // A stored value may be none of those that the page offers.
  if (input.options && ![...input.options].some((option) => option.value === text)) input.append(h("option", { value: text }, text));
  if (input.type === "checkbox") input.checked = text === "true";
  else input.value = text;
}

/** The text with which a field shows a value. */
export function textOfValue(field, value) {
  if (field.type === "json") return Object.keys(value ?? {}).length ? JSON.stringify(value, null, 2) : "";
  return String(value ?? "").replace(/[\r\n]/g, "");
}

/** The value of a field that has this text. */
export function readField(field, text) {
  if (field.type === "checkbox") return text === "true";
  if (field.type === "number") return text === "" ? undefined : numberOf(text);
  if (field.type !== "json") return text;
  try {
    return parseTable(text, field.hasOnlyTexts);
  } catch (cause) {
    throw new Error(`${field.label}: ${cause.message}`, { cause });
  }
}
