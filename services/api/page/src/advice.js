// The cluster's advice names the flags of commands. A dialog has fields in their place.

/** @import { Field } from "./fields.js" */

/** A flag, perhaps with its value and its verb. The first alternative skips whole commands, which stay as they are. */
const FLAG = /`(?!--)[^`]*`|(?<=^|[\s(])(?<verb>give )?`?--(?<flag>[a-z][a-z-]*)(?: (?<value>[^\s`]+)`|`)?/g;

/** @param {[string, Field]} entry */
const flagOf = ([name, { flag }]) => flag ?? name.replaceAll("_", "-");

/** The names of the fields whose flags a text advises. @param {string} text @param {Record<string, Field>} fields */
export function advisedFields(text, fields) {
  const flags = [...text.matchAll(FLAG)].map(({ groups }) => groups?.flag);
  return Object.entries(fields).flatMap((entry) => (flags.includes(flagOf(entry)) ? entry[0] : []));
}

/** @param {Field} field @param {string | undefined} value */
function describe({ label, check, options, flag }, value) {
  const [, choice] = options?.find(([own]) => own === flag) ?? [];
  if (choice) return `the choice “${choice}”`;
  if (check) return `the box “${label}”`;
  if (value === "none") return `an empty field “${label}”`;
  if (value) return `\`${value}\` as “${label}”`;
  return `the field “${label}”`;
}

/** Puts the fields in the place of their flags, and marks the flags that have none. @param {string} text @param {Record<string, Field>} fields */
export const inDialogWords = (text, fields) =>
  text.replace(FLAG, (words, verb, flag, value) => {
    if (!flag) return words;

    const [, field] = Object.entries(fields).find((entry) => flagOf(entry) === flag) ?? [];
    if (!field) return `${words} (on the command line)`;
    return `${verb ? (field.check ? "tick " : "use ") : ""}${describe(field, value)}`;
  });
