// Forms that change an existing object. They show its current values, save only what the user has
// changed, and never undo a change that somebody else has made meanwhile.
//
// An input's `data-base` is the text from which the user started.

import { options } from "./address.js";
import * as api from "./api.js";
import { fill, h } from "./dom.js";
import { form, readField, setText, textOf, textOfValue } from "./form.js";
import { isSame, isTable } from "./json.js";
import { makesPolicies, refresh } from "./main.js";
import { plainTable } from "./table.js";

/** @typedef {Record<string, any>} Values A form's values, by the names of its fields. */
/** @typedef {{name: string, label: string, type?: string, value?: unknown} & Values} Field */
/**
 * @typedef {object} Change
 * @property {any} stored The object as it is now, or `null`.
 * @property {(where: string, body: unknown, headers?: object) => Promise<any>} put Fails if the object differs from `stored` by then.
 */
/** @typedef {(values: Values, change: Change) => Promise<unknown>} Submit Returns the notice. */
/**
 * @typedef {object} Editing
 * @property {Field[]} fields A password is no part of the object, and is emptied after a save.
 * @property {string[]} [keys] The fields that choose the object.
 * @property {(keys: Values) => any} find The object from the view's last refresh, if it exists.
 * @property {(keys: Values) => string} where Its path in the API.
 * @property {(object: any, keys: Values) => Values | undefined} toValues Returns `undefined` if the object lacks the chosen entry.
 * @property {Submit} submit
 * @property {[string, Submit][]} [others] Further buttons, which save nothing.
 */

/**
 * Combines two changes of one value. `mine` wins a conflict.
 * @type {(base: any, mine: any, theirs: any, onConflict: () => void) => any}
 */
function merge(base, mine, theirs, onConflict) {
  if (isSame(mine, base)) return theirs;
  if (isSame(theirs, base) || isSame(theirs, mine)) return mine;
  if (![base, mine, theirs].every(isTable)) {
    onConflict();
    return mine;
  }
  const entries = Object.keys({ ...theirs, ...mine }).map((key) => [key, merge(base[key], mine[key], theirs[key], onConflict)]);
  return Object.fromEntries(entries.filter(([, value]) => value !== undefined));
}

/**
 * Call `update` after each refresh. The further properties are those of `form`.
 * @param {Editing & Values} editing
 */
export function editForm({ fields, keys = [], find, where, toValues, submit, others = [], ...rest }) {
  const element = form(/** @type {any} */ ({
    ...rest, fields, submit: save,
    others: others.map(([verb, run]) => [verb, async (/** @type {Values} */ typed) => {
      const { values, change } = await combine(typed);
      return run(values, change);
    }]),
  }));
  const inputs = fields.map((field) => ({ field, input: /** @type {HTMLInputElement} */ (element.querySelector(`[name="${field.name}"]`)) }));
  const choosing = inputs.filter(({ field }) => keys.includes(field.name));
  const edited = inputs.filter(({ field }) => !keys.includes(field.name) && field.type !== "password");
  const blank = new Map(edited.map(({ input }) => [input, textOf(input)]));
  /** @param {{input: HTMLInputElement}} entry */
  const isTouched = ({ input }) => textOf(input) !== input.dataset.base;
  /** @type {Values | undefined} */
  let shownKeys;
  let existed = false;

  function startBlank() {
    for (const [input, text] of blank) input.dataset.base = text;
    existed = false;
  }

  function update() {
    const chosen = Object.fromEntries(choosing.map(({ field, input }) => [field.name, textOf(input)]));
    const object = find(chosen);
    const values = object ? toValues(object, chosen) : undefined;
    const isOther = !isSame(chosen, shownKeys);
    // The save will report the deletion.
    if (!isOther && existed && !values && edited.some(isTouched)) return;
    // A choice never replaces typed text, and never brings back the defaults, which may grant everything.
    for (const { field, input } of values ? edited : []) {
      const text = textOfValue(field, values?.[field.name]);
      if (!isTouched({ input })) setText(input, text);
      if (isOther || textOf(input) === text) input.dataset.base = text;
    }
    shownKeys = chosen;
    existed = values !== undefined;
  }

  /**
   * Applies the user's changes to the object as it is now.
   * @param {Values} typed
   */
  async function combine(typed) {
    const { object: stored, condition } = existed || find(typed) ? await api.read(where(typed)) : api.ABSENT;
    /** @type {Change} */
    const change = { stored, put: (path, body, headers) => api.putIf(path, body, { ...condition, ...headers }) };
    const theirs = stored ? toValues(stored, typed) : undefined;
    if (!theirs && existed) {
      startBlank();
      throw new Error("Somebody has deleted this meanwhile. Nothing was saved. Save again to create it.");
    }
    if (!theirs) return { values: typed, change, kept: [] };
    const values = { ...typed };
    /** @type {Set<string>} */
    const conflicts = new Set();
    const kept = [];
    for (const { field, input } of edited) {
      const now = textOfValue(field, theirs[field.name]);
      const onConflict = () => conflicts.add(`${field.label} to “${now.replace(/\n\s*/g, " ")}”`);
      const base = readField(field, input.dataset.base);
      values[field.name] = merge(base, typed[field.name], theirs[field.name], onConflict);
      if (now !== input.dataset.base) kept.push(field.label);
    }
    if (conflicts.size === 0) return { values, change, kept };
    for (const { field, input } of edited) {
      setText(input, textOfValue(field, values[field.name]));
      input.dataset.base = textOfValue(field, theirs[field.name]);
    }
    throw new Error(`Meanwhile somebody has changed ${[...conflicts].join(", and ")}. Nothing was saved. Save again to replace that.`);
  }

  /** @param {Values} typed */
  async function save(typed) {
    try {
      const { values, change, kept } = await combine(typed);
      let isSaved = false;
      const notice = await submit(values, { ...change, put: async (path, body, headers) => {
        const reply = await change.put(path, body, headers);
        isSaved ||= !path.startsWith("dry-run/");
        return reply;
      } });
      if (!isSaved) return notice;
      for (const { input } of edited) input.dataset.base = textOf(input);
      for (const { field, input } of inputs) if (field.type === "password") setText(input, "");
      return kept.length > 0 && typeof notice === "string" ? `${notice} Somebody else's change of ${kept.join(", ")} is kept.` : notice;
    } finally {
      refresh();
    }
  }

  /**
   * Opens the form with an object's values.
   * @param {Values} chosen
   */
  function choose(chosen) {
    for (const { field, input } of choosing) setText(input, chosen[field.name]);
    for (const { input } of edited) input.dataset.base = textOf(input);
    update();
    if (element instanceof HTMLDetailsElement) element.open = true;
    edited[0].input.focus();
  }

  startBlank();
  for (const { input } of choosing) input.addEventListener("input", update);
  return { element, update, choose };
}

/** @typedef {{vhost?: string, name: string}} Named */

/** @param {Named} item */
export const rowKey = (item) => `${encodeURIComponent(item.vhost ?? "")}/${item.name}`;

/**
 * A table of policies or parameters, in which one row can have an editor below it. The address names that row.
 * @template {Named} T
 * @param {string} part Names the table among those of its view.
 * @param {(item: T, shared: {find: () => T | undefined, extra: HTMLElement}, close: () => void) => ReturnType<typeof editForm>} makeEditor
 */
export function editableTable(part, makeEditor) {
  const element = h("section");
  const address = options(part);
  /** @type {ReturnType<typeof editForm> | null} It stays the same element, whatever a refresh brings. */
  let editor = null;
  /** @type {[caption: string, columns: unknown[], items: T[], empty?: unknown]} */
  let shown = ["", [], []];
  /** @param {T} item */
  const isEdited = (item) => makesPolicies() && rowKey(item) === address.get("edit");
  const find = () => shown[2].find(isEdited);

  /** @param {T | null} item */
  function open(item) {
    address.set({ edit: item && rowKey(item) });
    editor = null;
    draw(...shown);
    element.querySelector(".slot input")?.focus();
  }

  /** @param {typeof shown} table */
  function draw(...table) {
    const [caption, columns, items, empty] = shown = table;
    const below = (/** @type {T} */ item) => isEdited(item) && h("tr.editor", { "data-key": `editor ${rowKey(item)}` }, h("td.slot", { colspan: columns.length }));
    fill(element, plainTable(caption, columns, items, below, empty));
    const item = find();
    if (!item) return;
    const close = () => open(null);
    editor ??= makeEditor(item, { find, extra: h("button", { type: "button", onclick: close }, "Cancel") }, close);
    editor.element.dataset.key = `${part} ${rowKey(item)}`;
    editor.update();
    const slot = element.querySelector(".slot");
    if (editor.element.parentNode !== slot) slot.append(editor.element);
  }

  /** @param {T} item */
  const button = (item) =>
    h("button", { type: "button", "data-key": "edit", "aria-expanded": String(isEdited(item)), onclick: () => open(isEdited(item) ? null : item) }, "Edit");
  return { element, draw, button, isEdited };
}
