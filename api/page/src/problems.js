// The cluster's warnings and errors, each cause with its consequences under it.

/** @import { Answer } from "./api.js" */
import { h } from "./dom.js";
import { count } from "./format.js";
import { prose } from "./parts.js";

/** @typedef {Answer<"status">["problem_list"][number]} Problem */

/** How many problems of one kind are shown, so that they do not bury the other kinds. */
const OF_KIND_MAX = 5;

/** @param {Problem} problem */
function item({ severity, sentence, remedy, cause }) {
  const isCause = cause == null;
  return h(
    isCause ? "li" : "li.detail",
    { class: severity === "error" && "grave" },
    prose(isCause ? `${sentence}; ${remedy}` : sentence),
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
