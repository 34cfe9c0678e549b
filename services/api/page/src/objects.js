// The objects of a bucket. The page never reads their contents: the browser saves them, as attachments.

/** @import { Answer, Query, Reply } from "./api.js" */
/** @import { Format } from "./fields.js" */
/** @import { Column } from "./table.js" */
import { account, call, Failure, get } from "./api.js";
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, count, moment } from "./format.js";
import { drawNow, LEADER_MS, watch } from "./live.js";
import { action, empty, icon, link, loaded, muted, none, notice, prose, rowAction, snippet, tag, toast } from "./parts.js";
import { restoreVersion, undeleteFolder, undeleteObject } from "./restore.js";
import { isOffered } from "./rights.js";
import { go, param } from "./route.js";
import { cursors, filter, PAGE_ROWS, pager, search, table, turnBack } from "./table.js";
import { chooseFiles, dropTarget } from "./uploads.js";

/** @typedef {Answer<"objects">["objects"][number]} Stored */
/** @typedef {{store: string, bucket: string, prefix: string}} Folder */
/** @typedef {{store: string, bucket: string, key: string, version?: Stored["version"]}} Target */
/** @typedef {{key: string, object?: Stored, isDeleted?: boolean}} Row A row without an object is a folder. What is deleted can be restored. */
/** @typedef {{isOwn: boolean, isClosed: boolean, keepsVersions: boolean}} Abilities */

/** The keys that are ticked, and the page of the list that they are on. */
let selection = { page: "", keys: /** @type {Set<string>} */ (new Set()) };

/** Then its count of objects includes old versions and delete markers. @param {Answer<"bucket">} bucket */
export const hasVersions = ({ versioning }) => ["enabled", "suspended"].includes(versioning);

/** @param {Target} target */
async function download(target) {
  /** @type {Reply<"download/ticket"> | Failure} */
  const ticket = await call("download/ticket", { body: target }).catch(Failure.of);
  if (ticket instanceof Failure) return toast(notice("error", prose(ticket.message)));
  /** @type {HTMLElement} */ (h("a", { href: ticket.url, download: true })).click();
}

/** @param {Target} target */
const shareObject = (target) =>
  ask({
    title: `Share ${target.key}`,
    verb: "Create link",
    fields: {
      expires: {
        label: "The link works for",
        value: "1d",
        half: true,
        options: [
          ["1h", "1 hour"],
          ["1d", "1 day"],
          ["7d", "7 days"],
        ],
      },
      endpoint: {
        label: "Endpoint",
        ifEmpty: "The store's own",
        hint: "A proxy's URL, like https://s3.example.com.",
        half: true,
      },
    },
    request: ({ expires }, { endpoint }) => operation("s3/object-share", { ...target, expires, endpoint }),
    afterwards: (/** @type {Reply<"s3/object-share">} */ made) => [
      snippet("The link", made.url),
      h(
        "p.muted",
        {},
        prose(
          `Anyone who has it can download the object until ${moment(made.expires_ms)}. To end that sooner, remove the access key \`${made.access_key}\`.`,
        ),
      ),
    ],
  });

/** @param {Target} target @param {boolean} losesData */
const deleteObject = (target, losesData) =>
  ask({
    title: `Delete ${target.version ? "a version of " : ""}${target.key}`,
    verb: "Delete",
    request: () => operation("s3/object-rm", target),
    // An object's own name may be too long or too strange to type.
    destroys: () => losesData && "delete",
  });

/** @param {Target} target */
const removeMarker = (target) =>
  ask({
    title: `Remove a delete marker of ${target.key}`,
    verb: "Remove marker",
    request: () => operation("s3/object-rm", target),
  });

/**
 * @param {Folder} folder @param {string} title @param {string[]} keys those of folders stand for all in them
 * @param {boolean} keepsVersions
 */
const deleteAll = ({ store, bucket }, title, [key = "", ...more], keepsVersions) =>
  ask({
    title,
    verb: "Delete",
    request: () => operation("s3/object-rm", { store, bucket, key, more_keys: more, recursive: true }),
    destroys: () => !keepsVersions && "delete",
    done: () => selection.keys.clear(),
  });

/** Ticks or unticks all of these keys. @param {string} label @param {string[]} keys */
function tickBox(label, keys) {
  const isTicked = keys.every((key) => selection.keys.has(key));
  const oninput = () => {
    for (const key of keys) isTicked ? selection.keys.delete(key) : selection.keys.add(key);
    drawNow();
  };
  return h("input.tick", { type: "checkbox", "aria-label": label, checked: isTicked, oninput });
}

/** Browsers and S3 clients resolve `.` and `..` in a path, and so could not reach such a folder. @type {Format} */
const FOLDER_NAME = {
  pattern: /(?!\s*\/)(?!(.*\/)?\s*\.\.?\s*(\/|$))(?!.*\/\/.*[^\/\s]).+/v,
  mistake: "No part of a folder's name can be empty, a dot or two dots.",
};

/** @param {Folder} folder */
function createFolder({ store, bucket, prefix }) {
  const keyOf = (/** @type {string} */ name) => `${prefix}${name.replace(/\/+$/, "")}/`;
  ask({
    title: "Create a folder",
    verb: "Create folder",
    fields: { name: { label: "Name", format: FOLDER_NAME } },
    request: ({ name }) => ({
      path: "s3/object-put",
      body: { store, bucket, key: keyOf(name), size: 0, no_replace: true },
      data: new Blob(),
    }),
    done: ({ name }) => go("bucket", { store, name: bucket, prefix: keyOf(name) }),
  });
}

/** @param {Folder} folder @param {string} prefix @param {string} text */
const folderLink = ({ store, bucket }, prefix, text) =>
  link("bucket", { store, name: bucket, prefix, versions: param("versions") }, text);

/** @param {Folder} folder */
function breadcrumbs(folder) {
  const names = folder.prefix.split("/").slice(0, -1);
  const steps = names.map((name, at) => [
    muted("/"),
    folderLink(folder, `${names.slice(0, at + 1).join("/")}/`, name || "(no name)"),
  ]);
  return h("div.crumbs", { role: "group", "aria-label": "Path" }, icon("buckets"), folderLink(folder, "", folder.bucket), steps);
}

/** @param {Folder} folder @param {Row} row @param {boolean} maySelect */
function nameCell(folder, { key, object, isDeleted }, maySelect) {
  const name = key.slice(folder.prefix.length);
  const box = maySelect && tickBox(`Select ${key}`, [key]);
  if (!object)
    return h(
      "span.entry",
      {},
      box,
      icon("file-systems"),
      h("span", {}, folderLink(folder, key, name), " ", isDeleted && tag("deleted")),
    );

  const notes = param("versions") && [object.delete_marker && tag("delete marker"), !object.latest && tag("older")];
  const isPast = object.delete_marker || !object.latest;
  return h(
    "span.entry",
    { class: isPast && "muted" },
    box,
    icon("file"),
    h("span", {}, name || muted("(this folder)"), " ", notes),
  );
}

/** @param {Folder} folder @param {Stored} object @param {Row} row @param {Abilities} how */
function objectActions({ store, bucket }, object, { isDeleted }, { isOwn, isClosed, keepsVersions }) {
  const version = param("versions") ? object.version : undefined;
  const target = { store, bucket, key: object.key, version };
  const name = version ? `${object.key}, version ${version}` : object.key;
  if (isDeleted) return isOwn && rowAction("s3/object-restore", "Restore", object.key, () => undeleteObject(target));
  if (object.delete_marker) return isOwn && rowAction("s3/object-rm", "Remove marker", name, () => removeMarker(target));

  const hasData = object.size_bytes > 0 || !object.key.endsWith("/");
  const losesData = hasData && (Boolean(version) || !keepsVersions);

  return [
    isOwn && !object.latest && rowAction("s3/object-restore", "Restore", name, () => restoreVersion(target, keepsVersions)),
    hasData &&
      h("button.quiet", { type: "button", "aria-label": `Download ${name}`, onclick: () => download(target) }, "Download"),
    hasData && isOwn && !isClosed && rowAction("s3/object-share", "Share", name, () => shareObject(target)),
    isOwn && rowAction("s3/object-rm", "Delete", name, () => deleteObject(target, losesData)),
  ];
}

/**
 * A page of the names that begin with some words. Macs store an accent apart from its letter, so each spelling is asked for.
 * @param {Query<"objects"> & Folder} query @param {string} words @param {AbortSignal} signal @returns {Promise<Answer<"objects">>}
 */
async function findObjects(query, words, signal) {
  // Their keys follow each other in this order, so one cursor serves all.
  const spellings = [...new Set([words, words.normalize("NFC"), words.normalize("NFD")])].sort();
  const pages = [];
  for (const spelling of spellings) {
    const page = await get("objects", { ...query, prefix: query.prefix + spelling }, signal);
    pages.push(page);
    if (page.next) break;
  }

  return {
    folders: pages.flatMap((page) => page.folders),
    deleted_folders: pages.flatMap((page) => page.deleted_folders),
    objects: pages.flatMap((page) => page.objects),
    next: pages.at(-1)?.next ?? null,
  };
}

/** Whether a version is a latest delete marker with data behind it, which may be on the next page. @param {Stored} version @param {Answer<"objects">} page */
function hidesData({ key, latest, delete_marker: isMarker }, { objects, next }) {
  const continues = Boolean(next) && objects.at(-1)?.key === key;
  return latest && isMarker && (continues || objects.some((other) => other.key === key && !other.delete_marker));
}

/** @param {string} store @param {Answer<"bucket">} bucket @param {Omit<Abilities, "keepsVersions">} access */
export function objectBrowser(store, bucket, access) {
  const { isOwn } = access;
  const folder = { store, bucket: bucket.name, prefix: param("prefix") };
  const versions = Boolean(param("versions"));
  const before = cursors();
  const words = param("search");
  const query = { ...folder, versions, after: before.at(-1) ?? "", limit: PAGE_ROWS };
  const load = (/** @type {unknown} */ _, /** @type {AbortSignal} */ signal) => findObjects(query, words, signal);
  const source = watch(`objects ${JSON.stringify([folder, versions])}`, LEADER_MS, load, JSON.stringify([words, before]));
  const mayUpload = isOwn && isOffered("s3/object-put") && !account.session?.why_not;
  const how = { ...access, keepsVersions: bucket.versioning === "enabled" };
  const maySelect = isOwn && !versions && isOffered("s3/object-rm");

  const shown = JSON.stringify([folder, versions, words, before]);
  if (selection.page !== shown) selection = { page: shown, keys: new Set() };

  /** @param {Row} row */
  const folderActions = ({ key, isDeleted }) => [
    isOwn && isDeleted && rowAction("s3/object-restore", "Restore", key, () => undeleteFolder({ ...folder, prefix: key })),
    maySelect && rowAction("s3/object-rm", "Delete", key, () => deleteAll(folder, `Delete ${key}`, [key], how.keepsVersions)),
  ];

  const restoreBar = () =>
    h(
      "div.selection",
      {},
      "This folder has deleted objects.",
      isOwn && action("s3/object-restore", "Restore all deleted", () => undeleteFolder(folder)),
    );

  /** @param {string[]} keys of the rows */
  function selectionBar(keys) {
    const ticked = keys.filter((key) => selection.keys.has(key));
    const title = `Delete ${count(ticked.length)} selected`;
    return h(
      "div.selection",
      {},
      h("label.entry", {}, tickBox("Select all on this page", keys), "Select all on this page"),
      ticked.length > 0 && action("s3/object-rm", title, () => deleteAll(folder, title, ticked, how.keepsVersions)),
    );
  }

  /** @type {Column<Row>[]} */
  const columns = [
    { title: "Name", look: "name", cell: (row) => nameCell(folder, row, maySelect) },
    { title: "Version", look: "minor", omit: !versions, cell: ({ object }) => (object ? h("code", {}, object.version) : none()) },
    {
      title: "Size",
      look: "number",
      cell: ({ object }) => (object && !object.delete_marker ? bytes(object.size_bytes) : none()),
    },
    { title: "Modified", look: "time", cell: ({ object }) => (object ? moment(object.modified_ms) : none()) },
    { title: "", cell: (row) => (row.object ? objectActions(folder, row.object, row, how) : folderActions(row)) },
  ];

  /** @param {Answer<"objects">} page */
  function contents(page) {
    const { folders, objects, next } = page;
    // The empty object that stands for this folder is listed only among versions.
    const marker = objects.find((object) => !versions && object.key === folder.prefix && object.size_bytes === 0);
    /** @type {Row[]} */
    const rows = [
      ...folders.map((key) => ({ key, isDeleted: page.deleted_folders.includes(key) })),
      ...objects
        .filter((object) => object !== marker)
        .map((object) => ({ key: object.key, object, isDeleted: hidesData(object, page) })),
    ];

    if (rows.length === 0 && before.length > 0) return turnBack(before);

    const remove =
      marker &&
      isOwn &&
      action("s3/object-rm", "Delete this folder", () => deleteObject({ store, bucket: bucket.name, key: marker.key }, false), {
        look: "quiet",
      });
    const history =
      !versions &&
      hasVersions(bucket) &&
      link("bucket", { store, name: bucket.name, prefix: folder.prefix, versions: "all" }, "Show deleted objects");
    const nothing = words
      ? empty("No name begins like this")
      : empty("No objects here", [mayUpload && "Drop files here to upload them.", h("br"), history, " ", remove]);
    return [
      maySelect && rows.length > 0 && selectionBar(rows.map(({ key }) => key)),
      !words && rows.some(({ isDeleted }) => isDeleted) && restoreBar(),
      rows.length > 0 ? table("Objects", rows, ({ key, object }) => `${key} ${object?.version}`, columns) : nothing,
      pager(before, next, `Page ${count(before.length + 1)}`),
    ];
  }

  const buttons = mayUpload && [
    action("s3/object-put", "Create folder", () => createFolder(folder)),
    action("s3/object-put", "Upload folder", () => chooseFiles(folder, { webkitdirectory: true })),
    action("s3/object-put", "Upload files", () => chooseFiles(folder, { multiple: true }), { look: "primary" }),
  ];

  return h(
    "section.card.flush",
    { "data-key": "objects", "aria-label": "Objects", ...(mayUpload && dropTarget(folder)) },
    breadcrumbs(folder),
    h(
      "div.tools",
      {},
      search("by prefix"),
      (versions || hasVersions(bucket)) &&
        filter("Versions", "versions", [
          ["", "Current objects"],
          ["all", "All versions and deleted objects"],
        ]),
      h("div.actions", {}, buttons),
    ),
    loaded(source, contents),
  );
}
