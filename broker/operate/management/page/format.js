// Numbers for people.

import { ExactNumber, literal } from "./json.js";

const whole = new Intl.NumberFormat("en");

export function count(value) {
  return value === undefined || value === null ? "" : whole.format(value instanceof ExactNumber ? value.source : value);
}

export function counted(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** A count that the broker may be unable to give. */
export function countOrUnknown(value) {
  return count(value) || "unknown";
}

/** Says why the message counts of the overview or of a virtual host are not current; empty if they are. */
export function staleness(totals) {
  if (!totals.queues_unavailable) return "";
  const queues = `${count(totals.queues_unavailable)} ${totals.queues_unavailable === 1 ? "queue has" : "queues have"} no leader that answers`;
  if (totals.messages === undefined) return `${queues}, so the number of messages is unknown.`;
  if (totals.messages_age_ms === undefined) return `${queues}; those messages are not counted.`;
  return `${queues}; those messages are counted as they were ${duration(totals.messages_age_ms)} ago.`;
}

export function rate(value) {
  if (value === undefined || value === null) return "";
  if (value === 0) return "0/s";
  return value < 10 ? `${value.toFixed(1)}/s` : `${whole.format(Math.round(value))}/s`;
}

export function bytes(value) {
  if (value === undefined || value === null) return "";
  let unit = 0;
  while (Math.abs(value) >= 1024 && unit < 5) { value /= 1024; unit += 1; }
  return `${unit === 0 || value >= 100 ? Math.round(value) : value.toFixed(1)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][unit]}`;
}

export function duration(milliseconds) {
  const seconds = Math.floor(milliseconds / 1000);
  const days = Math.floor(seconds / 86400);
  const hours = Math.floor(seconds / 3600) % 24;
  const minutes = Math.floor(seconds / 60) % 60;
  if (days) return `${days} d ${hours} h`;
  if (hours) return `${hours} h ${minutes} min`;
  if (minutes) return `${minutes} min ${seconds % 60} s`;
  return `${seconds} s`;
}

export function when(milliseconds) {
  return milliseconds ? new Date(milliseconds).toLocaleString() : "";
}

/** The rate of one of `message_stats`. */
export function rateOf(stats, name) {
  return stats?.[`${name}_details`]?.rate;
}

/** Arguments of a queue, an exchange or a policy, in one line. */
export function oneLine(value) {
  return Object.entries(value || {}).map(([key, v]) => `${key}: ${literal(v)}`).join(", ");
}

/** Characters that a page does not show: spaces at the ends or in a row, and control or format characters other than joiners. */
const UNSEEN = /^\s|\s$|\s\s|[^\S ]|(?![\u200c\u200d])[\p{Cc}\p{Cf}]/gu;

/** A name that looks like no other name: in quotes and with escapes, if it has characters that a page does not show. */
export function visible(name) {
  if (name.search(UNSEEN) < 0) return name;
  const shown = (character) => character === " " ? "␣" : `\\u{${character.codePointAt(0).toString(16)}}`;
  return `“${name.replace(UNSEEN, (unseen) => Array.from(unseen, shown).join(""))}”`;
}

const folded = (text) => text.normalize("NFKD").replace(/\p{M}/gu, "").toLowerCase();

/** Whether a text has all words of a search, whatever their case and accents. The API's `words` does the same. */
export function hasWords(text, search) {
  const within = folded(text);
  return folded(search).split(/\s+/).every((word) => within.includes(word));
}

/** One limit of a virtual host or a user. `max-bytes` also shows the usage. */
export function limitValue(limits, name) {
  const value = count(limits.value[name]);
  if (name !== "max-bytes" || limits.stored_bytes === undefined) return value;
  return `${value} (${count(limits.stored_bytes)} in use${limits.publishers_blocked ? ", publishers are blocked" : ""})`;
}
