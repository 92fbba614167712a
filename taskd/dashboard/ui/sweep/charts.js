// One chart for each metric, with a line for each task.

import { html, live, svg } from "../lib/lit.js";
import { changed } from "../api.js";
import { many, size, warning } from "../parts.js";
import { axes, cross, frameOf } from "./frame.js";
import { clipped, numberText } from "./labels.js";
import { numberAxis } from "./scales.js";

const HEIGHT = 190; // All lengths are pixels.
const BOTTOM = HEIGHT - 22;
const WIDTH_MIN = 330;
const GAP = 20; // as in app.css
const REACH = 16; // A line within this distance of the pointer is marked.
const FIRST_CHARTS = 4;
const CHARTS_MAX = 48;
export const MEASURE = /loss|err|acc|score|auc|reward|mse/i;
const LOSS = /loss|err|mse/i;
const EXPLODED = 1000; // times the lowest peak of any line
const GAP_TEXTS = {
  unreachable: (worker) => `${worker} does not answer, so the curves lack what was printed there.`,
  deleted: (worker) => `${worker} has not kept all output, so the curves are incomplete.`,
  too_old: () => "The curves lack the oldest attempts.",
};

export class Charts {
  pointed = null; // the `number` of the task under the pointer. Over a chart also its `name`, and the `point`
  showsAll = false;
  #logs = new Map(); // the user's choices, by the name of the chart
  #drawn = {};

  /** `onClick` gets the number of the task whose line was clicked. */
  constructor(curves, onClick) {
    Object.assign(this, { curves, onClick });
  }

  get isEmpty() {
    const hasNews = (task) => Object.keys(task.curves).length || task.gaps.length;
    return ![...this.curves.tasks.values()].some(hasNews);
  }

  point(pointed) {
    if (pointed?.number !== this.pointed?.number || pointed?.point !== this.pointed?.point) changed((this.pointed = pointed));
  }

  /** `lines` has a `number`, a `tone`, a `label` and `isChosen` for each task. `tools` stand beside the heading. */
  view(lines, width, tools = "") {
    const tasks = lines.map(({ number }) => [number, this.curves.tasks.get(number)]).filter(([, task]) => task);
    const key = JSON.stringify([this.curves.version, tasks.map(([it]) => it), width, this.showsAll, [...this.#logs]]);
    if (this.#drawn.key !== key) this.#drawn = { key, ...this.#layOut(tasks, width) };
    const { charts, others } = this.#drawn;
    const styles = new Map(lines.map((line) => [line.number, line]));
    const unread = tasks.reduce((sum, [, task]) => sum + task.unread_bytes, 0);
    const gaps = new Set(tasks.flatMap(([, task]) => task.gaps.map((it) => GAP_TEXTS[it.reason]?.(it.worker_name))));
    const toggle = () => changed((this.showsAll = !this.showsAll));
    return html`<div class="tools"><h2>Curves</h2>
        <small>read from the output${unread ? `, ${size(unread)} to go` : ""}</small> ${tools}
        ${others ? html`<button class="right" @click=${toggle}>${this.showsAll ? "fewer charts" : many(others, "more chart")}</button>` : ""}</div>
      ${[this.curves.error?.message, ...gaps].filter(Boolean).slice(0, 3).map((text) => warning(text))}
      <div class="charts">${charts.map((chart) => this.#chart(chart, styles))}</div>`;
  }

  /** Losses and scores come first, and numbers that never change come last. */
  #layOut(tasks, width) {
    const all = tasks.flatMap(([number, { curves, state }]) =>
      Object.entries(curves).map(([name, curve]) => ({ name, number, curve, isCancelled: state === "cancelled" })));
    const varies = ({ curve: { y } }) => y.some((value) => value !== y[0]);
    const rank = ([name, lines]) => (MEASURE.test(name) ? 0 : lines.some(varies) ? 1 : 2);
    const groups = [...Map.groupBy(all, ({ name }) => name)].sort((one, other) => rank(one) - rank(other)).slice(0, CHARTS_MAX);
    const fitting = Math.max(1, Math.floor((width + GAP) / (WIDTH_MIN + GAP)));
    const first = fitting * Math.ceil(FIRST_CHARTS / fitting);
    const shown = this.showsAll ? groups : groups.slice(0, first);
    const columns = Math.ceil(shown.length / Math.ceil(shown.length / fitting));
    const each = Math.floor((width + GAP) / columns - GAP);
    const charts = shown.map(([name, lines]) => chartOf(name, lines, each, this.#logs.get(name) ?? null));
    return { charts, others: Math.max(0, groups.length - first) };
  }

  #chart({ name, axis, frame, canLog, lines }, styles) {
    const under = ({ currentTarget, clientX, clientY }) => {
      const box = currentTarget.getBoundingClientRect();
      const found = nearest(lines, clientX - box.left, clientY - box.top, this.onClick ? REACH : HEIGHT);
      return found && { name, ...found };
    };
    const click = (event) => {
      this.point(under(event));
      if (this.pointed) this.onClick?.(this.pointed.number);
    };
    const { pointed } = this;
    const point = pointed?.name === name ? pointed.point : null;
    const isMarked = ({ number }) => styles.get(number).isChosen || (this.onClick && number === pointed?.number);
    const classOf = (line) => `${styles.get(line.number).tone} ${isMarked(line) ? "marked" : line.isCancelled ? "faint" : ""}`;
    const setLog = (event) => changed(this.#logs.set(name, event.target.checked));
    const remark = point ? html`<b>${point.value === null ? "no number" : numberText(point.value)}</b>
        at ${axisWord(axis)} ${numberText(point.at)} ${styles.get(pointed.number)?.label}`
      : remarks(lines);
    const label = `${name} over ${axisWord(axis)}, ${many(lines.length, "line")}`;
    return html`<figure><figcaption><b title=${name}>${clipped(name, 30)}</b> <span>by ${axisWord(axis)}</span>
        ${canLog ? html`<label class="right"><input type="checkbox" aria-label="log scale for ${name}"
          .checked=${live(frame.y.isLog)} @change=${setLog}> log</label>` : ""}</figcaption>
      <svg class="plot ${point && this.onClick ? "pointing" : ""}" width=${frame.width} height=${HEIGHT} role="img"
        aria-label=${label} @click=${click} @mousemove=${(event) => this.point(under(event))} @mouseleave=${() => this.point(null)}>
        ${axes(frame)}
        <g class=${lines.some(isMarked) ? "has-marked" : ""}>${lines.map((line) => svg`
          <path class="trace ${classOf(line)}" d=${line.path} />`)}</g>
        ${point ? svg`<circle cx=${point.x} cy=${point.y} r="4" />` : ""}</svg>
      <small>${remark}</small></figure>`;
  }
}

const axisWord = (axis) => (axis === "count" ? "point" : axis);
const placesOn = (axis, curve) => (curve.axis === axis ? curve.x : curve.other_axes[axis]);

/** The values that the y axis has room for. Cancelled tasks and exploded losses would flatten the other lines. */
function valuesInView(name, curves) {
  const valuesOf = (lines) => lines.flatMap(({ curve }) => curve.y).filter((value) => value !== null);
  const peakOf = ({ curve }) => Math.max(...curve.y.map(Math.abs));
  const limit = LOSS.test(name) ? EXPLODED * Math.min(...curves.map(peakOf).filter(Boolean)) : Infinity;
  const wanted = valuesOf(curves.filter((line) => !line.isCancelled && peakOf(line) <= limit));
  return wanted.some((value) => value !== wanted[0]) ? wanted : valuesOf(curves);
}

/** The axes and lines of one chart. */
function chartOf(name, curves, width, wantsLog) {
  const longestFirst = curves.map(({ curve }) => curve).sort((one, other) => other.count - one.count);
  const axis = [...longestFirst.map((curve) => curve.axis), "count"].find((it) => longestFirst.every((curve) => placesOn(it, curve)));
  const places = curves.map(({ curve }) => spread(placesOn(axis, curve)));
  const finite = valuesInView(name, curves);
  const positive = finite.filter((value) => value > 0);
  const canLog = positive.some((value) => value !== positive[0]);
  const y = numberAxis("", wantsLog && canLog ? positive : finite.length ? finite : [0], null, wantsLog, 4);
  const ends = places.flatMap((all) => [all[0], all.at(-1)]);
  const hasWholeTicks = Math.max(...ends) - Math.min(...ends) >= 2;
  const x = numberAxis(hasWholeTicks ? "index" : "", ends, null, false, Math.ceil(width / 90));
  const frame = frameOf(x, y, width, BOTTOM, 8);
  const lines = curves.map((line, rank) => ({ ...line, ...trace(line.curve.y, placesOn(axis, line.curve), places[rank], frame) }));
  return { name, axis, frame, canLog, lines };
}

/** Points with the same epoch share the room up to the next one. The last epoch may be incomplete. */
function spread(places) {
  const groups = [...Map.groupBy(places, (place) => place).values()];
  return groups.flatMap((group, rank) => {
    const next = groups[rank + 1];
    const previous = groups[rank - 1];
    const room = next ? next[0] - group[0] : previous ? group[0] - previous[0] : 1;
    const parts = next ? group.length : Math.max(group.length, previous?.length ?? 0);
    return group.map((place, part) => place + (room * part) / parts);
  });
}

/** A line breaks where values are not numbers, with a cross at the top. Beyond the y axis, it runs along the edge. */
function trace(values, printed, places, { x, y, toX, toY }) {
  const points = values.map((value, rank) => {
    const fraction = value === null ? 1 : y.isLog && value <= 0 ? -1 : y.at(value);
    const inView = Math.min(1, Math.max(0, fraction));
    const isJoined = value !== null && values[rank - 1] != null;
    return { x: toX(x.at(places[rank])), y: toY(inView), at: printed[rank], value, isJoined, isBeyond: inView !== fraction };
  }).filter(({ value }, rank) => value !== null || values[rank - 1] !== null);
  const step = (it) => (it.value === null ? cross(it.x, it.y) : it.isJoined ? `L${it.x} ${it.y}` : `M${it.x - 1} ${it.y}h2h-1`);
  return { points, path: points.map(step).join(""), hasCross: values.includes(null), isBeyond: points.some((it) => it.isBeyond) };
}

function remarks(lines) {
  const beyond = lines.filter((line) => line.isBeyond).length;
  const parts = [beyond && `${many(beyond, "line")} beyond the edge`, lines.some((line) => line.hasCross) && "× no number"];
  return parts.filter(Boolean).join(" · ");
}

/** The line that is nearest to a pixel, and its nearest point; null if none is within reach. */
function nearest(lines, x, y, reach) {
  let found = null;
  for (const { number, points } of lines) {
    points.forEach((to, rank) => {
      const from = to.isJoined ? points[rank - 1] : to;
      const [dx, dy] = [to.x - from.x, to.y - from.y];
      const part = Math.min(1, Math.max(0, ((x - from.x) * dx + (y - from.y) * dy) / (dx * dx + dy * dy || 1)));
      const distance = Math.hypot(from.x + part * dx - x, from.y + part * dy - y);
      if (distance < (found?.distance ?? reach)) found = { number, distance, point: part < 0.5 ? from : to };
    });
  }
  return found;
}
