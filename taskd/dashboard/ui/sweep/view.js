// The array page: progress, curves, a plot, failures, a status grid and the results table.

import { html, live } from "../lib/lit.js";
import { changed } from "../api.js";
import {
  FAILED, PENDING, finishedCount, notify, number, saveFile, shortId, stateBadge, truncate, warning,
} from "../parts.js";
import { timeLeftText, stateBar } from "../sweeps.js";
import { cells } from "./cells.js";
import { Charts } from "./charts.js";
import { csvOf } from "./csv.js";
import { Curves } from "./curves.js";
import { widthOf } from "./frame.js";
import { taskUrl, taskLabel, headingOf } from "./labels.js";
import { REPETITION, extremes, plot } from "./plot.js";
import { Results, kindOf } from "./results.js";
import { failureGroups, describeFailed, sortedBy } from "./rows.js";
import { colorScale } from "./scales.js";
import { Selection } from "./selection.js";
import { resultTable } from "./table.js";

const REASONS_MAX = 3;
const LINES_MAX = 100; // the API's limit per request
const POINTS_MAX = 400;
const ROWS_IN_VIEW = 12;
const CELLS_MAX = 500;
const CELL_SIZES = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000]; // tasks per cell
// A cell that represents several tasks shows the first of these states that occurs.
const LETTERS = new Map([["failed", "f"], ["running", "r"], ["queued", "w"], ["cancelled", "c"], ["succeeded", "s"]]);
const LISTED = { succeeded: "succeeded", failed: FAILED, running: "running", queued: PENDING, cancelled: "cancelled" };

let results = null; // Cached while the user views one of the tasks, so that going back is fast.
let charts = null;
let selection = null;
let tableRows = [];
let query = new URLSearchParams();
let hoverText = ""; // describes the cell under the pointer
let isSaving = false;

export const sweep = {
  open({ id, type }, params) {
    query = params;
    if (results?.id !== id) {
      sweep.close();
      results = new Results(id);
      selection = new Selection();
      const stamp = (row) => [row.get("index"), `${row.id} ${row.get("state")} ${row.attempts}`];
      const curves = new Curves(id, POINTS_MAX, () => new Map(rowsWithLines().map(stamp)));
      charts = new Charts(curves, (index) => selection.toggle(index));
    }
    results.follow();
    if (type === "command") charts.curves.follow();
  },
  close() {
    results?.pause();
    charts?.curves.pause();
    charts?.point(null);
  },
  command: (id) => ["results", shortId(id), ...(query.has("sort") ? ["--sort", query.get("sort")] : [])],
  view,
};

/** Store settings in the URL, so that they survive a reload and can be shared. Null removes a setting. */
function choose(changes) {
  for (const [key, value] of Object.entries(changes)) {
    if (value === null) query.delete(key);
    else query.set(key, value);
  }
  charts.point(null);
  history.replaceState(null, "", `${location.hash.split("?")[0]}?${query}`);
  changed();
}

/** The selected sort order: [column, isDescending], or null. */
const chosenSort = () => (query.has("sort") ? [query.get("sort").replace(/^-/, ""), query.get("sort").startsWith("-")] : null);

/** The table's rows, filtered and sorted. */
const shownRows = () => results.memo("shown", [query.get("sort"), query.get("compare")], () => {
  const compared = query.get("compare")?.split(",").map((it) => results.rowByIndex(Number(it))).filter(Boolean);
  const rows = compared ?? results.rows;
  return chosenSort() ? sortedBy(rows, ...chosenSort()) : rows;
});

/** The rows whose curves are drawn: running tasks that print metrics, then the first rows of the table. */
const rowsWithLines = () => results.memo("lines", [query.get("sort"), query.get("compare")], () => {
  const started = shownRows().filter((row) => row.attempts);
  const printing = started.filter((row) => row.printed.size && kindOf(row) === "running");
  const rows = [...new Set([...printing, ...started.slice(0, LINES_MAX)])].slice(0, LINES_MAX);
  return rows.sort((a, b) => a.get("index") - b.get("index"));
});

function view(task) {
  if (results?.id !== task.id) return "";
  charts.curves.refreshIfNeeded();
  const hasCurves = !charts.isEmpty;
  const colors = hasCurves ? lineColors() : null;
  const hasPlot = results.hasSuccess || !hasCurves;
  const summary = html`${hasPlot ? html`<section class="chart">${plot(results, query, choose, widthOf(".chart"))}</section>` : ""}
    <section class="side">${extremes(results, query)} ${failures()} ${statusGrid(widthOf(".side"))}</section>`;
  return html`${progress(task, task.count)} ${results.error && warning(results.error.message)}
    <div class="sweep">${hasCurves ? curves(colors) : summary} ${table(task, colors?.tones ?? new Map())}
      ${hasCurves && (hasPlot || task.count.failed || task.count.total > ROWS_IN_VIEW) ? summary : ""}</div>
    ${selection.view(results, task.owner, (indexes) => choose({ compare: indexes.join(), lines: null }))}`;
}

/** Color the lines by a parameter, or by task when comparing tasks. */
const lineColors = () => results.memo("colours", [String(query)], () => {
  const varied = [...results.parameters].filter(([, values]) => values.size > 1).map(([column]) => column);
  const options = [...varied, "index"];
  const defaultColumn = query.has("compare") ? "index" : (varied.find((it) => !REPETITION.test(it)) ?? options[0]);
  const column = options.includes(query.get("lines")) ? query.get("lines") : defaultColumn;
  const textOf = (row) => String(row.get(column));
  const { legend, of } = colorScale([...(results.parameters.get(column) ?? rowsWithLines().map(textOf))]);
  const tones = new Map(rowsWithLines().map((row) => [row.get("index"), legend[of(textOf(row))].tone]));
  return { options, column, legend, tones };
});

function curves({ options, column, legend, tones }) {
  const lines = [...tones].map(([index, tone]) =>
    ({ number: index, tone, label: `· ${taskLabel(results.rowByIndex(index), results)}`, isSelected: selection.indexes.has(index) }));
  const option = (it) => html`<option value=${it} .selected=${live(it === column)}>${it === "index" ? "task" : headingOf(it, results)}</option>`;
  const tools = html`<p class="legend"><select aria-label="lines colored by"
        @change=${(event) => choose({ lines: event.target.value })}>${options.map(option)}</select>
      ${legend.map(({ tone, text }) => html`<span><i class=${tone}></i>${text}</span>`)}</p>
    ${lines.length === LINES_MAX && shownRows().length > LINES_MAX
      ? html`<small>${LINES_MAX} tasks: the running ones, and the first in the table</small>` : ""}`;
  return html`<section class="curves" aria-label="Curves">${charts.view(lines, widthOf(".curves"), tools)}</section>`;
}

function table(task, tones) {
  const sort = chosenSort();
  const onSort = ([column, isDescending]) => choose({ sort: (isDescending ? "-" : "") + column });
  const go = (event) => event.key === "Enter" && (location.hash = `#/task/${task.id}.${event.target.value}`);
  const hasPrinted = results.memo("hasPrinted", [], () => results.rows.some((row) => row.printed.size));
  let caption = hasPrinted ? html`<i>Italic numbers</i> are the latest values in the output` : "";
  if (!results.isComplete) caption = `loading: ${number(results.rows.length)} of ${number(task.count.total)}`;
  const showAll = html`<button class="primary" @click=${() => choose({ compare: null })}>show all ${number(task.count.total)}</button>`;
  // Freeze the row order while hovering, so that a click selects the intended row.
  const isHovering = sort && charts.hovered && !charts.hovered.name;
  tableRows = isHovering ? tableRows.map((row) => results.rowByIndex(row.get("index"))) : shownRows();
  return html`<section class="rows" aria-busy=${String(!results.isComplete)}>
    <div class="tools"><h2>Results</h2>${query.has("compare") ? showAll : ""}<small>${caption}</small>
      <label class="right">open task # <input type="number" min="0" @keydown=${go}></label>
      <button @click=${() => download(task, sort)}>${isSaving ? "preparing…" : "download CSV"}</button></div>
    ${resultTable(results, tableRows, { sort, onSort, selection, charts, tones })}</section>`;
}

async function download(task, sort) {
  if (isSaving) return;
  changed((isSaving = true));
  await csvOf(task.id, sort).then((file) => saveFile(file, `${task.name || shortId(task.id)}.csv`), notify);
  changed((isSaving = false));
}

function progress(task, count) {
  const note = task.retried_as || task.retry_of ? ", with retries" : "";
  const finished = finishedCount(count);
  const left_s = task.time_left;
  const amounts = { ...count, queued: count.queued + (count.unmaterialized ?? 0) };
  const listed = Object.entries(LISTED).filter(([kind]) => amounts[kind]).map(([kind, states]) => {
    const text = stateBadge(kind, `${number(amounts[kind])} ${kind}`);
    return html`<a href="#/tasks?in=${task.id}&state=${states}">${text}</a>`;
  });
  return html`<div class="tools"><span><b>${number(finished)} of ${number(count.total)}</b> finished${note}</span>
      ${listed} ${left_s ? html`<b class="right">${timeLeftText(left_s)}</b>` : ""}</div>
    ${stateBar(count)}`;
}

function failures() {
  const { named, rest } = results.memo("failures", [], () => {
    const groups = failureGroups(results.rows);
    const names = [...results.parameters.keys()];
    // A description such as "all 4 with lr=0.1" requires all rows.
    const description = (rows) =>
      results.isComplete ? describeFailed(rows, results.rows, names) : `at least ${number(rows.length)}`;
    return {
      named: groups.slice(0, REASONS_MAX).map(([reason, rows]) => ({ reason, first: rows[0], description: description(rows) })),
      rest: groups.slice(REASONS_MAX).reduce((sum, [, rows]) => sum + rows.length, 0),
    };
  });
  if (!named.length) return "";
  return html`<h2>Failures</h2><ul class="reasons">${named.map(({ reason, first, description }) => html`
      <li><b>${truncate(description, 120)}</b> failed:
        <a class="bad" href=${taskUrl(first)}>${truncate(reason, 120)}</a></li>`)}
    ${rest ? html`<li>${number(rest)} more failed with other messages</li>` : ""}</ul>`;
}

/** Pick the row that each cell shows. A cell represents `tasksPerCell` tasks. */
function cellRows() {
  const tasksPerCell = CELL_SIZES.find((it) => results.rows.length <= it * CELLS_MAX) ?? 2000;
  const kinds = [...LETTERS.keys()];
  const rank = (row) => kinds.indexOf(kindOf(row));
  const shown = [];
  results.rows.forEach((row, position) => {
    const cell = Math.floor(position / tasksPerCell);
    if (!shown[cell] || rank(row) < rank(shown[cell])) shown[cell] = row;
  });
  return { tasksPerCell, shown, letters: shown.map((row) => LETTERS.get(kindOf(row))).join("") };
}

function statusGrid(width) {
  const { tasksPerCell, shown, letters } = results.memo("cells", [], cellRows);
  if (!shown.length) return "";
  const pixels = [22, 16, 12, 10, 8].find((it) => Math.ceil(shown.length / Math.floor(width / it)) * it < 90) ?? 7;
  const columns = Math.floor(width / pixels);
  const hitTest = ({ currentTarget, clientX, clientY }) => {
    const box = currentTarget.getBoundingClientRect();
    const column = Math.min(columns - 1, Math.floor((clientX - box.left) / pixels));
    return shown[Math.floor((clientY - box.top) / pixels) * columns + column];
  };
  const describe = (row) => `${taskLabel(row, results)}: ${row.get("state").replace("_", " ")}`;
  const point = (row) => changed((hoverText = row ? describe(row) : ""));
  const click = (event) => hitTest(event) && (location.hash = taskUrl(hitTest(event)));
  let hint = "Each cell is a task. Click to open it.";
  if (tasksPerCell > 1) hint = `Each cell is ${number(tasksPerCell)} tasks, and red if any has failed.`;
  return html`<h2>Tasks</h2><div class="map" @click=${click} @mousemove=${(event) => point(hitTest(event))}
      @mouseleave=${() => point(null)}>${cells(letters, columns, pixels, "The state of each task")}</div>
    <small>${hoverText || hint}</small>`;
}
