// Calls of the API, and the session that they are made in. The types come from services/api/openapi.json.

/** @import { paths } from "openapi" */
/**
 * @template {string} M
 * @typedef {{[P in keyof paths]: paths[P] extends Record<M, object> ? (P extends `/api/v1/${infer R}` ? R : never) : never}[keyof paths]} With
 */
/** @typedef {With<"get">} Read */
/** @typedef {With<"post">} Change */
/** @template T @typedef {T extends {content: {"application/json": infer J}} ? J : never} Json */
/** @template {Read} P @typedef {Json<paths[`/api/v1/${P}`]["get"]["responses"][200]>} Answer */
/** @template {Read} P @typedef {NonNullable<paths[`/api/v1/${P}`]["get"]["parameters"]["query"]>} Query */
/** @template {Read} P @typedef {Answer<P> extends {items: (infer I)[]} ? I : never} Item */
/** @template {Change} P @typedef {Json<paths[`/api/v1/${P}`]["post"]["requestBody"]>} Body */
/** @template {Change} P @typedef {Exclude<Json<paths[`/api/v1/${P}`]["post"]["responses"][200]>, {seal: string} | {operation: string}>} Reply */
/** @typedef {Answer<"session">} Session */

const SESSION_KEY = "drystone.session";
/** A proxy with basic authentication needs `Authorization` for itself. */
const SESSION_HEADER = "Drystone-Authorization";
const ANSWER_LIMIT_MS = 30_000;
/** Tells the other tabs of a logout. Unlike a session that ends by itself, that leaves nothing behind. */
const logouts = new BroadcastChannel("drystone.logout");

/** An error of the API, or one of the kind `offline` if no answer came, or `proxy` if a proxy has refused. */
export class Failure extends Error {
  /** @param {{kind: string, code?: string | null, message: string, hint?: string | null}} error @param {number} status
   * @param {string[]} findings what the service has found out about a cluster that does not answer */
  constructor({ kind, code, message, hint }, status = 0, findings = []) {
    super(hint && !message.includes(hint) ? `${message}; ${hint}` : message);
    this.kind = kind;
    this.code = code;
    this.status = status;
    this.findings = findings;
    /** Of the service or the cluster. A stopped store is `unreachable` too, with another status. */
    this.isLoss = kind === "offline" || status === 503;
  }

  /** @param {unknown} error */
  static of(error) {
    return error instanceof Failure ? error : new Failure({ kind: "failed", message: String(error) });
  }
}

/** Who is logged in; `ended` says why nobody is. @type {{session?: Session, ended?: string}} */
export const account = {};

/** @param {string} why */
function end(why) {
  localStorage.removeItem(SESSION_KEY);
  delete account.session;
  account.ended = why;
  dispatchEvent(new Event("session"));
}

const noAnswer = () => new Failure({ kind: "offline", message: "The service does not answer." });

/** @param {string} path @param {object} query */
function urlOf(path, query) {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== "");
  // `fetch` refuses a relative URL if the page's own has a proxy's user and password in it.
  const url = new URL(`api/v1/${path}`, location.origin + location.pathname);
  url.search = String(new URLSearchParams(given));
  return url;
}

/** For a response that is not the service's. @param {number} status */
function proxyFailure(status) {
  if (status < 400 || status >= 500) return noAnswer();

  const advice = { 401: " Reload the page to log in there.", 413: " It limits the size of uploads." }[status] ?? "";
  return new Failure(
    { kind: "proxy", message: `A proxy in front of the service refuses the request with status ${status}.${advice}` },
    status,
  );
}

/**
 * Returns the answer of a success, and throws otherwise.
 * @param {number} status @param {any} answer the body, or null if that is not JSON
 * @param {string | null | undefined} token the session that was sent; undefined for a login
 */
function conclude(status, answer, token) {
  if (status < 300 && answer !== null) return answer;
  if (!answer?.error?.kind) throw proxyFailure(status);

  // Another tab may have logged in meanwhile.
  if (status === 401 && token === localStorage.getItem(SESSION_KEY)) {
    end(account.ended ?? (token || account.session ? "Your session has ended." : ""));
  }
  throw new Failure(answer.error, status, answer.findings);
}

/**
 * @param {string} path
 * @param {{query?: object | undefined, body?: unknown, once?: string, signal?: AbortSignal | undefined}} how `once` makes a change safe to repeat
 * @returns {Promise<any>}
 */
export async function call(path, { query = {}, body, once, signal } = {}) {
  const token = path === "session/login" ? undefined : localStorage.getItem(SESSION_KEY);
  const headers = new Headers(body ? { "Content-Type": "application/json" } : {});
  if (token) headers.set(SESSION_HEADER, `Bearer ${token}`);
  if (once) headers.set("Idempotency-Key", once);

  const response = await fetch(urlOf(path, query), {
    method: body ? "POST" : "GET",
    body: body ? JSON.stringify(body) : null,
    headers,
    signal: AbortSignal.any([AbortSignal.timeout(ANSWER_LIMIT_MS), ...(signal ? [signal] : [])]),
  }).catch(() => null);
  if (!response) throw noAnswer();

  return conclude(response.status, await response.json().catch(() => null), token);
}

/**
 * Calls an operation whose body is data, without a time limit. `fetch` cannot report the progress of that.
 * @param {Change} path @param {object} query @param {Blob} data
 * @param {{signal?: AbortSignal, onprogress?: (sent: number) => void}} how
 * @returns {Promise<any>}
 */
export async function sendData(path, query, data, { signal, onprogress } = {}) {
  signal?.throwIfAborted();
  const token = localStorage.getItem(SESSION_KEY);
  const request = new XMLHttpRequest();
  request.open("POST", urlOf(path, query));
  request.responseType = "json";
  request.setRequestHeader("Content-Type", "application/octet-stream");
  if (token) request.setRequestHeader(SESSION_HEADER, `Bearer ${token}`);
  request.upload.onprogress = (event) => onprogress?.(event.loaded);
  signal?.addEventListener("abort", () => request.abort());

  await new Promise((resolve) => {
    request.onloadend = resolve;
    request.send(data);
  });
  return conclude(request.status, request.response, token);
}

/** @template {Read} P @param {P} path @param {Query<P>} [query] @param {AbortSignal} [signal] @returns {Promise<Answer<P>>} */
export const get = (path, query, signal) => call(path, { query, signal });

/** @param {Session} session */
function begin(session) {
  account.session = session;
  delete account.ended;
  dispatchEvent(new Event("session"));
}

/** Continues with the session that the browser has, or without one on a cluster that has no keys. */
export const resume = async () => begin(await get("session"));

/** Follows changes of the key's rights. @param {unknown} _ @param {AbortSignal} signal aborted when the session changes */
export async function renew(_, signal) {
  const session = await get("session", undefined, signal);
  if (!signal.aborted) account.session = session;
}

/** @param {Body<"session/login">} body */
export async function logIn(body) {
  /** @type {Reply<"session/login">} */
  const { session, ...who } = await call("session/login", { body });
  localStorage.setItem(SESSION_KEY, session);
  begin(who);
}

export const canLogOut = () => localStorage.getItem(SESSION_KEY) !== null;

export async function logOut() {
  const done = call("session/logout", { body: {} });
  end("You are logged out.");
  dispatchEvent(new Event("logout"));
  logouts.postMessage(null);
  await done.catch(() => {});
}

logouts.onmessage = () => dispatchEvent(new Event("logout"));

// Tabs share the session: one that shows another key's view starts over. A reload would lose its uploads.
addEventListener("storage", ({ key }) => {
  if (key !== SESSION_KEY) return;
  delete account.session;
  delete account.ended;
  dispatchEvent(new Event("session"));
});
