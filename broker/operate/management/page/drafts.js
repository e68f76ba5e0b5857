// Carries across a reload what does not belong in an address: the text in forms, unfolded details,
// selected rows, the focus and the scroll position. Passwords are left out.

import { viewPath } from "./address.js";

/**
 * @typedef {object} Drafts
 * @property {string} path The view.
 * @property {Record<string, string | boolean>} fields
 * @property {Record<string, string | undefined>} bases The texts from which the user's changes started.
 * @property {Record<string, boolean>} unfolded
 * @property {Record<string, unknown>} state
 * @property {string | null} focus
 * @property {number} scroll
 */

const KEY = "leveret-drafts";
const URI_WITH_SECRET = /:\/\/.*(@|password)/;

const main = /** @type {HTMLElement} */ (document.getElementById("main"));
/** @type {WeakSet<EventTarget>} */
const edited = new WeakSet();
main.addEventListener("input", (event) => event.target && edited.add(event.target));

/** @type {Record<string, unknown>} */
let state = {};

/** An object in which the current view keeps JSON values across a reload. */
export const viewState = () => state;

const fields = () => /** @type {HTMLInputElement[]} */ ([...main.querySelectorAll("input, select, textarea")]);
/** @param {HTMLInputElement} field */
const fieldKey = (field) => `${field.form?.dataset.key ?? ""}/${field.name || field.id || field.ariaLabel}`;
/** @param {HTMLDetailsElement} details */
const detailsKey = (details) => details.dataset.key ?? details.querySelector("summary")?.textContent ?? "";

/** @returns {Drafts} */
export function collect() {
  const typed = fields().filter((field) =>
    field.form && edited.has(field) && !["password", "file"].includes(field.type) && !URI_WITH_SECRET.test(`${field.value}\n${field.dataset.base}`));
  const focused = fields().find((field) => field === document.activeElement);
  return {
    path: viewPath(),
    fields: Object.fromEntries(typed.map((field) => [fieldKey(field), field.type === "checkbox" ? field.checked : field.value])),
    bases: Object.fromEntries(typed.map((field) => [fieldKey(field), field.dataset.base])),
    unfolded: Object.fromEntries([...main.querySelectorAll("details")].map((details) => [detailsKey(details), details.open])),
    state,
    focus: focused ? fieldKey(focused) : null,
    scroll: scrollY,
  };
}

/** Stores the drafts for the next load of the page. */
export function store() {
  try {
    sessionStorage.setItem(KEY, JSON.stringify(collect()));
  } catch {
    // A draft that exceeds the browser's quota is lost.
  }
}

/** @returns {Drafts | null} The drafts from before the reload, once. */
export function takeStored() {
  const drafts = JSON.parse(sessionStorage.getItem(KEY) ?? "null");
  sessionStorage.removeItem(KEY);
  return drafts?.path === viewPath() ? drafts : null;
}

/**
 * Call this before a view is built, and call the result once the view has its data.
 * @param {Drafts | null} drafts
 */
export function begin(drafts) {
  state = drafts?.state ?? {};
  const scroll = drafts?.scroll ?? history.state?.scroll ?? 0;
  return () => {
    if (drafts) restore(drafts);
    if (scrollY === 0) scrollTo(0, scroll);
  };
}

/** @param {Drafts} drafts */
function restore(drafts) {
  for (const details of main.querySelectorAll("details")) details.open = drafts.unfolded[detailsKey(details)] ?? details.open;
  for (const field of fields()) {
    if (fieldKey(field) === drafts.focus && document.activeElement === main) field.focus({ preventScroll: true });
    const value = drafts.fields[fieldKey(field)];
    if (value === undefined || edited.has(field)) continue;
    if (typeof value === "boolean") field.checked = value;
    else field.value = value;
    const base = drafts.bases?.[fieldKey(field)];
    if (base !== undefined) field.dataset.base = base;
    for (const type of ["input", "change"]) field.dispatchEvent(new Event(type, { bubbles: true }));
  }
}

// After Back, the browser would scroll before the view has its data.
history.scrollRestoration = "manual";
let scrolling = 0;
addEventListener("scroll", () => {
  clearTimeout(scrolling);
  const path = viewPath();
  scrolling = window.setTimeout(() => path === viewPath() && history.replaceState({ scroll: scrollY }, ""), 200);
});
