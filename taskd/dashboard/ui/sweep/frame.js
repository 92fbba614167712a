// The axes and ticks of a plot or chart. All lengths are in pixels.

import { svg } from "../lib/lit.js";
import { changed } from "../api.js";

const TOP = 8;
const CHAR_WIDTH = 7.5;

/** The inner width of a panel. Requests another render if the panel is not in the DOM yet. */
export function widthOf(selector) {
  const width = document.querySelector(selector)?.clientWidth;
  if (width === undefined) changed();
  return Math.max(200, (width ?? 0) - 28);
}

/** `x` and `y` are axes from scales.js. The result's `toX` and `toY` convert a fraction of an axis to pixels. */
export function frameOf(x, y, width, bottom, titleWidth) {
  const left = titleWidth + CHAR_WIDTH * Math.max(2, ...y.ticks.map((tick) => tick.text.length));
  const toX = (fraction) => Math.round(10 * (left + fraction * (width - left - 8))) / 10;
  const toY = (fraction) => Math.round(10 * (bottom - fraction * (bottom - TOP))) / 10;
  return { x, y, width, bottom, left, toX, toY };
}

export function axes(frame) {
  const { y, toY, left, width, bottom } = frame;
  return svg`${y.ticks.map(({ at, text }) => svg`<path class="grid" d="M${left} ${toY(at)}H${width}" />
      <text class="y" x=${left - 7} y=${toY(at) + 4}>${text}</text>`)}
    ${spacedTicks(frame).map(({ at, middle, text }) => svg`<path class="axis" d="M${at} ${bottom}v4" />
      <text class="x" x=${middle} y=${bottom + 17}>${text}</text>`)}
    <path class="axis" d="M${left} ${TOP}V${bottom}H${width}" />`;
}

export const cross = (x, y) => `M${x - 3} ${y - 3}l6 6m0-6l-6 6`;

/** The x-axis ticks whose labels do not overlap. */
function spacedTicks({ x, toX, width }) {
  const ticks = [];
  let free = 0;
  for (const { at, text } of x.ticks) {
    const half = (CHAR_WIDTH * text.length) / 2;
    const middle = Math.min(toX(at), width - half);
    if (middle - half < free) continue;
    ticks.push({ at: toX(at), middle, text });
    free = middle + half + 10;
  }
  return ticks;
}
