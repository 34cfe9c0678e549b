// Buckets: those of a store, and one with its settings and grants.

/** @import { Answer, Body, Item, Reply } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Live } from "./live.js" */
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { asOptions, countLimit, orNone, sizeLimit } from "./fields.js";
import { bytes, count, counted, moment } from "./format.js";
import { existing, LEADER_MS, LIST_MAX, live } from "./live.js";
import { hasVersions, objectBrowser } from "./objects.js";
import {
  absent,
  action,
  ago,
  card,
  countOf,
  empty,
  facts,
  heading,
  icon,
  link,
  loaded,
  muted,
  notice,
  prose,
  rowAction,
  snippet,
  tag,
  usage,
} from "./parts.js";
import { owns } from "./rights.js";
import { choose, go, param } from "./route.js";
import { filter, listing, table } from "./table.js";
import { unserved, volumeLink } from "./volumes.js";

/** @typedef {Answer<"bucket">} Bucket */
/** @typedef {Bucket["allowed"][number]} Grant */

/** They work after the lines that come with a new access key. */
const CLIENT_COMMANDS = ["aws s3 ls", "rclone lsd drystone:", 'restic --repo "s3:$AWS_ENDPOINT_URL/BUCKET" init'].join("\n");

export const allStores = () => live("stores", { limit: LIST_MAX });

/** @param {string} store */
export const accessKeys = (store) => live("access-keys", { store, limit: LIST_MAX }, LEADER_MS);

/** A store's users are those who have an access key. @param {string} store */
function usersOf(store) {
  const keys = accessKeys(store).data?.items;
  return keys && [...new Set(keys.map(({ user }) => user))];
}

/** @param {Pick<Bucket, "quota_bytes" | "quota_objects">} old */
export const objectQuotaFields = (old) => ({
  quota: sizeLimit("Space", old.quota_bytes),
  max_objects: countLimit("Objects, with old versions", old.quota_objects),
});

/** @param {string} store */
export const createAccessKey = (store, about = "") =>
  ask({
    title: `Create an access key for ${store}`,
    verb: "Create access key",
    about,
    fields: {
      user: { label: "User", hint: "A new name creates the user. A second key for a user lets you rotate the first." },
      no_buckets: { label: "It may not create buckets", check: true },
    },
    request: (values) => operation("s3/key-create", { store, user: values.user, no_buckets: Boolean(values.no_buckets) }),
    afterwards: (/** @type {Reply<"s3/key-create">} */ made) => [
      notice("warning", "Copy the secret now. It is not shown again."),
      snippet("Access key", made.access_key),
      snippet("Secret", made.secret_key ?? ""),
      snippet("For aws, rclone and restic", made.shell ?? ""),
      !made.endpoint &&
        notice(
          "warning",
          prose("The store has no endpoint yet. Once it has one, put `export AWS_ENDPOINT_URL=ENDPOINT` before these lines."),
        ),
      snippet("Then try one of these", CLIENT_COMMANDS),
    ],
  });

/** @param {string} store @param {string[]} users */
function createBucket(store, users) {
  if (users.length === 0)
    return createAccessKey(
      store,
      "A bucket needs an owner, and this store has no user yet. Create its first access key, and then the bucket.",
    );
  ask({
    title: `Create a bucket in ${store}`,
    verb: "Create bucket",
    fields: {
      name: { label: "Name", hint: "Lower-case letters, digits, dots and hyphens.", half: true },
      owner: { label: "Owner", options: asOptions(users), half: true },
      lock: { label: "Object lock", hint: "Turns versioning on, and cannot be turned off.", check: true },
    },
    request: ({ name, owner, lock }) => operation("s3/bucket-create", { store, name, owner, lock: Boolean(lock) }),
    done: ({ name }) => go("bucket", { store, name }),
  });
}

/** @param {Item<"stores">} store @param {"primary"} [look] */
export function createBucketAction({ name, state, pool_name: pool }, look) {
  const users = state === "served" && owns(pool, `s3/${name}`) && usersOf(name);
  return users && action("s3/bucket-create", "Create bucket", () => createBucket(name, users), { look });
}

/** @param {string} store @param {Bucket} bucket @param {string[]} users */
const editBucket = (store, bucket, users) =>
  ask({
    title: `Settings of ${bucket.name}`,
    verb: "Change settings",
    edits: true,
    fields: {
      ...objectQuotaFields(bucket),
      owner: { label: "Owner", value: bucket.owner, options: asOptions([...new Set([bucket.owner, ...users])]), half: true },
      versioning: {
        label: "Versioning",
        value: bucket.versioning,
        options: asOptions([...new Set([bucket.versioning, "enabled", "suspended"])]),
        half: true,
      },
    },
    request: (_, { versioning, ...edited }) =>
      operation("s3/bucket-set", {
        store,
        name: bucket.name,
        ...orNone(edited),
        versioning: /** @type {Body<"s3/bucket-set">["versioning"]} */ (versioning),
      }),
  });

/** @param {string} store @param {string} name */
const removeBucket = (store, name) =>
  ask({
    title: `Remove ${name}`,
    verb: "Remove bucket",
    fields: { with_objects: { label: "Destroy its objects, too", check: true } },
    request: (values) => operation("s3/bucket-rm", { store, name, with_objects: Boolean(values.with_objects) }),
    destroys: () => name,
    done: () => go("buckets", { store }),
  });

/** @param {string} bucket @param {Pick<Grant, "user" | "prefix">} grant */
const grantFields = (bucket, { user, prefix }) => ({
  path: prefix ? `${bucket}/${prefix}` : bucket,
  ...(user ? { to: user } : { public: true }),
});

/** @param {string} store @param {Bucket} bucket @param {string[]} users */
const allow = (store, { name, owner }, users) =>
  ask({
    title: `Grant access to ${name}`,
    verb: "Grant access",
    fields: {
      everybody: {
        label: "Make it public",
        hint: "Everybody who knows an object's name can read it, without a key.",
        check: true,
      },
      user: { label: "User", suggestions: users.filter((user) => user !== owner), when: ({ everybody }) => !everybody },
      prefix: {
        label: "Folder",
        ifEmpty: "The whole bucket",
        hint: "End it with a slash, or with * for all names that begin so.",
      },
      read_only: { label: "Read-only", check: true, when: ({ everybody }) => !everybody },
    },
    request: (values) => operation("s3/allow", { store, ...grantFields(name, values), read_only: Boolean(values.read_only) }),
  });

/** @param {Grant} grant */
const grantName = ({ user, prefix }) => `${user ?? "everybody"}${prefix && ` to ${prefix}`}`;

/** @param {string} store @param {string} bucket @param {Grant} grant */
const disallow = (store, bucket, grant) =>
  ask({
    title: `Revoke the access of ${grantName(grant)}`,
    verb: "Revoke",
    request: () => operation("s3/disallow", { store, ...grantFields(bucket, grant) }),
  });

const publicMark = () => h("span.tag.public", { title: "Some or all objects are open without a key." }, icon("public"), "public");

/** @param {Item<"buckets">} bucket */
const marks = (bucket) => [
  bucket.public && publicMark(),
  bucket.versioning === "enabled" && tag("versioned"),
  bucket.object_lock && tag("object lock"),
];

/** @param {string} store @param {Child} [filters] */
export const bucketListing = (store, filters) =>
  listing("buckets", {
    nouns: "buckets",
    hint: "A bucket holds objects. S3 clients can create one, too.",
    query: { store },
    filters,
    key: ({ name }) => name,
    columns: [
      {
        title: "Name",
        sort: "name",
        look: "name",
        cell: (bucket) => [link("bucket", { store, name: bucket.name }, bucket.name), " ", marks(bucket)],
      },
      { title: "Owner", sort: "owner", cell: (bucket) => bucket.owner },
      { title: "Created", sort: "created_ms", look: "minor", cell: (bucket) => ago(bucket.created_ms) },
      { title: "Objects", sort: "objects", look: "number minor", cell: (bucket) => count(bucket.objects) },
      { title: "Used", sort: "used_bytes", look: "wide", cell: (bucket) => usage(bucket.used_bytes, bucket.quota_bytes) },
    ],
  });

export function bucketList() {
  const source = allStores();
  const stores = source.data?.items ?? [];
  const store = stores.find(({ name }) => name === param("store")) ?? stores[0];
  if (!store)
    return absent("Buckets", source, "No buckets", [
      "A bucket lives in a ",
      link("stores", {}, "store"),
      ", and there is none yet.",
    ]);

  const choice =
    stores.length > 1 &&
    filter(
      "Store",
      "store",
      stores.map(({ name }) => [name, `Store ${name}`]),
      store.name,
    );
  return [
    heading(
      "Buckets",
      ["In the store ", volumeLink(`s3/${store.name}`), ", which also has the access keys."],
      createBucketAction(store, "primary"),
    ),
    store.state === "served" ? bucketListing(store.name, choice) : h("section.card", {}, choice, unserved(store)),
  ];
}

/** @param {string} store @param {Bucket} bucket @param {boolean} isOwn */
function grantTable(store, { name, owner, allowed, other_statements: others, public: isPublic }, isOwn) {
  if (allowed.length + others === 0 && !isPublic) return empty("It is private", `Only ${owner} has access.`);
  return [
    allowed.length > 0 &&
      table("Grants", allowed, grantName, [
        { title: "Who", look: "name", cell: ({ user }) => (user ? h("b", {}, user) : publicMark()) },
        { title: "Folder", cell: ({ prefix }) => prefix || muted("all") },
        { title: "Access", cell: (grant) => (grant.read_only ? "read-only" : "read and write") },
        {
          title: "",
          cell: (grant) =>
            isOwn && rowAction("s3/disallow", "Revoke", `access of ${grantName(grant)}`, () => disallow(store, name, grant)),
        },
      ]),
    others > 0 &&
      notice(
        "idle",
        prose(`Its policy has ${counted(others, "other statement")}: see \`aws s3api get-bucket-policy --bucket ${name}\`.`),
      ),
  ];
}

/** @param {string} store @param {Live<Bucket>} source @param {Bucket} bucket @param {boolean} isOwn */
function settings(store, source, bucket, isOwn) {
  const users = isOwn && usersOf(store);
  const about = facts([
    ["Store", volumeLink(`s3/${store}`)],
    ["Owner", bucket.owner],
    ["Used", usage(bucket.used_bytes, bucket.quota_bytes)],
    [hasVersions(bucket) ? "Versions" : "Objects", countOf(bucket.objects, bucket.quota_objects)],
    ["Open uploads", bucket.uploads > 0 && `${count(bucket.uploads)}, with ${bytes(bucket.upload_bytes)}`],
    ["Versioning", bucket.versioning],
    ["Created", moment(bucket.created_ms)],
  ]);
  const buttons = users && [
    action("s3/bucket-set", "Edit", () => editBucket(store, bucket, users), { of: "settings" }),
    action("s3/bucket-rm", "Remove", () => removeBucket(store, bucket.name), { of: "bucket" }),
  ];

  return h(
    "div.columns",
    {},
    card(
      "Bucket",
      h("div.actions", {}, buttons),
      loaded(source, () => about),
    ),
    card(
      "Access",
      users && action("s3/allow", "Grant access", () => allow(store, bucket, users)),
      loaded(source, () => grantTable(store, bucket, isOwn)),
    ),
  );
}

export function bucketView() {
  const store = param("store");
  const name = param("name");
  const volume = allStores().data?.items.find((each) => each.name === store);
  if (volume?.state === "stopped")
    return [heading(name, ["In the store ", volumeLink(`s3/${store}`)]), h("section.card", {}, unserved(volume))];

  const source = live("bucket", { store, name }, LEADER_MS);
  const bucket = existing(source);
  if (!bucket) return absent(name || "Bucket", source);

  const isOwn = owns(volume?.pool_name ?? "", `s3/${store}`);
  const tab = (/** @type {string} */ value, /** @type {string} */ label) =>
    h("button", { type: "button", "aria-pressed": `${param("tab") === value}`, onclick: () => choose({ tab: value }) }, label);

  return [
    heading(
      name,
      [
        marks(bucket),
        ` ${counted(bucket.objects, hasVersions(bucket) ? "version" : "object")}, ${bytes(bucket.used_bytes)}`,
        bucket.quota_bytes ? ` of ${bytes(bucket.quota_bytes)}` : "",
      ],
      h(
        "div.segments",
        { role: "group", "aria-label": "Part of the bucket" },
        tab("", "Objects"),
        tab("settings", "Settings and access"),
      ),
    ),
    param("tab")
      ? settings(store, source, bucket, isOwn)
      : objectBrowser(store, bucket, { isOwn, isClosed: Boolean(volume?.closed) }),
  ];
}
