// Numbers and times in words.

/** @typedef {number | null | undefined} Maybe */

export const NONE = "–";
const WHOLE = new Intl.NumberFormat("en");
const ROUGH = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];

/** @param {Maybe} value */
export const count = (value) => (value == null ? NONE : WHOLE.format(Math.round(value)));

/** @param {number} value @param {string} noun */
export const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {Maybe} value */
export function bytes(value) {
  if (value == null) return NONE;
  const power = Math.max(0, Math.min(6, Math.floor(Math.log2(Math.abs(value)) / 10)));
  const units = value / 1024 ** power;
  return `${units < 1000 ? ROUGH.format(units) : count(units)}\u00a0${BYTE_UNITS[power]}`;
}

/** @param {Maybe} value */
export const bandwidth = (value) => (value == null ? NONE : `${bytes(value)}/s`);

/** @param {Maybe} value */
export function perSecond(value) {
  if (value == null) return NONE;
  if (value >= 1e6) return `${ROUGH.format(value / 1e6)}M/s`;
  if (value >= 1e4) return `${ROUGH.format(value / 1e3)}k/s`;
  return `${value < 10 ? Math.round(value * 10) / 10 : count(value)}/s`;
}

/** @param {Maybe} value */
export const millis = (value) => (value == null ? NONE : `${ROUGH.format(Math.round(value * 1000) / 1000)}\u00a0ms`);

/** @param {number} part @param {number} whole */
export const share = (part, whole) => (whole > 0 ? Math.min(100, (100 * part) / whole) : 0);

/** Rounded down, as the cluster's thresholds count. @param {number} value */
export const percent = (value) => (value > 0 && value < 1 ? "<1%" : `${Math.floor(value)}%`);

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 60) return `${seconds}\u00a0s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)}\u00a0min`;
  if (seconds < 172_800) return `${Math.floor(seconds / 3600)}\u00a0h`;
  return `${count(Math.floor(seconds / 86_400))}\u00a0days`;
}

/** As `2031-04-05 06:07:08`, in the reader's time zone. @param {number} ms */
export function moment(ms) {
  const local = new Date(ms - new Date(ms).getTimezoneOffset() * 60_000);
  return ms > 0 && Number.isFinite(local.getTime()) ? local.toISOString().slice(0, 19).replace("T", " ") : NONE;
}

/** A size as it can be typed, without rounding. @param {number} value */
export function exactBytes(value) {
  const power = BYTE_UNITS.findLastIndex((_, at) => value % 1024 ** at === 0);
  return `${value / 1024 ** power}${BYTE_UNITS[power]}`;
}

/** A period as it can be typed, without rounding. @param {number} seconds */
export function exactDuration(seconds) {
  const [unit, length] = Object.entries({ d: 86_400, h: 3600, m: 60 }).find(([, each]) => seconds % each === 0) ?? ["s", 1];
  return `${seconds / length}${unit}`;
}

/** One word for a shell. @param {string} text */
export const quoted = (text) => (/^[\w./:+,%@=-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** A name after the last flag of a command. @param {string} name */
export const lastWord = (name) => `${name.startsWith("-") ? "-- " : ""}${quoted(name)}`;
