// Calls of the API, and the session that they are made in. The types come from api/openapi.json.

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
/** @typedef {Answer<"session">} Session */

const SESSION_KEY = "drystone.session";
const ANSWER_LIMIT_MS = 30_000;

/** An error of the API, or one of the kind `offline` if no answer came. */
export class Failure extends Error {
  /** @param {{kind: string, message: string, hint?: string | null}} error @param {number} status */
  constructor({ kind, message, hint }, status = 0) {
    super(hint && !message.includes(hint) ? `${message}; ${hint}` : message);
    this.kind = kind;
    this.status = status;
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

/**
 * @param {string} path
 * @param {{query?: object | undefined, body?: unknown, once?: string, signal?: AbortSignal | undefined}} how `once` makes a change safe to repeat
 * @returns {Promise<any>}
 */
export async function call(path, { query = {}, body, once, signal } = {}) {
  const given = Object.entries(query).filter(([, value]) => value != null && value !== "");
  const token = localStorage.getItem(SESSION_KEY);
  const isLogin = path === "session/login";
  const headers = new Headers(body ? { "Content-Type": "application/json" } : {});
  if (token && !isLogin) headers.set("Authorization", `Bearer ${token}`);
  if (once) headers.set("Idempotency-Key", once);
  let response;
  let answer;
  try {
    response = await fetch(`api/v1/${path}${given.length > 0 ? "?" : ""}${new URLSearchParams(given)}`, {
      method: body ? "POST" : "GET",
      body: body ? JSON.stringify(body) : null,
      headers,
      signal: AbortSignal.any([AbortSignal.timeout(ANSWER_LIMIT_MS), ...(signal ? [signal] : [])]),
    });
    answer = await response.json();
  } catch {
    throw new Failure({ kind: "offline", message: "The service does not answer." });
  }
  if (response.ok) return answer;
  // Another tab may have logged in meanwhile.
  if (response.status === 401 && !isLogin && token === localStorage.getItem(SESSION_KEY)) {
    end(account.ended ?? (token || account.session ? "Your session has ended." : ""));
  }
  throw new Failure(answer?.error ?? { kind: "offline", message: response.statusText }, response.status);
}

/** @template {Read} P @param {P} path @param {Query<P>} [query] @param {AbortSignal} [signal] @returns {Promise<Answer<P>>} */
export const get = (path, query, signal) => call(path, { query, signal });

/** @param {Session} session */
function begin(session) {
  account.session = session;
  delete account.ended;
  dispatchEvent(new Event("session"));
}

/** Goes on with the session that the browser has, or without one on a cluster that has no keys. */
export const resume = async () => begin(await get("session"));

/** @param {Body<"session/login">} body */
export async function logIn(body) {
  /** @type {Json<paths["/api/v1/session/login"]["post"]["responses"][200]>} */
  const { session, ...who } = await call("session/login", { body });
  localStorage.setItem(SESSION_KEY, session);
  begin(who);
}

export const canLogOut = () => localStorage.getItem(SESSION_KEY) !== null;

export async function logOut() {
  const done = call("session/logout", { body: {} });
  end("You are logged out.");
  await done.catch(() => {});
}

// Tabs share the session: one that shows another key's view begins again.
addEventListener("storage", ({ key }) => key === SESSION_KEY && location.reload());
