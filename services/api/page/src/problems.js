// The cluster's warnings and errors, each cause with its consequences under it, and the manual's entry for each kind.

/** @import { Answer } from "./api.js" */
import { h } from "./dom.js";
import { count } from "./format.js";
import { redraw } from "./live.js";
import { card, empty, heading, link, prose } from "./parts.js";
import { param } from "./route.js";

/** @typedef {Answer<"status">["problem_list"][number]} Problem */

/** How many problems of one kind are shown, so that they do not bury the other kinds. */
const OF_KIND_MAX = 5;
/** Where the package has the troubleshooting page, from which its links lead on. */
const MANUAL = "file:///usr/share/doc/drystone/docs/operate/troubleshooting.md";

/** That page, which the service has built in. It is empty if it could not be fetched. @type {string | undefined} */
let manual;
let isFetched = false;

/** @param {Problem} problem */
function item({ kind, severity, sentence, remedy, cause }) {
  const isCause = cause == null;
  return h(
    isCause ? "li" : "li.detail",
    { class: severity === "error" && "grave" },
    prose(isCause ? `${sentence}; ${remedy}` : sentence),
    " ",
    link("problem", { kind }, "Troubleshooting"),
  );
}

/** @param {Problem[]} problems */
export function problemList(problems) {
  /** @type {Map<number, Problem>} */
  const shown = new Map();
  /** @type {Map<string, number>} */
  const shownOfKind = new Map();
  for (const [index, problem] of problems.entries()) {
    const before = shownOfKind.get(problem.kind) ?? 0;
    if (problem.severity === "note" || before === OF_KIND_MAX) continue;

    const cause = problem.cause ?? index;
    shown.set(cause, problems[cause] ?? problem);
    shown.set(index, problem);
    shownOfKind.set(problem.kind, before + 1);
  }

  const omitted = problems.filter(({ severity }) => severity !== "note").length - shown.size;
  return h("ul.sentences", {}, [...shown.values()].map(item), omitted > 0 && h("li", {}, `and ${count(omitted)} more`));
}

async function fetchManual() {
  isFetched = true;
  const answer = await fetch("assets/troubleshooting.md").catch(() => undefined);
  manual = answer?.ok ? await answer.text() : "";
  redraw();
}

/** The path of a page of the manual. @param {string} target */
function pathOf(target) {
  const { pathname, hash } = new URL(target, MANUAL);
  return pathname + hash;
}

/** The manual's entry for a kind of problem. */
export function problemView() {
  if (!isFetched) fetchManual();
  const kind = param("kind");
  const title = heading(kind, `From ${pathOf("")}`);
  if (manual === undefined) return [title, empty("Loading…")];

  const entry = manual.split(`<a id="${kind}"></a>`)[1]?.split(" |\n")[0];
  if (entry === undefined) return [title, empty("There is no entry", "Reload the page, or read the manual.")];

  const links = /\[([^\]]+)\]\(([^)]+)\)/g;
  const pages = [...entry.matchAll(links)].map(([, , target = ""]) => h("p", {}, "See ", h("code", {}, pathOf(target))));
  return [title, card("What to do", undefined, h("p", {}, prose(entry.replace(links, "$1"))), pages)];
}
