// Redraws a part of the page by changing only what differs. Unchanged nodes stay, and with them the
// focus, the selected text, scroll positions, unfolded details and a click in progress.
//
// The new nodes only describe the content, so a caller must not keep references to them.

/**
 * Identifies a node among its siblings. A row is identified by its object, so that a focused
 * "Delete" never comes to mean another one.
 * @param {Node} node
 * @returns {string}
 */
function identity(node) {
  if (!(node instanceof Element)) return node.nodeName;
  const isRow = node.localName === "tr";
  const named = isRow && !node.hasAttribute("data-key") ? node.querySelector("[data-key], [href]") : node;
  const key = named?.getAttribute("data-key") ?? named?.getAttribute("href");
  return `${node.nodeName} ${key ?? (isRow ? node.querySelector("td:not(.number)")?.textContent : "")}`;
}

/**
 * Replaces only the part that differs, which keeps a selection in the rest.
 * @param {Text} node
 * @param {string} text
 */
function patchText(node, text) {
  const old = node.data;
  if (old === text) return;
  const shorter = Math.min(old.length, text.length);
  let start = 0;
  while (start < shorter && old[start] === text[start]) start += 1;
  let end = 0;
  while (end < shorter - start && old.at(-1 - end) === text.at(-1 - end)) end += 1;
  node.replaceData(start, old.length - start - end, text.slice(start, text.length - end));
}

/**
 * @param {HTMLElement} element
 * @param {HTMLElement} model
 */
function patchElement(element, model) {
  for (const name of new Set([...element.getAttributeNames(), ...model.getAttributeNames()])) {
    const value = model.getAttribute(name);
    // The user decides whether details are unfolded.
    if (name === "open" || value === element.getAttribute(name)) continue;
    if (value === null) element.removeAttribute(name);
    // The content security policy forbids setting this attribute.
    else if (name === "style") element.style.cssText = value;
    else element.setAttribute(name, value);
  }
  element.onclick = model.onclick;
  element.onchange = model.onchange;
  // A slot's content belongs to other code.
  if (!element.classList.contains("slot")) patch(element, [...model.childNodes]);
}

/**
 * Makes the children of `parent` look like `models`.
 * @param {Element} parent
 * @param {ChildNode[]} models
 */
export function patch(parent, models) {
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const node of parent.childNodes) {
    const key = identity(node);
    if (!unused.get(key)?.push(node)) unused.set(key, [node]);
  }
  const nodes = models.map((model) => {
    const node = unused.get(identity(model))?.shift();
    if (node instanceof Text) patchText(node, model.textContent ?? "");
    else if (node instanceof HTMLElement) patchElement(node, /** @type {HTMLElement} */ (model));
    return node ?? model;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  arrange(parent, nodes);
}

/**
 * Puts the nodes in order. A move drops the focus and the selection, so the others move around the
 * node that has either.
 * @param {Element} parent
 * @param {ChildNode[]} nodes
 */
function arrange(parent, nodes) {
  if (nodes.every((node, at) => parent.childNodes[at] === node)) return;
  const inUse = [document.activeElement, getSelection()?.anchorNode ?? null];
  let fixed = nodes.findIndex((node) => inUse.some((used) => node.contains(used)));
  if (fixed < 0) fixed = nodes.findIndex((node) => node.parentNode === parent);
  if (fixed < 0) {
    parent.append(...nodes);
    return;
  }
  for (let at = fixed - 1; at >= 0; at -= 1) {
    if (nodes[at].nextSibling !== nodes[at + 1]) nodes[at + 1].before(nodes[at]);
  }
  for (let at = fixed + 1; at < nodes.length; at += 1) {
    if (nodes[at - 1].nextSibling !== nodes[at]) nodes[at - 1].after(nodes[at]);
  }
}
