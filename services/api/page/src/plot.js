// The one plot: lines over time, up to now. Pointer and arrow keys pick a moment, in all plots of the same span.

import { h } from "./dom.js";
import { duration, moment, NONE } from "./format.js";
import { redraw } from "./live.js";

/** @typedef {{at: number, value: number | null, note?: string | false}} Point at a time of this browser's clock */
/** @typedef {{name: string, points: Point[]}} Series */

const WIDTH = 1000;
const HEIGHT = 100;
/** More points than this are averaged. */
const POINTS_MAX = 90;
const KEY_STEPS = 60;

/** @type {{span: number, part: number} | undefined} */
let picked;

/** @param {number} span @param {number} [part] of the width */
function pick(span, part) {
  picked = part === undefined ? undefined : { span, part: Math.max(0, Math.min(1, part)) };
  redraw();
}

/** The round number above, whose half is round too. @param {number} most @param {number} base */
function ceiling(most, base) {
  const unit = base ** Math.floor(Math.log(most) / Math.log(base));
  const steps = [1, 10, 100].flatMap((ten) => [1, 2, 3, 4, 6, 8].map((step) => step * ten));
  return unit * (steps.find((step) => step * unit >= most) ?? base);
}

/** Averages in fixed slots of time, so that a line keeps its shape as it moves. @param {Point[]} points @param {number} span */
function thinned(points, span) {
  if (points.length <= POINTS_MAX) return points;
  return [...Map.groupBy(points, ({ at }) => Math.floor((at * POINTS_MAX) / span)).values()].map((slot) => {
    const values = slot.flatMap(({ value }) => value ?? []);
    return { at: slot.at(-1)?.at ?? 0, value: values.length > 0 ? values.reduce((a, b) => a + b) / values.length : null };
  });
}

/** A line and the area below it, broken at gaps. @param {([number, number] | null)[]} places */
function shapes(places) {
  /** @type {[number, number][][]} */
  const runs = [[]];
  for (const place of places) place ? runs.at(-1)?.push(place) : runs.push([]);
  const drawn = runs.filter((run) => run.length > 0);
  return [
    h("path.area", { d: drawn.map((run) => `M${run[0]?.[0]},${HEIGHT}L${run.join(" ")}V${HEIGHT}z`).join("") }),
    h("path.line", { d: drawn.map((run) => `M${run.join(" ")}h0`).join("") }),
  ];
}

/**
 * @param {string} label
 * @param {Series[]} series
 * @param {{span: number, format: (value: number) => string, base?: number}} how `span` in milliseconds; `base` 1024 for bytes
 */
export function plot(label, series, { span, format, base = 1000 }) {
  const from = Math.floor(Date.now() / 1000) * 1000 + 1000 - span;
  const part = picked?.span === span ? picked.part : undefined;
  const lines = series.map(({ points }) =>
    thinned(
      points.filter(({ at }) => at >= from),
      span,
    ),
  );
  const top = ceiling(Math.max(...lines.flat().map(({ value }) => value ?? 0), 0) || (base === 1024 ? 2 ** 21 : 2), base);
  const place = (/** @type {Point} */ { at, value }) =>
    value === null
      ? null
      : /** @type {[number, number]} */ ([
          Math.round(((at - from) / span) * WIDTH),
          +(HEIGHT - (value / top) * HEIGHT).toFixed(1),
        ]);

  const reading = (/** @type {Series} */ { name, points }, /** @type {number} */ index) => {
    const point = part === undefined ? points.at(-1) : points.findLast(({ at }) => at <= from + part * span);
    const key = h("svg.swatch", { "aria-hidden": true }, h("line.line", { x2: "100%", y1: "50%", y2: "50%" }));
    const value = point?.value == null ? NONE : format(point.value);
    return h(`div.series${index}`, {}, h("dt", {}, key, name), h("dd", {}, h("b", {}, value), h("small", {}, point?.note)));
  };
  const handlers = {
    onpointermove: (/** @type {PointerEvent & {currentTarget: Element}} */ event) => {
      const { left, width } = event.currentTarget.getBoundingClientRect();
      pick(span, (event.clientX - left) / width);
    },
    onkeydown: (/** @type {KeyboardEvent} */ { key }) => {
      const step = { ArrowLeft: -1, ArrowRight: 1 }[key];
      if (step) pick(span, (picked?.part ?? 1) + step / KEY_STEPS);
      else if (key === "Escape") pick(span);
    },
    onpointerleave: () => pick(span),
    onblur: () => pick(span),
  };
  const canvas = h(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": true },
    h("path.grid", { d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0,${y}H${WIDTH}`).join("") }),
    lines.map((points, index) => h(`svg.series${index}`, {}, shapes(points.map(place)))),
    part !== undefined && h("path.cursor", { d: `M${part * WIDTH},0V${HEIGHT}` }),
  );
  const about = `${label} of the last ${duration(span)}. The arrow keys pick a moment.`;
  const times = [`${duration(span)} ago`, part === undefined ? "" : moment(from + part * span), "now"];
  return h(
    "div.plot",
    {},
    h("dl.legend", { "aria-live": part !== undefined && "polite" }, series.map(reading)),
    h(
      "div.scale",
      { "aria-hidden": true },
      [format(top), format(top / 2), "0"].map((text) => h("span", {}, text)),
    ),
    h("div.canvas", { tabindex: 0, role: "img", "aria-label": about, ...handlers }, canvas),
    h(
      "div.times",
      { "aria-hidden": true },
      times.map((text) => h("span", {}, text)),
    ),
  );
}
