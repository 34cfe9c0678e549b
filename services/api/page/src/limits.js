// Quotas and I/O limits, which keys, pools and images have in common.

/** @import { components } from "openapi" */
/** @import { Answer, Body, Query } from "./api.js" */
/** @import { Request } from "./dialog.js" */
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { countLimit, orNone, orZero, sizeLimit } from "./fields.js";
import { bandwidth, bytes, count, share } from "./format.js";
import { live } from "./live.js";
import { badge, fullness, meter, muted, notice, rowAction } from "./parts.js";

/** @typedef {Partial<components["schemas"]["Limits"]> | undefined} Limits */
/** @typedef {Answer<"usage/tenants">["keys"][number]} Account */

const USAGE_MS = 3000;
/** What a quota can bound: its name in answers, its title, and how its figures are written. */
export const RESOURCES = /** @type {const} */ ([
  ["bytes", "Space", bytes],
  ["images", "Images of all kinds", count],
  ["snapshots", "Snapshots", count],
  ["volumes", "File systems and stores", count],
  ["metadata_bytes", "Metadata", bytes],
]);

/** All pools, and the keys that a query selects. @param {Query<"usage/tenants">} [query] */
export const accounts = (query) => live("usage/tenants", query, USAGE_MS);

/** @param {"keys" | "pools"} kind @param {string} name @param {string[]} shown the names of all keys in the view */
export function accountOf(kind, name, shown = [name]) {
  const source = accounts(kind === "pools" ? { largest: 0 } : { keys: shown.join(",") });
  return source.data?.[kind].find((each) => each.name === name);
}

/** @param {Account | undefined} own */
export const quotaBadge = (own) => Boolean(own?.reached.length) && badge("error", "quota reached");

/** @param {Limits} limits */
export function describeLimits(limits) {
  const { iops, bytes_per_second: rate } = limits ?? {};
  return [iops && `${count(iops)}\u00a0IOPS`, rate && bandwidth(rate)].filter(Boolean).join(", ");
}

/** Each resource against its quota. @param {Account} own */
export function gauges({ used, quota, reached, limits }) {
  const tiles = RESOURCES.map(([name, title, format]) => {
    const limit = quota[name];
    const value = share(used[name], limit ?? 0);
    return h(
      "div.gauge",
      {},
      h("small", {}, title),
      h("span", {}, h("b", {}, format(used[name])), Boolean(limit) && muted(` of\u00a0${format(limit)}`)),
      Boolean(limit) && meter(value, title, reached.includes(name) ? "error" : fullness(value)),
    );
  });

  const exhausted = RESOURCES.filter(([name]) => reached.includes(name)).map(([, title]) => title.toLowerCase());
  return h(
    "div.stack",
    {},
    exhausted.length > 0 &&
      notice("error", h("b", {}, `The quota is reached for ${exhausted.join(", ")}. `), "Reading and deleting still work."),
    h("div.gauges", {}, tiles),
    describeLimits(limits) && h("p.muted", {}, `Each new disk is limited to ${describeLimits(limits)}.`),
  );
}

/** @param {Limits} limits */
const limitFields = (limits) => ({
  iops: countLimit("Operations per second", limits?.iops),
  bandwidth: { ...sizeLimit("Bytes per second", limits?.bytes_per_second), hint: "Like 200M." },
  burst: {
    ...countLimit("Burst, in seconds", limits?.burst_s),
    ifEmpty: "Default",
    hint: "How much may be saved up in a pause.",
  },
});

/**
 * @param {string} subject @param {Limits} limits @param {string} about
 * @param {(fields: Omit<Body<"image/set">, "name">) => Request} request
 */
export const setLimits = (subject, limits, about, request) =>
  ask({
    title: `I/O limits of ${subject}`,
    verb: "Set limits",
    about,
    edits: true,
    fields: limitFields(limits),
    request: (_, edited) =>
      request({
        iops: orZero(edited.iops),
        bandwidth: edited.bandwidth === "" ? 0 : edited.bandwidth,
        burst: orZero(edited.burst),
      }),
  });

/** @typedef {Pick<Body<"pool/set">, "quota" | "max_images" | "max_snapshots" | "max_volumes" | "max_metadata">} QuotaFields */

/** @param {string} subject @param {Account} own @param {(fields: QuotaFields) => Request} request */
const setQuota = (subject, { quota, used }, request) =>
  ask({
    title: `Quota of ${subject}`,
    verb: "Set quota",
    about: `It uses ${bytes(used.bytes)}. Lowering a quota deletes nothing.`,
    edits: true,
    fields: {
      quota: sizeLimit("Space", quota.bytes),
      max_metadata: {
        ...sizeLimit("Metadata", quota.metadata_bytes),
        ifEmpty: "The default",
        hint: "Names, labels and exports.",
      },
      max_images: countLimit("Images of all kinds", quota.images),
      max_snapshots: countLimit("Snapshots", quota.snapshots),
      max_volumes: { ...countLimit("File systems and stores", quota.volumes), ifEmpty: "The default" },
    },
    request: (_, edited) => request(orNone(edited)),
  });

/** The buttons for the quota and the limits of a key or a pool. @param {"key" | "pool"} kind @param {Account} own */
export function accountActions(kind, own) {
  const { name } = own;
  const subject = `${kind} ${name}`;
  const path = kind === "key" ? "key/edit" : "pool/set";
  const request = (/** @type {QuotaFields | Omit<Body<"image/set">, "name">} */ fields) =>
    kind === "key" ? operation("key/edit", { name, ...fields }) : operation("pool/set", { pool: name, ...fields });

  const about = "Each new disk and clone gets these limits. Existing ones keep theirs.";
  return [
    rowAction(path, "Quota", `of ${subject}`, () => setQuota(subject, own, request)),
    rowAction(path, "Limits", `of ${subject}`, () => setLimits(subject, own.limits, about, request)),
  ];
}
