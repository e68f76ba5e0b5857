// Single sign-on with OAuth 2. The node talks to the provider; this tab keeps the state and the tokens.

import { h } from "./dom.js";
import * as api from "./api.js";

const PENDING = "leveret-sso-pending";
const SESSION = "leveret-sso";
/** The path that RabbitMQ's page uses, so that a provider's registration stays valid. */
const CALLBACK = new URL("js/oidc-oauth/login-callback.html", location.href).href;
const CHECK_EVERY_MS = 1000;
const RETRY_AFTER_MS = 10_000;

/** @param {string} key */
const stored = (key) => JSON.parse(sessionStorage.getItem(key) ?? "null");

/** @param {object} request */
async function step(request) {
  const response = await fetch("oauth/step", {
    method: "POST", credentials: "omit", body: JSON.stringify(request),
    headers: { "Content-Type": "application/json", "X-Leveret-Page": "1" },
  });
  const answer = await response.json();
  if (!response.ok) throw new Error(`Single sign-on failed: ${answer.reason}`);
  return answer;
}

/**
 * Uses the access token, and stores what its renewal and the logout need.
 * @param {object} session
 * @param {{access_token: string, expires_in?: number}} tokens
 */
function keep(session, { access_token, expires_in = 300, ...rest }) {
  api.useToken(access_token);
  sessionStorage.setItem(SESSION, JSON.stringify({ ...session, ...rest, renewAt: Date.now() + expires_in * 500 }));
}

/** @param {string} resource */
async function start(resource) {
  const { url, state, verifier } = await step({ resource, redirect_uri: CALLBACK });
  sessionStorage.setItem(PENDING, JSON.stringify({ resource, state, verifier, hash: location.hash }));
  location.assign(url);
}

/** Completes a sign-on if the provider has just sent the browser back. */
export async function finish() {
  const query = new URLSearchParams(location.search);
  if (!query.has("code") && !query.has("error")) return;
  const pending = stored(PENDING);
  sessionStorage.removeItem(PENDING);
  history.replaceState(null, "", location.pathname + (pending?.hash ?? ""));
  if (!pending || pending.state !== query.get("state")) throw new Error("This sign-on was not started in this tab.");
  if (query.has("error")) {
    const reason = [query.get("error"), query.get("error_description")].filter(Boolean).join(": ");
    throw new Error(`The provider refused the sign-on: ${reason}`);
  }
  const { resource, verifier } = pending;
  const tokens = await step({ resource, verifier, code: query.get("code"), redirect_uri: CALLBACK });
  api.logOut();
  keep({ resource }, tokens);
}

/**
 * The sign-on buttons of the login page. Hides the password form if the node asks for that.
 * @param {HTMLElement} form
 * @param {HTMLElement} problem
 */
export function buttons(form, problem) {
  sessionStorage.removeItem(SESSION);
  const element = h("div", {});
  /** @param {Error} error */
  const report = (error) => { problem.textContent = error.message; };
  fetch("oauth/settings", { credentials: "omit" }).then((response) => response.json()).then((settings) => {
    const servers = Object.values(settings.oauth_resource_servers ?? {});
    for (const { id, label } of servers) {
      const text = servers.length > 1 ? `Single sign-on: ${label}` : "Single sign-on";
      element.append(h("p", {}, h("button.main", { type: "button", onclick: () => start(id).catch(report) }, text)));
    }
    if (settings.oauth_disable_basic_auth) form.replaceWith(problem);
  }).catch(report);
  return element;
}

/** Ends the session at the provider too, if it has an endpoint for that. */
export function signOut() {
  const session = stored(SESSION);
  if (!session?.end_session_url) return;
  const url = new URL(session.end_session_url);
  url.searchParams.set("post_logout_redirect_uri", location.origin + location.pathname);
  if (session.id_token) url.searchParams.set("id_token_hint", session.id_token);
  location.assign(url);
}

// Renews the token at half of its lifetime. If that keeps failing, the token expires and the page asks for a login.
setInterval(async () => {
  const session = stored(SESSION);
  if (!session?.refresh_token || Date.now() < session.renewAt) return;
  sessionStorage.setItem(SESSION, JSON.stringify({ ...session, renewAt: Date.now() + RETRY_AFTER_MS }));
  const { resource, refresh_token } = session;
  const tokens = await step({ resource, refresh_token, redirect_uri: CALLBACK }).catch(() => null);
  if (tokens && stored(SESSION)) keep(session, tokens);
}, CHECK_EVERY_MS);
