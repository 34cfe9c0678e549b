// What the session's key may do. This only decides what the page offers: the nodes enforce the rights.

/** @import { Change } from "./api.js" */
import { account } from "./api.js";

/** @typedef {"" | "fs/" | "s3/"} Kind The prefix of a disk's, a file system's or a store's name as an image. */

/** @param {string} image @returns {Kind} */
export const kindOf = (image) => /** @type {const} */ (["fs/", "s3/"]).find((prefix) => image.startsWith(prefix)) ?? "";

/** @param {string} image */
export const shortName = (image) => image.slice(kindOf(image).length);

/** @param {string | undefined} role */
export const isTenantRole = (role) => role === "user" || role === "client";

export const isTenant = () => isTenantRole(account.session?.role);

/** A monitor sees the cluster's state, but nothing inside file systems and stores. */
export const seesContents = () => account.session?.role !== "monitor";

/** A tenant is offered only what it may do. Others see every action, and the reason if it is locked. @param {Change} operation */
export const isOffered = (operation) => !isTenant() || Boolean(account.session?.operations.includes(operation));

/** The patterns for the key's own names of one kind, without their prefix. @param {Kind} kind */
export function ownPatterns(kind) {
  const patterns = account.session?.images ?? [];
  if (patterns.length === 0 || patterns.includes("*")) return ["*"];
  return patterns.filter((pattern) => kindOf(pattern) === kind).map(shortName);
}

/** @param {string} pool */
export function ownsPool(pool) {
  const pools = account.session?.pools ?? [];
  return pools.length === 0 || pools.includes(pool);
}

/** Matches `*` and `?` without backtracking. @param {string} pattern @param {string} name */
function matches(pattern, name) {
  const letters = [...name];
  // `fits[n]` says whether the pattern so far matches the first n letters.
  let fits = [true, ...letters.map(() => false)];
  for (const sign of pattern) {
    const before = fits;
    const shortest = before.indexOf(true);
    if (shortest < 0) return false;
    fits = before.map((_, n) =>
      sign === "*" ? n >= shortest : before[n - 1] === true && (sign === "?" || sign === letters[n - 1]),
    );
  }
  return fits[letters.length] === true;
}

/** It is false for an image that a tenant only reads, such as a template. @param {string} pool @param {string} image */
export const owns = (pool, image) =>
  ownsPool(pool) && ownPatterns(kindOf(image)).some((pattern) => matches(pattern, shortName(image)));
