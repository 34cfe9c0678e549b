// The cluster's keys: the list, one key, and their changes.

/** @import { Item, Reply } from "./api.js" */
/** @import { Field } from "./fields.js" */
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { linesOf, sizeLimit } from "./fields.js";
import { count, quoted } from "./format.js";
import { accountActions, accountOf, accounts, gauges, quotaBadge } from "./limits.js";
import { LIST_MAX, live } from "./live.js";
import {
  absent,
  action,
  ago,
  badge,
  card,
  empty,
  facts,
  heading,
  link,
  loaded,
  muted,
  none,
  notice,
  rowAction,
  snippet,
  tag,
  usage,
} from "./parts.js";
import { isTenantRole } from "./rights.js";
import { go, param } from "./route.js";
import { listing, table } from "./table.js";

/** @typedef {Item<"keys">} Key */

/** @type {[Key["role"], string][]} */
const ROLES = [
  ["user", "User: manages its storage"],
  ["client", "Client: only uses it"],
  ["monitor", "Monitor: sees the state"],
  ["backup", "Backup: another cluster pulls all images"],
  ["admin", "Administrator: does all"],
];

/** @param {Pick<Key, "role" | "pools" | "images" | "also_read" | "read_only">} key */
export function describeRights({ role, pools, images, also_read: also, read_only: readOnly }) {
  if (role === "backup") return "reads all images, and the secrets of their access keys";
  if (!isTenantRole(role)) return role === "admin" ? "may do everything" : "sees the cluster's state";

  const all = (/** @type {string} */ words, /** @type {string[]} */ names) => names.length > 0 && [words, names.map(tag)];
  const verb = role === "user" ? "manages " : "uses ";
  return [readOnly ? "reads " : verb, all("", images) || "all images ", all("in ", pools), all("and reads ", also)];
}

/** @param {Record<string, string>} values */
const forTenants = ({ role }) => isTenantRole(role);

/** A tenant's names follow from its own. @param {Key} [key] @returns {Field["when"]} */
const withPatterns = (key) => (values) => forTenants(values) && !key?.tenant && !values.tenant;

/** @param {Key} [key] */
function rightsFields(key) {
  /** @param {string} label @param {string[] | undefined} entries @param {string} ifEmpty @param {string} hint */
  const list = (label, entries, ifEmpty, hint) => ({
    label,
    value: entries?.join("\n"),
    ifEmpty,
    hint,
    lines: true,
    half: true,
    when: forTenants,
  });
  return {
    role: { label: "Role", value: key?.role, options: ROLES, half: !key },
    images: {
      ...list("Names that it owns", key?.images, "All names, also other tenants'", "One on each line, like vm* or fs/home."),
      flag: "image",
      when: withPatterns(key),
    },
    pools: { ...list("Pools", key?.pools, "All pools", "One on each line."), flag: "pool" },
    also_read: list("Names that it also reads", key?.also_read, "None", "Such as templates to clone."),
  };
}

/** @param {Key} [key] @returns {Field} */
const readOnlyField = (key) => ({ label: "Read-only", value: key?.read_only ? "on" : "", check: true, when: forTenants });

/** @param {Reply<"key/create">} made */
function newSecret({ name, key }) {
  const file = `${name}.key`;
  return [
    notice("warning", "Copy the key now. It is not shown again."),
    snippet("The key", key ?? ""),
    snippet(
      "Save it on the client's host",
      `(umask 077; echo ${key} > ${quoted(file)})\nexport DRYSTONE_KEY_FILE="$PWD"/${quoted(file)}`,
    ),
  ];
}

/** @type {Field} */
const TENANT_FIELD = {
  label: "A tenant, with names of its own",
  hint: "The key acme owns the disks, file systems and stores named acme.*, which no other tenant can have.",
  value: "on",
  check: true,
  when: forTenants,
};

/** @type {Field} */
const KEEP_ACCESS_FIELD = {
  label: "Keep its exports and access keys valid",
  flag: "keep-access",
  check: true,
  when: ({ revoke }) => !revoke,
};

function createKey() {
  const { role, ...scope } = rightsFields();
  return ask({
    title: "Create a key",
    verb: "Create key",
    fields: {
      name: { label: "Name", half: true },
      role,
      tenant: TENANT_FIELD,
      ...scope,
      all_images: {
        label: "Every image, also those of tenants",
        hint: "Needed if it has no pools and no names.",
        check: true,
        when: forTenants,
      },
      quota: { ...sizeLimit("Quota"), when: forTenants },
      read_only: readOnlyField(),
    },
    request: (values, { quota }) =>
      operation("key/create", {
        name: values.name,
        role: /** @type {Key["role"]} */ (values.role),
        tenant: Boolean(values.tenant),
        pools: linesOf(values.pools),
        images: linesOf(values.images),
        all_images: Boolean(values.all_images),
        also_read: linesOf(values.also_read),
        read_only: Boolean(values.read_only),
        quota,
      }),
    afterwards: newSecret,
    done: ({ name }) => go("key", { name }),
  });
}

/** @param {string[]} all @param {string[]} others */
const without = (all, others) => all.filter((each) => !others.includes(each));

/** Sends only the differences, so that what somebody else has changed meanwhile stays. @param {Key} key */
const editRights = (key) =>
  ask({
    title: `Rights of ${key.name}`,
    verb: "Change rights",
    edits: true,
    fields: { ...rightsFields(key), read_only: readOnlyField(key) },
    request: (values, edited) => {
      const role = /** @type {Key["role"] | undefined} */ (edited.role);
      if (!forTenants(values)) return operation("key/edit", { name: key.name, role });

      const images = key.tenant ? key.images : linesOf(values.images);
      return operation("key/edit", {
        name: key.name,
        role,
        all_pools: edited.pools === "",
        all_images: !key.tenant && edited.images === "",
        pools: without(linesOf(values.pools), key.pools),
        remove_pools: without(key.pools, linesOf(values.pools)),
        images: without(images, key.images),
        remove_images: without(key.images, images),
        also_read: without(linesOf(values.also_read), key.also_read),
        remove_also_read: without(key.also_read, linesOf(values.also_read)),
        read_only: edited.read_only === "on",
        read_write: edited.read_only === "",
      });
    },
  });

/** @param {string} name */
const suspend = (name) =>
  ask({ title: `Suspend ${name}`, verb: "Suspend", request: () => operation("key/edit", { name, suspend: true }) });

/** @param {string} name */
const resumeKey = (name) =>
  ask({ title: `Resume ${name}`, verb: "Resume", request: () => operation("key/edit", { name, resume: true }) });

/** @param {string} name */
const rotate = (name) =>
  ask({
    title: `Give ${name} a new secret`,
    verb: "Rotate",
    request: () => operation("key/change", { name }),
    afterwards: newSecret,
  });

/** @param {string} name */
const revokeOldSecrets = (name) =>
  ask({
    title: `Revoke the old secrets of ${name}`,
    verb: "Revoke",
    fields: {
      force: { label: "Also while clients use them", check: true },
      revoke: {
        label: "Also remove its exports and access keys",
        hint: "Do so if an old secret was stolen.",
        flag: "revoke-access",
        check: true,
      },
      keep: KEEP_ACCESS_FIELD,
    },
    request: ({ force, revoke, keep }) =>
      operation("key/finish", { name, force: Boolean(force), revoke_access: Boolean(revoke), keep_access: Boolean(keep) }),
    destroys: () => name,
  });

/** @param {Key} key */
const removeKey = ({ name, role, tenant }) =>
  ask({
    title: `Remove ${name}`,
    verb: "Remove key",
    fields: {
      revoke: {
        label: "Also remove its exports and access keys",
        hint: tenant ? "Otherwise they work again if the tenant is resumed." : "NFS and S3 clients do not depend on the key.",
        flag: "revoke-access",
        check: true,
        when: () => isTenantRole(role),
      },
      keep: { ...KEEP_ACCESS_FIELD, when: ({ revoke }) => isTenantRole(role) && !tenant && !revoke },
      force: { label: "Also where another key owns the volume", check: true, when: ({ revoke }) => !tenant && Boolean(revoke) },
    },
    request: ({ revoke, keep, force }) =>
      operation("key/rm", { name, revoke_access: Boolean(revoke), keep_access: Boolean(keep), force: Boolean(force) }),
    destroys: () => name,
    done: () => go("keys"),
  });

/** @param {Key} key @param {Key[]} page all keys in the view */
function accountOfKey(key, page) {
  const names = page.map(({ name }) => name);
  return accountOf("keys", key.name, names);
}

/** @param {Key} key */
const keyState = (key, page = [key]) => (key.suspended ? badge("warning", "suspended") : quotaBadge(accountOfKey(key, page)));

/** @param {Key} key */
const lastUse = (key) => (key.last_use ? ago(key.last_use.at_ms) : muted("never"));

/** @param {Key} key @param {Key[]} page */
function usedByKey(key, page) {
  const own = accountOfKey(key, page);
  return own ? usage(own.used.bytes, own.quota.bytes) : none();
}

export const keyList = () => [
  heading(
    "Keys",
    "Who is let into the cluster. Give each tenant a key of its own.",
    action("key/create", "Create key", createKey, { look: "primary" }),
  ),
  listing("keys", {
    nouns: "keys",
    hint: "A key has rights, a quota and I/O limits.",
    key: ({ name }) => name,
    columns: [
      {
        title: "Name",
        sort: "name",
        look: "name",
        cell: (key, page) => [link("key", { name: key.name }, key.name), " ", keyState(key, page)],
      },
      { title: "Role", sort: "role", cell: (key) => key.role },
      { title: "Rights", cell: describeRights },
      { title: "Connections", look: "number minor", cell: (key) => count(key.connected.length) },
      { title: "Last used", look: "number minor", cell: lastUse },
      { title: "Used", look: "wide", cell: usedByKey },
    ],
  }),
];

/** @param {Key} key */
function connections({ connected, secrets }) {
  if (connected.length === 0) return empty("Nobody is connected with it");
  return table("Connections", connected, ({ address }) => address, [
    { title: "From", look: "name", cell: (each) => each.program?.host || each.address },
    { title: "Program", cell: (each) => each.program?.program ?? none() },
    { title: "Secret", cell: (each) => (each.secret === secrets.at(-1)?.id ? "current" : badge("warning", "old")) },
  ]);
}

export function keyView() {
  const name = param("name");
  const source = live("keys", { search: name, limit: LIST_MAX });
  const key = source.data?.items.find((each) => each.name === name);
  if (!key) return absent(name || "Key", source, "There is no such key");

  const own = accountOf("keys", name);
  const oldSecrets = key.secrets.length - 1;
  const about = facts([
    ["State", keyState(key) || badge("ok", "active")],
    ["Role", key.tenant ? `${key.role} (tenant)` : key.role],
    ["Rights", describeRights(key), rowAction("key/edit", "Edit", "rights", () => editRights(key))],
    ["Secret", ["made ", ago(key.secrets.at(-1)?.created_ms)], rowAction("key/change", "Rotate", "secret", () => rotate(name))],
    [
      "Old secrets",
      oldSecrets > 0 && `${count(oldSecrets)} still valid`,
      rowAction("key/finish", "Revoke", "old secrets", () => revokeOldSecrets(name)),
    ],
    ["Last used", [lastUse(key), key.last_use && muted(` from ${key.last_use.from}`)]],
  ]);

  return [
    heading(
      name,
      null,
      key.suspended ? action("key/edit", "Resume", () => resumeKey(name)) : action("key/edit", "Suspend", () => suspend(name)),
      action("key/rm", "Remove", () => removeKey(key)),
    ),
    own &&
      card(
        "Usage",
        h("div", {}, accountActions("key", own)),
        loaded(accounts({ keys: name }), () => gauges(own)),
      ),
    h(
      "div.columns",
      {},
      card(
        "Key",
        link("log", { search: name }, "Audit trail"),
        loaded(source, () => about),
      ),
      card(
        "Connections",
        null,
        loaded(source, () => connections(key)),
      ),
    ),
  ];
}
