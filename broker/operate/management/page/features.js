// The badges that name what the arguments and policies of a queue or an exchange do.

import { h } from "./dom.js";

/** Names by policy key. An argument's key has the prefix `x-`. */
const NAMES = new Map([
  ["message-ttl", "TTL"],
  ["expires", "expires"],
  ["max-age", "max age"],
  ["max-length", "max length"],
  ["max-length-bytes", "max bytes"],
  ["overflow", "overflow"],
  ["dead-letter-exchange", "DLX"],
  ["dead-letter-routing-key", "DL key"],
  ["dead-letter-strategy", "DL strategy"],
  ["delivery-limit", "delivery limit"],
  ["delayed-retry-type", "delayed retry"],
  ["delayed-retry-min", "delayed retry"],
  ["delayed-retry-max", "delayed retry"],
  ["delayed-retry-backoff", "delayed retry"],
  ["delayed-type", "delayed"],
  ["max-priority", "priority"],
  ["single-active-consumer", "single active"],
  ["consumer-timeout", "consumer timeout"],
  ["consumer-timeout-action", "consumer timeout"],
  ["message-key", "keys"],
  ["key-concurrency", "keys"],
  ["key-order", "keys"],
  ["delivery-rate", "rate limit"],
  ["key-delivery-rate", "rate limit"],
  ["message-deduplication", "deduplication"],
  ["x-message-deduplication", "deduplication"],
  ["deduplication-window", "deduplication"],
  ["alternate-exchange", "alternate exchange"],
  ["ha-policy", "mirrored"],
  ["ha-mode", "mirrored"],
]);

/**
 * The settings of deliveries that the forms offer, with a value where there are few.
 * @param {string} prefix `x-` for arguments, and empty for policies.
 */
export function deliverySettings(prefix) {
  return Object.entries({
    "Message keys": { "message-key": "routing-key", "key-concurrency": "", "key-order": "fair", "key-delivery-rate": "" },
    Deliveries: { "delivery-rate": "", "consumer-timeout": "", "consumer-timeout-action": "requeue" },
    "Delayed retry": { "delayed-retry-type": "all", "delayed-retry-min": "", "delayed-retry-max": "", "delayed-retry-backoff": "exponential" },
  }).map(([title, keys]) => [title, Object.fromEntries(Object.entries(keys).map(([key, value]) => [prefix + key, value]))]);
}

/**
 * A badge for each argument, and for each known key of the policies. Its tooltip has the values.
 * @param {{arguments?: object, effective_policy_definition?: object}} object
 */
export function settingBadges(object) {
  /** @type {Map<string, string[]>} */
  const badges = new Map();
  /** @type {(name: string | undefined, setting: string) => void} */
  const add = (name, setting) => {
    if (name) badges.set(name, [...badges.get(name) ?? [], setting]);
  };
  for (const [key, value] of Object.entries(object.arguments ?? {})) {
    // The type has a column of its own.
    if (key !== "x-queue-type") add(NAMES.get(key.replace(/^x-/, "")) ?? key, `${key}: ${JSON.stringify(value)}`);
  }
  for (const [key, value] of Object.entries(object.effective_policy_definition ?? {})) {
    add(NAMES.get(key), `${key}: ${JSON.stringify(value)} (policy)`);
  }
  return [...badges].map(([name, settings]) => h("span.badge", { title: settings.join(", ") }, name));
}
