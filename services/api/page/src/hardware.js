// Racks, hosts and disks as a picture, and one host.

/** @import { Answer } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Tone } from "./parts.js" */
import { diskName, drainDisk, drainNode, replaceDisk, undrainDisk, undrainNode } from "./actions.js";
import { h } from "./dom.js";
import { bandwidth, bytes, count, counted, duration, millis, moment, NONE, percent, perSecond, share } from "./format.js";
import { live, status } from "./live.js";
import {
  action,
  badge,
  card,
  countOf,
  empty,
  facts,
  fullness,
  heading,
  icon,
  loaded,
  meter,
  muted,
  none,
  prose,
  rowAction,
  section,
  sentences,
  tag,
  usage,
} from "./parts.js";
import { href, param } from "./route.js";
import { filter, search, table } from "./table.js";

/** @typedef {Answer<"status">["disks"][number]} Disk */
/** @typedef {Answer<"status">["nodes"][number]} Node */
/** @typedef {Answer<"tree">[number]} Branch */
/** @typedef {{tone: Tone, word: string}} State */
/** @typedef {{node: Node, disks: Disk[]}} Host */

/** Up to this many disks each has a line with its name; beyond, a host is one line. */
const ROOMY_DISKS_MAX = 36;

/** @param {Node | Disk} part @returns {State} */
const drainState = ({ draining }) => ({ tone: "idle", word: draining ? "draining" : "drained" });

/** @param {Disk} disk @returns {State} */
export function diskState(disk) {
  const full = fullness(share(disk.used_bytes, disk.size_bytes));
  if (disk.host_full) return { tone: "warning", word: "host is full" };
  if (disk.reason) return { tone: "error", word: "failed" };
  if (!disk.up) return { tone: "error", word: "host down" };
  if (typeof disk.opening_percent === "number") return { tone: "warning", word: `opening, ${disk.opening_percent}%` };
  if (disk.failing) return { tone: "warning", word: "failing" };
  if (disk.nvme?.critical_warning) return { tone: "warning", word: "drive warning" };
  if (full !== "idle") return { tone: full, word: full === "error" ? "full" : "nearly full" };
  if (disk.slow_beside_us) return { tone: "warning", word: "slow" };
  if (disk.read_errors > 0) return { tone: "warning", word: "read errors" };
  return disk.weight === 0 ? drainState(disk) : { tone: "ok", word: "ok" };
}

/** @param {Host} host @returns {State} */
function hostState({ node, disks }) {
  const ill = disks.map(diskState).filter(({ tone }) => tone === "warning" || tone === "error");
  const since = node.down_since_ms ? ` for ${duration(Date.now() - node.down_since_ms)}` : "";
  if (!node.up) return { tone: "error", word: `down${since}${node.out ? ", and out" : ""}` };
  if (node.excluded) return { tone: "warning", word: "excluded" };
  if (ill.length > 0) return { tone: "warning", word: `check ${counted(ill.length, "disk")}` };
  return node.drain ? drainState(node) : { tone: "ok", word: "up" };
}

/** Of those that are up: the others report nothing. @param {(Node | Disk)[]} all */
export function space(all) {
  const sum = (/** @type {"used_bytes" | "size_bytes"} */ field) => all.reduce((total, it) => total + (it.up ? it[field] : 0), 0);
  return { used: sum("used_bytes"), size: sum("size_bytes") };
}

/** @param {State} state */
const stateBadge = ({ tone, word }) => badge(tone, word);

/** A disk as a bay, filled as it is. A sign stands in those that are not well. @param {State} state @param {number} full */
function bay({ tone, word }, full, title = word) {
  const sign = { ok: "", warning: "M6 4v7M6 14v1", error: "M3 6l6 8M9 6l-6 8", idle: "M3 10h6" }[tone];
  const level = h("rect", { y: `${(100 - full).toFixed(0)}%`, width: "100%", height: "100%" });
  return h(
    "span.bay",
    { class: tone, title },
    h("svg", { viewBox: "0 0 12 20", "aria-hidden": true }, level, sign && h("path", { d: sign })),
  );
}

/** @param {Host} host @param {boolean} isRoomy */
function server(host, isRoomy) {
  const [{ node, disks }, state] = [host, hostState(host)];
  const filled = (/** @type {Node | Disk} */ it) => (it.up ? percent(share(it.used_bytes, it.size_bytes)) : NONE);
  const disk = (/** @type {Disk} */ each) => {
    const [own, value] = [diskState(each), share(each.used_bytes, each.size_bytes)];
    if (!isRoomy) return bay(own, value, `${diskName(each)}: ${own.word}, ${filled(each)} of ${bytes(each.size_bytes)}`);
    return h(
      "span.drive",
      {},
      h("span", {}, diskName(each), " ", own.tone === "ok" ? muted(bytes(each.size_bytes)) : stateBadge(own)),
      h("span", {}, filled(each)),
      meter(value, "Used", own.tone),
    );
  };
  const label = `${node.host}: ${state.word}, ${counted(disks.length, "disk")}${node.up ? `, ${filled(node)} full` : ""}`;
  return h(
    `a.server.${state.tone}`,
    { href: href("host", { node: node.id }), "data-key": node.id, "aria-label": label, title: label },
    isRoomy
      ? [h("span.top", {}, h("b", {}, node.host), stateBadge(state)), disks.length > 0 ? disks.map(disk) : muted("No disks")]
      : [
          icon(state.tone),
          h("b", {}, node.host),
          h("span.bays", {}, disks.map(disk)),
          h("span.full", {}, node.up ? filled(node) : "down"),
        ],
  );
}

/** @param {Answer<"status">} now @returns {Map<number, Host>} */
function hostsOf(now) {
  const disks = Map.groupBy(now.disks, (disk) => disk.node);
  return new Map(now.nodes.map((node) => [node.id, { node, disks: disks.get(node.id) ?? [] }]));
}

/** The innermost domains with their nodes, named like `site a · rack 1`. @param {Branch[]} branches @returns {[string, number[]][]} */
function domains(branches, name = "") {
  const nodes = branches.flatMap(({ kind, node }) => (kind === "host" && node) || []);
  const inner = branches
    .filter(({ kind }) => kind !== "host")
    .flatMap((branch) => domains(branch.children, `${name}${name && " · "}${branch.kind} ${branch.name}`));
  return nodes.length > 0 ? [...inner, [name, nodes]] : inner;
}

/** @param {Answer<"status">} now @param {Branch[]} [tree] without it the hosts are not grouped */
function picture(now, tree) {
  const [hosts, words] = [hostsOf(now), param("search").toLowerCase()];
  /** @type {[string, number[]][]} */
  const places = tree ? domains(tree) : [["", [...hosts.keys()]]];
  const isRoomy = now.disks.length <= ROOMY_DISKS_MAX;
  const racks = places.flatMap(([name, nodes]) => {
    const all = nodes.flatMap((id) => hosts.get(id) ?? []);
    const fits = (/** @type {Host} */ host) =>
      [name, host.node.host, ...host.disks.map(({ path }) => path)].some((text) => text.toLowerCase().includes(words)) &&
      (!param("show") || hostState(host).tone !== "ok" || host.disks.some((disk) => disk.weight === 0));
    const { used, size } = space(all.map(({ node }) => node));
    const about = size > 0 && muted(`${percent(share(used, size))} of ${bytes(size)}`);
    const shown = all.filter(fits).map((host) => server(host, isRoomy));
    const title = name || (places.length > 1 ? "In no rack" : "Hosts");
    return shown.length > 0 ? card(title, about, h("div.servers", {}, shown)) : [];
  });
  if (racks.length === 0) return empty(words ? "Nothing fits this search" : "All hosts and disks are well");
  /** @type {[State, number][]} */
  const legend = [
    [{ tone: "ok", word: "well, and filled to this height" }, 55],
    [{ tone: "warning", word: "failing, slow or nearly full" }, 0],
    [{ tone: "error", word: "failed, full or down" }, 0],
    [{ tone: "idle", word: "draining or drained" }, 0],
  ];
  return [
    !isRoomy &&
      h(
        "p.key",
        {},
        legend.map(([state, full]) => h("span", {}, bay(state, full), state.word)),
      ),
    h("div.racks", { class: `${isRoomy ? "roomy" : "dense"} ${places.length > 1 ? "many" : "one"}` }, racks),
  ];
}

/** @param {Answer<"status">} now */
function services({ files }) {
  if (files.services.length === 0)
    return empty("No service is registered", prose("File systems and stores need `drystone serve` on a node."));
  return [
    table("Services", files.services, (each) => `${each.host} ${each.nfs}`, [
      {
        title: "Host",
        look: "name",
        cell: (each) => [
          h("b", {}, each.host),
          " ",
          each.has_address && tag(files.address),
          h("small", {}, each.address_failure),
        ],
      },
      { title: "NFS", cell: (each) => each.nfs ?? none() },
      { title: "S3", cell: (each) => each.s3 ?? none() },
      { title: "Version", look: "minor", cell: (each) => each.version },
      { title: "Leads", look: "number", cell: (each) => count(each.leads) },
    ]),
    files.file_systems + files.stores > 0 &&
      h(
        "p.outlook",
        {},
        `They serve ${count(files.served + files.idle)} of ${counted(files.file_systems, "file system")} and ${count(files.stores_served + files.stores_idle)} of ${counted(files.stores, "store")}.`,
      ),
  ];
}

export function hardware() {
  const [now, tree] = [status(), live("tree", undefined, 10_000)];
  const { nodes = [], disks = [] } = now.data ?? {};
  return [
    heading("Hardware", now.data && `${counted(nodes.length, "host")} with ${counted(disks.length, "disk")}`),
    h(
      "div.tools",
      {},
      search("hosts"),
      filter("Which hosts", "show", [
        ["", "All hosts"],
        ["trouble", "Only those in trouble"],
      ]),
    ),
    // Without a majority the tree cannot be read, and the last status is all there is.
    loaded(now, (data) => (tree.data || now.old || now.hangs ? picture(data, tree.data) : loaded(tree, () => null))),
    card("Services", null, loaded(now, services)),
  ];
}

/** @param {Disk[]} disks */
function diskTable(disks) {
  if (disks.length === 0) return empty("No disks");
  const buttons = (/** @type {Disk} */ disk) => [
    disk.weight === 0
      ? rowAction("disk/undrain", "Undrain", diskName(disk), () => undrainDisk(disk))
      : rowAction("disk/drain", "Drain", diskName(disk), () => drainDisk(disk)),
    rowAction("disk/retire", "Replace", diskName(disk), () => replaceDisk(disk)),
  ];
  return table("Disks", disks, ({ disk }) => disk, [
    { title: "Disk", look: "name", cell: (disk) => [h("b", {}, diskName(disk)), h("small.minor", {}, disk.path)] },
    { title: "State", cell: (disk) => [stateBadge(diskState(disk)), h("small", {}, disk.reason ?? disk.failing)] },
    { title: "Class", look: "minor", cell: (disk) => disk.class ?? NONE },
    { title: "Per operation", look: "number minor", cell: (disk) => (disk.service_us ? millis(disk.service_us / 1000) : NONE) },
    { title: "Used", look: "wide minor", cell: (disk) => usage(disk.up ? disk.used_bytes : null, disk.size_bytes) },
    { title: "", cell: buttons },
  ]);
}

export function host() {
  const now = status();
  const found = now.data && hostsOf(now.data).get(Number(param("node")));
  if (!found) return [heading("Host", null), loaded(now, () => empty("There is no such host"))];
  const { node, disks } = found;
  const rates = live("rates");
  const own = rates.old ? undefined : rates.data?.nodes.find((each) => each.node === node.id);
  const rate = (/** @type {"reads" | "writes"} */ kind) =>
    own ? `${perSecond(own[kind].operations)}, ${bandwidth(own[kind].bytes)}` : NONE;
  const explained = live("explain", { subject: "node", name: `${node.id}` });
  const button = node.drain
    ? action("node/undrain", "Undrain", () => undrainNode(node), { of: node.host })
    : action("node/drain", "Drain", () => drainNode(node), { of: node.host });
  /** @type {[string, Child][]} */
  const about = [
    ["State", stateBadge(hostState(found))],
    ["Down since", node.down_since_ms ? moment(node.down_since_ms) : null],
    ["Address", node.control],
    ["Version", node.version],
    ["Keeps metadata", now.data?.voters.includes(node.id) ? "yes" : "no"],
    ["Open slices", countOf(node.slices_open, node.slices)],
    [
      "Memory",
      node.memory && [bytes(node.memory.index_bytes + node.memory.maps_bytes), muted(` of ${bytes(node.memory.budget_bytes)}`)],
    ],
    ["Reads", rate("reads")],
    ["Writes", rate("writes")],
    ["Used", usage(node.up ? node.used_bytes : null, node.size_bytes)],
  ];
  return [
    heading(node.host, `Node ${node.id}, with ${counted(node.cores, "data core")}`, button),
    h(
      "div.columns",
      {},
      card(
        "Host",
        null,
        loaded(now, () => facts(about)),
      ),
      card(
        "Its part in the cluster",
        null,
        loaded(explained, (said) => h("div.stack", {}, sentences(said.findings), section("What to do", said.advice))),
      ),
    ),
    card(
      "Disks",
      null,
      loaded(now, () => diskTable(disks)),
    ),
  ];
}
