// The fields of dialogs: how they look, and those that several dialogs share.

/** @import { Maybe } from "./format.js" */
/** @import { Kind } from "./rights.js" */
import { h } from "./dom.js";
import { exactBytes } from "./format.js";
import { ownPatterns } from "./rights.js";

/**
 * @typedef {object} Field
 * @property {string} label
 * @property {string} [value] at first
 * @property {string} [hint]
 * @property {string} [ifEmpty] what an empty field means; without this, the field is required
 * @property {[string, string][]} [options] values with their words
 * @property {string[]} [suggestions] values that are offered, though others may be typed
 * @property {boolean} [check] a box, whose value is `on` or empty
 * @property {boolean} [lines] a list, with one entry on each line
 * @property {Format} [format]
 * @property {boolean} [half] shares its row with a neighbour
 * @property {(values: Record<string, string>) => boolean} [when] whether it applies; otherwise it is hidden
 * @property {boolean} [onAdvice] it is hidden until a refusal advises its flag
 * @property {string} [flag] the command's flag for it, if that is not named like the field; it may be one of its options
 */

/** @typedef {{pattern: RegExp, mistake: string, inputmode?: string}} Format The pattern is for the whole value. */

/** @type {Format} */
export const WHOLE_NUMBER = { pattern: /\s*\d{1,15}\s*/v, mistake: "Type a whole number.", inputmode: "numeric" };

/** The API takes a bare number for bytes, which no person means. @type {Format} */
export const SIZE = { pattern: /\s*0\s*|.*[A-Za-z]\s*/v, mistake: "Add a unit, such as M or G." };

export const VERBATIM = { autocomplete: "off", autocapitalize: "off", spellcheck: "false" };

/** @param {string} name @param {Field} field */
function control(name, { value = "", hint, ifEmpty, options, suggestions, check, lines, format }) {
  const props = { name, id: `field-${name}`, "aria-describedby": hint && `hint-${name}` };
  if (check) return h("input", { ...props, type: "checkbox", checked: Boolean(value) });
  if (options) {
    const choices = options.map(([own, text]) => h("option", { value: own, selected: own === value }, text));
    return h("select", props, choices);
  }

  const text = { ...props, ...VERBATIM, required: ifEmpty === undefined, placeholder: ifEmpty };
  if (lines) return h("textarea", { ...text, rows: 3 }, value);
  if (format) return h("input", { ...text, value, inputmode: format.inputmode, pattern: format.pattern.source });

  const offered = suggestions?.map((each) => h("option", { value: each }));
  return [
    h("input", { ...text, value, list: offered && `list-${name}` }),
    offered && h("datalist", { id: `list-${name}` }, offered),
  ];
}

/** @param {[string, Field]} entry */
export function input([name, field]) {
  const label = h("label", { for: `field-${name}` }, field.label);
  const hint = field.hint && h("small", { id: `hint-${name}` }, field.hint);
  const props = { class: field.half && "half" };
  if (field.check) return h("div.field.check", props, control(name, field), label, hint);
  return h("div.field", props, label, control(name, field), field.format && h("small.mistake", {}, field.format.mistake), hint);
}

/** @param {string[]} names @returns {[string, string][]} */
export const asOptions = (names) => names.map((name) => [name, name]);

/** The entries of a field with `lines`. @param {string} text */
export const linesOf = (text) => text.split("\n").flatMap((line) => line.trim() || []);

/** Networks or host names, which contain neither spaces nor commas. @param {string} text */
export const wordsOf = (text) => text.split(/[\s,]+/).filter(Boolean);

/** A new name. A tenant is told which names it owns. @param {Kind} kind @returns {Field} */
export function nameField(kind, label = "Name", value = "") {
  const patterns = ownPatterns(kind);
  return { label, value, hint: patterns.includes("*") ? "" : `Your key owns names like ${patterns.join(" or ")}.` };
}

/** Overrides a refusal. @param {string} risk @returns {Field} */
export const forceField = (risk = "Whoever uses it gets errors.") => ({
  label: "Do it anyway",
  hint: risk,
  check: true,
  onAdvice: true,
});

/** @param {string[]} pools @returns {Field} */
export const poolField = (pools, value = "") => ({ label: "Pool", value, options: asOptions(pools), half: true });

/** @param {string} label @param {Maybe} [bytes] @returns {Field} */
export const sizeLimit = (label, bytes) => ({
  label,
  value: bytes ? exactBytes(bytes) : "",
  ifEmpty: "No limit",
  hint: "Like 500M, 20G or 2T.",
  format: SIZE,
  half: true,
});

/** @param {string} label @param {Maybe} [count] @returns {Field} */
export const countLimit = (label, count) => ({
  label,
  value: `${count || ""}`,
  ifEmpty: "No limit",
  format: WHOLE_NUMBER,
  half: true,
});

/**
 * Turns edited limits into fields of a request: one that was emptied is removed.
 * @template {Record<string, string | undefined>} T @param {T} edited @returns {T}
 */
export const orNone = (edited) =>
  /** @type {T} */ (Object.fromEntries(Object.entries(edited).map(([name, value]) => [name, value === "" ? "none" : value])));

/** An edited count for a request, where 0 removes it. @param {string | undefined} edited */
export const orZero = (edited) => (edited === undefined ? undefined : Number(edited));
