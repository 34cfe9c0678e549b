// Usage against quotas: of all keys and pools, and a tenant's own.

/** @import { Answer } from "./api.js" */
/** @import { Account } from "./limits.js" */
/** @import { Column } from "./table.js" */
/** @import { Volume } from "./volumes.js" */
import { account } from "./api.js";
import { h } from "./dom.js";
import { bytes, count } from "./format.js";
import { describeRights } from "./keys.js";
import { accountActions, accounts, describeLimits, gauges, quotaBadge } from "./limits.js";
import { live } from "./live.js";
import { busiest } from "./overview.js";
import { ago, card, countOf, empty, heading, imageLink, link, loaded, notice, prose, tag, usage } from "./parts.js";
import { ownPatterns, owns } from "./rights.js";
import { param } from "./route.js";
import { search, table } from "./table.js";
import { volumeLink, volumeState } from "./volumes.js";

/** How many things of each kind a tenant's overview lists. */
const OWN_ROWS = 6;
/** Other keys are found by the search. */
const LISTED_KEYS_MAX = 100;

/** @param {Answer<"usage/tenants"> | undefined} report */
const incomplete = (report) =>
  report?.complete === false && notice("warning", "Some nodes have not reported, so these figures may be too low.");

/** @param {"key" | "pool"} kind @param {Account[]} all */
function accountTable(kind, all) {
  const words = param("search").toLowerCase();
  const rows = all.filter(({ name }) => name.toLowerCase().includes(words)).sort((a, b) => b.used.bytes - a.used.bytes);
  if (all.length === 0 && !words)
    return kind === "key" ? empty("No tenants", "Each key of a user or a client is listed here.") : empty("No pools");
  if (rows.length === 0) return empty("Nothing fits this search");

  /** @param {Account} row */
  const linked = ({ name, removed }) => {
    if (removed) return [h("b", {}, name), " (removed)"];
    if (kind === "pool") return link("images", { pool: name }, name);
    return account.session?.role === "admin" ? link("key", { name }, name) : h("b", {}, name);
  };
  /** @param {string} title @param {"images" | "snapshots" | "volumes"} name @returns {Column<Account>} */
  const counts = (title, name) => ({ title, look: "number minor", cell: ({ used, quota }) => countOf(used[name], quota[name]) });

  return table(`Usage by ${kind}`, rows, ({ name }) => name, [
    {
      title: "Name",
      look: "name",
      cell: (row) => [linked(row), " ", quotaBadge(row), h("small", {}, describeLimits(row.limits))],
    },
    counts("Images", "images"),
    counts("Snapshots", "snapshots"),
    counts("File systems, stores", "volumes"),
    { title: "Space", look: "wide", cell: ({ used, quota }) => usage(used.bytes, quota.bytes) },
    { title: "", cell: (row) => !row.removed && accountActions(kind, row) },
  ]);
}

/** @param {Answer<"usage/tenants"> | undefined} report */
function s3Traffic(report) {
  if (!report?.s3_traffic.length) return null;

  const rows = table("S3 traffic by tenant", report.s3_traffic, ({ tenant }) => tenant, [
    { title: "Tenant", look: "name", cell: ({ tenant }) => h("b", {}, tenant) },
    { title: "Requests", look: "number", cell: ({ requests }) => count(requests) },
    { title: "Uploaded", look: "number", cell: (row) => bytes(row.received_bytes) },
    { title: "Downloaded", look: "number", cell: (row) => bytes(row.sent_bytes) },
  ]);
  return card("S3 traffic so far", null, rows);
}

export function allUsage() {
  const source = accounts({ search: param("search"), largest: LISTED_KEYS_MAX });
  const isCut = source.data?.keys.length === LISTED_KEYS_MAX;
  return [
    heading("Usage", prose("What each tenant and pool takes, against its quota. For billing, use `drystone usage --json`.")),
    incomplete(source.data),
    h("div.tools", {}, search("keys and pools")),
    card(
      isCut ? `The ${LISTED_KEYS_MAX} largest keys` : "Keys",
      null,
      loaded(source, (report) => accountTable("key", report.keys)),
    ),
    card(
      "Pools",
      null,
      loaded(source, (report) => accountTable("pool", report.pools)),
    ),
    s3Traffic(source.data),
  ];
}

/** @param {string} title @param {"file-systems" | "stores"} path @param {"fs/" | "s3/"} kind */
function ownVolumes(title, path, kind) {
  const source = live(path, { limit: OWN_ROWS, sort: "-used_bytes" });
  const rows = (/** @type {{items: Volume[]}} */ { items }) =>
    items.length === 0
      ? empty(`No ${title.toLowerCase()}`)
      : table(title, items, ({ id }) => id, [
          {
            title: "Name",
            look: "name",
            cell: (each) => [volumeLink(kind + each.name), (each.closed || each.state !== "served") && volumeState(each)],
          },
          { title: "Used", look: "wide", cell: (each) => usage(each.used_bytes, each.quota_bytes) },
        ]);
  return ownPatterns(kind).length > 0 && card(title, link(path, {}, "Show all"), loaded(source, rows));
}

/** @param {Answer<"images">} answer */
function newestImages({ items }) {
  if (items.length === 0) return empty("No images");
  return table("Newest images", items, ({ id }) => id, [
    { title: "Name", look: "name", cell: (each) => [imageLink(each.name), !owns(each.pool_name, each.name) && tag("read-only")] },
    { title: "Size", look: "number", cell: (each) => bytes(each.disk_bytes) },
    { title: "Created", look: "number", cell: (each) => ago(each.created_ms) },
  ]);
}

export function tenantOverview() {
  const source = accounts();
  const bounded = source.data?.pools.filter(({ quota }) => Object.values(quota).some(Boolean)) ?? [];
  const newest = live("images", { limit: OWN_ROWS, sort: "-created_ms", no_users: true });

  return [
    heading("Overview", account.session && ["Your key ", describeRights(account.session)]),
    incomplete(source.data),
    card(
      "Your usage",
      null,
      loaded(source, (report) => report.keys.map(gauges)),
    ),
    s3Traffic(source.data),
    bounded.map((pool) =>
      card(
        `Pool ${pool.name}`,
        null,
        loaded(source, () => gauges(pool)),
      ),
    ),
    h(
      "div.columns.two",
      {},
      card("Newest images", link("images", {}, "Show all"), loaded(newest, newestImages)),
      card("Busiest images", null, loaded(live("rates/images", { limit: OWN_ROWS }), busiest)),
      ownVolumes("File systems", "file-systems", "fs/"),
      ownVolumes("Stores", "stores", "s3/"),
    ),
  ];
}
