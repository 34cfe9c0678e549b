// The one dialog: fields, the plan that follows from them, and the change.

/** @import { components } from "openapi" */
/** @import { Answer, Body, Change } from "./api.js" */
/** @import { Child } from "./dom.js" */
import { account, call, Failure } from "./api.js";
import { find, h, patch } from "./dom.js";
import { share } from "./format.js";
import { refresh } from "./live.js";
import { command, meter, notice, prose, sentences, toast } from "./parts.js";

/**
 * @typedef {object} Field
 * @property {string} label
 * @property {string} [value] at first
 * @property {string} [hint]
 * @property {[string, string][]} [options] values with their words
 * @property {boolean} [check] a box, whose value is `on` or empty
 */
/** @typedef {{path: Change, body: unknown}} Request */
/**
 * @template {string} F
 * @typedef {object} Question
 * @property {string} title
 * @property {string} verb on the button
 * @property {Record<F, Field>} [fields]
 * @property {(values: Record<F, string>) => Request} request
 * @property {(values: Record<F, string>) => string | false} [destroys] the name that has to be typed
 * @property {Child} [about] shown above the fields
 * @property {Child} [afterwards] what is left to do: the dialog stays open with it
 * @property {(values: Record<F, string>) => void} [done]
 */
/** @typedef {Answer<"tasks/own/{id}">} Task */

const TYPING_MS = 250;
const TASK_POLL_MS = 300;
const dialog = /** @type {HTMLDialogElement} */ (find("#dialog"));

/** @template {Change} P @param {P} path @param {Body<P>} body @returns {Request} */
export const operation = (path, body) => ({ path, body });

export const closeDialog = () => dialog.close();

dialog.addEventListener("keydown", (event) => {
  if (event.key !== "Tab") return;
  const stops = /** @type {HTMLElement[]} */ ([...dialog.querySelectorAll(":is(input, select, button):enabled")]);
  const [from, to] = event.shiftKey ? [stops[0], stops.at(-1)] : [stops.at(-1), stops[0]];
  if (document.activeElement !== from) return;
  event.preventDefault();
  to?.focus();
});
dialog.addEventListener("close", () => {
  if (dialog.open) return;
  dialog.replaceChildren();
  if (document.activeElement === document.body) find("h1")?.focus({ preventScroll: true });
});

/** @param {[string, Field]} field */
function input([name, { label, value = "", hint, options, check }]) {
  const props = { name, id: `field-${name}`, "aria-describedby": hint && `hint-${name}` };
  const words = h("label", { for: props.id }, label);
  const small = hint && h("small", { id: `hint-${name}` }, hint);
  if (check) return h("div.field.check", {}, h("input", { ...props, type: "checkbox" }), words, small);
  const control = options
    ? h(
        "select",
        props,
        options.map(([own, text]) => h("option", { value: own, selected: own === value }, text)),
      )
    : h("input", { ...props, value, required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false" });
  return h("div.field", {}, words, control, small);
}

/** Runs a change to its end. @param {Request} request @param {string} once @param {string} seal @param {(task: Task) => void} tell */
async function carryOut({ path, body }, once, seal, tell) {
  /** @type {Task} */
  let task = await call(path, { body, once, query: { wait: 0, seal } });
  while (task.state === "running") {
    tell(task);
    await new Promise((resolve) => setTimeout(resolve, TASK_POLL_MS));
    task = await call(`tasks/own/${task.id}`);
  }
  if (task.state !== "done") throw new Failure(task.error ?? { kind: "failed", message: "It was cancelled." });
  return task;
}

/** @template {string} F @param {Question<F>} question */
export function ask({ title, verb, fields, request, destroys, about, afterwards, done }) {
  const [inputs, outcome, buttons] = [h("fieldset"), h("div.outcome", { "aria-live": "polite" }), h("footer")];
  const form = /** @type {HTMLFormElement} */ (h("form", { novalidate: true, onsubmit }));
  const { why_not: whyNot, role, read_only: readOnly } = account.session ?? {};
  /** `once` belongs to the plan: however often that is sent, it is carried out once.
   * @type {{plan?: components["schemas"]["DryRun"], once?: string, error?: Failure, running?: Task | true, waits?: true}} */
  let state = {};
  let typed = "";
  let timer = 0;

  function values() {
    const all = /** @type {HTMLInputElement[]} */ ([...inputs.querySelectorAll("[name]")]);
    const pairs = all.map((each) => [each.name, each.type === "checkbox" && !each.checked ? "" : each.value.trim()]);
    return /** @type {Record<F, string>} */ (Object.fromEntries(pairs));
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
      plan && h("div.plan", {}, h("h3", {}, "Plan"), h("p.what", {}, plan.what), sentences([...plan.effects, ...plan.notes])),
      plan && h("div.same", {}, h("h3", {}, "The same as a command"), command(plan.command)),
      !plan &&
        !error &&
        mayPlan &&
        h("p.awaited", {}, waits ? "Asking for the plan…" : "The plan appears here. Nothing changes until you agree."),
      error && notice("error", prose(error.message)),
      plan &&
        name &&
        !whyNot &&
        h(
          "div.field.confirm",
          {},
          h("label", { for: "confirm" }, "This cannot be undone. To go on, type ", h("code", {}, name)),
          h("input", { id: "confirm", value: typed, oninput, autocomplete: "off", autocapitalize: "off", spellcheck: "false" }),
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
    const { path, body } = request(values());
    const answer = await call(path, { body, query: { dry_run: true } }).catch(Failure.of);
    if (state !== asked) return;
    const once = crypto.getRandomValues(new BigUint64Array(2)).join("-");
    state = answer instanceof Failure ? { error: answer } : { plan: answer, once };
    draw();
    if (!fields) find("#confirm")?.focus();
  }

  function replan(delay = 0) {
    clearTimeout(timer);
    state = mayPlan && form.checkValidity() ? { waits: true } : {};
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
    const task = await carryOut(request(chosen), once, plan.seal, tell).catch(Failure.of);
    refresh();
    if (task instanceof Failure) {
      const isUnsure = task.isLoss || task.status === 429;
      if (task.isLoss) task.message = "No answer came, so the change may have been made. Trying again does not make it twice.";
      state = isUnsure ? { plan, once, error: task } : { error: task };
      return form.isConnected ? draw() : toast(notice("error", `${title}: `, prose(task.message)));
    }
    const said = notice("ok", prose(task.text || "Done."), sentences(task.notes));
    if (!form.isConnected) return toast([said, afterwards]);
    if (afterwards) {
      const close = h("button.primary", { type: "button", onclick: closeDialog }, "Close");
      form.replaceChildren(heading, said, h("div.outcome", {}, afterwards), h("footer", {}, close));
      return close.focus();
    }
    closeDialog();
    toast(said);
    done?.(chosen);
  }

  const mayPlan = role !== "monitor" && !readOnly;
  const heading = h("h2", { id: "dialog-title" }, title);
  patch(inputs, Object.entries(/** @type {Record<string, Field>} */ (fields ?? {})).map(input));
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
