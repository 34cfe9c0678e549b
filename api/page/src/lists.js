// The views that are one list: tasks, the audit trail, pools, file systems, buckets and keys.

/** @import { Answer, Item } from "./api.js" */
/** @import { Column } from "./table.js" */
import { createPool } from "./actions.js";
import { account } from "./api.js";
import { h } from "./dom.js";
import { bytes, count, counted, moment, NONE, percent, share } from "./format.js";
import { live, status } from "./live.js";
import {
  action,
  ago,
  badge,
  card,
  command,
  empty,
  heading,
  labels,
  loaded,
  meter,
  muted,
  none,
  prose,
  tag,
  usage,
} from "./parts.js";
import { href, param } from "./route.js";
import { filter, listing, table } from "./table.js";

/** @typedef {Answer<"status">["pools"][number]} PoolStatus */

/** @param {number} done @param {number} all @param {string} words */
function progress(done, all, words = "") {
  const value = share(done, all);
  return h("div.usage", {}, h("span", {}, muted(words), " ", h("b", {}, percent(value))), meter(value, "Progress"));
}

/** @param {Item<"tasks">} task */
function progressOf({ kind, progress: own }) {
  const pgs = kind === "recovery" && status().data?.pgs;
  if (pgs) return progress(pgs.clean, pgs.total, `${count(pgs.clean)} of ${count(pgs.total)} PGs`);
  return own && progress(own.done_bytes, own.total_bytes, `of ${bytes(own.total_bytes)}`);
}

/** @param {Item<"tasks">} task */
const taskKey = ({ kind, subject }) => `${kind} ${subject}`;

/** @type {Column<Item<"tasks">>[]} */
const TASK_COLUMNS = [
  { title: "Task", look: "name", cell: (task) => [tag(task.kind), " ", task.subject] },
  { title: "State", cell: (task) => [prose(task.state), progressOf(task)] },
];

/** @param {Item<"tasks">[]} items */
export const taskTable = (items) => table("Tasks", items, taskKey, TASK_COLUMNS);

/** @param {PoolStatus} pool */
function poolState({ pgs, active, changing, clean, degraded, unfound }) {
  if (unfound > 0) return badge("error", "lost blocks");
  if (active + changing < pgs) return badge("error", `${counted(pgs - active - changing, "PG")} stopped`);
  if (degraded > 0) return badge("warning", "lacks copies");
  return clean < pgs ? badge("idle", "moving") : badge("ok", "clean");
}

export function tasks() {
  const pools = (/** @type {Answer<"status">} */ now) =>
    now.pools.length === 0
      ? empty("No pools")
      : table("Recovery", now.pools, ({ id }) => id, [
          { title: "Pool", look: "name", cell: (pool) => h("b", {}, pool.name) },
          { title: "State", cell: poolState },
          { title: "Object copies to go", look: "number minor", cell: (pool) => count(pool.missing) },
          {
            title: "Clean PGs",
            look: "wide",
            cell: (pool) => progress(pool.clean, pool.pgs, `${count(pool.clean)} of ${count(pool.pgs)}`),
          },
        ]);
  return [
    heading("Tasks", "What runs in the background, and what waits."),
    listing("tasks", { nouns: "tasks", hint: "The cluster is at rest.", order: "kind", key: taskKey, columns: TASK_COLUMNS }),
    card("Recovery", null, loaded(status(), pools)),
  ];
}

export const log = () => [
  heading("Audit trail", "Who changed what, and when."),
  listing("log", {
    nouns: "entries",
    hint: null,
    order: "-revision",
    key: (entry) => `${entry.at_ms} ${entry.text}`,
    columns: [
      { title: "When", sort: "revision", look: "time", cell: (entry) => moment(entry.at_ms) },
      { title: "What", look: "name", cell: (entry) => entry.text },
      { title: "Key", sort: "key", cell: (entry) => entry.key },
      {
        title: "From",
        look: "minor",
        cell: (entry) => muted([entry.program, entry.host ?? entry.address].filter(Boolean).join(" on ")),
      },
    ],
  }),
];

export function pools() {
  const known = account.session?.role === "user" ? [] : (status().data?.pools ?? []);
  const statusOf = (/** @type {Item<"pools">} */ pool) => known.find(({ id }) => id === pool.id);
  const protection = (/** @type {Item<"pools">} */ { code, copies, domain, classes }) => [
    code ? `erasure code ${code.data}+${code.parity}` : `${copies} ${copies === 1 ? "copy" : "copies"}`,
    h("small", {}, `across ${domain}s`, classes.length > 0 && `, on ${classes.join(", ")}`),
  ];
  const state = (/** @type {Item<"pools">} */ pool) => {
    const own = statusOf(pool);
    return pool.removing ? badge("idle", "being removed") : own ? poolState(own) : NONE;
  };
  return [
    heading(
      "Pools",
      "A pool says how its images are protected, and on which disks.",
      action("Create pool", createPool, { look: "primary" }),
    ),
    listing("pools", {
      nouns: "pools",
      hint: "Images, file systems and buckets live in pools.",
      key: ({ id }) => id,
      columns: [
        { title: "Name", sort: "name", look: "name", cell: ({ name }) => h("a", { href: href("images", { pool: name }) }, name) },
        { title: "State", cell: state },
        { title: "Protection", look: "minor", cell: protection },
        { title: "PGs", look: "number minor", cell: (pool) => count(pool.pg_count) },

        { title: "Provisioned", look: "number minor", cell: (pool) => bytes(pool.provisioned_bytes) },
        { title: "Used", sort: "used_bytes", look: "wide", cell: (pool) => usage(pool.used_bytes, pool.capacity_bytes) },
      ],
    }),
  ];
}

/** @param {Item<"file-systems"> | Item<"stores">} volume */
function served({ state, leader, unserved_because: why }) {
  const tone = /** @type {const} */ ({ served: "ok", unserved: "warning", damaged: "error", stopped: "idle", importing: "idle" })[
    state
  ];
  return [badge(tone, state), h("small", {}, leader ? `led by ${leader}` : why && prose(why))];
}

/** @param {string} prefix @param {Item<"file-systems"> | Item<"stores">} volume */
const volumeLink = (prefix, { name }) => h("a", { href: href("image", { name: prefix + name }) }, name);

export const fileSystems = () => [
  heading("File systems", "Shared by NFS, or mounted directly."),
  listing("file-systems", {
    nouns: "file systems",
    hint: command("drystone fs create home"),
    key: ({ id }) => id,
    columns: [
      {
        title: "Name",
        sort: "name",
        look: "name",
        cell: (fs) => [volumeLink("fs/", fs), " ", h("span.minor", {}, labels(fs.labels))],
      },
      { title: "State", cell: served },
      { title: "Pool", look: "minor", cell: (fs) => fs.pool_name },
      {
        title: "Exported to",
        look: "minor",
        cell: ({ exports, directories }) => {
          const tags = [{ path: "", exports }, ...directories].flatMap(({ path, exports: own }) =>
            own.map(({ to, read_only: only }) => tag(`${to}${path && ` for ${path}`}${only ? ", read-only" : ""}`)),
          );
          return tags.length > 0 ? tags : none();
        },
      },
      { title: "Files", look: "number minor", cell: (fs) => count(fs.files) },
      { title: "Used", sort: "used_bytes", look: "wide", cell: (fs) => usage(fs.used_bytes, fs.quota_bytes) },
    ],
  }),
];

/** @param {Answer<"access-keys">} answer */
function accessKeys({ items, total }) {
  if (total === 0) return empty("No access keys", command("drystone s3 key create backup"));
  return [
    table("Access keys", items, (key) => key.access_key, [
      { title: "User", look: "name", cell: (key) => h("b", {}, key.user) },
      { title: "Access key", cell: (key) => h("code", {}, key.access_key) },
      { title: "Creates buckets", cell: (key) => (key.may_create_buckets ? "yes" : "no") },
      { title: "Created", look: "number minor", cell: (key) => ago(key.created_ms) },
    ]),
    total > items.length && h("p.muted", {}, prose(`\`drystone s3 key ls\` lists all ${count(total)}.`)),
  ];
}

export function buckets() {
  const source = live("stores", { limit: 1000 });
  const names = source.data?.items.map(({ name }) => name) ?? [];
  const store = param("store") || names[0];
  const stores = (/** @type {Answer<"stores">} */ { items }) =>
    items.length === 0
      ? empty("No stores", command("drystone s3 create main"))
      : table("Stores", items, ({ id }) => id, [
          { title: "Name", look: "name", cell: (store) => volumeLink("s3/", store) },
          { title: "State", cell: served },
          {
            title: "Endpoint",
            look: "minor",
            cell: (store) => [store.endpoint ?? NONE, h("small", {}, prose(store.unanswered_because ?? ""))],
          },
          { title: "Objects", look: "number minor", cell: (store) => count(store.objects) },
          { title: "Used", look: "wide", cell: (store) => usage(store.used_bytes, store.quota_bytes) },
        ]);
  return [
    heading("Buckets", "For S3's clients. A store holds buckets and their access keys."),
    card("Stores", null, loaded(source, stores)),
    store &&
      listing("buckets", {
        nouns: "buckets",
        hint: "Any S3 client can create one.",
        query: { store },
        filters:
          names.length > 1 &&
          filter(
            "Store",
            "store",
            names.map((name) => [name, name]),
            store,
          ),
        key: ({ name }) => name,
        columns: [
          {
            title: "Bucket",
            sort: "name",
            look: "name",
            cell: (bucket) => [
              h("b", {}, bucket.name),
              " ",
              bucket.versioning === "enabled" && tag("versioned"),
              bucket.object_lock && tag("object lock"),
            ],
          },
          { title: "Owner", sort: "owner", cell: (bucket) => bucket.owner },
          { title: "Created", sort: "created_ms", look: "minor", cell: (bucket) => ago(bucket.created_ms) },
          { title: "Objects", sort: "objects", look: "number minor", cell: (bucket) => count(bucket.objects) },
          { title: "Used", sort: "used_bytes", look: "wide", cell: (bucket) => usage(bucket.used_bytes, bucket.quota_bytes) },
        ],
      }),
    store && card("Access keys", muted(`of ${store}`), loaded(live("access-keys", { store }, 10_000), accessKeys)),
  ];
}

/** @param {Item<"keys">} key */
function rights({ role, pools = [], images = [], also_read: also = [], read_only: readOnly }) {
  if (role !== "user") return role === "admin" ? "everything" : "sees the cluster's state";
  const all = (/** @type {string} */ words, /** @type {string[]} */ names) => names.length > 0 && [words, names.map(tag)];
  return [readOnly ? "reads " : "uses ", all("", images) || "all images ", all("in ", pools), all("and reads ", also)];
}

export const keys = () => [
  heading("Keys", "Who is let into the cluster. A key is shown only when it is made."),
  listing("keys", {
    nouns: "keys",
    hint: command("drystone key create host7 --output host7.key"),
    key: ({ name }) => name,
    columns: [
      { title: "Name", sort: "name", look: "name", cell: (key) => h("b", {}, key.name) },
      { title: "Role", sort: "role", cell: (key) => key.role },
      { title: "Rights", cell: rights },
      { title: "Connections", look: "number minor", cell: (key) => count(key.connected.length) },
      { title: "Last used", look: "number minor", cell: (key) => (key.last_use ? ago(key.last_use.at_ms) : muted("never")) },
    ],
  }),
];
