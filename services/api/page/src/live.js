// Polling. A view says what it needs while it is drawn, and is drawn again when that changes. What no view needs is dropped.

/** @import { Answer, Query, Read } from "./api.js" */
import { Failure, get } from "./api.js";

/**
 * @template T
 * @typedef {object} Live
 * @property {T | undefined} data the last answer
 * @property {Failure | undefined} error why the last request has failed
 * @property {number} age of the answer, in milliseconds
 * @property {boolean} old the answer must not pass for the present
 * @property {boolean} hangs the request that runs is overdue
 */
/**
 * @typedef {object} Source
 * @property {(before: any, signal: AbortSignal) => Promise<unknown>} load
 * @property {number} every milliseconds between requests
 * @property {string} variant
 * @property {number} at when `data` came
 * @property {number} due
 * @property {unknown} [data]
 * @property {Failure | undefined} [error]
 * @property {{since: number, control: AbortController} | undefined} [request] the one whose answer counts
 */

const TICK_MS = 250;
const RETRY_MS = 2000;
/** How late an answer may be until the page says so. */
const LATE_MS = 4000;

/** @type {Map<string, Source>} */
const sources = new Map();
/** @type {Set<string>} */
const needed = new Set();
let draw = () => {};
let isDue = false;
let drawn = 0;

/** Gives its request up, which holds one of the browser's few connections. @param {Source} source */
function reset(source) {
  source.request?.control.abort();
  source.request = undefined;
  source.due = 0;
}

/** For input whose handlers the next event must find up to date: on a busy machine, several clicks fall into one frame. */
export function drawNow() {
  drawn = Date.now();
  needed.clear();
  draw();
  for (const [id, source] of sources) if (!needed.has(id) && sources.delete(id)) reset(source);
  poll();
}

export function redraw() {
  if (isDue) return;
  isDue = true;
  requestAnimationFrame(() => {
    isDue = false;
    drawNow();
  });
}

/** @param {Source} source */
async function load(source) {
  const request = { since: Date.now(), control: new AbortController() };
  source.request = request;
  const answer = await source.load(source.data, request.control.signal).catch(Failure.of);
  if (source.request !== request) return;
  source.request = undefined;
  source.due = Math.max(request.since + source.every, Date.now() + TICK_MS);
  if (answer instanceof Failure) {
    source.due = Math.min(source.due, Date.now() + Math.max(RETRY_MS, source.every / 5));
    // 429: the service is busy with others.
    if (answer.status !== 429) source.error = answer;
  } else {
    Object.assign(source, { data: answer, error: undefined, at: Date.now() });
  }
  redraw();
}

function poll() {
  if (document.hidden) return;
  for (const source of sources.values()) if (!source.request && source.due <= Date.now()) void load(source);
  if (Date.now() - drawn >= 1000) redraw();
}

/** @param {() => void} view */
export function start(view) {
  draw = view;
  setInterval(poll, TICK_MS);
  document.addEventListener("visibilitychange", poll);
  redraw();
}

/** Reads everything again, as after a change. */
export function refresh() {
  sources.forEach(reset);
  redraw();
}

/** Drops all that was read, as for another key. */
export function forget() {
  sources.forEach(reset);
  sources.clear();
  redraw();
}

/**
 * @template T
 * @param {string} id
 * @param {number} every
 * @param {(before: T | undefined, signal: AbortSignal) => Promise<T>} load
 * @param {string} variant when it changes, the old answer stays on the screen until the new one is there
 * @returns {Live<T>}
 */
export function watch(id, every, load, variant = "") {
  /** @type {Source} */
  const source = sources.get(id) ?? { load, every, variant, at: 0, due: 0 };
  if (source.variant !== variant) reset(source);
  sources.set(id, Object.assign(source, { load, every, variant }));
  needed.add(id);
  const { data, error, request } = source;
  const age = Date.now() - source.at;
  const old = data !== undefined && (error !== undefined || age > every + LATE_MS);
  const hangs = request !== undefined && Date.now() - request.since > LATE_MS;
  return { data: /** @type {T | undefined} */ (data), error, age, old, hangs };
}

/** @template {Read} P @param {P} path @param {Query<P>} [query] @returns {Live<Answer<P>>} */
export function live(path, query, every = 2000) {
  const { search, sort, after, pool, keys, ...what } = /** @type {Record<string, unknown>} */ (query ?? {});
  return watch(
    path + JSON.stringify(what),
    every,
    (_, signal) => get(path, query, signal),
    JSON.stringify([search, sort, after, pool, keys]),
  );
}

/** For what has the nodes go through their objects. */
export const RARELY_MS = 300_000;

/** For what only the leader of a file system or a store knows. */
export const LEADER_MS = 5000;
/** The most items that the service puts into one answer. */
export const LIST_MAX = 1000;

/** The last answer, unless its subject has gone since. @template T @param {Live<T>} source */
export const existing = ({ data, error }) => (error?.kind === "not_found" ? undefined : data);

export const status = () => live("status", undefined, 1000);
