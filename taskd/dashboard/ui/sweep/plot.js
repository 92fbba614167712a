// Plots one result against one parameter, colored by a second parameter.

import { html, live, svg } from "../lib/lit.js";
import { changed } from "../api.js";
import { plural, stateBadge } from "../parts.js";
import { KEY_METRIC } from "./charts.js";
import { axes, cross, frameOf } from "./frame.js";
import { clipped, taskUrl, taskLabel, headingOf, valueText } from "./labels.js";
import { kindOf } from "./results.js";
import { numberOf } from "./rows.js";
import { COLORS_MAX, categoryAxis, colorScale, isNumeric, numberAxis } from "./scales.js";

const HEIGHT = 250; // All lengths are pixels.
const BOTTOM = HEIGHT - 38;
const HOVER_RADIUS = 24; // The point within this distance of the pointer is highlighted.
const DENSE_POINTS = 1500; // Above this, points are smaller and only one is drawn per GRID square.
const GRID = 3;
const LINE_POINTS_MAX = 60;
const CHOICES_MAX = 100;
export const REPETITION = /seed|^(rep|repeat|repetition|replica|run|trial|fold)$/i;

let hovered = null; // the row under the pointer

/** The plot and its controls. `query` holds the user's settings, and `choose` updates them. */
export function plot(results, query, choose, width) {
  const { options, chosen } = choicesOf(results, query);
  if (!results.hasSuccess || chosen.y === undefined) {
    return html`<h2>Plot</h2><p class="empty">No task has succeeded yet.</p>`;
  }
  const layout = results.memo("plot", [chosen, width], () => layOut(results, chosen, width));
  const name = (column) => (column === "index" ? "task" : headingOf(column, results));
  const select = (key, label, columns) => html`<select aria-label=${label}
    @change=${(event) => choose({ [key]: event.target.value, [`log${key}`]: null })}>${columns.map((column) => html`
    <option value=${column} .selected=${live(column === chosen[key])}>${
      key === "colour" && !column ? "nothing" : name(column)}</option>`)}</select>`;
  const log = (key) => !layout?.[key].canLog ? "" : html`<label><input type="checkbox" aria-label="log ${key} axis"
    .checked=${live(layout[key].isLog)} @change=${(event) => choose({ [`log${key}`]: +event.target.checked })}>
    log</label>`;
  return html`<h2 class="hidden">Plot</h2><div class="tools">
      <span>${select("y", "y axis", options.y)} ${log("y")}</span>
      <span>over ${select("x", "x axis", options.x)} ${log("x")}</span>
      ${options.colour.length > 1 ? html`<span>color ${select("colour", "color", options.colour)}</span>` : ""}</div>
    ${layout ? renderPlot(results, layout, chosen, name) : html`<p class="empty">No task has both values yet.</p>`}`;
}

/** The tasks with the lowest and highest value of the plotted result. */
export function extremes(results, query) {
  const column = choicesOf(results, query).chosen.y;
  const found = results.memo("extremes", [column], () => {
    const valueOf = (row) => numberOf(row.get(column));
    const rows = results.rows.filter((row) => row.get("state") === "succeeded" && valueOf(row) !== null);
    if (rows.length < 2) return null;
    return {
      lowest: rows.reduce((best, row) => (valueOf(row) < valueOf(best) ? row : best)),
      highest: rows.reduce((best, row) => (valueOf(row) > valueOf(best) ? row : best)),
    };
  });
  if (!found) return "";
  return html`<h2>Range of ${headingOf(column, results)}</h2><dl class="extremes">
    ${Object.entries(found).map(([label, row]) => html`<dt>${label}</dt>
      <dd><b class=${row.printed.has(column) ? "printed" : ""}>${clipped(valueText(column, row.get(column)), 20)}</b></dd>
      <dd><a href=${taskUrl(row)}>${taskLabel(row, results)}</a></dd>`)}</dl>`;
}

/** The selectable columns, and the user's choices or else the best defaults. */
function choicesOf(results, query) {
  const sizeOf = (column) => results.parameters.get(column).size;
  const varied = [...results.parameters.keys()].filter((column) => sizeOf(column) > 1);
  const measured = results.resultColumns.filter((column) => results.numericInSucceeded.has(column)).slice(0, CHOICES_MAX);
  const costs = ["seconds", "memory_peak"].filter((it) => results.numericInSucceeded.has(it));
  const options = { y: [...measured, ...costs], x: [...varied, "index", ...measured, ...costs] };
  const pick = (key, best) => (options[key].includes(query.get(key)) ? query.get(key) : best);
  const settings = varied.filter((column) => !REPETITION.test(column));
  const curves = settings.filter((column) => results.numeric.has(column) && sizeOf(column) > 2);
  curves.sort((a, b) => sizeOf(b) - sizeOf(a));
  const y = pick("y", measured.find((column) => KEY_METRIC.test(column)) ?? options.y[0]);
  const x = pick("x", curves[0] ?? settings[0] ?? options.x[0]);
  options.colour = ["", ...varied.filter((column) => column !== x)];
  const fits = (column) => column !== x && sizeOf(column) <= COLORS_MAX;
  const color = pick("colour", settings.find(fits) ?? curves.find((it) => it !== x) ?? varied.find(fits) ?? "");
  const logPreference = (key) => (query.has(key) ? query.get(key) === "1" : null);
  return { options, chosen: { x, y, colour: color, logx: logPreference("logx"), logy: logPreference("logy") } };
}

/** Compute the axes, points and lines in pixels. Null if there are no points. */
function layOut(results, chosen, width) {
  const texts = results.parameters.has(chosen.x) ? [...results.parameters.get(chosen.x)] : null;
  const has = (row, column) => Number.isFinite(numberOf(row.get(column)));
  const hasX = (row) => (texts ? row.has(chosen.x) : has(row, chosen.x));
  const succeeded = results.rows.filter((row) => row.get("state") === "succeeded");
  const rows = succeeded.filter((row) => has(row, chosen.y) && hasX(row));
  if (!rows.length) return null;
  const numbers = (column) => rows.map((row) => numberOf(row.get(column)));
  const y = numberAxis(chosen.y, numbers(chosen.y), null, chosen.logy, 5);
  const x = texts && !isNumeric(texts) ? categoryAxis(texts)
    : numberAxis(chosen.x, texts?.map(Number) ?? numbers(chosen.x), texts, chosen.logx, Math.ceil(width / 110));
  const frame = frameOf(x, y, width, BOTTOM, 28);
  const { left, toX, toY } = frame;
  const colors = colorScale([...(results.parameters.get(chosen.colour) ?? [""])]);
  const series = colors.legend.map((item) => ({ ...item, points: [], sums: new Map() }));
  // On a category axis, offset the series so that they appear side by side.
  const shift = x.isCategories ? Math.min(12, (width - left) / texts.length / series.length / 2) : 0;
  const isDense = rows.length > DENSE_POINTS;
  const hasLines = texts && !x.isCategories && texts.length <= LINE_POINTS_MAX && !isDense;
  const squares = new Map();
  rows.forEach((row, rank) => {
    const position = colors.of(row.get(chosen.colour));
    const offset = shift * (position - (series.length - 1) / 2);
    const point = { row, place: position, x: toX(x.at(row.get(chosen.x))) + offset, y: toY(y.at(row.get(chosen.y))) };
    const square = isDense ? Math.floor(point.x / GRID) * HEIGHT + Math.floor(point.y / GRID) : rank;
    // A hash of the rank picks the point for each square, so that the last series does not hide the others.
    point.priority = Math.imul(rank, 0x9e3779b1) >>> 8;
    if (point.priority >= (squares.get(square)?.priority ?? 0)) squares.set(square, point);
    if (hasLines) addTo(series[position].sums, point.x, numberOf(row.get(chosen.y)));
  });
  const points = [...squares.values()];
  for (const point of points) series[point.place].points.push(`M${point.x} ${point.y}h0`);
  for (const item of series) {
    const means = [...item.sums].sort(([a], [b]) => a - b).map(([at, it]) => `${at} ${toY(y.at(it.sum / it.count))}`);
    item.line = means.length > 1 ? `M${means.join("L")}` : "";
    item.dots = item.points.join("");
  }
  const hasMeans = series.some((item) => item.line && item.points.length > item.sums.size);
  const missing = succeeded.length - rows.length;
  const failed = results.rows.filter((row) => kindOf(row) === "failed" && hasX(row));
  const failedAt = new Set(failed.map((row) => x.at(row.get(chosen.x))).filter((at) => at >= 0 && at <= 1).map(toX));
  const crosses = [...failedAt].map((at) => cross(at, BOTTOM)).join("");
  return { ...frame, series, points, crosses, isDense, hasMeans, missing, count: rows.length };
}

function addTo(sums, key, value) {
  const { sum, count } = sums.get(key) ?? { sum: 0, count: 0 };
  sums.set(key, { sum: sum + value, count: count + 1 });
}

function renderPlot(results, layout, chosen, name) {
  const { left, width, series, points } = layout;
  const nearest = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    const distance = (point) => Math.hypot(point.x + box.left - event.clientX, point.y + box.top - event.clientY);
    return points.filter((point) => distance(point) < HOVER_RADIUS).sort((a, b) => distance(a) - distance(b))[0]?.row;
  };
  const point = (row) => row !== hovered && changed((hovered = row));
  const click = (event) => nearest(event) && (location.hash = taskUrl(nearest(event)));
  const marked = hovered && points.find(({ row }) => row === hovered);
  const label = `${name(chosen.y)} over ${name(chosen.x)}, ${plural(layout.count, "point")}. The table has the values.`;
  const legend = series.map(({ tone, text }) => html`<span><i class=${tone}></i>${text}</span>`);
  return html`<svg class="plot ${layout.isDense ? "dense" : ""} ${marked ? "pointing" : ""}" width=${width}
      height=${HEIGHT} role="img" aria-label=${label} @click=${click}
      @mousemove=${(event) => point(nearest(event))} @mouseleave=${() => point(null)}>
      ${axes(layout)}
      <text class="title" x=${(left + width) / 2} y=${HEIGHT - 4}>${name(chosen.x)}</text>
      <text class="title" transform="translate(11 ${BOTTOM / 2}) rotate(-90)">${name(chosen.y)}</text>
      ${series.map(({ tone, line, dots }) => svg`<path class="line ${tone}" d=${line} />
        <path class="dots ${tone}" d=${dots} />`)}
      <path class="failures bad" d=${layout.crosses} />
      ${marked ? svg`<circle cx=${marked.x} cy=${marked.y} r="7" />` : ""}</svg>
    <p class="legend">${chosen.colour ? html`<b>${name(chosen.colour)}</b>${legend}` : ""}
      ${layout.crosses ? stateBadge("failed") : ""}
      <span class="right">${marked ? describe(results, hovered, chosen.y, name) : captionOf(layout)}</span></p>`;
}

function describe(results, row, column, name) {
  return html`${taskLabel(row, results)}: <b>${name(column)} ${valueText(column, row.get(column))}</b>`;
}

function captionOf({ count, missing, hasMeans }) {
  const parts = [plural(count, "point"), hasMeans && "lines join the means", missing && `${missing} without a number`];
  return parts.filter(Boolean).join(" · ");
}
