// S3 stores: the list, and one with its buckets and access keys.

/** @import { Item } from "./api.js" */
import { accessKeys, allStores, bucketListing, createAccessKey, createBucketAction, objectQuotaFields } from "./buckets.js";
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { nameField, orNone, poolField, sizeLimit, wordsOf } from "./fields.js";
import { count, NONE, quoted } from "./format.js";
import {
  absent,
  action,
  ago,
  card,
  countOf,
  empty,
  facts,
  heading,
  labels,
  loaded,
  prose,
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

/** @typedef {Item<"stores">} Store */

/** @param {string[]} pools */
const createStore = (pools) =>
  ask({
    title: "Create a store",
    verb: "Create store",
    fields: { name: nameField("s3/"), pool: poolField(pools), quota: sizeLimit("Quota") },
    request: ({ name, pool }, { quota }) => operation("s3/create", { name, pool, quota }),
    done: ({ name }) => go("store", { name: shortName(name) }),
  });

/** @param {Store} store */
const setStoreQuota = (store) =>
  ask({
    title: `Quota of ${store.name}`,
    verb: "Set quota",
    edits: true,
    fields: objectQuotaFields(store),
    request: (_, edited) => operation("s3/set", { name: store.name, ...orNone(edited) }),
  });

/** @param {Store} store */
const setEndpoint = (store) =>
  ask({
    title: `Endpoint of ${store.name}`,
    verb: "Set endpoint",
    edits: true,
    fields: {
      port: { label: "Port", value: `${store.port ?? ""}`, ifEmpty: "None", hint: "A number, or auto for the first free one." },
      domains: {
        label: "Domains",
        flag: "domain",
        value: store.domains.join(", "),
        ifEmpty: "None",
        hint: "With s3.example.com, photos.s3.example.com means the bucket photos.",
      },
    },
    request: (_, edited) => {
      const { port, domains } = orNone(edited);
      return operation("s3/set", { name: store.name, port, domains: wordsOf(domains ?? "") });
    },
  });

/** @param {string} store @param {Item<"access-keys">} key */
const removeAccessKey = (store, { access_key: key, user }) =>
  ask({
    title: `Remove an access key of ${user}`,
    verb: "Remove access key",
    request: () => operation("s3/key-rm", { store, key }),
    destroys: () => user,
  });

/** @param {Store} store */
const endpointOf = (store) => [store.endpoint ?? NONE, h("small", {}, prose(store.unanswered_because ?? ""))];

export const storeList = () => [
  heading(
    "Stores",
    "A store is an S3 endpoint with its buckets and access keys.",
    createAction("s3/create", "Create store", "s3/", createStore),
  ),
  listing("stores", {
    nouns: "stores",
    hint: poolFirst() || "A store works with aws, rclone, restic and other S3 clients.",
    key: ({ id }) => id,
    columns: [
      {
        title: "Name",
        sort: "name",
        look: "name",
        cell: (store) => [volumeLink(`s3/${store.name}`), " ", h("span.minor", {}, labels(store.labels))],
      },
      { title: "State", cell: volumeState },
      { title: "Pool", look: "minor", cell: (store) => store.pool_name },
      { title: "Endpoint", look: "minor", cell: endpointOf },
      { title: "Objects", look: "number minor", cell: (store) => count(store.objects) },
      { title: "Used", sort: "used_bytes", look: "wide", cell: (store) => usage(store.used_bytes, store.quota_bytes) },
    ],
  }),
];

/** @param {string} store @param {boolean} isOwn */
const accessKeyTable = (store, isOwn) =>
  loaded(accessKeys(store), (page) => {
    if (page.total === 0) return empty("No access keys", "An S3 client signs its requests with an access key.");
    return [
      table("Access keys", page.items, (key) => key.access_key, [
        { title: "User", look: "name", cell: (key) => h("b", {}, key.user) },
        { title: "Access key", cell: (key) => h("code", {}, key.access_key) },
        { title: "Creates buckets", cell: (key) => (key.may_create_buckets ? "yes" : "no") },
        { title: "Created", look: "number minor", cell: (key) => ago(key.created_ms) },
        {
          title: "",
          cell: (key) => isOwn && rowAction("s3/key-rm", "Remove", key.access_key, () => removeAccessKey(store, key)),
        },
      ]),
      truncated(page, `drystone s3 key ls --store=${quoted(store)}`),
    ];
  });

/** @param {Store} store */
function connectLines({ endpoint }) {
  if (!endpoint) return empty("It has no endpoint", "That needs a port, and a service that answers there.");
  return h(
    "div.stack",
    {},
    snippet("Endpoint", endpoint),
    snippet("List its buckets", `aws --endpoint-url ${quoted(endpoint)} s3 ls`),
    h(
      "p.muted",
      {},
      "Clients need an access key and path-style addressing. Any region works. A new access key comes with the lines for aws, rclone and restic.",
    ),
  );
}

export function storeView() {
  const name = param("name");
  const source = allStores();
  const store = source.data?.items.find((each) => each.name === name);
  if (!store) return absent(name || "Store", source, "There is no such store");

  const image = `s3/${name}`;
  const isOwn = owns(store.pool_name, image) && !isFrozen(store);
  const about = facts([
    ["State", volumeState(store)],
    [
      "Endpoint",
      [endpointOf(store), store.domains.map(tag)],
      isOwn && rowAction("s3/set", "Edit", "endpoint", () => setEndpoint(store)),
    ],
    [
      "Used",
      usage(store.used_bytes, store.quota_bytes),
      isOwn && rowAction("s3/set", "Quota", `of ${name}`, () => setStoreQuota(store)),
    ],
    ["Objects", countOf(store.objects, store.quota_objects)],
    ...volumeFacts(image, store),
  ]);
  const addKey = isOwn && store.state === "served" && action("s3/key-create", "Create access key", () => createAccessKey(name));

  return [
    volumeHeading(image, store),
    h(
      "div.columns",
      {},
      card(
        "Store",
        null,
        loaded(source, () => about),
      ),
      isOpenToClients(store) &&
        card(
          "Connect to it",
          null,
          loaded(source, () => connectLines(store)),
        ),
    ),
    seesContents() && [
      card("Access keys", addKey, unserved(store) || accessKeyTable(name, isOwn)),
      card("Buckets", createBucketAction(store), unserved(store) || bucketListing(name)),
    ],
    snapshotCard(image, store),
  ];
}
