// The one table, and listings in it that the service searches, sorts and cuts into pages.

/** @import { Item, Query, Read } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Live } from "./live.js" */
import { h } from "./dom.js";
import { count } from "./format.js";
import { live } from "./live.js";
import { empty, icon, loaded } from "./parts.js";
import { choose, param, route } from "./route.js";

/**
 * @template T
 * @typedef {object} Column
 * @property {string} title none for a column of buttons
 * @property {(row: T, rows: T[]) => Child} cell
 * @property {string} [look] `number`, `wide`, `name`, `roomy`, and `minor` for what a screen of middle width does without
 * @property {boolean} [omit]
 * @property {keyof T & string} [sort] the field that the service sorts by
 */

export const PAGE_ROWS = 50;
const TYPING_MS = 150;
let typing = 0;

/** @template T @param {Column<T>} column @param {string} order like `name` or `-name` */
function head({ title, look = "", sort }, order) {
  if (!sort) return h("th", { scope: "col", class: look }, title || h("span.unseen", {}, "Actions"));
  const way = order === sort ? "ascending" : order === `-${sort}` && "descending";
  const isDown = way ? way === "ascending" : /number|wide/.test(look) || sort.endsWith("_ms");
  const onclick = () => choose({ sort: isDown ? `-${sort}` : sort, after: null });
  return h("th", { scope: "col", class: look, "aria-sort": way }, h("button", { type: "button", onclick }, title));
}

/** @template T @param {string} label @param {T[]} rows @param {(row: T) => string | number} key @param {Column<T>[]} all */
export function table(label, rows, key, all, order = "") {
  const columns = all.filter(({ omit }) => !omit);
  const cells = (/** @type {T} */ row) =>
    columns.map(({ title, cell, look }) => h("td", { class: title ? look : "buttons", "data-title": title }, cell(row, rows)));
  return h(
    "table",
    { "aria-label": label },
    h(
      "thead",
      {},
      h(
        "tr",
        {},
        columns.map((column) => head(column, order)),
      ),
    ),
    h(
      "tbody",
      {},
      rows.map((row) => h("tr", { "data-key": key(row) }, cells(row))),
    ),
  );
}

/** @param {string} nouns */
export function search(nouns) {
  const oninput = (/** @type {{target: HTMLInputElement}} */ { target: { value } }) => {
    const { view } = route();
    clearTimeout(typing);
    typing = setTimeout(() => route().view === view && choose({ search: value, after: null }), TYPING_MS);
  };
  const words = `Search ${nouns}`;
  const props = { type: "search", value: param("search"), placeholder: words, "aria-label": words, maxlength: 200, oninput };
  return h("label.search", {}, icon("search"), h("input", props), h("kbd", { "aria-hidden": true }, "/"));
}

/** A choice that is a parameter of the view. @param {string} label @param {string} name @param {[string, string][]} options */
export function filter(label, name, options, value = param(name)) {
  const oninput = (/** @type {{target: HTMLSelectElement}} */ { target }) => choose({ [name]: target.value, after: null });
  const option = (/** @type {[string, string]} */ [own, text]) => h("option", { value: own, selected: own === value }, text);
  return h("select", { "aria-label": label, value, oninput }, options.map(option));
}

/** The cursors that have led to this page of a list. */
export const cursors = () => param("after").split("\n").filter(Boolean);

/** Leaves a page that has lost all its rows for the one before it. @param {string[]} before */
export function turnBack(before) {
  choose({ after: before.slice(0, -1).join("\n") });
  return null;
}

/** @param {string[]} before @param {string | null | undefined} next @param {string} position */
export function pager(before, next, position) {
  const turn = (/** @type {string} */ label, /** @type {string[] | false} */ to) => {
    const onclick = () => to && choose({ after: to.join("\n") });
    return h("button", { type: "button", "aria-disabled": !to, onclick }, label);
  };
  return (
    (before.length > 0 || Boolean(next)) &&
    h(
      "footer.pager",
      {},
      h("span", {}, position),
      turn("Previous", before.length > 0 && before.slice(0, -1)),
      turn("Next", next ? [...before, next] : false),
    )
  );
}

/**
 * @template {Read} P
 * @param {P} path
 * @param {object} how
 * @param {string} how.nouns
 * @param {(row: Item<P>) => string | number} how.key
 * @param {Column<Item<P>>[]} how.columns
 * @param {Child} how.hint for an empty list
 * @param {string} [how.order] unless the reader chooses one
 * @param {Query<P>} [how.query]
 * @param {Child} [how.filters]
 */
export function listing(path, { nouns, key, columns, hint, order = "name", query, filters }) {
  const before = cursors();
  const first = before.length * PAGE_ROWS;
  const asked = { search: param("search"), sort: param("sort") || order, after: before.at(-1), limit: PAGE_ROWS };
  const source = /** @type {Live<{items: Item<P>[], total: number, next?: string | null}>} */ (
    live(path, /** @type {Query<P>} */ ({ ...query, ...asked }))
  );
  const nothing = asked.search ? empty("Nothing fits this search") : empty(`No ${nouns}`, hint);
  return h(
    "section.card.flush",
    { "data-key": path },
    h("div.tools", {}, search(nouns), filters, h("span.total", {}, source.data && `${count(source.data.total)} in all`)),
    loaded(source, (page) => {
      if (page.items.length === 0 && before.length > 0) return turnBack(before);
      return [
        page.items.length > 0 ? table(nouns, page.items, key, columns, asked.sort) : nothing,
        pager(before, page.next, `${count(first + 1)}–${count(first + page.items.length)} of ${count(page.total)}`),
      ];
    }),
  );
}
