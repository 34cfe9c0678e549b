// The snapshots, clones and schedule of a disk, a file system or a store.

/** @import { Step } from "./actions.js" */
/** @import { Answer, Item } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Fact } from "./parts.js" */
import { startVolume, stopVolume } from "./actions.js";
import { ask, operation } from "./dialog.js";
import { h } from "./dom.js";
import { countLimit, forceField, nameField, orZero, poolField, WHOLE_NUMBER } from "./fields.js";
import { bytes, count, counted, exactDuration, moment } from "./format.js";
import { live } from "./live.js";
import { action, ago, badge, card, empty, icon, imageLink, labels, loaded, muted, notice, rowAction, tag } from "./parts.js";
import { poolsFor } from "./pools.js";
import { isOffered, kindOf, owns, shortName } from "./rights.js";

/** @typedef {Answer<"image/family">} Family */
/** @typedef {Pick<Item<"images">, "pool_name" | "parent" | "schedule" | "created_ms" | "labels"> & {state: string, standby?: boolean, closed: boolean}} Subject */

/** Of snapshots and of clones, this many are shown until the reader asks for all. */
const BRANCHES_MAX = 12;
const PERIODS_S = { hourly: 3600, daily: 86_400, weekly: 604_800, monthly: 2_629_746 };

/** @param {string} image */
const takeSnapshot = (image) =>
  ask({
    title: `Take a snapshot of ${image}`,
    verb: "Take snapshot",
    fields: { name: { label: "Name", value: moment(Date.now()).replace(" ", "-").replaceAll(":", "") } },
    request: ({ name }) => operation("snap/create", { snapshots: [`${image}@${name}`] }),
  });

/** @param {string} snapshot @param {string[]} pools @param {string} ownPool */
const clone = (snapshot, pools, ownPool) =>
  ask({
    title: `Clone ${snapshot}`,
    verb: "Clone",
    fields: { name: { ...nameField(kindOf(snapshot), "Name of the clone"), half: true }, pool: poolField(pools, ownPool) },
    request: ({ name, pool }) => operation("image/clone", { snapshot, name: kindOf(snapshot) + shortName(name), pool }),
  });

/** @param {string} image @param {string} snapshot @param {Step} [step] */
const rollBack = (image, snapshot, step) =>
  ask({
    title: `Roll back to ${snapshot}`,
    verb: "Roll back",
    fields: {
      force: forceField(
        kindOf(image) === "s3/" ? "Its users get errors, and objects without their master key cannot be read." : undefined,
      ),
    },
    request: ({ force }) => operation("snap/rollback", { snapshot, force: Boolean(force) }),
    destroys: () => shortName(image),
    ...step,
  });

/** A volume is rolled back while it is stopped. Each of the three steps has its own plan. @param {string} image @param {string} snapshot */
function stopAndRollBack(image, snapshot) {
  const third = () => startVolume(image, { about: "Step 3 of 3. It is rolled back, and can be served again." });
  const second = () =>
    rollBack(image, snapshot, { about: "Step 2 of 3. If you cancel, it stays stopped until you start it.", done: third });
  stopVolume(image, { about: `Step 1 of 3. It is stopped, rolled back to ${snapshot}, and started again.`, done: second });
}

/** @param {string} snapshot */
const removeSnapshot = (snapshot) =>
  ask({
    title: `Remove ${snapshot}`,
    verb: "Remove snapshot",
    fields: { force: forceField("Whoever reads it gets errors.") },
    request: ({ force }) => operation("snap/rm", { snapshots: [snapshot], force: Boolean(force) }),
    destroys: () => snapshot,
  });

/** @param {number} seconds */
const periodName = (seconds) => Object.entries(PERIODS_S).find(([, own]) => own === seconds)?.[0];

/** @param {Subject["schedule"]} schedule */
const timeOfDay = ([first]) => (first?.at_s ? new Date(first.at_s * 1000).toISOString().slice(11, 16) : "");

/** @param {Subject["schedule"]} schedule */
function describeSchedule(schedule) {
  if (schedule.length === 0) return muted("none");
  const rules = schedule.map(
    ({ period_s: period, keep }) => `${count(keep)} ${periodName(period) ?? `at intervals of ${exactDuration(period)}`}`,
  );
  return [`keeps ${rules.join(", ")}`, timeOfDay(schedule) && muted(`, from ${timeOfDay(schedule)} UTC`)];
}

/** @param {string} image @param {Subject["schedule"]} schedule */
function setSchedule(image, schedule) {
  const when = (/** @type {Record<string, string>} */ { off }) => !off;
  /** @param {string} label @param {number} [period] */
  const kept = (label, period) => ({
    ...countLimit(label, schedule.find((each) => each.period_s === period)?.keep),
    ifEmpty: "None",
    when,
  });

  ask({
    title: `Snapshot schedule of ${image}`,
    verb: "Set schedule",
    about: "How many snapshots of each period are kept. The cluster takes them, and removes the oldest.",
    edits: true,
    fields: {
      hourly: kept("Hourly", PERIODS_S.hourly),
      daily: kept("Daily", PERIODS_S.daily),
      weekly: kept("Weekly", PERIODS_S.weekly),
      monthly: kept("Monthly", PERIODS_S.monthly),
      at: { label: "Time of day, in UTC", value: timeOfDay(schedule), ifEmpty: "00:00", half: true, when },
      every: { label: "Another period", ifEmpty: "Like 15m", half: true, when },
      keep: { label: "Snapshots of that period", hint: "0 ends it.", format: WHOLE_NUMBER, when: ({ every }) => Boolean(every) },
      off: { label: "End the schedule", hint: "Its snapshots stay.", check: true, when: () => schedule.length > 0 },
    },
    request: ({ off }, { at, every, ...counts }) => {
      if (off) return operation("snap/schedule", { image, off: true });
      const numbers = Object.fromEntries(Object.entries(counts).map(([name, value]) => [name, orZero(value)]));
      return operation("snap/schedule", { image, ...numbers, every, at: at === "" ? "00:00" : at });
    },
  });
}

/** @param {Subject["parent"]} parent */
export function parentLink(parent) {
  if (!parent) return null;
  if (parent.unreadable) return muted("a snapshot that this key may not read");
  return parent.hidden ? muted(`${parent.image}@${parent.name} (hidden)`) : [imageLink(parent.image), muted(`@${parent.name}`)];
}

/** @param {string} image @param {Subject} subject @returns {Fact[]} */
export const commonFacts = (image, subject) => [
  ["Clone of", parentLink(subject.parent)],
  [
    "Schedule",
    describeSchedule(subject.schedule),
    mayChange(image, subject) && rowAction("snap/schedule", "Edit", "schedule", () => setSchedule(image, subject.schedule)),
  ],
  ["Created", moment(subject.created_ms)],
  ["Labels", Object.keys(subject.labels).length > 0 && labels(subject.labels)],
];

/** Any key may call `snap/schedule` to read a schedule, so another operation decides. @param {string} image @param {Subject} subject */
const mayManage = (image, subject) => owns(subject.pool_name, image) && isOffered("snap/rollback");

/** A disk says so by a field, and a volume by its state. @param {Subject} subject */
export const isStandby = ({ state, standby }) => Boolean(standby) || state === "standby";

/** Only its backup job changes a standby, and nobody changes what is on its way in or out. @param {Subject} subject */
export const isFrozen = (subject) => isStandby(subject) || ["importing", "trashed", "removing"].includes(subject.state);

/** @param {string} image @param {Subject} subject */
const mayChange = (image, subject) => mayManage(image, subject) && !isFrozen(subject);

/** Whether clients can attach it, mount it or connect to it. @param {Subject} subject */
export const isOpenToClients = (subject) => !isFrozen(subject) && !subject.closed;

export const closedState = () => [badge("warning", "closed"), h("small", {}, "Its tenant is suspended or removed.")];

export const standbyNotice = () =>
  notice(
    "idle",
    "It is a standby, which only its backup job changes. Clone a snapshot to use its data. A promotion makes it writable.",
  );

/** @param {string} image @param {Subject} subject @param {string} snapshot */
function snapshotActions(image, subject, snapshot) {
  const pools = poolsFor(kindOf(image));
  const mustStop = kindOf(image) !== "" && subject.state !== "stopped";
  return [
    pools.length > 0 && rowAction("image/clone", "Clone", snapshot, () => clone(snapshot, pools, subject.pool_name)),
    mayChange(image, subject) &&
      rowAction("snap/rollback", "Roll back", `to ${snapshot}`, () => (mustStop ? stopAndRollBack : rollBack)(image, snapshot)),
    mayManage(image, subject) && rowAction("snap/rm", "Remove", snapshot, () => removeSnapshot(snapshot)),
  ];
}

/** A list of a tree, with its end folded away if it is long. @param {Child[]} items */
function branches(items) {
  const rest = items.slice(BRANCHES_MAX);
  const more =
    rest.length > 0 &&
    h("li", { "data-key": "more" }, h("details", {}, h("summary", {}, `${count(rest.length)} more`), h("ul", {}, rest)));
  return items.length > 0 && h("ul", {}, items.slice(0, BRANCHES_MAX), more);
}

/** An image, below it its snapshots, the newest first, and below each its clones. @param {Family} family @param {string} current @param {Subject} subject @returns {Child} */
function tree(family, current, subject) {
  const isCurrent = family.name === current;
  const snapshot = (/** @type {Family["snapshots"][number]} */ each) => {
    const name = `${family.name}@${each.name}`;
    const buttons = isCurrent && !each.hidden && subject.state !== "trashed" && snapshotActions(current, subject, name);
    const marks = [
      each.protected && tag("protected"),
      each.hidden && tag("removed, kept for its clones"),
      Boolean(each.period_s) && tag("scheduled"),
    ];
    const line = h(
      "div.twig",
      {},
      icon("snapshot"),
      h("span.name", {}, `@${each.name}`, marks),
      muted(ago(each.created_ms)),
      h("span.buttons", {}, buttons),
    );
    return h(
      "li",
      { "data-key": each.id },
      line,
      branches([
        ...each.children.map((child) => tree(child, current, subject)),
        ...(each.more > 0 ? [h("li", {}, h("div.twig", {}, muted(`and ${counted(each.more, "clone")} more`)))] : []),
      ]),
    );
  };
  const gone = family.state === null ? "removed" : family.state === "trashed" && "in the trash";
  const name = isCurrent
    ? h("b", {}, shortName(family.name))
    : gone
      ? [family.state ? imageLink(family.name) : family.name, tag(gone)]
      : imageLink(family.name, shortName(family.name));
  const line = h(
    "div.twig",
    { "aria-current": isCurrent },
    icon(/** @type {const} */ ({ "": "images", "fs/": "file-systems", "s3/": "stores" })[kindOf(family.name)]),
    h("span.name", {}, name),
    !family.name.includes("/") && !gone && muted(bytes(family.disk_bytes)),
  );
  return h("li", { "data-key": family.id }, line, branches(family.snapshots.toReversed().map(snapshot)));
}

/** @param {string} image @param {Subject} subject */
export const snapshotCard = (image, subject) =>
  card(
    "Snapshots and clones",
    mayChange(image, subject) && action("snap/create", "Take snapshot", () => takeSnapshot(image)),
    loaded(live("image/family", { name: image }), (root) =>
      root.snapshots.length > 0
        ? h("ul.tree", {}, tree(root, image, subject))
        : empty("No snapshots", "A snapshot keeps this instant. Clones are made from snapshots."),
    ),
  );
