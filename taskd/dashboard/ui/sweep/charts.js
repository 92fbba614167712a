// One chart per metric, with one line per task.

import { html, live, svg } from "../lib/lit.js";
import { changed } from "../api.js";
import { plural, size, warning } from "../parts.js";
import { axes, cross, frameOf } from "./frame.js";
import { clipped, numberText } from "./labels.js";
import { numberAxis } from "./scales.js";

const HEIGHT = 190; // All lengths are pixels.
const BOTTOM = HEIGHT - 22;
const WIDTH_MIN = 330;
const GAP = 20; // as in app.css
const HOVER_RADIUS = 16; // The line within this distance of the pointer is highlighted.
const FIRST_CHARTS = 4;
const CHARTS_MAX = 48;
export const KEY_METRIC = /loss|err|acc|score|auc|reward|mse/i;
const LOSS = /loss|err|mse/i;
const DIVERGENCE_FACTOR = 1000; // relative to the lowest peak of any line
const GAP_TEXTS = {
  unreachable: (worker) => `${worker} is not responding, so its output is missing from the curves.`,
  deleted: (worker) => `${worker} did not keep all output, so the curves are incomplete.`,
  too_old: () => "The oldest attempts are missing from the curves.",
};

export class Charts {
  hovered = null; // `number` is the hovered task's index. Over a chart, `name` and `point` are set too.
  showsAll = false;
  #logScales = new Map(); // the user's log-scale choices, by chart name
  #layout = {};

  /** `onClick` receives the index of the task whose line was clicked. */
  constructor(curves, onClick) {
    Object.assign(this, { curves, onClick });
  }

  get isEmpty() {
    const hasContent = (task) => Object.keys(task.curves).length || task.gaps.length;
    return ![...this.curves.tasks.values()].some(hasContent);
  }

  point(hovered) {
    if (hovered?.number !== this.hovered?.number || hovered?.point !== this.hovered?.point) changed((this.hovered = hovered));
  }

  /** `lines` has a `number` (index), `tone`, `label` and `isSelected` per task. `tools` go next to the heading. */
  view(lines, width, tools = "") {
    const tasks = lines.map(({ number }) => [number, this.curves.tasks.get(number)]).filter(([, task]) => task);
    const key = JSON.stringify([this.curves.version, tasks.map(([it]) => it), width, this.showsAll, [...this.#logScales]]);
    if (this.#layout.key !== key) this.#layout = { key, ...this.#layOut(tasks, width) };
    const { charts, others } = this.#layout;
    const styles = new Map(lines.map((line) => [line.number, line]));
    const unread = tasks.reduce((sum, [, task]) => sum + task.unread_bytes, 0);
    const gaps = new Set(tasks.flatMap(([, task]) => task.gaps.map((it) => GAP_TEXTS[it.reason]?.(it.worker_name))));
    const toggle = () => changed((this.showsAll = !this.showsAll));
    return html`<div class="tools"><h2>Curves</h2>
        <small>read from the output${unread ? `, ${size(unread)} to go` : ""}</small> ${tools}
        ${others ? html`<button class="right" @click=${toggle}>${this.showsAll ? "fewer charts" : plural(others, "more chart")}</button>` : ""}</div>
      ${[this.curves.error?.message, ...gaps].filter(Boolean).slice(0, 3).map((text) => warning(text))}
      <div class="charts">${charts.map((chart) => this.#chart(chart, styles))}</div>`;
  }

  /** Losses and scores come first, constant metrics last. */
  #layOut(tasks, width) {
    const all = tasks.flatMap(([number, { curves, state }]) =>
      Object.entries(curves).map(([name, curve]) => ({ name, number, curve, isCancelled: state === "cancelled" })));
    const varies = ({ curve: { y } }) => y.some((value) => value !== y[0]);
    const rank = ([name, lines]) => (KEY_METRIC.test(name) ? 0 : lines.some(varies) ? 1 : 2);
    const groups = [...Map.groupBy(all, ({ name }) => name)].sort((a, b) => rank(a) - rank(b)).slice(0, CHARTS_MAX);
    const perRow = Math.max(1, Math.floor((width + GAP) / (WIDTH_MIN + GAP)));
    const first = perRow * Math.ceil(FIRST_CHARTS / perRow);
    const shown = this.showsAll ? groups : groups.slice(0, first);
    const columns = Math.ceil(shown.length / Math.ceil(shown.length / perRow));
    const chartWidth = Math.floor((width + GAP) / columns - GAP);
    const charts = shown.map(([name, lines]) => chartOf(name, lines, chartWidth, this.#logScales.get(name) ?? null));
    return { charts, others: Math.max(0, groups.length - first) };
  }

  #chart({ name, axis, frame, canLog, lines }, styles) {
    const hitTest = ({ currentTarget, clientX, clientY }) => {
      const box = currentTarget.getBoundingClientRect();
      const found = nearest(lines, clientX - box.left, clientY - box.top, this.onClick ? HOVER_RADIUS : HEIGHT);
      return found && { name, ...found };
    };
    const click = (event) => {
      this.point(hitTest(event));
      if (this.hovered) this.onClick?.(this.hovered.number);
    };
    const { hovered } = this;
    const point = hovered?.name === name ? hovered.point : null;
    const isMarked = ({ number }) => styles.get(number).isSelected || (this.onClick && number === hovered?.number);
    const classOf = (line) => `${styles.get(line.number).tone} ${isMarked(line) ? "marked" : line.isCancelled ? "faint" : ""}`;
    const setLog = (event) => changed(this.#logScales.set(name, event.target.checked));
    const caption = point ? html`<b>${point.value === null ? "not a number" : numberText(point.value)}</b>
        at ${axisLabel(axis)} ${numberText(point.at)} ${styles.get(hovered.number)?.label}`
      : captionOf(lines);
    const label = `${name} over ${axisLabel(axis)}, ${plural(lines.length, "line")}`;
    return html`<figure><figcaption><b title=${name}>${clipped(name, 30)}</b> <span>by ${axisLabel(axis)}</span>
        ${canLog ? html`<label class="right"><input type="checkbox" aria-label="log scale for ${name}"
          .checked=${live(frame.y.isLog)} @change=${setLog}> log</label>` : ""}</figcaption>
      <svg class="plot ${point && this.onClick ? "pointing" : ""}" width=${frame.width} height=${HEIGHT} role="img"
        aria-label=${label} @click=${click} @mousemove=${(event) => this.point(hitTest(event))} @mouseleave=${() => this.point(null)}>
        ${axes(frame)}
        <g class=${lines.some(isMarked) ? "has-marked" : ""}>${lines.map((line) => svg`
          <path class="trace ${classOf(line)}" d=${line.path} />`)}</g>
        ${point ? svg`<circle cx=${point.x} cy=${point.y} r="4" />` : ""}</svg>
      <small>${caption}</small></figure>`;
  }
}

const axisLabel = (axis) => (axis === "count" ? "point" : axis);
const positionsOn = (axis, curve) => (curve.axis === axis ? curve.x : curve.other_axes[axis]);

/** The values that the y axis must cover. Cancelled tasks and diverged losses would flatten the other lines. */
function valuesInView(name, curves) {
  const valuesOf = (lines) => lines.flatMap(({ curve }) => curve.y).filter((value) => value !== null);
  const peakOf = ({ curve }) => Math.max(...curve.y.map(Math.abs));
  const limit = LOSS.test(name) ? DIVERGENCE_FACTOR * Math.min(...curves.map(peakOf).filter(Boolean)) : Infinity;
  const relevant = valuesOf(curves.filter((line) => !line.isCancelled && peakOf(line) <= limit));
  return relevant.some((value) => value !== relevant[0]) ? relevant : valuesOf(curves);
}

/** The axes and lines of one chart. */
function chartOf(name, curves, width, logPreference) {
  const longestFirst = curves.map(({ curve }) => curve).sort((a, b) => b.count - a.count);
  const axis = [...longestFirst.map((curve) => curve.axis), "count"].find((it) => longestFirst.every((curve) => positionsOn(it, curve)));
  const positions = curves.map(({ curve }) => spread(positionsOn(axis, curve)));
  const finite = valuesInView(name, curves);
  const positive = finite.filter((value) => value > 0);
  const canLog = positive.some((value) => value !== positive[0]);
  const y = numberAxis("", logPreference && canLog ? positive : finite.length ? finite : [0], null, logPreference, 4);
  const extents = positions.flatMap((all) => [all[0], all.at(-1)]);
  const hasIntegerTicks = Math.max(...extents) - Math.min(...extents) >= 2;
  const x = numberAxis(hasIntegerTicks ? "index" : "", extents, null, false, Math.ceil(width / 90));
  const frame = frameOf(x, y, width, BOTTOM, 8);
  const lines = curves.map((line, rank) => ({ ...line, ...trace(line.curve.y, positionsOn(axis, line.curve), positions[rank], frame) }));
  return { name, axis, frame, canLog, lines };
}

/** Spread points with the same epoch evenly up to the next epoch. The last epoch may be incomplete. */
function spread(positions) {
  const groups = [...Map.groupBy(positions, (position) => position).values()];
  return groups.flatMap((group, rank) => {
    const next = groups[rank + 1];
    const previous = groups[rank - 1];
    const interval = next ? next[0] - group[0] : previous ? group[0] - previous[0] : 1;
    const parts = next ? group.length : Math.max(group.length, previous?.length ?? 0);
    return group.map((position, part) => position + (interval * part) / parts);
  });
}

/** A line breaks at non-numeric values, marked by a cross at the top. Out-of-range values are clamped to the edge. */
function trace(values, printed, positions, { x, y, toX, toY }) {
  const points = values.map((value, rank) => {
    const fraction = value === null ? 1 : y.isLog && value <= 0 ? -1 : y.at(value);
    const inView = Math.min(1, Math.max(0, fraction));
    const isJoined = value !== null && values[rank - 1] != null;
    return { x: toX(x.at(positions[rank])), y: toY(inView), at: printed[rank], value, isJoined, isClipped: inView !== fraction };
  }).filter(({ value }, rank) => value !== null || values[rank - 1] !== null);
  const step = (it) => (it.value === null ? cross(it.x, it.y) : it.isJoined ? `L${it.x} ${it.y}` : `M${it.x - 1} ${it.y}h2h-1`);
  return { points, path: points.map(step).join(""), hasCross: values.includes(null), isClipped: points.some((it) => it.isClipped) };
}

function captionOf(lines) {
  const clippedCount = lines.filter((line) => line.isClipped).length;
  const parts = [clippedCount && `${plural(clippedCount, "line")} out of range`, lines.some((line) => line.hasCross) && "× not a number"];
  return parts.filter(Boolean).join(" · ");
}

/** The line closest to a pixel and its closest point, or null if none is within `radius`. */
function nearest(lines, x, y, radius) {
  let found = null;
  for (const { number, points } of lines) {
    points.forEach((to, rank) => {
      const from = to.isJoined ? points[rank - 1] : to;
      const [dx, dy] = [to.x - from.x, to.y - from.y];
      const part = Math.min(1, Math.max(0, ((x - from.x) * dx + (y - from.y) * dy) / (dx * dx + dy * dy || 1)));
      const distance = Math.hypot(from.x + part * dx - x, from.y + part * dy - y);
      if (distance < (found?.distance ?? radius)) found = { number, distance, point: part < 0.5 ? from : to };
    });
  }
  return found;
}
