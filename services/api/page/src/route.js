// Where the reader is: `#/images?search=vm`. All that a view was asked for is in the address, so that Back and bookmarks work.

/** @typedef {Record<string, string | number | null | undefined>} Params */

export function route() {
  const [, view = "", query = ""] = /^#\/([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return { view, params: new URLSearchParams(query) };
}

/** @param {string} name */
export const param = (name) => route().params.get(name) ?? "";

/** @param {string} view @param {Params} params */
export function href(view, params = {}) {
  const query = String(new URLSearchParams(Object.entries(params).flatMap(([key, value]) => (value ? [[key, `${value}`]] : []))));
  return `#/${view}${query && "?"}${query}`;
}

/** Changes parameters of this view, without a step in the history. @param {Params} params */
export function choose(params) {
  location.replace(href(route().view, { ...Object.fromEntries(route().params), ...params }));
}

/** @param {string} view @param {Params} [params] */
export const go = (view, params) => location.assign(href(view, params));
