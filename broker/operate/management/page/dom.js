// Elements are made here and nowhere else: what comes from the broker becomes text, never markup.

import { patch } from "./patch.js";

/** h("a.big", {href: "#/"}, "text", child, [children]) */
export function h(what, attributes, ...children) {
  const [tag, ...classes] = what.split(".");
  const element = document.createElement(tag || "div");
  if (classes.length) element.className = classes.join(" ");
  for (const [name, value] of Object.entries(attributes || {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) element[name] = value;
    else if (name === "value" || name === "checked" || name === "selected") element[name] = value;
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  append(element, children);
  return element;
}

function append(element, children) {
  for (const child of children.flat(Infinity)) {
    if (child === undefined || child === null || child === false) continue;
    element.append(child instanceof Node ? child : document.createTextNode(String(child)));
  }
}

/** Redraws an element's content. Nodes that it already has stay in place of their equals among `children`. */
export function fill(element, ...children) {
  const models = document.createDocumentFragment();
  append(models, children);
  patch(element, [...models.childNodes]);
}

/** What there is to say of one thing: `[[name, value], …]`. */
export function facts(lines) {
  return h("dl", {}, lines.map(([key, value]) => [h("dt", {}, key), h("dd", {}, value)]));
}

/** Writes a text that is read aloud when it changes, and only then. */
export function tell(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

const SVG = "http://www.w3.org/2000/svg";

/** The same for SVG. */
export function svg(tag, attributes, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes || {})) element.setAttribute(name, String(value));
  append(element, children);
  return element;
}

let fading;

/** A result that is not what the user wanted, for `say`. */
export const warning = (text) => ({ warning: text });

/** Says something in the corner, and to screen readers. */
export function say(text, bad = false) {
  if (text.warning) return say(text.warning, true);
  const status = document.getElementById("status");
  status.className = bad ? "bad" : "";
  status.textContent = text;
  clearTimeout(fading);
  fading = setTimeout(() => { status.textContent = ""; }, bad ? 12000 : 5000);
  return undefined;
}

/** Gives the browser a file to keep. */
export function offer(name, text, type) {
  const url = URL.createObjectURL(new Blob([text], { type }));
  h("a", { href: url, download: name }).click();
  URL.revokeObjectURL(url);
}

/** Asks before something is lost. */
export function sure(question, verb) {
  return new Promise((resolve) => {
    const close = (answer) => { dialog.close(); dialog.remove(); resolve(answer); };
    const dialog = h("dialog.question", { "aria-labelledby": "question" },
      h("div", { id: "question" }, question),
      h(".bar", {},
        h("button.danger", { type: "button", onclick: () => close(true) }, verb),
        h("button", { type: "button", autofocus: true, onclick: () => close(false) }, "Cancel")));
    dialog.addEventListener("cancel", (event) => { event.preventDefault(); close(false); });
    document.body.append(dialog);
    dialog.showModal();
  });
}

/** Cancels the open questions, which belong to a view that the user has left. */
export function cancelQuestions() {
  for (const dialog of document.querySelectorAll("dialog.question")) dialog.dispatchEvent(new Event("cancel"));
}

/** Runs what may fail, and says how it went. */
export async function attempt(work, done) {
  try {
    const result = await work();
    if (done) say(typeof done === "function" ? done(result) : done);
    return result;
  } catch (error) {
    say(error.message, true);
    return undefined;
  }
}
