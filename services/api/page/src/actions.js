// Changes of the cluster, its hardware and its images: a question for each.

/** @import { Item } from "./api.js" */
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { forceField, nameField, poolField, SIZE } from "./fields.js";
import { bytes } from "./format.js";
import { action, command, notice, prose } from "./parts.js";
import { kindOf, shortName } from "./rights.js";
import { go, param } from "./route.js";

/** @typedef {Item<"disks">} Disk */
/** @typedef {{about: string, done?: () => void}} Step What a question gets as one of several in a row. */

/** @param {string} old */
export const renameCluster = (old) =>
  ask({
    title: "Name the cluster",
    verb: "Set name",
    edits: true,
    fields: { name: { label: "Name", value: old, ifEmpty: "None", hint: "Everybody who logs in sees it, tenants too." } },
    request: (values) => operation("cluster/rename", values),
  });

/** @param {string[]} pools @param {string} chosen */
export const createImage = (pools, chosen) =>
  ask({
    title: "Create an image",
    verb: "Create image",
    fields: {
      name: nameField(""),
      size: { label: "Size", value: "10G", hint: "Like 500M, 20G or 2T.", format: SIZE, half: true },
      pool: poolField(pools, chosen),
    },
    request: (values) => operation("image/create", values),
    done: ({ name }) => go("image", { name }),
  });

/** @param {string} name @param {number} size */
export const resize = (name, size) =>
  ask({
    title: `Resize ${name}`,
    verb: "Resize",
    fields: {
      size: { label: "New size", hint: `It has ${bytes(size)}. Give a size like 20G, or a change like +5G.`, format: SIZE },
      shrink: { label: "Make it smaller", hint: "What lies past the new end is erased.", check: true },
      force: forceField(),
    },
    request: ({ size, shrink, force }) =>
      operation("image/resize", { name, size, shrink: Boolean(shrink), force: Boolean(force) }),
    destroys: ({ shrink }) => Boolean(shrink) && name,
  });

/** @param {string} image @param {Step} [step] */
export function stopVolume(image, step) {
  const name = shortName(image);
  ask({
    title: `Stop ${name}`,
    verb: "Stop",
    request: () => operation(kindOf(image) === "fs/" ? "fs/stop" : "s3/stop", { name }),
    ...step,
  });
}

/** @param {string} image @param {Step} [step] */
export function startVolume(image, step) {
  const name = shortName(image);
  ask({
    title: `Start ${name}`,
    verb: "Start",
    request: () => operation(kindOf(image) === "fs/" ? "fs/start" : "s3/start", { name }),
    ...step,
  });
}

/** @param {string} name */
const moveToTrash = (name) =>
  ask({
    title: `Move ${name} to the trash`,
    verb: "Move to trash",
    fields: {
      expires: {
        label: "Keep it",
        options: [
          ["", "until somebody removes it"],
          ["7d", "for 7 days"],
          ["30d", "for 30 days"],
        ],
      },
      force: forceField(),
    },
    request: ({ expires, force }) => operation("trash/move", { name, force: Boolean(force), ...(expires && { expires }) }),
    destroys: ({ expires, force }) => Boolean(expires || force) && shortName(name),
    done: () => go("trash"),
  });

/** For an unfinished import or removal, or a standby, which the trash does not take. @param {string} name */
const removeImage = (name) =>
  ask({
    title: `Remove ${name}`,
    verb: "Remove",
    fields: { force: forceField() },
    request: ({ force }) => operation("image/rm", { name, force: Boolean(force) }),
    destroys: () => name,
    done: () => go("images"),
  });

/** @param {string} image @param {string} state */
export const removalAction = (image, state) =>
  ["importing", "removing", "standby"].includes(state)
    ? action("image/rm", "Remove", () => removeImage(image))
    : action("trash/move", "Move to trash", () => moveToTrash(image));

/** The page of an entry of the trash ends with the entry. @param {string} entry */
const isShown = (entry) => param("name") === entry;

/** @param {string} entry @param {string} former */
const restore = (entry, former) =>
  ask({
    title: `Restore ${former}`,
    verb: "Restore",
    fields: { name: nameField(kindOf(former), "Restore it as", shortName(former)) },
    request: (_, { name }) => operation("trash/restore", { entry, name: name && kindOf(former) + shortName(name) }),
    done: ({ name }) => isShown(entry) && go("image", { name: kindOf(former) + shortName(name) }),
  });

/** @param {string} entry @param {string} name */
const removeForGood = (entry, name) =>
  ask({
    title: `Remove ${name} for good`,
    verb: "Remove for good",
    request: () => operation("trash/rm", { entry }),
    destroys: () => name,
    done: () => isShown(entry) && go("trash"),
  });

/** @param {string} entry like `trash/4` @param {string} former @param {"quiet"} [look] */
export const trashActions = (entry, former, look) => [
  action("trash/restore", "Restore", () => restore(entry, former), { of: former, look }),
  action("trash/rm", "Remove", () => removeForGood(entry, former), { of: former, look }),
];

/** @param {{id: number, host: string}} node */
export const drainNode = ({ id: node, host }) =>
  ask({
    title: `Drain ${host}`,
    verb: "Drain",
    fields: {
      scope: {
        label: "It gives away",
        flag: "primaries-only",
        options: [
          ["primaries-only", "its primaries: for a restart"],
          ["repair", "its primaries: for a repair of up to 4 hours"],
          ["everything", "its primaries and copies: before it is removed"],
        ],
      },
      partial: { label: "Move only what fits", check: true, onAdvice: true, when: ({ scope }) => scope === "everything" },
    },
    request: ({ scope, partial }) =>
      operation("node/drain", {
        node,
        primaries_only: scope !== "everything",
        partial: Boolean(partial),
        ...(scope === "repair" && { downtime: "4h" }),
      }),
  });

/** @param {{id: number, host: string}} node */
export const undrainNode = ({ id: node, host }) =>
  ask({ title: `End the drain of ${host}`, verb: "Undrain", request: () => operation("node/undrain", { node }) });

/** @param {Disk} disk */
export const diskName = ({ path }) => path.slice(path.lastIndexOf("/") + 1);

/** @param {Disk} disk */
export const drainDisk = (disk) =>
  ask({
    title: `Drain ${diskName(disk)} of ${disk.host}`,
    verb: "Drain",
    request: () => operation("disk/drain", { disks: [disk.disk] }),
  });

/** @param {Disk} disk */
export const undrainDisk = (disk) =>
  ask({
    title: `End the drain of ${diskName(disk)} of ${disk.host}`,
    verb: "Undrain",
    request: () => operation("disk/undrain", { disks: [disk.disk] }),
  });

/** @param {Disk} disk */
export const replaceDisk = (disk) =>
  ask({
    title: `Replace ${diskName(disk)} of ${disk.host}`,
    verb: "Retire disk",
    about: `This retires the old disk. A command on ${disk.host} then brings the new one. Drain a disk that still works first.`,
    fields: {
      force: { label: "Retire it although it serves", hint: "Gives up one good copy of all that it holds.", check: true },
    },
    request: ({ force }) => operation("disk/retire", { disk: disk.disk, force: Boolean(force), for_replacement: true }),
    destroys: () => diskName(disk),
    afterwards: () => [
      notice("ok", "The old disk is retired."),
      h("p", {}, prose("Put the new disk in. Then run this, with its path in place of `NEW`, on "), h("b", {}, disk.host), ":"),
      command(`drystone disk replace ${disk.disk} NEW${disk.behind ? " --fast SSD" : ""}`),
      Boolean(disk.behind) && h("p", {}, prose("`SSD` is the path of the SSD that was in front of it.")),
      h("p.muted", {}, "If that is another path, take ", h("code", {}, disk.path), prose(" out of `node.disks` there.")),
    ],
  });
