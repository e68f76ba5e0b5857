// The HTTP API. The name and password are sent by this page only, with each request: there is no cookie that another
// site could use. They are kept for as long as the tab is open.

import { parseReply } from "./json.js";
import { readable } from "./reasons.js";

const KEY = "leveret-login";
const SINCE = "leveret-login-time";
/** A read gives up after this long without an answer, so that the next refresh can try a new connection. */
const READ_TIMEOUT_MS = 60_000;
let authorization = sessionStorage.getItem(KEY);

export class ApiError extends Error {
  /** `plan` is the new plan of a request that its confirmed one no longer covers. */
  constructor(status, message, plan) {
    super(message);
    this.status = status;
    this.plan = plan;
  }
}

export function loggedIn() {
  return authorization !== null;
}

function usePassword(name, password) {
  const bytes = new TextEncoder().encode(`${name}:${password}`);
  authorization = "Basic " + btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
  sessionStorage.setItem(KEY, authorization);
}

export function logIn(name, password) {
  usePassword(name, password);
  sessionStorage.setItem(SINCE, String(Date.now()));
}

/** Continues the login after the user has changed its own password. */
export function changePassword(name, password) {
  if (authorization?.startsWith("Basic ")) usePassword(name, password);
}

/** Logs in with an OAuth 2 token, or replaces the token of the current login. */
export function useToken(token) {
  if (!loggedIn()) sessionStorage.setItem(SINCE, String(Date.now()));
  authorization = `Bearer ${token}`;
  sessionStorage.setItem(KEY, authorization);
}

/** Milliseconds since the login. A reload does not reset them. */
export const loginAge = () => Date.now() - Number(sessionStorage.getItem(SINCE));

export function logOut() {
  authorization = null;
  sessionStorage.removeItem(KEY);
  sessionStorage.removeItem(SINCE);
}

const quoted = (parts) => parts.map((part) => encodeURIComponent(part)).join("/");

/** A path of names: each is quoted. Browsers take `.` and `..` out of a path, however they are written: another object would be meant. */
export function path(...parts) {
  const lost = parts.find((part) => part === "." || part === "..");
  if (lost !== undefined) {
    throw new Error(`A browser cannot address an object named "${lost}". Use the command line: leveret ctl purge_queue, delete_queue, restart_shovel, delete_shovel, …`);
  }
  return quoted(parts);
}

/** The address of a view of this page, which may have any name in it. */
export function view(...parts) {
  return `#/${quoted(parts)}`;
}

function valueOf(text) {
  try { return text ? parseReply(text) : null; } catch { return null; }
}

/** The answer as it comes. */
async function ask(method, where, body, condition) {
  const headers = { ...condition, Accept: "application/json", "X-Leveret-Page": "1" };
  if (authorization) headers.Authorization = authorization;
  if (body !== undefined) headers["Content-Type"] = "application/json";
  const controller = new AbortController();
  const timer = method === "GET" ? setTimeout(() => controller.abort(), READ_TIMEOUT_MS) : undefined;
  let response, text;
  try {
    response = await fetch(`api/${where}`, {
      method, headers, credentials: "omit", cache: "no-store", signal: controller.signal,
      body: body === undefined ? undefined : typeof body === "string" || body instanceof Blob ? body : JSON.stringify(body),
    });
    clearTimeout(timer);
    text = await response.text();
  } catch {
    const onlyReads = method === "GET" || body?.dry_run || /\/messages\/(search|summary|export)$|^dry-run\//.test(where);
    throw new ApiError(0, onlyReads ? "The node cannot be reached." : "The node did not answer, so it is unknown whether the change was made.");
  }
  if (!response.ok) {
    const value = valueOf(text);
    const reason = value && (value.reason || value.error);
    const words = reason ? readable(reason) : response.statusText;
    throw new ApiError(response.status, `${response.status}: ${words}`, value?.plan);
  }
  return { text, tag: response.headers.get("ETag") };
}

const call = async (...what) => valueOf((await ask(...what)).text);

/** A file, which need not be JSON. */
export const text = async (where) => (await ask("GET", where)).text;
export const get = (where) => call("GET", where);
export const put = (where, body = {}) => call("PUT", where, body);
export const post = (where, body = {}) => call("POST", where, body);
export const del = (where, body) => call("DELETE", where, body);

/** What `read` returns for an object that does not exist. */
export const ABSENT = { object: null, condition: { "If-None-Match": "*" } };

/** Reads an object, with the condition under which a change of it undoes no other change. */
export async function read(where) {
  try {
    const { text, tag } = await ask("GET", where);
    const object = valueOf(text);
    if (tag) return { object, condition: { "If-Match": tag } };
    // Limits are an empty list while none is set.
    return object.length === 0 ? ABSENT : { object, condition: {} };
  } catch (error) {
    if (error.status === 404) return ABSENT;
    throw error;
  }
}

function callIf(method, where, body, condition, unmet = "Somebody has changed this meanwhile. Nothing was changed. Check it, and try again.") {
  return call(method, where, body, condition).catch((error) => {
    throw error.status === 412 && !error.plan ? new ApiError(412, unmet) : error;
  });
}

export const putIf = (where, body, condition) => callIf("PUT", where, body, condition);

/** Sends a request with further headers. */
export const send = (method, where, body, headers) => call(method, where, body, headers);

/** Creates an object, and never replaces one. `what` names it at the start of a sentence. */
export const create = (where, body, what, headers) => callIf("PUT", where, body, { ...ABSENT.condition, ...headers }, `${what} exists already. Nothing was changed.`);

/** For `catch`: turns the node's refusal into `{error}`. If the node did not answer, the refresh still fails. */
export function refusal(error) {
  if (error.status === 0) throw error;
  return { error: error.message };
}
