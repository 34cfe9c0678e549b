// The frame around the views: the menu, the login, and word of a lost service or cluster.

/** @import { Session } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Live } from "./live.js" */
/** @import { Icon } from "./parts.js" */
import { log, tasks } from "./activity.js";
import { account, canLogOut, Failure, logIn, logOut, renew, resume } from "./api.js";
import { bucketList, bucketView } from "./buckets.js";
import { find, h, patch } from "./dom.js";
import { fileSystemList, fileSystemView } from "./files.js";
import { duration } from "./format.js";
import { hardware, host } from "./hardware.js";
import { imageList, imageView, trash } from "./images.js";
import { keyList, keyView } from "./keys.js";
import { accounts } from "./limits.js";
import { forget, live, redraw, start, status, watch } from "./live.js";
import { overview } from "./overview.js";
import { badge, card, command, empty, heading, IMAGE_VIEWS, icon, loaded, notice, prose, sentences } from "./parts.js";
import { poolList } from "./pools.js";
import { problemView } from "./problems.js";
import { isTenant, kindOf, shortName } from "./rights.js";
import { href, param, route } from "./route.js";
import { storeList, storeView } from "./stores.js";
import { pendingUploads, uploadCard } from "./uploads.js";
import { allUsage, tenantOverview } from "./usage.js";

/** @typedef {{title: string, show: () => Child, group?: string, below?: string, roles?: Session["role"][]}} View */

/** @type {Session["role"][]} */
const WATCHERS = ["admin", "monitor"];
/** @type {Session["role"][]} */
const READERS = ["admin", "user", "client"];
/** @type {Map<string, View>} */
const VIEWS = new Map([
  ["overview", { title: "Overview", show: () => (isTenant() ? tenantOverview() : overview()), group: "Cluster" }],
  ["problem", { title: "Troubleshooting", show: problemView, below: "overview", roles: WATCHERS }],
  ["hardware", { title: "Hardware", show: hardware, group: "Cluster", roles: WATCHERS }],
  ["host", { title: "Host", show: host, below: "hardware", roles: WATCHERS }],
  ["tasks", { title: "Tasks", show: tasks, group: "Cluster", roles: WATCHERS }],
  ["pools", { title: "Pools", show: poolList, group: "Cluster" }],
  ["images", { title: "Images", show: imageList, group: "Storage" }],
  ["image", { title: "Image", show: imageView, below: "images" }],
  ["file-systems", { title: "File systems", show: fileSystemList, group: "Storage" }],
  ["file-system", { title: "File system", show: fileSystemView, below: "file-systems" }],
  ["stores", { title: "Stores", show: storeList, group: "Storage" }],
  ["store", { title: "Store", show: storeView, below: "stores" }],
  ["buckets", { title: "Buckets", show: bucketList, group: "Storage", roles: READERS }],
  ["bucket", { title: "Bucket", show: bucketView, below: "buckets", roles: READERS }],
  ["trash", { title: "Trash", show: trash, group: "Storage" }],
  ["keys", { title: "Keys", show: keyList, group: "Access", roles: ["admin"] }],
  ["key", { title: "Key", show: keyView, below: "keys", roles: ["admin"] }],
  ["usage", { title: "Usage", show: allUsage, group: "Access", roles: WATCHERS }],
  ["log", { title: "Audit trail", show: log, group: "Access", roles: WATCHERS }],
]);
/** How often the key's rights and the cluster's name are read again. */
const SESSION_MS = 10_000;
/** How much of its ID stands for a cluster without a name. */
const SHORT_ID_LENGTH = 8;
const THEME_KEY = "drystone.theme";
const THEMES = ["system", "light", "dark"];
const HEALTH_WORDS = { ok: "Healthy", warning: "Warning", error: "Error" };

const page = /** @type {HTMLElement} */ (find("#page"));
let isMenuOpen = false;
let isLoggingIn = false;
/** @type {Failure | undefined} */
let loginError;
/** Which view of what is on the screen. */
let shown = "";

const theme = () => localStorage.getItem(THEME_KEY) ?? "system";
const brand = () => h("span.brand", {}, h("img", { src: "assets/icon.svg", alt: "" }), "Drystone");

/** @param {Session} session */
const clusterName = (session) => session.cluster_name ?? `Cluster ${session.cluster.slice(0, SHORT_ID_LENGTH)}`;

/** @param {Session} session */
const keyName = (session) => session.key ?? (isTenant() ? accounts().data?.keys[0]?.name : null) ?? "Your key";

function nextTheme() {
  localStorage.setItem(THEME_KEY, THEMES[THEMES.indexOf(theme()) + 1] ?? "system");
  redraw();
}

/** @param {Parameters<typeof logIn>[0]} proof */
async function enter(proof) {
  isLoggingIn = true;
  loginError = undefined;
  await logIn(proof).catch((error) => {
    loginError = Failure.of(error);
  });
  isLoggingIn = false;
  redraw();
}

function login() {
  const onsubmit = (/** @type {SubmitEvent & {target: HTMLFormElement}} */ event) => {
    event.preventDefault();
    void enter({ key: String(new FormData(event.target).get("key")).trim() });
  };
  const field = h("input", {
    id: "key",
    name: "key",
    type: "password",
    required: true,
    placeholder: "dsk1-…",
    autocomplete: "off",
  });
  return h(
    "form.card.login",
    { onsubmit },
    brand(),
    h("h1", { tabindex: -1 }, "Log in"),
    h(
      "div.said",
      { role: "alert" },
      loginError
        ? notice("error", prose(loginError.message), sentences(loginError.findings))
        : account.ended && notice("idle", account.ended),
      pendingUploads(),
    ),
    h("p", {}, "Run this on the service's host. It prints a link that logs in once."),
    command("drystone console"),
    h("div.field", {}, h("label", { for: "key" }, "Or give a key"), field),
    h("button.primary", { type: "submit" }, "Log in"),
  );
}

/** Why what is shown may be out of date. @param {Live<unknown>} pulse */
function loss({ data, error, age, hangs }) {
  if (!error && !hangs) return null;
  if (error?.kind === "proxy") return notice("error", error.message);

  const [what, why] =
    !error || error.kind === "offline"
      ? ["The service does not answer.", !isTenant() && prose("Look at `drystone serve`, and at the network.")]
      : [
          error.kind === "unreachable" ? "The service has lost the cluster." : "The cluster cannot be read.",
          !isTenant() && h("small", {}, prose(error.message)),
        ];
  const old = h("span", { "aria-live": "off" }, data !== undefined && ` What you see is ${duration(age)} old.`);
  return notice("error", h("b", {}, what), old, " The page keeps trying. ", why);
}

/** What the service has found out about a cluster that does not answer. @param {Live<unknown>} pulse */
const findings = ({ error }) =>
  Boolean(error?.findings.length) && card("Why the cluster does not answer", null, sentences(error?.findings ?? []));

/** @param {Session} session @param {string} current */
function sidebar(session, current) {
  const open = [...VIEWS].filter(([, { group, roles }]) => group && (roles?.includes(session.role) ?? true));
  const link = (/** @type {[string, View]} */ [name, { title }]) =>
    h("a", { href: href(name), "aria-current": name === current && "page" }, icon(/** @type {Icon} */ (name)), title);
  const groups = [...Map.groupBy(open, ([, { group }]) => group)];
  const now = isTenant() ? undefined : status();
  const health = now?.data && !now.old ? badge(now.data.health, HEALTH_WORDS[now.data.health]) : badge("idle", "Unknown");
  const toggle = () => {
    isMenuOpen = !isMenuOpen;
    redraw();
  };
  return h(
    "aside.sidebar",
    { class: isMenuOpen && "open", "data-key": "sidebar" },
    h(
      "div.top",
      {},
      h("div", {}, brand(), h("p.cluster", { title: session.cluster }, clusterName(session))),
      now && h("a.pulse", { href: href("overview"), "aria-live": "polite" }, h("span.unseen", {}, "Health: "), health),
      h(
        "button.quiet.menu",
        { type: "button", onclick: toggle, "aria-label": "Menu", "aria-expanded": `${isMenuOpen}` },
        icon("menu"),
      ),
    ),
    h(
      "nav",
      { "aria-label": "Views", onclick: navigate },
      groups.map(([group, views]) => [h("p", {}, group), views.map(link)]),
    ),
    h(
      "footer",
      {},
      h("p.who", {}, canLogOut() ? [h("b", {}, keyName(session)), h("small", {}, session.role)] : h("b", {}, "No key")),
      h("button.quiet", { type: "button", onclick: nextTheme }, icon("theme"), `Theme: ${theme()}`),
      canLogOut() && h("button.quiet", { type: "button", onclick: logOut }, icon("leave"), "Log out"),
    ),
  );
}

/** A view that fails must not leave its last figures on the screen. @param {View} view */
function attempt(view) {
  try {
    return view.show();
  } catch (error) {
    reportError(error);
    return [heading(view.title, null), notice("error", `This view cannot be shown: ${error}`)];
  }
}

/** @param {Session} session */
function frame(session) {
  watch("rights", SESSION_MS, renew);
  const name = route().view || "overview";
  const view = VIEWS.get(name);
  const below = view?.below;
  const above = below && VIEWS.get(below);
  const pulse = isTenant() ? live("pools", { limit: 1 }, 1000) : status();
  const lost = loss(pulse);
  const content = !view
    ? [heading("Not found", null), empty("There is no such view")]
    : (view.roles?.includes(session.role) ?? true)
      ? attempt(view)
      : [heading(view.title, null), empty("Your key may not see this")];
  const id = `${name} ${param("name")} ${param("node")}`;
  const skip = h("button.skip", { type: "button", onclick: () => find("h1")?.focus() }, "Skip to the content");
  const main = h(
    "main",
    { "data-key": id, class: Boolean(lost) && "lost" },
    h("div.loss", { role: "alert" }, lost),
    findings(pulse),
    uploadCard(),
    session.why_not &&
      h("p.locked", {}, icon("lock"), h("span", {}, h("b", {}, "Nothing can be changed here: "), prose(session.why_not))),
    above && h("a.back", { href: href(below ?? "", { store: param("store") }) }, above.title),
    content,
  );
  const title = `${lost ? "No contact · " : ""}${param("name") || view?.title || "Not found"} · ${clusterName(session)}`;
  return { id, title, content: h("div.frame", {}, skip, sidebar(session, below ?? name), main) };
}

function screen() {
  if (account.session && !isLoggingIn) return frame(account.session);
  if (account.ended !== undefined || loginError) return { id: "login", title: "Log in", content: h("main.alone", {}, login()) };
  const first = isLoggingIn ? undefined : watch("session", 2000, resume);
  // A service that has started without a quorum knows no session, but tells its findings to a key.
  const needsKey = first?.error?.kind === "unreachable" && first.error.findings.length === 0;
  return {
    id: "",
    title: "Connecting",
    content: h("main.alone", {}, first && [loss(first) ?? loaded(first, () => null), findings(first), needsKey && login()]),
  };
}

function draw() {
  document.documentElement.dataset.theme = theme();
  const { id, title, content } = screen();
  document.title = `${title} · Drystone`;
  patch(page, content);
  if (id !== shown) {
    scrollTo(0, 0);
    if (shown) find("h1")?.focus({ preventScroll: true });
  }
  shown = id;
}

function navigate() {
  const token = /^#login=(.*)$/.exec(location.hash)?.[1];
  if (token !== undefined) {
    // The token leaves the address before it is used.
    history.replaceState(null, "", "#/");
    void enter({ token }).then(() => {
      // A used link does not end the session that it has begun.
      if (loginError && canLogOut()) resume().catch(() => {});
    });
  }

  // A bookmark may name a file system or a store as an image.
  const name = param("name");
  if (route().view === "image" && kindOf(name)) location.replace(href(IMAGE_VIEWS[kindOf(name)], { name: shortName(name) }));

  isMenuOpen = false;
  redraw();
}

addEventListener("hashchange", navigate);
addEventListener("session", () => {
  if (account.ended === undefined) loginError = undefined;
  forget();
});
addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof Element && event.target.closest("input, select, dialog");
  if (event.key !== "/" || event.ctrlKey || event.metaKey || isTyping || !account.session) return;
  event.preventDefault();
  const focus = () => find("input[type=search]")?.focus();
  if (find("input[type=search]")) return focus();
  location.assign(href("images"));
  redraw();
  requestAnimationFrame(focus);
});
navigate();
start(draw);
