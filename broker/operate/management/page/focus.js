// Keeps the keyboard's focus and the tables' scroll positions while a part of the page is redrawn.

/** @type {Element | null} The focused element, while it is part of content that is not shown yet. */
let displaced = null;

/**
 * Call this before a node is moved into new content, which takes the focus from it.
 * @param {Node} node
 */
export function beforeMove(node) {
  if (!node.isConnected || !node.contains(document.activeElement)) return;
  displaced = document.activeElement;
  queueMicrotask(() => { displaced = null; });
}

/**
 * Identifies a control across redraws. A button's row is part of that, so that the focus never moves to another object's "Delete".
 * @param {Element} control
 */
function identity(control) {
  const key = control.getAttribute("data-key") ?? control.getAttribute("href");
  if (key !== null) return key;
  if (control.matches(".scroll")) return ".scroll";
  const names = [...control.closest("tr")?.querySelectorAll("td:not(.number)") ?? []].slice(0, 2);
  return JSON.stringify([control.getAttribute("aria-label"), ...[control, ...names].map((part) => part.textContent)]);
}

/**
 * Notes the user's place within `container`. The result restores it after the content was replaced.
 * @param {Element} container
 */
export function keepPlace(container) {
  const focused = container.contains(document.activeElement) ? document.activeElement : null;
  const wanted = focused && identity(focused);
  const alike = () => focused ? [...container.querySelectorAll(focused.localName)].filter((control) => identity(control) === wanted) : [];
  const position = focused ? alike().indexOf(focused) : 0;
  const offsets = [...container.querySelectorAll(".scroll")].map((table) => table.scrollLeft);
  return () => {
    container.querySelectorAll(".scroll").forEach((table, at) => {
      if (offsets[at]) table.scrollLeft = offsets[at];
    });
    const target = [displaced, focused].find((control) => container.contains(control)) ?? alike()[position];
    if (target instanceof HTMLElement) target.focus({ preventScroll: true });
  };
}
