// At a glance: health, load and capacity.

/** @import { Answer } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Tone } from "./parts.js" */
import { renameCluster } from "./actions.js";
import { taskTable } from "./activity.js";
import { get } from "./api.js";
import { h } from "./dom.js";
import { bandwidth, bytes, count, counted, duration, millis, perSecond, share } from "./format.js";
import { diskState, space } from "./hardware.js";
import { live, RARELY_MS, status, watch } from "./live.js";
import {
  ago,
  badge,
  card,
  empty,
  facts,
  fullness,
  heading,
  icon,
  imageLink,
  loaded,
  muted,
  notice,
  rowAction,
  section,
  sentences,
  usage,
} from "./parts.js";
import { plot } from "./plot.js";
import { problemList } from "./problems.js";
import { choose, href, param } from "./route.js";
import { table } from "./table.js";

/** @typedef {Answer<"status">} Status */
/** @typedef {Answer<"rates/history">["points"][number] & {at: number}} Sample */
/** @typedef {NonNullable<Sample["reads"]>} Rate */

const HOUR_MS = 3_600_000;
const SPANS_MS = [120_000, 900_000, HOUR_MS];
const POOLS_MAX = 4;
const DOWN_KINDS = ["node_down", "domain_down"];
const HEADLINES = { ok: "All is well", warning: "The cluster needs attention", error: "Some data cannot be read or written" };

/** Whether the PGs only lack the copies of hosts that are down. The list of problems says all about that. @param {Status} now */
function lacksOnlyHosts({ nodes, problem_list: problems }) {
  const isOfDownHost = (/** @type {Status["problem_list"][number]} */ { kind, cause }) =>
    kind === "pgs_degraded" && cause != null && DOWN_KINDS.includes(problems[cause]?.kind ?? "");
  return nodes.some(({ up }) => !up) && problems.filter(({ kind }) => kind.startsWith("pgs_")).every(isOfDownHost);
}

/** What `explain` says of those subjects that are in trouble. @param {Status} now */
function explanations(now) {
  const { pgs, disks, pools } = now;
  const isFull = (/** @type {Status["disks"][number]} */ disk) => fullness(share(disk.used_bytes, disk.size_bytes)) !== "idle";
  return [
    pgs.clean < pgs.total && !lacksOnlyHosts(now) && live("explain", { subject: "pg" }),
    (disks.some(isFull) || pools.some((pool) => pool.too_full > 0)) && live("explain", { subject: "full" }, RARELY_MS),
    disks.some((disk) => disk.slow_beside_us) && live("explain", { subject: "slow" }, 10_000),
  ].flatMap((source) => (source && !source.old && source.data) || []);
}

/** @param {Status} now @param {boolean} isOld */
function health(now, isOld) {
  /** @type {Tone} */
  const tone = isOld ? "idle" : now.health;

  const said = now.health === "ok" ? [] : explanations(now);
  const listed = new Set(now.problem_list.flatMap(({ sentence, remedy }) => [sentence, remedy]));
  const unlisted = (/** @type {string[]} */ texts) => [...new Set(texts)].filter((text) => !listed.has(text));
  const reasons = unlisted([...now.probe_findings, ...said.flatMap((each) => each.findings)]);
  const advice = unlisted(said.flatMap((each) => each.advice));
  const tile = (/** @type {string} */ view, /** @type {string} */ label, /** @type {number} */ good, all = good) =>
    h(
      "a.tile",
      { href: href(view), class: good < all && "short" },
      h("b", {}, count(good), good < all && muted(` of ${count(all)}`)),
      " ",
      h("span", {}, label),
    );
  const { file_systems: fileSystems, stores, served, idle, stores_served: storesServed, stores_idle: storesIdle } = now.files;
  const unserved = fileSystems + stores - served - idle - storesServed - storesIdle;
  const about = {
    ok:
      now.pools.length > 0
        ? "Everything is served, with all its copies."
        : ["There is no pool yet. ", h("a", { href: href("pools") }, "Create one")],
    warning: unserved > 0 ? "Some file systems or stores are not served." : "Everything is served.",
    error: "Clients wait, or get errors.",
    idle: `When last seen: ${HEADLINES[now.health].toLowerCase()}.`,
  };
  return [
    h(
      "div.verdict",
      {},
      h(
        `div.headline.${tone}`,
        {},
        icon(tone),
        h("div", {}, h("h2", {}, isOld ? "The health is not known" : HEADLINES[now.health]), h("p", {}, about[tone])),
      ),
      h(
        "div.tiles",
        {},
        tile("hardware", "hosts up", now.nodes.filter(({ up }) => up).length, now.nodes.length),
        tile("hardware", "disks well", now.disks.filter((disk) => diskState(disk).tone === "ok").length, now.disks.length),
        tile("tasks", "PGs clean", now.pgs.clean, now.pgs.total),
        tile("pools", now.pools.length === 1 ? "pool" : "pools", now.pools.length),
      ),
    ),
    now.health !== "ok" &&
      h(
        "div.diagnosis",
        {},
        h("div", { "data-key": "problems" }, h("h3", {}, "What is wrong"), problemList(now.problem_list)),
        reasons.length + advice.length > 0 && h("div.stack", {}, section("What to do", advice), section("Why", reasons)),
      ),
    now.notes.length > 0 && h("details.notes", {}, h("summary", {}, counted(now.notes.length, "note")), sentences(now.notes)),
  ];
}

/** The last hour. Only new samples are asked for. @param {{next: string, samples: Sample[]} | undefined} before */
async function history(before) {
  const { next, reset, points, interval_ms: interval } = await get("rates/history", before && { since: before.next });
  const now = Date.now();
  const samples = reset ? [] : (before?.samples ?? []).filter(({ at }) => at > now - HOUR_MS);
  for (const point of points) {
    const [at, last] = [now - point.age_ms, samples.at(-1)];
    if (last && at - last.at > 3 * interval) samples.push({ ...point, at: last.at + interval, reads: null, writes: null });
    samples.push({ ...point, at });
  }
  return { next, samples };
}

function load() {
  const source = watch("history", 2000, history);
  const samples = source.data?.samples ?? [];
  const known = Date.now() - (samples[0]?.at ?? Date.now());
  const span = SPANS_MS.find((each) => `${each}` === param("span")) ?? SPANS_MS.find((each) => 2 * each >= known) ?? HOUR_MS;
  const missing = samples.at(-1)?.missing ?? 0;
  /** @param {string} title @param {(rate: Rate) => number | null | undefined} value @param {(value: number) => string} format */
  const one = (title, value, format, base = 1000, note = (/** @type {Rate} */ _) => "") => {
    const series = (/** @type {string} */ name, /** @type {"reads" | "writes"} */ kind) => ({
      name,
      points: samples.map(({ at, [kind]: rate }) => ({ at, value: (rate && value(rate)) ?? null, note: rate ? note(rate) : "" })),
    });
    return card(
      title,
      null,
      loaded(source, () => plot(title, [series("Reads", "reads"), series("Writes", "writes")], { span, format, base })),
    );
  };
  const button = (/** @type {number} */ each) =>
    h("button", { type: "button", "aria-pressed": `${each === span}`, onclick: () => choose({ span: each }) }, duration(each));
  return {
    spans: h("div.segments", { role: "group", "aria-label": "Time that the plots show" }, SPANS_MS.map(button)),
    plots: [
      h(
        "div.columns.three",
        { "data-key": "plots" },
        one("Operations", (rate) => rate.operations, perSecond),
        one("Bandwidth", (rate) => rate.bytes, bandwidth, 1024),
        one(
          "Latency",
          (rate) => rate.mean_ms,
          millis,
          1000,
          (rate) => (rate.p99_ms == null ? "" : `p99 ${millis(rate.p99_ms)}`),
        ),
      ),
      missing > 0 &&
        Boolean(samples.at(-1)?.reads) &&
        !source.old &&
        notice("idle", `The plots leave out ${counted(missing, "node")} that did not report.`),
    ],
  };
}

/** @param {Status} now */
function capacity(now) {
  const trend = live("capacity/history", undefined, 30_000).data?.cluster;
  const disks = space(now.disks);
  const points = (trend?.points ?? []).map(({ age_ms: age, used_bytes: value }) => ({ at: Date.now() - age, value }));
  const span = Math.ceil(((trend?.points[0]?.age_ms ?? 0) + 2000) / HOUR_MS) * HOUR_MS;
  const [growth, days] = [trend?.growth_bytes_per_day, trend?.full_in_days];
  const outlook = [
    growth != null && `${growth < 0 ? "Shrinks" : "Grows"} by ${bytes(Math.abs(growth))} a day.`,
    days != null && ` At this rate it is full in ${counted(Math.round(days), "day")}.`,
  ];
  const row = (/** @type {Child} */ name, /** @type {number} */ used, /** @type {number} */ size) =>
    h("div.share", {}, h("span", {}, name), usage(used, size));
  const fullest = now.pools.toSorted((a, b) => share(b.used_bytes, b.capacity_bytes) - share(a.used_bytes, a.capacity_bytes));
  return [
    row(h("b", {}, now.disks.every(({ up }) => up) ? "All disks" : "Disks that are up"), disks.used, disks.size),
    fullest.slice(0, POOLS_MAX).map((pool) => row([muted("Pool "), pool.name], pool.used_bytes, pool.capacity_bytes)),
    points.length > 2 && plot("Used space", [{ name: "Used on all disks", points }], { span, format: bytes, base: 1024 }),
    h("p.outlook", {}, growth == null ? "The trend shows when the cluster has been in steady use for some hours." : outlook),
  ];
}

/** @type {Record<Status["backups"][number]["state"], Tone>} */
const BACKUP_TONES = { ok: "ok", running: "ok", waiting: "idle", late: "warning", failing: "warning" };

/** @param {Status["backups"][number]["failures"]} excerpt */
function someOf(excerpt, separator = ", ") {
  if (excerpt.count === 0) return null;
  const more = excerpt.count - excerpt.first.length;
  return [...excerpt.first, ...(more ? [`${count(more)} more`] : [])].join(separator);
}

/** @param {Status["backups"][number]} job */
function backupJob(job) {
  const failure = job.error ?? someOf(job.failures, "; ");
  const place = job.side === "target" ? "kept here" : "kept at another site";
  return h(
    "div",
    { "data-key": job.job },
    h("p", {}, h("b", {}, job.job), " ", badge(BACKUP_TONES[job.state], job.state)),
    facts([
      ["Images", [`${count(job.images)}, ${place}`, job.uncovered > 0 && `; ${count(job.uncovered)} without a backup yet`]],
      ["Oldest backup", job.point_age_s != null && `${duration(job.point_age_s * 1000)} old`],
      ["Period", duration(job.every_s * 1000)],
      ["Last run", job.finished_ms ? [ago(job.finished_ms), failure ? `, failed: ${failure}` : ", succeeded"] : "none yet"],
      ["Late", someOf(job.late_images)],
      ["Writable at both sites", someOf(job.split)],
      ["Left out", someOf(job.excluded)],
    ]),
  );
}

/** @param {Status} now */
const backups = (now) => now.backups.map(backupJob);

/** @param {Answer<"rates/images">} answer */
export function busiest({ items }) {
  if (items.length === 0) return empty("No image is being read or written");
  return table("Busiest images", items, ({ id }) => id, [
    { title: "Image", look: "name", cell: ({ image }) => imageLink(image) },
    { title: "Reads", look: "number", cell: ({ reads }) => perSecond(reads.operations) },
    { title: "Writes", look: "number", cell: ({ writes }) => perSecond(writes.operations) },
    { title: "Bandwidth", look: "number", cell: ({ reads, writes }) => bandwidth(reads.bytes + writes.bytes) },
  ]);
}

/** @param {Status} now */
const identity = ({ cluster, name }) => [
  "Cluster ",
  name ? [h("b", {}, name), " "] : null,
  h("code", {}, cluster),
  rowAction("cluster/rename", "Rename", "the cluster", () => renameCluster(name ?? "")),
];

export function overview() {
  const [now, tasks, { spans, plots }] = [status(), live("tasks", { limit: 5 }), load()];
  const more = (/** @type {string} */ view, /** @type {string} */ text) => h("a", { href: href(view) }, text);
  return [
    heading("Overview", now.data && identity(now.data), spans),
    h(
      "section.card.health",
      { "aria-label": "Health", "data-key": "health" },
      loaded(now, (data) => health(data, now.old)),
    ),
    plots,
    h(
      "div.columns",
      {},
      card("Capacity", more("pools", "All pools"), loaded(now, capacity)),
      card("Busiest images", more("images", "All images"), loaded(live("rates/images", { limit: 8 }), busiest)),
    ),
    Boolean(now.data?.backups.length) && card("Backups", null, loaded(now, backups)),
    Boolean(tasks.data?.total) &&
      card(
        "Tasks",
        more("tasks", "All tasks"),
        loaded(tasks, ({ items }) => taskTable(items)),
      ),
  ];
}
