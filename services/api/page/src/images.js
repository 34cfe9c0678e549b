// Images: the list, one with its family, and the trash.

/** @import { Answer, Item } from "./api.js" */
/** @import { Fact } from "./parts.js" */
import { createImage, removalAction, resize, trashActions } from "./actions.js";
import { Failure, get } from "./api.js";
import { operation } from "./dialog.js";
import { h } from "./dom.js";
import { asOptions } from "./fields.js";
import { bandwidth, bytes, count, lastWord, millis, moment, NONE, percent, perSecond, share } from "./format.js";
import { describeLimits, setLimits } from "./limits.js";
import { existing, live, RARELY_MS, watch } from "./live.js";
import {
  absent,
  action,
  ago,
  badge,
  card,
  empty,
  facts,
  heading,
  imageLink,
  labels,
  loaded,
  muted,
  none,
  notice,
  rowAction,
  snippet,
  tag,
} from "./parts.js";
import { createAction, poolFirst, poolNames } from "./pools.js";
import { isTenant, owns } from "./rights.js";
import { href, param } from "./route.js";
import { closedState, commonFacts, isFrozen, isOpenToClients, parentLink, snapshotCard, standbyNotice } from "./snapshots.js";
import { filter, listing, table } from "./table.js";

/** @typedef {Item<"images">} Image */

/** @param {Pick<Image, "state" | "flattening" | "standby" | "closed">} image */
function unusual({ state, flattening, standby, closed }) {
  if (closed) return closedState();
  if (standby) return badge("idle", "standby");
  if (flattening) return badge("idle", `flattening, ${percent(share(flattening.done_bytes, flattening.total_bytes))}`);
  return state !== "ready" && badge(state === "damaged" ? "error" : "idle", state);
}

/** @param {NonNullable<Image["users"]>[number]} user */
const hostOf = (user) => user.host ?? user.address;

const RECOUNT_MS = 10_000;
/** Counting makes the nodes go through their objects, so a count is kept this many times as long as it took. */
const COUNT_KEPT_FACTOR = 100;
/** @typedef {{ids: string, expires: number, used: Map<number, number>}} Count */

/** The used space of the images on one page, by their IDs. @param {Image[]} images */
function usedSpace(images) {
  const ids = images.map(({ id }) => id).join(",");
  /** @param {Count | undefined} before @param {AbortSignal} signal @returns {Promise<Count>} */
  const recount = async (before, signal) => {
    if (before?.ids === ids && Date.now() < before.expires) return before;

    const began = Date.now();
    const page = await get("usage", { ids }, signal).catch(Failure.of);
    // A count that fails has cost as much, and is kept with its gaps.
    const used = new Map(page instanceof Failure ? [] : page.items.map((each) => [each.id, each.used_bytes]));
    return { ids, used, expires: began + Math.min(RARELY_MS, COUNT_KEPT_FACTOR * (Date.now() - began)) };
  };
  return watch("used space", RECOUNT_MS, recount, ids).data?.used;
}

export function imageList() {
  const pool = param("pool");
  return [
    heading(
      "Images",
      "Virtual disks. They take space only for what is written.",
      createAction("image/create", "Create image", "", (pools) => createImage(pools, pool)),
    ),
    listing("images", {
      nouns: "images",
      query: { pool },
      filters: filter("Pool", "pool", [["", "All pools"], ...asOptions(poolNames() ?? [])]),
      hint: poolFirst() || "An image is attached to a virtual machine or a host.",
      key: ({ id }) => id,
      columns: [
        {
          title: "Name",
          sort: "name",
          look: "name",
          cell: (image) => [
            imageLink(image.name),
            " ",
            unusual(image),
            !owns(image.pool_name, image.name) && tag("read-only"),
            h("span.minor", {}, labels(image.labels)),
            h("small", {}, describeLimits(image.limits)),
          ],
        },
        { title: "Pool", sort: "pool_name", cell: (image) => image.pool_name },
        { title: "Size", sort: "disk_bytes", look: "number", cell: (image) => bytes(image.disk_bytes) },
        { title: "Used", look: "number", cell: (image, page) => bytes(usedSpace(page)?.get(image.id)) },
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

/** @param {string} name */
const attachLines = (name) =>
  h(
    "div.columns",
    {},
    snippet("As a block device of a host", `drystone map ${lastWord(name)}`),
    snippet("As a disk for libvirt", `drystone attach show --for libvirt ${lastWord(name)}`),
  );

/** The name that an image had before it was moved to the trash. @param {Pick<Image, "name" | "trashed">} image */
const former = (image) => image.trashed?.name ?? image.name;

export function imageView() {
  const name = param("name");
  const source = live("image", { name, no_space: true });
  const found = existing(source);
  if (!found) return absent(name || "Image", source);

  const space = live("image", { name, no_users: true }, RARELY_MS).data?.space;
  const editLimits = () => setLimits(name, found.limits, "", (fields) => operation("image/set", { name, ...fields }));
  /** @type {Fact[]} */
  const about = [
    ["State", unusual(found) || badge("ok", "ready")],
    ["Size", bytes(found.disk_bytes)],
    [
      "Used",
      space
        ? [bytes(space.used_bytes), space.snapshot_bytes > 0 && muted(`, ${bytes(space.snapshot_bytes)} of it only in snapshots`)]
        : NONE,
    ],
    ["Inherited", Boolean(found.parent) && bytes(space?.inherited_bytes)],
    ["Pool", h("a", { href: href("images", { pool: found.pool_name }) }, found.pool_name)],
    [
      "I/O limits",
      describeLimits(found.limits) || muted("none"),
      !isTenant() && !isFrozen(found) && rowAction("image/set", "Edit", "limits", editLimits),
    ],
    ...commonFacts(name, found),
  ];
  const buttons = found.trashed
    ? trashActions(name, former(found))
    : [
        !isFrozen(found) && action("image/resize", "Resize", () => resize(name, found.disk_bytes)),
        removalAction(name, found.state),
      ];

  return [
    heading(former(found), null, owns(found.pool_name, former(found)) && buttons),
    found.trashed && notice("idle", `It is in the trash, as ${name}. It keeps its data and snapshots, and can be restored.`),
    found.standby && standbyNotice(),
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
    snapshotCard(name, found),
    isOpenToClients(found) && card("Attach it", null, attachLines(name)),
  ];
}

export function trash() {
  const buttons = (/** @type {Item<"trash">} */ image) =>
    owns(image.pool_name, former(image)) && trashActions(image.name, former(image), "quiet");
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
