// What the views of shovels and of federation share: URIs, and the choice of acknowledgements.

import { isCutOff } from "../freshness.js";
import { h } from "../dom.js";

const MASK = "••••";
const PASSWORDS = /(?<=:\/\/[^:/@]*:)[^/]*(?=@)|(?<=[?&]password=)[^&]*/g;

export const ACK_FIELD = {
  name: "ack", label: "Acknowledges", type: "select", value: "on-confirm",
  options: [["on-confirm", "after the destination confirms"], ["on-publish", "after publishing; can lose messages"], ["no-ack", "never; can lose messages"]],
};

/** @param {unknown} uris One URI, or a list. */
const listOf = (uris) => [uris ?? []].flat().map(String);

/** @param {unknown} uris Returns them for a table, without credentials and query. */
export const addresses = (uris) => listOf(uris).map((uri) => uri.replace(/\/\/.*@/s, "//").replace(/\?.*/s, "")).join(" ");

/** @param {unknown} uris Returns them for a field, without their passwords. */
export const masked = (uris) => listOf(uris).map((uri) => uri.replace(PASSWORDS, MASK)).join(" ");

/**
 * The parameter for a field's text. A mask gets the stored password back.
 * @param {string} text
 * @param {unknown} [stored]
 */
export function unmasked(text, stored) {
  if (stored !== undefined && text === masked(stored)) return stored;
  const uris = text.trim().split(/\s+/);
  if (uris.some((uri) => !/^[a-z][\w+.-]*:\/\//i.test(uri))) throw new Error("A URI begins with its scheme, such as amqp://. Nothing was saved.");
  const earlier = listOf(stored);
  const whole = uris.map((uri, at) => {
    const own = earlier.find((candidate) => masked(candidate) === uri) ?? (earlier.length === uris.length ? earlier[at] : "");
    const passwords = own.match(PASSWORDS) ?? [];
    const parts = uri.split(MASK);
    if (parts.length > 1 && parts.length - 1 !== passwords.length) throw new Error(`Type the password of ${addresses(uri)} again.`);
    return parts.reduce((before, part, index) => before + passwords[index - 1] + part);
  });
  return whole.length > 1 ? whole : whole[0];
}

/**
 * Refuses a further setting that would compete with a field of the form.
 * @type {(more: object, owned: string[]) => void}
 */
export function checkOthers(more, owned) {
  const key = owned.find((candidate) => candidate in more);
  if (key) throw new Error(`Other settings: "${key}" has its own field above. Nothing was saved.`);
}

/** The text of an empty table of links, which do not run on a node without a majority. */
export const noLinks = () => isCutOff() ? h("span.warn", {}, "Unknown, because this node cannot reach a majority.") : "None.";
