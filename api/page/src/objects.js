// The objects of a bucket. The page never reads their contents: the browser saves them, as attachments.

/** @import { Answer, Reply } from "./api.js" */
/** @import { Format } from "./fields.js" */
/** @import { Column } from "./table.js" */
import { account, call, Failure } from "./api.js";
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, count, moment } from "./format.js";
import { drawNow, LEADER_MS, live } from "./live.js";
import { action, empty, icon, link, loaded, muted, none, notice, prose, rowAction, snippet, tag, toast } from "./parts.js";
import { isOffered } from "./rights.js";
import { go, param } from "./route.js";
import { cursors, filter, PAGE_ROWS, pager, search, table, turnBack } from "./table.js";
import { chooseFiles, dropTarget } from "./uploads.js";

/** @typedef {Answer<"objects">["objects"][number]} Stored */
/** @typedef {{store: string, bucket: string, prefix: string}} Folder */
/** @typedef {{store: string, bucket: string, key: string, version?: Stored["version"]}} Target */
/** @typedef {{key: string, object?: Stored}} Row A row without an object is a folder. */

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
function nameCell(folder, { key, object }, maySelect) {
  const name = key.slice(folder.prefix.length);
  const box = maySelect && tickBox(`Select ${key}`, [key]);
  if (!object) return h("span.entry", {}, box, icon("file-systems"), folderLink(folder, key, name));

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

/** @param {Folder} folder @param {Stored} object @param {{isOwn: boolean, keepsVersions: boolean}} how */
function objectActions({ store, bucket }, object, { isOwn, keepsVersions }) {
  const version = param("versions") ? object.version : undefined;
  const target = { store, bucket, key: object.key, version };
  const name = version ? `${object.key}, version ${version}` : object.key;
  const hasData = !object.delete_marker && (object.size_bytes > 0 || !object.key.endsWith("/"));
  const losesData = hasData && (Boolean(version) || !keepsVersions);

  return [
    hasData &&
      h("button.quiet", { type: "button", "aria-label": `Download ${name}`, onclick: () => download(target) }, "Download"),
    hasData && isOwn && rowAction("s3/object-share", "Share", name, () => shareObject(target)),
    isOwn && rowAction("s3/object-rm", "Delete", name, () => deleteObject(target, losesData)),
  ];
}

/** @param {string} store @param {Answer<"bucket">} bucket @param {boolean} isOwn */
export function objectBrowser(store, bucket, isOwn) {
  const folder = { store, bucket: bucket.name, prefix: param("prefix") };
  const versions = Boolean(param("versions"));
  const before = cursors();
  const source = live(
    "objects",
    { ...folder, prefix: folder.prefix + param("search"), versions, after: before.at(-1), limit: PAGE_ROWS },
    LEADER_MS,
  );
  const mayUpload = isOwn && isOffered("s3/object-put") && !account.session?.why_not;
  const how = { isOwn, keepsVersions: bucket.versioning === "enabled" };
  const maySelect = isOwn && !versions && isOffered("s3/object-rm");

  const shown = JSON.stringify([folder, versions, param("search"), before]);
  if (selection.page !== shown) selection = { page: shown, keys: new Set() };

  /** @param {string} key */
  const deleteFolder = (key) =>
    maySelect && rowAction("s3/object-rm", "Delete", key, () => deleteAll(folder, `Delete ${key}`, [key], how.keepsVersions));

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
    { title: "", cell: ({ key, object }) => (object ? objectActions(folder, object, how) : deleteFolder(key)) },
  ];

  /** @param {Answer<"objects">} page */
  function contents({ folders, objects, next }) {
    // The empty object that stands for this folder is listed only among versions.
    const marker = objects.find((object) => !versions && object.key === folder.prefix && object.size_bytes === 0);
    /** @type {Row[]} */
    const rows = [
      ...folders.map((key) => ({ key })),
      ...objects.filter((object) => object !== marker).map((object) => ({ key: object.key, object })),
    ];

    if (rows.length === 0 && before.length > 0) return turnBack(before);

    const remove =
      marker &&
      isOwn &&
      action("s3/object-rm", "Delete this folder", () => deleteObject({ store, bucket: bucket.name, key: marker.key }, false), {
        look: "quiet",
      });
    const nothing = param("search")
      ? empty("No name begins like this")
      : empty("No objects here", [mayUpload && "Drop files here to upload them.", h("br"), remove]);
    return [
      maySelect && rows.length > 0 && selectionBar(rows.map(({ key }) => key)),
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
          ["all", "All versions"],
        ]),
      h("div.actions", {}, buttons),
    ),
    loaded(source, contents),
  );
}
