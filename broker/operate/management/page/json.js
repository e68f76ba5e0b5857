// Reads JSON, and the values that users type, without changing a number or a text.

/** A number whose digits JavaScript would change, such as 1234567890123456789 or 1.0. */
export class ExactNumber {
  /** @param {string} source The number in JSON. */
  constructor(source) {
    this.source = source;
  }

  valueOf() {
    return Number(this.source);
  }

  toString() {
    return this.source;
  }

  toJSON() {
    return /** @type {any} */ (JSON).rawJSON(this.source);
  }
}

const INTEGER = /^(0|-?[1-9]\d*)$/;
/** The fields of the API's replies that hold users' values. All others hold the broker's figures. */
const USERS_FIELDS = new Set(["arguments", "headers", "definition", "effective_policy_definition", "value"]);
/** The settings that name something, so that `2024` is a text there. */
const NAMING_KEY = /(^|-)(exchange|exchange-key|routing-key|upstream|upstream-set|queue|consumer-tag|consumer-name)$/;

/** @param {string} source A number in JSON. */
const exact = (source) => String(Number(source)) === source ? Number(source) : new ExactNumber(source);

/** @param {string} text The text of a number field. */
export const numberOf = (text) => INTEGER.test(text) ? exact(text) : Number(text);

/** @param {unknown} value */
export const isTable = (value) => typeof value === "object" && value !== null && !Array.isArray(value) && !(value instanceof ExactNumber);

/** @type {(text: string, number: (source: string) => unknown) => any} */
function parseWith(text, number) {
  /** @type {(key: string, value: unknown, context?: {source?: string}) => unknown} */
  const revive = (key, value, context) => typeof value === "number" && context?.source ? number(context.source) : value;
  return JSON.parse(text, revive);
}

/**
 * Parses JSON. `JSON.stringify` gives each number its digits back.
 * @param {string} text
 */
export const parse = (text) => parseWith(text, exact);

/** @type {(value: any) => any} */
function withPlainFigures(value) {
  if (value instanceof ExactNumber) return INTEGER.test(value.source) ? value : Number(value);
  if (typeof value !== "object" || value === null) return value;
  for (const key of Object.keys(value)) {
    if (!USERS_FIELDS.has(key)) value[key] = withPlainFigures(value[key]);
  }
  return value;
}

/**
 * Parses a reply of the API. Its rates and other fractions become plain numbers.
 * @param {string} text
 */
export const parseReply = (text) => withPlainFigures(parse(text));

/** @param {string} digits */
const fitsSigned = (digits) => BigInt.asIntN(64, BigInt(digits)) === BigInt(digits);

/** @param {string} source */
function storable(source) {
  // The broker would round it to a float.
  if (INTEGER.test(source) && !fitsSigned(source) && BigInt.asUintN(64, BigInt(source)) !== BigInt(source)) {
    throw new RangeError(`${source} does not fit 64 bits. Put it in quotes to send it as text`);
  }
  return exact(source);
}

/**
 * The value after `key =`. It is a number only if that number is shown with the same characters.
 * @type {(text: string, isText: boolean) => unknown}
 */
function valueOfLine(text, isText) {
  if (isText && !text.startsWith('"')) return text;
  if (INTEGER.test(text)) return fitsSigned(text) ? exact(text) : text;
  if (/^[-\d]/.test(text)) return /^-?\d+\.\d+$/.test(text) && String(Number(text)) === text ? Number(text) : text;
  try {
    return parseWith(text, storable);
  } catch (error) {
    if (error instanceof RangeError) throw error;
    return text;
  }
}

/** A further `key = value` in a value, or the start of a value in a key. `; charset=utf-8` is none. */
const SECOND_PAIR = /(?<!;)[\s,][\w.-]+\s*=|[\s,;]x-[\w-]+\s*[=:]|, [\w.-]+: /;

/**
 * A value as `key = value` would read it. A text that could pass for something else is in quotes.
 * @param {unknown} value
 */
export function literal(value) {
  const isPlain = typeof value === "string" && value === value.trim() && !/^(-?\d[\d.e+-]*|true|false|null|["[{].*|)$/s.test(value);
  return isPlain ? value : JSON.stringify(value);
}

/**
 * Reads a condition `name=value` or `name: value`, whose value may be in quotes. A name alone stands for any value.
 * @param {string} text
 */
export function parseCondition(text) {
  const at = /=|: /.exec(text)?.index ?? text.indexOf(":");
  if (at < 0) return { [text.trim()]: "*" };
  const typed = text.slice(at + 1).trim();
  const value = valueOfLine(typed, true);
  return { [text.slice(0, at).trim()]: typeof value === "string" ? value : typed };
}

/**
 * Reads an object from JSON, or from lines of `key = value`.
 * @param {string} text
 * @param {boolean} [hasOnlyTexts] No line holds a number, a flag or a list.
 * @returns {Record<string, any>}
 */
export function parseTable(text, hasOnlyTexts = false) {
  const trimmed = text.trim();
  if (trimmed.startsWith("{")) return parseWith(trimmed, hasOnlyTexts ? exact : storable);
  const table = new Map();
  for (const line of trimmed.split("\n").filter((candidate) => candidate.trim())) {
    const at = line.includes(" = ") ? line.indexOf(" = ") + 1 : line.search(/[=:]/);
    const key = line.slice(0, Math.max(0, at)).trim();
    if (!key) throw new Error(`"${line.trim()}" is not of the form "key = value"`);
    if (table.has(key)) throw new Error(`"${key}" occurs twice`);
    const typed = line.slice(at + 1).trim();
    const value = valueOfLine(typed, hasOnlyTexts || NAMING_KEY.test(key));
    if (SECOND_PAIR.test(`${key}=`) && /[=:]/.test(key) || value === typed && SECOND_PAIR.test(typed)) {
      throw new Error(`"${line.trim()}" looks like two settings. Give each its own line, or put the value in quotes`);
    }
    table.set(key, value);
  }
  return Object.fromEntries(table);
}

/** @type {(first: any, second: any) => boolean} The order of a table's keys does not count. */
export function isSame(first, second) {
  if (!isTable(first) || !isTable(second)) return JSON.stringify(first) === JSON.stringify(second);
  return Object.keys({ ...first, ...second }).every((key) => isSame(first[key], second[key]));
}
