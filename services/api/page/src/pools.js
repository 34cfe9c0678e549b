// Pools: their list, their changes, and the choice of one for something new.

/** @import { Answer, Change, Item } from "./api.js" */
/** @import { Kind } from "./rights.js" */
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { asOptions } from "./fields.js";
import { bytes, count, counted, NONE, share } from "./format.js";
import { accountActions, accountOf, describeLimits, quotaBadge } from "./limits.js";
import { LIST_MAX, live, status } from "./live.js";
import { action, badge, fullness, heading, link, muted, none, rowAction, usage } from "./parts.js";
import { isTenant, ownPatterns, ownsPool } from "./rights.js";
import { listing } from "./table.js";

const POOLS_MS = 10_000;

export const poolNames = () => live("pools", { limit: LIST_MAX, sort: "id" }, POOLS_MS).data?.items.map(({ name }) => name);

/** The pools in which the key can create something of this kind. @param {Kind} kind */
export const poolsFor = (kind) => (ownPatterns(kind).length > 0 && poolNames()?.filter(ownsPool)) || [];

/** @param {Change} path @param {string} label @param {Kind} kind @param {(pools: string[]) => void} create */
export function createAction(path, label, kind, create) {
  const pools = poolsFor(kind);
  return pools.length > 0 && action(path, label, () => create(pools), { look: "primary" });
}

/** The hint of an empty list while there is no pool. */
export function poolFirst() {
  if (poolNames()?.length !== 0) return false;
  return isTenant()
    ? "Your key has no pool. Ask an administrator for one."
    : ["There is no pool yet. ", link("pools", {}, "Create one first")];
}

const createPool = () =>
  ask({
    title: "Create a pool",
    verb: "Create pool",
    fields: {
      name: { label: "Name" },
      scheme: {
        label: "Protection",
        value: "3",
        options: [
          ["3", "3 copies"],
          ["2", "2 copies"],
          ["1", "1 copy: no protection"],
          ...["2+1", "4+2", "6+2", "8+3"].map((code) => /** @type {[string, string]} */ ([code, `Erasure code ${code}`])),
        ],
      },
      domain: {
        label: "Failure domain",
        flag: "failure-domain",
        hint: "What two copies or shards may not share.",
        options: asOptions(["host", "disk", "rack", "room", "site"]),
      },
    },
    request: ({ name, scheme, domain }) =>
      operation("pool/create", {
        name,
        ...(scheme.includes("+") ? { ec: scheme } : { copies: Number(scheme) }),
        ...(domain !== "host" && { failure_domain: /** @type {"disk" | "rack" | "room" | "site"} */ (domain) }),
      }),
  });

/** @param {string} name */
const removePool = (name) =>
  ask({ title: `Remove ${name}`, verb: "Remove pool", request: () => operation("pool/rm", { name }), destroys: () => name });

/** @param {string} name */
const quotaOf = (name) => accountOf("pools", name)?.quota.bytes ?? Infinity;

/** The worst that can be said of a pool. @param {Answer<"status">["pools"][number]} pool */
export function poolState(pool) {
  const stopped = pool.pgs - pool.active - pool.changing;
  if (pool.unfound > 0) return badge("error", "lost blocks");
  if (stopped > 0) return badge("error", `${counted(stopped, "PG")} stopped`);
  if (pool.used_bytes > quotaOf(pool.name)) return badge("error", "over its quota");
  if (pool.used_bytes > 0 && pool.available_bytes === 0) return badge("error", "full");
  if (pool.inconsistent > 0) return badge("error", "inconsistent");
  if (pool.too_full > 0) return badge("warning", "too full to recover");
  if (pool.degraded > 0) return badge("warning", "lacks copies");
  if (fullness(share(pool.used_bytes, pool.capacity_bytes)) !== "idle") return badge("warning", "nearly full");
  if (pool.safe_bytes != null && pool.used_bytes > pool.safe_bytes) return badge("warning", "beyond safe level");
  return pool.clean < pool.pgs ? badge("idle", "moving") : badge("ok", "clean");
}

/** @param {number} id */
const statusOf = (id) => status().data?.pools.find((each) => each.id === id);

/** @param {Item<"pools">} pool */
function stateCell({ id, name, removing }) {
  if (removing) return badge("idle", "being removed");
  const own = statusOf(id);
  return [own ? poolState(own) : NONE, h("div", {}, quotaBadge(accountOf("pools", name)))];
}

/** @param {Item<"pools">} pool */
const protection = ({ code, copies, domain, classes }) => [
  code ? `erasure code ${code.data}+${code.parity}` : `${copies} ${copies === 1 ? "copy" : "copies"}`,
  h("small", {}, `across ${domain}s`, classes.length > 0 && `, on ${classes.join(", ")}`),
];

/** @param {Item<"pools">} pool */
function quotaCell({ name }) {
  const own = accountOf("pools", name);
  return [own?.quota.bytes ? bytes(own.quota.bytes) : none(), h("small", {}, describeLimits(own?.limits))];
}

/** @param {Item<"pools">} pool */
function safeLevelCell({ id, name, used_bytes: used }) {
  const safeBytes = statusOf(id)?.safe_bytes;
  if (safeBytes == null) return none();

  const title = `Up to ${bytes(safeBytes)} of data, the loss of a disk or host can be healed.`;
  const isOutOfReach = safeBytes >= Math.max(quotaOf(name), used ?? 0);
  return h("span", { title }, isOutOfReach ? muted("beyond its quota") : bytes(safeBytes));
}

/** @param {Item<"pools">} pool */
function poolActions({ name }) {
  const own = accountOf("pools", name);
  return [own && accountActions("pool", own), rowAction("pool/rm", "Remove", `pool ${name}`, () => removePool(name))];
}

export function poolList() {
  // A tenant cannot see the state and the space of pools.
  const omit = isTenant();
  return [
    heading(
      "Pools",
      "A pool says how its images are protected, and on which disks.",
      action("pool/create", "Create pool", createPool, { look: "primary" }),
    ),
    listing("pools", {
      nouns: "pools",
      hint: "Images, file systems and buckets live in pools.",
      key: ({ id }) => id,
      columns: [
        { title: "Name", sort: "name", look: "name", cell: ({ name }) => link("images", { pool: name }, name) },
        { title: "State", omit, cell: stateCell },
        { title: "Protection", look: omit ? "" : "minor", cell: protection },
        { title: "PGs", omit, look: "number minor", cell: (pool) => count(pool.pg_count) },
        { title: "Provisioned", omit, look: "number minor", cell: (pool) => bytes(pool.provisioned_bytes) },
        { title: "Quota", omit, look: "number minor", cell: quotaCell },
        { title: "Safe up to", omit, look: "number minor", cell: safeLevelCell },
        { title: "Used", omit, sort: "used_bytes", look: "wide", cell: (pool) => usage(pool.used_bytes, pool.capacity_bytes) },
        { title: "", omit, cell: poolActions },
      ],
    }),
  ];
}
