// The pieces that views are made of.

/** @import { Change } from "./api.js" */
/** @import { Child, Children } from "./dom.js" */
/** @import { Live } from "./live.js" */
/** @import { Params } from "./route.js" */
import { account } from "./api.js";
import { find, h } from "./dom.js";
import { bytes, count, duration, moment, NONE, percent, share } from "./format.js";
import { live } from "./live.js";
import { isOffered, isTenant, kindOf, shortName } from "./rights.js";
import { href } from "./route.js";

/** @typedef {"ok" | "warning" | "error" | "idle"} Tone */

const TOAST_MS = 8000;
const RING = "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18";
const ICONS = {
  ok: `${RING}M8 12.5l2.7 2.7L16 9.5`,
  warning: "M12 4 2.5 20h19zM12 10v4.5M12 17.3v.1",
  error: "M8.3 3h7.4L21 8.3v7.4L15.7 21H8.3L3 15.7V8.3zM9 9l6 6M15 9l-6 6",
  idle: `${RING}M8 12h8`,
  overview: "M3 13h4l3-8 4 14 3-6h4",
  hardware: "M4 4h16v7H4zM4 13h16v7H4zM7.5 7.5h.1M7.5 16.5h.1",
  tasks: `${RING}M12 7v5l3.5 2`,
  log: "M6 3h12v18H6zM9.5 8h5M9.5 12h5M9.5 16h3",
  pools: "M12 4l9 4.5-9 4.5-9-4.5zM3 12.5l9 4.5 9-4.5M3 16.5l9 4.5 9-4.5",
  images: "M5 6.5a7 3 0 0 0 14 0 7 3 0 0 0-14 0v11a7 3 0 0 0 14 0v-11",
  trash: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13",
  "file-systems": "M3 5h6.5l2 3H21v11H3z",
  buckets: "M4 7a8 3 0 0 0 16 0A8 3 0 0 0 4 7l2.5 11.5a5.5 2.3 0 0 0 11 0L20 7",
  keys: "M8 11a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M11.2 12.3 20 3.5M16.5 7l3 3",
  snapshot: "M3 8h4l2-3h6l2 3h4v11H3zM12 10a3 3 0 1 0 0 6 3 3 0 0 0 0-6",
  lock: "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3",
  theme: `${RING}v18M12 8l5-2M12 13l8-3.5M12 18l8.5-4`,
  leave: "M10 4H5v16h5M10 12h11M17 8l4 4-4 4",
  menu: "M4 6h16M4 12h16M4 18h16",
  search: "M10.5 4a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13M15.5 15.5l5 5",
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  file: "M6 3h8l4 4v14H6zM14 3v4h4",
  public: `${RING}c-5 5-5 13 0 18 5-5 5-13 0-18M3 12h18`,
  stores: "M7 19a4.5 4.5 0 0 1-.6-9 6 6 0 0 1 11.6.5 4.3 4.3 0 0 1-.5 8.5z",
  usage: `${RING}v9l6.4 6.4`,
  plus: "M12 5v14M5 12h14",
};
/** @typedef {keyof typeof ICONS} Icon */

/** @param {Icon} name */
export const icon = (name) => h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": true }, h("path", { d: ICONS[name] }));

/** A state, as a sign and a word. @param {Tone} tone @param {Child} text */
export const badge = (tone, text) => h(`span.badge.${tone}`, {}, icon(tone), h("span", {}, text));

/** @param {Child} text */
export const muted = (text) => h("span.muted", {}, text);

/** A cell without a value. */
export const none = () => h("span.none.muted", {}, NONE);

/** @param {Child} text */
export const tag = (text) => h("span.tag", {}, text);

/** @param {Record<string, string>} all */
export const labels = (all) => Object.entries(all).map(([key, value]) => tag(`${key}=${value}`));

/** A sentence of the cluster, with what is in backticks as code. @param {string} text */
export const prose = (text) =>
  text.split(/(?<=^|[\s(])`([^`]+)`(?=$|[\s.,;:)])/).map((part, at) => (at % 2 === 1 ? h("code", {}, part) : part));

/** @param {string[]} all */
export function sentences(all) {
  const item = (/** @type {string} */ text) =>
    h("li", { class: /^(WARNING|LOST)/.test(text) ? "grave" : text.startsWith(" ") && "detail" }, prose(text.trim()));
  return all.length > 0 && h("ul.sentences", {}, all.map(item));
}

/** @param {string} title @param {string[]} all */
export const section = (title, all) => all.length > 0 && h("div", { "data-key": title }, h("h3", {}, title), sentences(all));

/** @param {Tone} tone @param {Children} content */
export const notice = (tone, ...content) => h(`div.notice.${tone}`, {}, icon(tone), h("div", {}, content));

/** @param {string} title @param {Child} [hint] */
export const empty = (title, hint) => h("div.empty", {}, h("strong", {}, title), h("p", {}, hint));

/** @param {number | null | undefined} ms */
export const ago = (ms) => (ms ? h("time", { title: moment(ms) }, `${duration(Date.now() - ms)} ago`) : NONE);

/** @param {string} view @param {Params} params @param {Child} text */
export const link = (view, params, text) => h("a", { href: href(view, params) }, text);

/** The view for each kind of image. */
export const IMAGE_VIEWS = { "": "image", "fs/": "file-system", "s3/": "store" };

/** @param {string} name */
export const imageLink = (name, text = name) => link(IMAGE_VIEWS[kindOf(name)], { name: shortName(name) }, text);

/** @typedef {[name: string, value: Child, button?: Child]} Fact */

/** @param {Fact[]} all */
export function facts(all) {
  const row = (/** @type {Fact} */ [name, value, button]) =>
    h("div", { "data-key": name }, h("dt", {}, name), h("dd", {}, h("div", {}, value), button));
  return h("dl.facts", {}, all.filter(([, value]) => value != null && value !== false).map(row));
}

/** @param {number} value in per cent @param {string} label @param {Tone} tone */
export function meter(value, label, tone = "idle") {
  const props = { role: "meter", "aria-label": label, "aria-valuenow": Math.floor(value) };
  return h(`svg.meter.${tone}`, props, h("rect", { width: `${value.toFixed(1)}%`, height: "100%", rx: 3 }));
}

/** How bad it is to be this full, by the cluster's thresholds. @param {number} value @returns {Tone} */
export function fullness(value) {
  const limits = isTenant() ? undefined : live("settings", undefined, 30_000).data;
  if (value >= (limits?.full_percent ?? 95)) return "error";
  return value >= (limits?.nearfull_percent ?? 85) ? "warning" : "idle";
}

/** @param {number | null | undefined} used @param {number | null | undefined} size */
export function usage(used, size) {
  if (!size) return bytes(used);
  if (used == null) return muted(`unknown, of ${bytes(size)}`);
  const value = share(used, size);
  const figures = h(
    "span",
    {},
    h("span", {}, bytes(used), muted(` of ${bytes(size)}`)),
    " ",
    h("b", {}, percent((100 * used) / size)),
  );
  return h("div.usage", {}, figures, meter(value, "Used", fullness(value)));
}

/** @param {number} done @param {number} all @param {string} words */
export function progress(done, all, words = "") {
  const value = share(done, all);
  return h("div.usage", {}, h("span", {}, muted(words), " ", h("b", {}, percent(value))), meter(value, "Progress"));
}

/** @param {number | null | undefined} used @param {number | null | undefined} quota */
export const countOf = (used, quota) => [count(used), Boolean(quota) && muted(` of ${count(quota)}`)];

/** Points at the command for a list that is shown only in part. @param {{items: unknown[], total: number}} page @param {string} line */
export const truncated = ({ items, total }, line) =>
  total > items.length && h("p.muted", {}, h("code", {}, line), ` lists all ${count(total)}.`);

/** What a source has answered, or why it has not. Old figures are grey, and tell their age.
 * @template T @param {Live<T>} source @param {(data: T) => Child} show
 */
export function loaded({ data, error, age, old, hangs }, show) {
  const isLost = error?.isLoss;
  if (error && (data === undefined || error.kind === "not_found")) {
    return h("div.empty", {}, h("p", {}, isLost ? "No figures yet." : prose(error.message)));
  }
  if (data === undefined) return h("div.empty.loading", { "aria-busy": true }, hangs ? "No answer yet." : "Loading…");
  return [
    old && h("p.age", {}, icon("tasks"), `As of ${duration(age)} ago`, error && !isLost && [": ", prose(error.message)]),
    h("div.figures", { class: old && "old", "data-key": "figures" }, show(data)),
  ];
}

/** @param {string} title @param {Child} aside @param {Children} content */
export function card(title, aside, ...content) {
  return h("section.card", { "data-key": title, "aria-label": title }, h("header", {}, h("h2", {}, title), aside), content);
}

/** @param {string} title @param {Child} about @param {Children} actions */
export function heading(title, about, ...actions) {
  return h(
    "header.heading",
    {},
    h("div", {}, h("h1", { tabindex: -1 }, title), h("p", {}, about)),
    h("div.actions", {}, actions),
  );
}

/** A view whose subject is being loaded, or does not exist. @param {string} title @param {Live<unknown>} source @param {Child} [hint] */
export const absent = (title, source, words = "", hint = null) => [
  heading(title, null),
  h(
    "section.card",
    {},
    loaded(source, () => empty(words, hint)),
  ),
];

/**
 * A button that leads to a change, unless the key is not offered that operation.
 * @param {Change} path @param {string} label @param {() => void} onclick
 * @param {{of?: string, look?: "primary" | "quiet" | undefined}} how `of` tells the buttons of a list apart, for screen readers
 */
export function action(path, label, onclick, { of, look } = {}) {
  if (!isOffered(path)) return null;

  const why = account.session?.why_not;
  const props = { type: "button", onclick, class: !(why && look === "primary") && look, title: why, "data-key": label };
  const sign = why ? icon("lock") : look === "primary" && icon("plus");
  return h("button", { ...props, "aria-label": of && `${label} ${of}` }, sign, label);
}

/** An action in a row. @param {Change} path @param {string} label @param {string} of @param {() => void} onclick */
export const rowAction = (path, label, of, onclick) => action(path, label, onclick, { of, look: "quiet" });

/** @param {Child} content */
export function toast(content) {
  const element = h("div.toast", {}, content);
  find("#toasts")?.replaceChildren(element);
  setTimeout(() => element.remove(), TOAST_MS);
}

/** A line for a shell, to be copied. @param {string} line */
export function command(line, label = "Copy the command") {
  const onclick = async (/** @type {{currentTarget: HTMLElement}} */ { currentTarget: button }) => {
    if (button.previousSibling) getSelection()?.selectAllChildren(button.previousSibling);
    // Without TLS a browser may keep its clipboard closed: the line is selected then.
    await navigator.clipboard?.writeText(line).catch(() => {});
  };
  const copy = h("button.quiet", { type: "button", onclick, "aria-label": label, title: "Copy" }, icon("copy"));
  return h("div.command", {}, h("code", {}, line), copy);
}

/** Text to be pasted, below its title. @param {string} title @param {string} text */
export const snippet = (title, text) =>
  h("figure.snippet", { "aria-label": title }, h("figcaption", {}, title), command(text, `Copy: ${title}`));
