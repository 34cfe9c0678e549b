// File systems: the list, and one with its mount lines, exports and quotas.

/** @import { Item } from "./api.js" */
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { countLimit, nameField, orNone, poolField, sizeLimit, WHOLE_NUMBER, wordsOf } from "./fields.js";
import { count, lastWord } from "./format.js";
import { existing, LEADER_MS, live } from "./live.js";
import {
  absent,
  action,
  card,
  countOf,
  empty,
  facts,
  heading,
  labels,
  loaded,
  none,
  rowAction,
  snippet,
  tag,
  truncated,
  usage,
} from "./parts.js";
import { createAction, poolFirst } from "./pools.js";
import { owns, seesContents, shortName } from "./rights.js";
import { go, param } from "./route.js";
import { isFrozen, isOpenToClients, snapshotCard } from "./snapshots.js";
import { listing, table } from "./table.js";
import { unserved, volumeFacts, volumeHeading, volumeLink, volumeState } from "./volumes.js";

/** @typedef {Item<"file-systems">} FileSystem */
/** @typedef {FileSystem["exports"][number] & {directory?: string}} Export */
/** @typedef {Item<"quotas">} Quota */

/** @type {[string, string][]} */
const QUOTA_KINDS = [
  ["tree", "Directory"],
  ["user", "User"],
  ["group", "Group"],
];
const NETWORKS_HINT = "Addresses or networks, like 10.0.0.0/24.";

/** @param {string[]} pools */
const createFileSystem = (pools) =>
  ask({
    title: "Create a file system",
    verb: "Create file system",
    fields: {
      name: nameField("fs/"),
      pool: poolField(pools),
      quota: sizeLimit("Quota"),
      networks: { label: "Export by NFS to", ifEmpty: "Nobody", hint: NETWORKS_HINT },
    },
    request: ({ name, pool, networks }, { quota }) => operation("fs/create", { name, pool, quota, export: wordsOf(networks) }),
    done: ({ name }) => go("file-system", { name: shortName(name) }),
  });

/** @param {FileSystem} fs */
const setTotalQuota = (fs) =>
  ask({
    title: `Quota of ${fs.name}`,
    verb: "Set quota",
    edits: true,
    fields: { quota: sizeLimit("Space", fs.quota_bytes), max_files: countLimit("Files and directories", fs.quota_files) },
    request: (_, edited) => operation("fs/set", { name: fs.name, ...orNone(edited) }),
  });

/** @param {string} name @param {Export} [old] the export to change; without it, one is added */
function setExport(name, old) {
  /** @param {string} label @param {boolean | undefined} isOn @param {string} hint */
  const box = (label, isOn, hint) => ({ label, hint, value: isOn ? "on" : "", check: true, half: true });
  ask({
    title: old ? `Export of ${name} to ${old.to}` : `Export ${name} by NFS`,
    verb: "Export",
    edits: Boolean(old),
    fields: {
      to: { label: "To", hint: NETWORKS_HINT, half: true, when: () => !old },
      directory: {
        label: "Directory",
        ifEmpty: "The whole file system",
        hint: "Like /projects/a.",
        half: true,
        when: () => !old,
      },
      read_only: box("Read-only", old?.read_only, "These hosts can change nothing."),
      no_root_squash: box("No root squash", old?.no_root_squash, "Their root is root here, too."),
      any_port: box("Any port", old?.any_port, "Admits any user's own NFS client."),
      look_up_groups: box("Look up groups", old?.look_up_groups, "For users in more than 16 groups."),
      unstable_writes: box("Unstable writes", old?.unstable_writes, "Writes are durable after fsync or close."),
      delegations: box("Delegations", old?.delegations, "Faster opens, but a host that is cut off sees old data."),
    },
    request: (values, edited) =>
      operation("fs/export", {
        name,
        to: wordsOf(old?.to ?? values.to),
        directory: old?.directory ?? edited.directory,
        read_only: Boolean(values.read_only),
        no_root_squash: Boolean(values.no_root_squash),
        any_port: Boolean(values.any_port),
        look_up_groups: Boolean(values.look_up_groups),
        unstable_writes: Boolean(values.unstable_writes),
        delegations: Boolean(values.delegations),
        no_delegations: Boolean(old?.no_delegations) && !values.delegations,
      }),
  });
}

/** @param {string} name @param {Export} old */
const removeExport = (name, { to, directory }) =>
  ask({
    title: `End the export of ${name} to ${to}`,
    verb: "Remove export",
    request: () => operation("fs/unexport", { name, to: [to], directory }),
  });

/** @param {Quota} quota */
const quotaSubject = ({ kind, id, path }) => path ?? `${kind} ${id}`;

/** @param {string} name @param {Quota} [old] the quota to change; without it, one is added */
const setInnerQuota = (name, old) =>
  ask({
    title: old ? `Quota of ${quotaSubject(old)}` : `Add a quota in ${name}`,
    verb: "Set quota",
    edits: true,
    fields: {
      kind: { label: "For a", options: QUOTA_KINDS, value: "tree", half: true, when: () => !old },
      path: { label: "Path", half: true, when: ({ kind }) => !old && kind === "tree" },
      id: { label: "Numeric ID", format: WHOLE_NUMBER, half: true, when: ({ kind }) => !old && kind !== "tree" },
      bytes: sizeLimit("Space", old?.quota_bytes),
      files: countLimit("Files and directories", old?.quota_files),
    },
    request: (values, edited) => {
      const { kind, path, id } = old ?? values;
      const subject = { [kind]: kind === "tree" ? path : Number(id) };
      return operation("fs/quota-set", { name, ...subject, ...orNone({ bytes: edited.bytes, files: edited.files }) });
    },
  });

/** @param {FileSystem} fs @returns {Export[]} */
const exportsOf = (fs) => [
  ...fs.exports,
  ...fs.directories.flatMap(({ path, exports }) => exports.map((each) => ({ ...each, directory: path }))),
];

/** @param {Export} own */
const exportName = ({ to, directory }) => (directory ? `${to} for ${directory}` : to);

/** @param {FileSystem} fs */
function exportTags(fs) {
  const tags = exportsOf(fs).map((each) => tag(`${exportName(each)}${each.read_only ? ", read-only" : ""}`));
  return tags.length > 0 ? tags : none();
}

export const fileSystemList = () => [
  heading(
    "File systems",
    "Shared by NFS, or mounted directly.",
    createAction("fs/create", "Create file system", "fs/", createFileSystem),
  ),
  listing("file-systems", {
    nouns: "file systems",
    hint: poolFirst() || "Many hosts can use one file system at once.",
    key: ({ id }) => id,
    columns: [
      {
        title: "Name",
        sort: "name",
        look: "name",
        cell: (fs) => [volumeLink(`fs/${fs.name}`), " ", h("span.minor", {}, labels(fs.labels))],
      },
      { title: "State", cell: volumeState },
      { title: "Pool", look: "minor", cell: (fs) => fs.pool_name },
      { title: "Exported to", look: "minor", cell: exportTags },
      { title: "Files", look: "number minor", cell: (fs) => count(fs.files) },
      { title: "Used", sort: "used_bytes", look: "wide", cell: (fs) => usage(fs.used_bytes, fs.quota_bytes) },
    ],
  }),
];

/** @param {FileSystem} fs */
function mountLines(fs) {
  const whole = fs.exports.length > 0 && fs.mount;
  const hasNfs = whole || fs.directories.some(({ mount }) => mount);
  return h(
    "div.stack",
    {},
    whole && [snippet("By NFS 4.1", whole.nfs4), snippet("By NFS 3", whole.nfs3)],
    fs.directories.map(({ path, mount }) => mount && snippet(`Only ${path}, by NFS 4.1`, mount.nfs4)),
    snippet("By FUSE, on a host with Drystone", `drystone fs mount ${lastWord(fs.name)} /mnt`),
    !hasNfs &&
      h(
        "p.muted",
        {},
        exportsOf(fs).length > 0 ? "No service answers NFS now." : "The line for NFS appears once it has an export.",
      ),
  );
}

/** @param {FileSystem} fs @param {boolean} isOwn */
function exportTable(fs, isOwn) {
  const rows = exportsOf(fs);
  if (rows.length === 0) return empty("No exports", "An export lets the hosts of a network mount it by NFS.");

  /** @param {Export} each */
  const access = (each) => [
    each.read_only ? "read-only " : "read and write ",
    each.no_root_squash && tag("no root squash"),
    each.any_port && tag("any port"),
    each.look_up_groups && tag("looks up groups"),
    each.unstable_writes && tag("unstable writes"),
    each.delegations && tag("delegations"),
    each.no_delegations && tag("no delegations"),
  ];
  /** @param {Export} each */
  const buttons = (each) => [
    rowAction("fs/export", "Edit", `export to ${exportName(each)}`, () => setExport(fs.name, each)),
    rowAction("fs/unexport", "Remove", `export to ${exportName(each)}`, () => removeExport(fs.name, each)),
  ];
  return table("Exports", rows, exportName, [
    { title: "To", look: "name", cell: ({ to }) => h("b", {}, to) },
    { title: "Directory", cell: ({ directory }) => directory ?? "/" },
    { title: "Access", cell: access },
    { title: "", cell: (each) => isOwn && buttons(each) },
  ]);
}

/** @param {string} name @param {boolean} isOwn */
const quotaTable = (name, isOwn) =>
  loaded(live("quotas", { name, sort: "-used_bytes" }, LEADER_MS), (page) => {
    const rows = page.items;
    if (rows.length === 0) return empty("No quotas", "A directory, a user or a group can have a quota of its own.");
    return [
      table("Quotas", rows, quotaSubject, [
        { title: "Of", look: "name", cell: (each) => h("b", {}, quotaSubject(each)) },
        { title: "Files", look: "number", cell: (each) => countOf(each.files, each.quota_files) },
        { title: "Used", look: "wide", cell: (each) => usage(each.used_bytes, each.quota_bytes) },
        {
          title: "",
          cell: (each) =>
            isOwn && rowAction("fs/quota-set", "Edit", `quota of ${quotaSubject(each)}`, () => setInnerQuota(name, each)),
        },
      ]),
      truncated(page, `drystone fs quota ls ${lastWord(name)}`),
    ];
  });

export function fileSystemView() {
  const name = param("name");
  const source = live("file-system", { name });
  const fs = existing(source);
  if (!fs) return absent(name || "File system", source);

  const image = `fs/${name}`;
  const isOwn = owns(fs.pool_name, image) && !isFrozen(fs);
  const about = facts([
    ["State", volumeState(fs)],
    ["Used", usage(fs.used_bytes, fs.quota_bytes), isOwn && rowAction("fs/set", "Quota", `of ${name}`, () => setTotalQuota(fs))],
    ["Files", countOf(fs.files, fs.quota_files)],
    ...volumeFacts(image, fs),
  ]);
  const addExport = isOwn && action("fs/export", "Add export", () => setExport(name));
  const addQuota = isOwn && fs.state === "served" && action("fs/quota-set", "Add quota", () => setInnerQuota(name));

  return [
    volumeHeading(image, fs),
    h(
      "div.columns",
      {},
      card(
        "File system",
        null,
        loaded(source, () => about),
      ),
      isOpenToClients(fs) && card("Mount it", null, loaded(source, mountLines)),
    ),
    card(
      "Exports",
      addExport,
      loaded(source, () => exportTable(fs, isOwn)),
    ),
    seesContents() && card("Directories, users and groups", addQuota, unserved(fs) || quotaTable(name, isOwn)),
    snapshotCard(image, fs),
  ];
}
