// What can be changed from the page: a question for each.

/** @import { Item } from "./api.js" */
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { bytes, moment } from "./format.js";
import { command, prose } from "./parts.js";
import { href } from "./route.js";

/** @typedef {Item<"disks">} Disk */

/** @param {string[]} names @returns {[string, string][]} */
const asOptions = (names) => names.map((name) => [name, name]);

/** @param {string} view @param {Record<string, string>} [params] */
const go = (view, params) => location.assign(href(view, params));

export const createPool = () =>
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

/** @param {string[]} pools @param {string} chosen */
export const createImage = (pools, chosen) =>
  ask({
    title: "Create an image",
    verb: "Create image",
    fields: {
      name: { label: "Name" },
      size: { label: "Size", value: "10G", hint: "Like 500M, 20G or 2T." },
      pool: { label: "Pool", value: chosen, options: asOptions(pools) },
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
      size: { label: "New size", hint: `It has ${bytes(size)}. Give a size like 20G, or a change like +5G.` },
      shrink: { label: "Make it smaller", hint: "What lies past the new end is erased.", check: true },
    },
    request: ({ size, shrink }) => operation("image/resize", { name, size, shrink: Boolean(shrink) }),
    destroys: ({ shrink }) => Boolean(shrink) && name,
  });

/** @param {string} image */
export const takeSnapshot = (image) =>
  ask({
    title: `Take a snapshot of ${image}`,
    verb: "Take snapshot",
    fields: { name: { label: "Name", value: moment(Date.now()).replace(" ", "-").replaceAll(":", "") } },
    request: ({ name }) => operation("snap/create", { snapshots: [`${image}@${name}`] }),
  });

/** @param {string} snapshot @param {string[]} pools its own first */
export const clone = (snapshot, pools) =>
  ask({
    title: `Clone ${snapshot}`,
    verb: "Clone",
    fields: {
      name: { label: "Name of the clone" },
      pool: { label: "Pool", options: asOptions(pools) },
    },
    request: (values) => operation("image/clone", { snapshot, ...values }),
  });

/** @param {string} image @param {string} snapshot */
export const rollBack = (image, snapshot) =>
  ask({
    title: `Roll back to ${snapshot}`,
    verb: "Roll back",
    request: () => operation("snap/rollback", { snapshot }),
    destroys: () => image,
  });

/** @param {string} snapshot */
export const removeSnapshot = (snapshot) =>
  ask({
    title: `Remove ${snapshot}`,
    verb: "Remove snapshot",
    request: () => operation("snap/rm", { snapshots: [snapshot] }),
    destroys: () => snapshot,
  });

/** @param {string} name */
export const moveToTrash = (name) =>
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
    },
    request: ({ expires }) => operation("trash/move", { name, ...(expires && { expires }) }),
    destroys: ({ expires }) => Boolean(expires) && name,
    done: () => go("trash"),
  });

/** For an unfinished import, which the trash does not take. @param {string} name */
export const removeImage = (name) =>
  ask({
    title: `Remove ${name}`,
    verb: "Remove",
    request: () => operation("image/rm", { name }),
    destroys: () => name,
    done: () => go("images"),
  });

/** @param {string} entry @param {string} name */
export const restore = (entry, name) =>
  ask({ title: `Restore ${name}`, verb: "Restore", request: () => operation("trash/restore", { entry }) });

/** @param {string} entry @param {string} name */
export const removeForGood = (entry, name) =>
  ask({
    title: `Remove ${name} for good`,
    verb: "Remove for good",
    request: () => operation("trash/rm", { entry }),
    destroys: () => name,
  });

/** @param {{id: number, host: string}} node */
export const drainNode = ({ id: node, host }) =>
  ask({
    title: `Drain ${host}`,
    verb: "Drain",
    fields: {
      scope: {
        label: "It gives away",
        options: [
          ["primaries", "its primaries: for a restart"],
          ["repair", "its primaries: for a repair of up to 4 hours"],
          ["everything", "its primaries and copies: before it is removed"],
        ],
      },
    },
    request: ({ scope }) =>
      operation("node/drain", { node, primaries_only: scope !== "everything", ...(scope === "repair" && { downtime: "4h" }) }),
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
    afterwards: [
      h("p", {}, prose("Put the new disk in. Then run this, with its path in place of `NEW`, on "), h("b", {}, disk.host), ":"),
      command(`drystone disk replace ${disk.disk} NEW${disk.behind ? " --fast SSD" : ""}`),
      Boolean(disk.behind) && h("p", {}, prose("`SSD` is the path of the SSD that was in front of it.")),
      h("p.muted", {}, "If that is another path, take ", h("code", {}, disk.path), prose(" out of `node.disks` there.")),
    ],
  });
