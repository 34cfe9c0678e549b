// Images: the list, one with its family, and the trash.

/** @import { Answer, Item } from "./api.js" */
/** @import { Child } from "./dom.js" */
import {
  clone,
  createImage,
  moveToTrash,
  removeForGood,
  removeImage,
  removeSnapshot,
  resize,
  restore,
  rollBack,
  takeSnapshot,
} from "./actions.js";
import { h } from "./dom.js";
import { bandwidth, bytes, count, counted, duration, millis, moment, NONE, percent, perSecond, share } from "./format.js";
import { live, RARELY_MS } from "./live.js";
import {
  action,
  ago,
  badge,
  card,
  empty,
  facts,
  heading,
  icon,
  imageLink,
  labels,
  loaded,
  muted,
  none,
  notice,
  tag,
} from "./parts.js";
import { href, param } from "./route.js";
import { filter, listing, table } from "./table.js";

/** @typedef {Item<"images">} Image */
/** @typedef {Answer<"image/family">} Family */

/** Of snapshots and of clones, this many are shown until the reader asks for all. */
const BRANCHES_MAX = 12;

const poolNames = () => live("pools", { limit: 1000, sort: "id" }, 10_000).data?.items.map(({ name }) => name);

/** @param {Pick<Image, "state" | "flattening">} image */
function unusual({ state, flattening }) {
  if (flattening) return badge("idle", `flattening, ${percent(share(flattening.done_bytes, flattening.total_bytes))}`);
  return state !== "ready" && badge(state === "damaged" ? "error" : "idle", state);
}

/** @param {Image["parent"]} parent */
function parentLink(parent) {
  if (!parent) return null;
  return parent.hidden ? muted(`${parent.image}@${parent.name} (hidden)`) : [imageLink(parent.image), muted(`@${parent.name}`)];
}

/** @param {NonNullable<Image["users"]>[number]} user */
const hostOf = (user) => user.host ?? user.address;

export function images() {
  const [pools, pool] = [poolNames(), param("pool")];
  const create = () => createImage(pools ?? [], pool);
  return [
    heading(
      "Images",
      "Virtual disks. They take space only for what is written.",
      Boolean(pools?.length) && action("Create image", create, { look: "primary" }),
    ),
    listing("images", {
      nouns: "images",
      query: { pool },
      filters: filter("Pool", "pool", [
        ["", "All pools"],
        ...(pools ?? []).map((name) => /** @type {[string, string]} */ ([name, name])),
      ]),
      hint:
        pools?.length === 0
          ? ["An image lives in a pool. ", h("a", { href: href("pools") }, "Create one first")]
          : "Create one, and attach it to a virtual machine or a host.",
      key: ({ id }) => id,
      columns: [
        {
          title: "Name",
          sort: "name",
          look: "name",
          cell: (image) => [imageLink(image.name), " ", unusual(image), h("span.minor", {}, labels(image.labels))],
        },
        { title: "Pool", sort: "pool_name", cell: (image) => image.pool_name },
        { title: "Size", sort: "disk_bytes", look: "number", cell: (image) => bytes(image.disk_bytes) },
        {
          title: "Snapshots",
          sort: "snapshot_count",
          look: "number minor",
          cell: (image) => (image.snapshot_count ? count(image.snapshot_count) : none()),
        },
        { title: "Clone of", look: "minor", cell: (image) => parentLink(image.parent) ?? none() },
        { title: "Open on", look: "minor", cell: (image) => [...new Set(image.users?.map(hostOf))].join(", ") || none() },
        { title: "Created", sort: "created_ms", look: "number minor", cell: (image) => ago(image.created_ms) },
      ],
    }),
  ];
}

/** A list of a tree, with its end folded away if it is long. @param {Child[]} items */
function branches(items) {
  const rest = items.slice(BRANCHES_MAX);
  const more =
    rest.length > 0 &&
    h("li", { "data-key": "more" }, h("details", {}, h("summary", {}, `${count(rest.length)} more`), h("ul", {}, rest)));
  return items.length > 0 && h("ul", {}, items.slice(0, BRANCHES_MAX), more);
}

/** An image, below it its snapshots, the newest first, and below each its clones. @param {Family} family @param {string} current @param {string[]} pools @returns {Child} */
function tree(family, current, pools) {
  const isCurrent = family.name === current;
  const snapshot = (/** @type {Family["snapshots"][number]} */ each) => {
    const name = `${family.name}@${each.name}`;
    const how = /** @type {const} */ ({ of: name, look: "quiet" });
    const buttons = isCurrent &&
      !each.hidden && [
        action("Clone", () => clone(name, pools), how),
        action("Roll back", () => rollBack(family.name, name), { ...how, of: `to ${name}` }),
        action("Remove", () => removeSnapshot(name), how),
      ];
    const marks = [
      each.protected && tag("protected"),
      each.hidden && tag("removed, kept for its clones"),
      Boolean(each.period_s) && tag("scheduled"),
    ];
    const line = h(
      "div.twig",
      {},
      icon("snapshot"),
      h("span.name", {}, `@${each.name}`, marks),
      muted(ago(each.created_ms)),
      h("span.buttons", {}, buttons),
    );
    return h(
      "li",
      { "data-key": each.id },
      line,
      branches([
        ...each.children.map((child) => tree(child, current, pools)),
        ...(each.more > 0 ? [h("li", {}, h("div.twig", {}, muted(`and ${counted(each.more, "clone")} more`)))] : []),
      ]),
    );
  };
  const gone = family.state === null ? "removed" : family.state === "trashed" && "in the trash";
  const name = isCurrent ? h("b", {}, family.name) : gone ? [family.name, tag(gone)] : imageLink(family.name);
  const line = h(
    "div.twig",
    { "aria-current": isCurrent },
    icon("images"),
    h("span.name", {}, name),
    !family.name.includes("/") && !gone && muted(bytes(family.disk_bytes)),
  );
  return h("li", { "data-key": family.id }, line, branches(family.snapshots.toReversed().map(snapshot)));
}

/** @param {Answer<"image">} image */
function users({ users, nodes_not_asked: silent }) {
  return [
    users?.length
      ? table("Users", users, (user) => `${user.address} ${user.session}`, [
          { title: "Host", look: "name", cell: hostOf },
          {
            title: "Program",
            cell: (user) => [user.program ?? NONE, Boolean(user.pid) && h("small", {}, `process ${user.pid}`)],
          },
          { title: "Access", cell: (user) => user.access ?? NONE },
          { title: "Opened", look: "number minor", cell: (user) => ago(user.since_ms) },
        ])
      : empty("Nobody has it open"),
    Boolean(silent?.length) && notice("warning", "Some nodes could not be asked, so there may be more."),
  ];
}

/** @param {Answer<"rates/images">} answer */
function load({ items: [own] }) {
  if (!own) return empty("It is not being read or written");
  return table(
    "Load",
    /** @type {const} */ (["reads", "writes"]).map((kind) => ({ kind, ...own[kind] })),
    ({ kind }) => kind,
    [
      { title: "Kind", cell: ({ kind }) => kind },
      { title: "Operations", look: "number", cell: (rate) => perSecond(rate.operations) },
      { title: "Bandwidth", look: "number", cell: (rate) => bandwidth(rate.bytes) },
      { title: "Latency", look: "number", cell: (rate) => millis(rate.mean_ms) },
      { title: "p99", look: "number minor", cell: (rate) => millis(rate.p99_ms) },
    ],
  );
}

export function image() {
  const name = param("name");
  const source = live("image", { name, no_space: true });
  const found = source.error?.kind === "not_found" ? undefined : source.data;
  if (!found)
    return [
      heading(name || "Image", null),
      h(
        "section.card",
        {},
        loaded(source, () => null),
      ),
    ];

  const space = live("image", { name, no_users: true }, RARELY_MS).data?.space;
  const [family, pools] = [live("image/family", { name }), [...new Set([found.pool_name, ...(poolNames() ?? [])])]];
  const isVolume = name.includes("/");
  const schedule = found.schedule
    .map(({ period_s: period, keep }) => `every ${duration(period * 1000)}, keeping ${keep}`)
    .join("; ");
  /** @type {[string, Child][]} */
  const about = [
    ["State", unusual(found) || badge("ok", "ready")],
    ["Size", !isVolume && bytes(found.disk_bytes)],
    [
      "Stored",
      space
        ? [bytes(space.used_bytes), space.snapshot_bytes > 0 && muted(`, ${bytes(space.snapshot_bytes)} of it only in snapshots`)]
        : NONE,
    ],
    ["Inherited", Boolean(found.parent) && bytes(space?.inherited_bytes)],
    ["Pool", h("a", { href: href("images", { pool: found.pool_name }) }, found.pool_name)],
    ["Clone of", parentLink(found.parent)],
    ["Snapshots", schedule || null],
    ["Created", moment(found.created_ms ?? 0)],
    ["Labels", Object.keys(found.labels).length > 0 && labels(found.labels)],
  ];
  return [
    heading(
      name,
      null,
      action("Take snapshot", () => takeSnapshot(name)),
      !isVolume && action("Resize", () => resize(name, found.disk_bytes)),
      found.state === "importing" ? action("Remove", () => removeImage(name)) : action("Move to trash", () => moveToTrash(name)),
    ),
    h(
      "div.columns",
      {},
      card(
        "Image",
        null,
        loaded(source, () => facts(about)),
      ),
      h(
        "div.stack",
        {},
        card("Who uses it", null, loaded(source, users)),
        card("Load", null, loaded(live("rates/images", { image: name }), load)),
      ),
    ),
    card(
      "Snapshots and clones",
      null,
      loaded(family, (root) =>
        root.snapshots.length > 0
          ? h("ul.tree", {}, tree(root, name, pools))
          : empty("No snapshots", "A snapshot keeps this instant. Clones are made from snapshots."),
      ),
    ),
  ];
}

export function trash() {
  const former = (/** @type {Item<"trash">} */ image) => image.trashed?.name ?? image.name;
  const buttons = (/** @type {Item<"trash">} */ image) => {
    const how = /** @type {const} */ ({ of: former(image), look: "quiet" });
    return [
      action("Restore", () => restore(image.name, former(image)), how),
      action("Remove", () => removeForGood(image.name, former(image)), how),
    ];
  };
  return [
    heading("Trash", "These keep their data and snapshots, and can be restored."),
    listing("trash", {
      nouns: "images in the trash",
      hint: null,
      order: "-id",
      key: ({ id }) => id,
      columns: [
        { title: "Name", look: "name", cell: (image) => [h("b", {}, former(image)), " ", muted(image.name)] },
        { title: "Pool", sort: "pool_name", look: "minor", cell: (image) => image.pool_name },
        {
          title: "Size",
          sort: "disk_bytes",
          look: "number",
          cell: (image) => (former(image).includes("/") ? NONE : bytes(image.disk_bytes)),
        },
        { title: "Moved here", look: "minor", cell: (image) => ago(image.trashed?.since_ms) },
        {
          title: "Expires",
          look: "minor",
          cell: ({ trashed }) => (trashed?.expires_ms ? moment(trashed.expires_ms) : muted("never")),
        },
        { title: "", cell: buttons },
      ],
    }),
  ];
}
