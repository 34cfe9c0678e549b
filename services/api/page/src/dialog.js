// The one dialog: fields, the plan that follows from them, and the change.

/** @import { components } from "openapi" */
/** @import { Answer, Body, Change } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Field } from "./fields.js" */
import { advisedFields, inDialogWords } from "./advice.js";
import { account, call, Failure, sendData } from "./api.js";
import { find, h, patch } from "./dom.js";
import { input, VERBATIM } from "./fields.js";
import { share } from "./format.js";
import { refresh } from "./live.js";
import { command, meter, notice, prose, sentences, toast } from "./parts.js";

/** @typedef {{path: Change, body: unknown, data?: Blob}} Request With `data`, the fields of `body` go into the query. */
/**
 * @template {string} F
 * @typedef {object} Question
 * @property {string} title
 * @property {string} verb on the button
 * @property {Record<F, Field>} [fields]
 * @property {boolean} [edits] the fields show present values, so there is no plan until one is edited
 * @property {(values: Record<F, string>, edited: Partial<Record<F, string>>) => Request} request
 * @property {(values: Record<F, string>) => string | false} [destroys] the name that has to be typed
 * @property {Child} [about] shown above the fields
 * @property {(result: any) => Child} [afterwards] a secret, or what is left to do: the dialog stays open with it
 * @property {(values: Record<F, string>) => void} [done]
 */
/** @typedef {Answer<"tasks/own/{id}">} Task */

const TYPING_MS = 250;
const TASK_POLL_MS = 300;
/** Most changes end within their first request, so that a balancer cannot come between a task and its result. */
const TASK_WAIT_S = 20;
/** Behind a balancer only one service knows a task. This many others in a row may be asked. */
const TASK_MISSES_MAX = 100;
const dialog = /** @type {HTMLDialogElement} */ (find("#dialog"));
let logoutCount = 0;

/** @template {Change} P @param {P} path @param {Body<P>} body @returns {Request} */
export const operation = (path, body) => ({ path, body });

const closeDialog = () => dialog.close();

/** A question is about its view and its session. A result stays until it is closed, since it may hold a secret. */
const closeQuestion = () => dialog.querySelector("[type=submit]") && closeDialog();

dialog.addEventListener("keydown", (event) => {
  if (event.key !== "Tab") return;
  const stops = /** @type {HTMLElement[]} */ ([...dialog.querySelectorAll(":is(input, select, textarea, button):enabled")]);
  const [from, to] = event.shiftKey ? [stops[0], stops.at(-1)] : [stops.at(-1), stops[0]];
  if (document.activeElement !== from) return;
  event.preventDefault();
  to?.focus();
});
addEventListener("hashchange", closeQuestion);
addEventListener("session", closeQuestion);
addEventListener("logout", () => {
  logoutCount += 1;
  closeDialog();
});
dialog.addEventListener("close", () => {
  if (dialog.open) return;
  dialog.replaceChildren();
  if (document.activeElement === document.body) find("h1")?.focus({ preventScroll: true });
});

/**
 * Runs a change to its end.
 * @param {Request} request @param {string} once @param {string} seal @param {(task: Task) => void} tell
 * @returns {Promise<Pick<Task, "text" | "notes" | "result">>}
 */
async function carryOut({ path, body, data }, once, seal, tell) {
  if (data) return { result: await sendData(path, Object(body), data), text: null, notes: [] };

  /** @type {Task} */
  let task = await call(path, { body, once, query: { wait: TASK_WAIT_S, as_task: true, seal } });
  let misses = 0;
  while (task.state === "running") {
    tell(task);
    await new Promise((resolve) => setTimeout(resolve, TASK_POLL_MS));
    try {
      task = await call(`tasks/own/${task.id}`);
      misses = 0;
    } catch (error) {
      if (Failure.of(error).kind !== "not_found") throw error;
      misses += 1;
      if (misses > TASK_MISSES_MAX) throw new Failure({ kind: "offline", message: "No service knows the task." });
    }
  }

  if (task.state !== "done") throw new Failure(task.error ?? { kind: "failed", message: "It was cancelled." });
  return task;
}

/** @param {Request} request */
const dryRun = ({ path, body, data }) =>
  data ? sendData(path, { ...Object(body), dry_run: true }, data) : call(path, { body, query: { dry_run: true } });

/** Opens the dialog again if it was closed meanwhile, since a secret is shown only once. @param {Element} title @param {Child} content */
function showResult(title, content) {
  const close = h("button.primary", { type: "button", onclick: closeDialog }, "Close");
  const outcome = /** @type {HTMLElement} */ (h("div.outcome", { tabindex: -1 }, content));
  dialog.replaceChildren(h("form", {}, title, outcome, h("footer", {}, close)));
  dialog.showModal();

  // On the button, a second Enter would close the dialog unread.
  outcome.focus();
}

/** @template {string} F @param {Question<F>} question */
export function ask({ title, verb, fields, edits, request, destroys, about, afterwards, done }) {
  const [inputs, outcome, buttons] = [h("fieldset"), h("div.outcome", { "aria-live": "polite" }), h("footer")];
  const form = /** @type {HTMLFormElement} */ (h("form", { novalidate: true, onsubmit }));
  const { why_not: whyNot, role, read_only: readOnly } = account.session ?? {};
  /** `once` belongs to the plan: however often that is sent, it is carried out once.
   * @type {{plan?: components["schemas"]["DryRun"], once?: string, error?: Failure, running?: Task | true, waits?: true}} */
  let state = {};
  let typed = "";
  let timer = 0;

  const definitions = /** @type {Record<string, Field>} */ (fields ?? {});
  /** The fields that a refusal has advised. @type {Set<string>} */
  const advised = new Set();
  const reworded = (/** @type {string} */ text) => inDialogWords(text, definitions);
  const controls = () => /** @type {HTMLInputElement[]} */ ([...inputs.querySelectorAll("[name]")]);

  /** A field that does not apply is empty. */
  function values() {
    const pairs = controls().map((each) => [
      each.name,
      each.disabled || (each.type === "checkbox" && !each.checked) ? "" : each.value.trim(),
    ]);
    return /** @type {Record<F, string>} */ (Object.fromEntries(pairs));
  }

  function edited() {
    const pairs = Object.entries(values()).filter(([name, value]) => value !== initial[name]);
    return /** @type {Partial<Record<F, string>>} */ (Object.fromEntries(pairs));
  }

  function hideInapplicable() {
    for (const control of controls()) {
      const { when, onAdvice } = definitions[control.name] ?? {};
      control.disabled = when?.(values()) === false || (Boolean(onAdvice) && !advised.has(control.name));
      control.parentElement?.toggleAttribute("hidden", control.disabled);
    }
  }

  /** @param {Failure} error */
  function followAdvice({ message }) {
    for (const name of advisedFields(message, definitions)) advised.add(name);
    hideInapplicable();
  }

  const doomed = () => destroys?.(values());
  const isReady = () => state.plan && !state.running && !whyNot && (!doomed() || typed === doomed());

  function draw() {
    const { plan, error, running, waits } = state;
    const [name, progress] = [doomed(), running === true ? null : running?.progress];
    const oninput = (/** @type {{target: HTMLInputElement}} */ { target }) => {
      typed = target.value.trim();
      draw();
    };
    patch(
      outcome,
      plan &&
        h(
          "div.plan",
          {},
          h("h3", {}, "Plan"),
          h("p.what", {}, plan.what),
          sentences([...plan.effects, ...plan.notes].map(reworded)),
        ),
      plan && h("div.same", {}, h("h3", {}, "The same as a command"), command(plan.command)),
      !plan &&
        !error &&
        mayPlan &&
        h("p.awaited", {}, waits ? "Asking for the plan…" : "The plan appears here. Nothing changes until you agree."),
      error && notice("error", prose(reworded(error.message))),
      plan &&
        name &&
        !whyNot &&
        h(
          "div.field.confirm",
          {},
          h("label", { for: "confirm" }, "This cannot be undone. To continue, type ", h("code", {}, name)),
          h("input", { id: "confirm", value: typed, oninput, ...VERBATIM }),
        ),
      progress?.total ? meter(share(progress.done, progress.total), progress.verb) : null,
    );
    inputs.toggleAttribute("disabled", Boolean(running));
    patch(
      buttons,
      h("button", { type: "button", onclick: closeDialog, "data-key": "close" }, running ? "Close" : "Cancel"),
      h(
        "button",
        { type: "submit", class: name ? "danger" : "primary", "aria-disabled": !isReady(), "data-key": "go" },
        running ? "Working…" : verb,
      ),
    );
  }

  async function askForPlan() {
    const asked = state;
    const answer = await dryRun(request(values(), edited())).catch(Failure.of);
    if (state !== asked) return;
    const once = crypto.getRandomValues(new BigUint64Array(2)).join("-");
    state = answer instanceof Failure ? { error: answer } : { plan: answer, once };
    if (answer instanceof Failure) followAdvice(answer);
    draw();
    if (controls().every(({ disabled }) => disabled)) find("#confirm")?.focus();
  }

  function replan(delay = 0) {
    clearTimeout(timer);
    hideInapplicable();
    const isUnchanged = edits && Object.keys(edited()).length === 0;
    state = mayPlan && !isUnchanged && form.checkValidity() ? { waits: true } : {};
    if (state.waits) timer = setTimeout(askForPlan, delay);
    draw();
  }

  /** @param {SubmitEvent} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (state.running) return;
    if (!state.plan) return form.reportValidity() && replan();
    if (!isReady()) return find("#confirm")?.focus();
    const [chosen, plan, once = ""] = [values(), state.plan, state.once];
    const tell = (/** @type {Task | true} */ running) => {
      state = { plan, once, running };
      draw();
    };
    find("#dialog [type=submit]")?.focus();
    tell(true);
    const logoutsBefore = logoutCount;
    const task = await carryOut(request(chosen, edited()), once, plan.seal, tell).catch(Failure.of);
    // The result may hold a secret, which must not appear after a logout.
    if (logoutCount !== logoutsBefore) return;

    refresh();
    if (task instanceof Failure) {
      const isUnsure = task.isLoss || task.status === 429;
      if (task.isLoss)
        task.message =
          "No answer came, so the change may have been made. If you try again, the same service does not make it twice.";
      state = isUnsure ? { plan, once, error: task } : { error: task };
      followAdvice(task);
      if (task.code === "changed" && form.isConnected) {
        toast(notice("warning", "Nothing was done, because the plan has changed meanwhile. Please read it again."));
        // A second click must not confirm a plan that nobody has read.
        typed = "";
        return replan();
      }
      return form.isConnected ? draw() : toast(notice("error", `${title}: `, prose(task.message)));
    }

    if (afterwards) {
      showResult(heading, afterwards(task.result));
    } else {
      // Further lines are for a terminal, and the views show the same.
      toast(notice("ok", prose(task.text?.split("\n")[0] || "Done."), sentences(task.notes)));
      if (!form.isConnected) return;
      closeDialog();
    }
    done?.(chosen);
  }

  const mayPlan = role !== "monitor" && !readOnly;
  const heading = h("h2", { id: "dialog-title" }, title);
  patch(inputs, Object.entries(definitions).map(input));
  hideInapplicable();
  /** @type {Record<string, string>} */
  const initial = values();
  inputs.oninput = () => replan(TYPING_MS);
  patch(
    form,
    heading,
    whyNot && notice("warning", "This cannot be done here: ", prose(whyNot)),
    about && h("p.about", {}, about),
    inputs,
    outcome,
    buttons,
  );
  dialog.replaceChildren(form);
  replan();
  dialog.showModal();
  const first = inputs.querySelector("input");
  if (first === document.activeElement) first?.select();
}
