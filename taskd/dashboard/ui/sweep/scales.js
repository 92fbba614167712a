// Plot axes and colors. An axis has `ticks`, and `at`, which maps a value to a fraction of its length.

import { clipped, decimalsOf, numberText, valueText } from "./labels.js";
import { numberOf } from "./rows.js";

export const COLORS_MAX = 8;
const SHADES = 6;
const MARGIN = 0.04; // fraction of the axis length, at each end
const ROUNDING = 1e-12; // Smaller relative differences are floating-point noise.
const VALUE_TICKS_MAX = 12; // A parameter with at most this many values gets a tick at each one.
const TIME_STEPS_S = [15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400];

export const isNumeric = (values) => values.every((value) => Number.isFinite(numberOf(value)));

/** Whether sorted positive numbers, such as 0.001, 0.01 and 0.1, crowd at the start of a linear axis, and would not
 * crowd at the end of a log axis. */
function suitsLog(sorted, ratioMin) {
  const low = sorted[0];
  const high = sorted.at(-1);
  if (sorted.length < 3 || high / low < ratioMin) return false;
  const median = (sorted[(sorted.length - 1) >> 1] + sorted[sorted.length >> 1]) / 2;
  return (median - low) / (high - low) < 0.3 && Math.log(median / low) / Math.log(high / low) < 0.7;
}

/** An axis for finite numbers. `texts` are a parameter's values. A null `logPreference` picks the scale from the
 * data. */
export function numberAxis(column, numbers, texts, logPreference, tickCount) {
  const sorted = Float64Array.from(numbers).sort();
  const low = sorted[0];
  const high = sorted.at(-1) - low > ROUNDING * Math.abs(low) ? sorted.at(-1) : low;
  const canLog = low > 0 && high > low;
  const isLog = canLog && (logPreference ?? suitsLog(sorted, texts ? 8 : 100));
  const scaled = isLog ? Math.log10 : (value) => value / 2; // Halved, so that a difference cannot overflow.
  const start = scaled(low);
  const length = scaled(high) - start;
  const at = (value) => (length ? MARGIN + ((1 - 2 * MARGIN) * (scaled(value) - start)) / length : 0.5);
  let ticks;
  if (texts && texts.length <= VALUE_TICKS_MAX) {
    ticks = texts.map((text) => ({ at: at(Number(text)), text: clipped(text, 14) }));
  } else {
    const isDecades = isLog && high / low >= 10;
    const values = isDecades ? logTicks(low, high, tickCount) : linearTicks(column, low, high, tickCount);
    ticks = values.map((value) => ({ at: at(value), text: tickText(column, value) }));
    if (!isDecades) ticks = withSameDecimals(ticks);
  }
  ticks = ticks.filter((tick) => tick.at >= 0 && tick.at <= 1).sort((a, b) => a.at - b.at);
  return { at: (value) => at(numberOf(value)), ticks, canLog, isLog };
}

function withSameDecimals(ticks) {
  if (!ticks.every(({ text }) => /^-?[\d.]+$/.test(text))) return ticks;
  const decimals = Math.max(...ticks.map(({ text }) => decimalsOf(text)));
  return ticks.map(({ at, text }) => ({ at, text: Number(text).toFixed(decimals) }));
}

function tickText(column, value) {
  if (!value) return "0";
  if (column === "seconds" || column === "memory_peak") return valueText(column, value);
  return Math.abs(value) >= 1e7 || Math.abs(value) < 1e-4 ? value.toExponential() : String(value);
}

function linearTicks(column, low, high, count) {
  const rough = high / count - low / count;
  if (!rough) return [low];
  const unit = column === "memory_peak" ? 1024 ** Math.floor(Math.log2(rough) / 10) : 1;
  const power = unit * 10 ** Math.floor(Math.log10(rough / unit));
  let step = power * [1, 2, 5, 10].find((factor) => factor * power * 1.3 >= rough);
  if (column === "seconds" && rough > 10) step = TIME_STEPS_S.find((it) => it >= rough) ?? step;
  if (column === "index") step = Math.max(1, step);
  const first = Math.floor(low / step);
  const ticks = Array.from({ length: 2 * count + 2 }, (_, position) => Number(((first + position) * step).toPrecision(12)));
  return ticks.filter((tick) => tick >= 0 || low < 0);
}

function logTicks(low, high, count) {
  const decades = Math.log10(high) - Math.log10(low);
  const factors = decades * 2 < count ? [1, 2, 5] : [1];
  const ticks = [];
  for (let power = Math.floor(Math.log10(low)); power <= Math.log10(high) + 1; power += Math.ceil(decades / count)) {
    ticks.push(...factors.map((factor) => Number(`${factor}e${power}`)));
  }
  return ticks;
}

/** An axis with one evenly spaced position per text, in the given order. */
export function categoryAxis(texts) {
  const positions = new Map(texts.map((text, position) => [text, (position + 0.5) / texts.length]));
  const step = Math.ceil(texts.length / 50);
  const labeled = texts.filter((_, position) => position % step === 0);
  const ticks = labeled.map((text) => ({ at: positions.get(text), text: clipped(text, 18) }));
  return { at: (text) => positions.get(text), ticks, isCategories: true };
}

/** The series for a parameter's values. `legend` has each one's CSS class and label, and `of` maps a value to its
 * position in `legend`. */
export function colorScale(texts) {
  const areNumbers = isNumeric(texts);
  const ordered = areNumbers ? texts.toSorted((a, b) => a - b) : texts;
  const hasShades = areNumbers && texts.length > COLORS_MAX;
  const positionOf = (rank) => (hasShades ? Math.floor((rank * SHADES) / texts.length) : Math.min(rank, COLORS_MAX - 1));
  const positions = new Map(ordered.map((text, rank) => [text, positionOf(rank)]));
  const legend = [...Map.groupBy(ordered, (text) => positions.get(text))].map(([position, group]) => {
    if (hasShades) return { tone: `shade${position}`, text: rangeText(group) };
    return { tone: `series${position}`, text: group.length > 1 ? "others" : clipped(group[0], 24) };
  });
  return { legend, of: (text) => positions.get(text) ?? 0 };
}

const rangeText = (texts) => [...new Set([texts[0], texts.at(-1)])].map((it) => numberText(Number(it))).join("–");
