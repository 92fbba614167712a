// The results table. It is virtualized, so its cost does not depend on the size of the array.

import { html, live, ref, repeat } from "../lib/lit.js";
import { changed } from "../api.js";
import { icon, plural, toneOf } from "../parts.js";
import { clipped, decimalsOf, taskUrl, headingOf, valueText } from "./labels.js";
import { constantColumns } from "./rows.js";

const ROW_PX = 28; // as in app.css
const EXTRA_ROWS = 12; // above and below the viewport, for scrolling and keyboard navigation
const HEIGHT_MAX_PX = 15_000_000; // Browsers limit the height of an element. Longer tables scroll faster instead.
const COLUMNS_MAX = 60;
const CELL_CHARS_MAX = 60;
const FIGURE_SPACE = "\u2007"; // as wide as a digit

/** Set a style from a template. The Content Security Policy forbids the `style` attribute. */
const styled = (style) => ref((element) => element && Object.assign(element.style, style));

/** `sort` is [column, isDescending] or null, and `onSort` receives its next value. `tones` maps the index of each task
 * with a line in `charts` to its color. */
export function resultTable(results, rows, { sort, onSort, selection, charts, tones }) {
  const constant = results.memo("equal", [], () => (results.isComplete ? constantColumns(results.rows) : []))
    .filter((column) => column !== sort?.[0]).slice(0, COLUMNS_MAX);
  const all = columnsOf(results).filter((column) => !constant.includes(column));
  const columns = all.slice(0, COLUMNS_MAX);
  const { first, count, style } = windowOf(rows.length);
  const shown = rows.slice(first, first + count);
  const decimals = columns.map((it) => Math.max(0, ...shown.map((row) => decimalsOf(valueText(it, row.get(it))))));
  const rowView = (row, position) => {
    const index = row.get("index");
    const isSelected = selection.indexes.has(index);
    const onSelect = (event) => (event.shiftKey ? selection.extend(index, rows) : selection.toggle(index));
    return html`<tr aria-rowindex=${first + position + 2} class=${isSelected || index === charts.hovered?.number ? "marked" : ""}
        @mouseenter=${() => charts.point({ number: index })} @mouseleave=${() => charts.point(null)}>
      <td class="choice"><label><input type="checkbox" aria-label="select ${index}" .checked=${live(isSelected)} @click=${onSelect}>${
        tones.has(index) ? html`<i class=${tones.get(index)}></i>` : ""}</label></td>
      ${columns.map((column, at) => cell(results, row, column, decimals[at]))}<td></td></tr>`;
  };
  if (charts.hovered?.name) showRow(rows.findIndex((row) => row.get("index") === charts.hovered.number));
  return html`${constantValues(results.rows[0], constant)}
    <div class="scroller" tabindex="0" role="region" aria-label="Table of results" @scroll=${scroll}>
      <div ${styled(style)}><table class="results" aria-rowcount=${rows.length + 1}>
        <thead><tr aria-rowindex="1"><td class="choice"></td>${columns.map((it) => heading(results, it, sort, onSort))}<td></td></tr></thead>
        <tbody>${repeat(shown, (row) => row.get("index"), rowView)}</tbody></table></div></div>
    ${all.length > COLUMNS_MAX ? html`<p>The CSV file has ${plural(all.length - COLUMNS_MAX, "more column")}.</p>` : ""}`;
}

/** A single line that replaces the columns that are constant across all rows. */
function constantValues(row, columns) {
  if (!columns.length) return "";
  const pair = (column, position) => html`${position ? ", " : ""}${clipped(column, CELL_CHARS_MAX)}=<span
    class=${row.printed.has(column) ? "printed" : ""}>${clipped(valueText(column, row.get(column)), CELL_CHARS_MAX)}</span>`;
  return html`<p class="calm">In all rows: ${columns.map(pair)}</p>`;
}

/** Scroll the table, but not the page, to bring the row at this position into view. */
function showRow(position) {
  const scroller = document.querySelector(".scroller");
  const minScrollTop = (position + 2) * ROW_PX - scroller.clientHeight;
  scroller.scrollTop = Math.min(position * ROW_PX, Math.max(minScrollTop, scroller.scrollTop));
}

/** Pin the column widths so that they do not change while scrolling. */
function scroll({ currentTarget }) {
  const widths = [...currentTarget.querySelectorAll("th")].map((head) => [head, head.getBoundingClientRect().width]);
  for (const [head, width] of widths) head.style.minWidth = `${width}px`;
  changed();
}

/** The columns that have a value. Results come before time and memory, because a narrow screen shows only the first. */
function columnsOf(results) {
  const last = ["seconds", "memory_peak", "worker_name", "reason"].filter((column) => results.columns.has(column));
  return ["index", ...results.parameters.keys(), "state", ...results.resultColumns, ...last];
}

/** The range of rows to render, and the style that positions them in the viewport. */
function windowOf(total) {
  const { scrollTop = 0, clientHeight = 0 } = document.querySelector(".scroller") ?? {};
  const fullPx = (total + 1) * ROW_PX;
  const heightPx = Math.min(fullPx, HEIGHT_MAX_PX);
  const speed = fullPx > heightPx ? (fullPx - clientHeight) / (heightPx - clientHeight) : 1;
  const topPx = Math.min(scrollTop * speed, fullPx);
  const first = Math.max(0, Math.floor(topPx / ROW_PX) - EXTRA_ROWS);
  const paddingPx = Math.max(0, first * ROW_PX - (topPx - topPx / speed));
  const count = Math.ceil(innerHeight / ROW_PX) + 2 * EXTRA_ROWS;
  return { first, count, style: { height: `${heightPx}px`, paddingTop: `${paddingPx}px` } };
}

const alignment = (results, column) => (results.numeric.has(column) ? "number" : "");

function heading(results, column, sort, onSort) {
  const [sorted, isDescending] = sort ?? ["index", false];
  const order = isDescending ? "descending" : "ascending";
  const click = () => {
    document.querySelector(".scroller").scrollTop = 0;
    onSort([column, column === sorted && !isDescending]);
  };
  return html`<th scope="col" class=${alignment(results, column)} aria-sort=${column === sorted ? order : "none"}>
    <button @click=${click}>${headingOf(column, results)}</button></th>`;
}

/** `decimals` is the column's maximum number of decimal places, used to align the decimal points. */
function cell(results, row, column, decimals) {
  const value = row.get(column);
  if (column === "index") return html`<td class="name number"><a href=${taskUrl(row)}>${value}</a></td>`;
  if (column === "state") {
    return html`<td class="state ${toneOf(value)}">${icon(value)}<span>${value.replace("_", " ")}</span></td>`;
  }
  const text = valueText(column, value);
  const tone = ["seconds", "memory_peak", "worker_name"].includes(column) ? "calm" : row.printed.has(column) ? "printed" : "";
  const title = text.length > CELL_CHARS_MAX ? clipped(text, 1000) : "";
  const isPadded = typeof value === "number" && decimalsOf(text) > 0;
  const padding = isPadded ? FIGURE_SPACE.repeat(decimals - decimalsOf(text)) : "";
  const shown = clipped(text, CELL_CHARS_MAX) + padding;
  return html`<td class="${alignment(results, column)} ${tone}" title=${title}>${shown}</td>`;
}
