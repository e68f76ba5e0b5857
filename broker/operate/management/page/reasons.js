// Rewords the API's refusals. Their reasons are RabbitMQ's, with Erlang's terms and the API's parameters.

/** The reasons that are one code. A list's further items follow the sentence. */
const CODES = new Map([
  ["not_json", "This is not valid JSON"],
  ["failed_to_parse_json", "The file is not valid JSON"],
  ["vhost_not_found", "The virtual host does not exist"],
  ["user_not_found", "The user does not exist"],
  ["queue_not_found", "The queue does not exist"],
  ["vhost_or_user_not_found", "The virtual host or the user does not exist"],
  ["credential_validation_failed", "The password breaks this broker's rules for passwords"],
  ["invalid_regexp", "This is not a valid regular expression"],
  ["invalid_property", "This property has an invalid value"],
  ["not_integer", "This is not a whole number"],
  ["count_out_of_range", "This number of messages is out of range"],
  ["Not Found", "The object does not exist"],
]);

/** @param {string} pairs Erlang's `{"key",value},…`. */
const keysOf = (pairs) => [...pairs.matchAll(/(?:^|\},\s*)\{("[^"]*")/g)].map((pair) => pair[1]).join(", ");

/** @type {[RegExp, string | ((...found: string[]) => string)][]} */
const REWRITES = [
  [/^Validation failed\s*/, ""],
  [/^\d{3} [A-Z_]+ - /, ""],
  [/^rejected Unable to publish message\. Check queue limits\./, "A queue has refused the message, because it is full or has a duplicate."],
  [/<<("(?:[^"\\]|\\.)*")(?:\/utf8)?>>/g, "$1"],
  [/<<([\d,]*)>>/g, (all, bytes) => `"${new TextDecoder().decode(Uint8Array.from(bytes.match(/\d+/g) ?? [], Number))}"`],
  [/\[(\{.*\})\] are not recognised policy settings/s, (all, pairs) => `A policy of this kind cannot have ${keysOf(pairs)}`],
  [/Unrecognised terms \[(\{.*\})\] in .*/, (all, pairs) => `Unknown settings: ${keysOf(pairs)}`],
  [/\{(?:error,\s*)?\{?([a-z]+(?:_[a-z]+)+),\s*\{?(.*?)\}+/g, (all, code, detail) => `${code.replaceAll("_", " ")}: ${detail}`],
  [/(?<=': )(invalid|no|not)(_[a-z]+)+$/, (code) => code.replaceAll("_", " ")],
  [/with --allow-drops \(allow_drops in the HTTP API\)/, 'in the field "If full"'],
  [/Import the definitions of one virtual host with POST \S+/, "The file is that of one virtual host, so choose a virtual host at the top"],
  [/, or add \?force=true$/, ": choose “all” at the top"],
];

/** @param {unknown} reason The field `reason` of a refusal. */
export function readable(reason) {
  const [first, ...details] = [reason].flat().map((part) => typeof part === "string" ? part : JSON.stringify(part));
  const known = CODES.get(first) ?? (/^[a-z]+(_[a-z0-9]+)+$/.test(first) ? first.replaceAll("_", " ") : first);
  const text = REWRITES.reduce((before, [pattern, replacement]) => before.replace(pattern, /** @type {string} */ (replacement)), known);
  return [text.trim(), ...details].join(": ");
}
