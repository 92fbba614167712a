// The page of an array: its progress, curves, a plot, its failures, a cell for each entry, and the table of results.

import { html, live } from "../lib/lit.js";
import { changed } from "../api.js";
import {
  FAILED, PENDING, doneOf, notify, number, saveFile, short, shortId, stateOf, warning,
} from "../parts.js";
import { leftText, stateBar } from "../sweeps.js";
import { cells } from "./cells.js";
import { Charts } from "./charts.js";
import { csvOf } from "./csv.js";
import { Curves } from "./curves.js";
import { widthOf } from "./frame.js";
import { entryAddress, entryName, headingOf } from "./labels.js";
import { REPETITION, extremes, plot } from "./plot.js";
import { Results, kindOf } from "./results.js";
import { failureGroups, nameEntries, sortedBy } from "./rows.js";
import { colourScale } from "./scales.js";
import { Selection } from "./selection.js";
import { resultTable } from "./table.js";

const REASONS_MAX = 3;
const LINES_MAX = 100; // the limit of the API for one request
const POINTS_MAX = 400;
const ROWS_IN_VIEW = 12;
const CELLS_MAX = 500;
const CELL_SIZES = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000]; // entries
// A cell that stands for several entries shows the first of these states that occurs.
const LETTERS = new Map([["failed", "f"], ["running", "r"], ["queued", "w"], ["cancelled", "c"], ["succeeded", "s"]]);
const LISTED = { succeeded: "succeeded", failed: FAILED, running: "running", queued: PENDING, cancelled: "cancelled" };

let results = null; // They stay while the user looks at an entry, so that the way back is fast.
let charts = null;
let selection = null;
let tableRows = [];
let query = new URLSearchParams();
let pointed = ""; // describes the cell under the mouse
let isSaving = false;

export const sweep = {
  open({ id, type }, asked) {
    query = asked;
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

/** Put choices into the address, so that a reload and a link keep them. Null removes a choice. */
function choose(changes) {
  for (const [key, value] of Object.entries(changes)) {
    if (value === null) query.delete(key);
    else query.set(key, value);
  }
  charts.point(null);
  history.replaceState(null, "", `${location.hash.split("?")[0]}?${query}`);
  changed();
}

/** The order that the user has chosen: [column, isDescending], or null. */
const chosenSort = () => (query.has("sort") ? [query.get("sort").replace(/^-/, ""), query.get("sort").startsWith("-")] : null);

/** The rows of the table, in its order. */
const shownRows = () => results.memo("shown", [query.get("sort"), query.get("compare")], () => {
  const compared = query.get("compare")?.split(",").map((it) => results.rowWith(Number(it))).filter(Boolean);
  const rows = compared ?? results.rows;
  return chosenSort() ? sortedBy(rows, ...chosenSort()) : rows;
});

/** The rows whose curves are drawn: those that are printing numbers now, and then the first ones of the table. */
const rowsWithLines = () => results.memo("lines", [query.get("sort"), query.get("compare")], () => {
  const started = shownRows().filter((row) => row.attempts);
  const printing = started.filter((row) => row.printed.size && kindOf(row) === "running");
  const rows = [...new Set([...printing, ...started.slice(0, LINES_MAX)])].slice(0, LINES_MAX);
  return rows.sort((one, other) => one.get("index") - other.get("index"));
});

function view(task) {
  if (results?.id !== task.id) return "";
  charts.curves.hurry();
  const hasCurves = !charts.isEmpty;
  const colours = hasCurves ? lineColours() : null;
  const hasPlot = results.hasSuccess || !hasCurves;
  const summary = html`${hasPlot ? html`<section class="chart">${plot(results, query, choose, widthOf(".chart"))}</section>` : ""}
    <section class="side">${extremes(results, query)} ${failures()} ${map(widthOf(".side"))}</section>`;
  return html`${progress(task, task.count)} ${results.error && warning(results.error.message)}
    <div class="sweep">${hasCurves ? curves(colours) : summary} ${table(task, colours?.tones ?? new Map())}
      ${hasCurves && (hasPlot || task.count.failed || task.count.total > ROWS_IN_VIEW) ? summary : ""}</div>
    ${selection.view(results, task.owner, (numbers) => choose({ compare: numbers.join(), lines: null }))}`;
}

/** The colours of the lines follow a parameter. Tasks that are compared each get their own. */
const lineColours = () => results.memo("colours", [String(query)], () => {
  const varied = [...results.parameters].filter(([, values]) => values.size > 1).map(([column]) => column);
  const options = [...varied, "index"];
  const usual = query.has("compare") ? "index" : (varied.find((it) => !REPETITION.test(it)) ?? options[0]);
  const column = options.includes(query.get("lines")) ? query.get("lines") : usual;
  const textOf = (row) => String(row.get(column));
  const { legend, of } = colourScale([...(results.parameters.get(column) ?? rowsWithLines().map(textOf))]);
  const tones = new Map(rowsWithLines().map((row) => [row.get("index"), legend[of(textOf(row))].tone]));
  return { options, column, legend, tones };
});

function curves({ options, column, legend, tones }) {
  const lines = [...tones].map(([index, tone]) =>
    ({ number: index, tone, label: `· ${entryName(results.rowWith(index), results)}`, isChosen: selection.numbers.has(index) }));
  const option = (it) => html`<option value=${it} .selected=${live(it === column)}>${it === "index" ? "task" : headingOf(it, results)}</option>`;
  const tools = html`<p class="legend"><select aria-label="lines coloured by"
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
  let remark = hasPrinted ? html`<i>Italic numbers</i> are the newest in the output` : "";
  if (!results.isComplete) remark = `reading: ${number(results.rows.length)} of ${number(task.count.total)}`;
  const showAll = html`<button class="primary" @click=${() => choose({ compare: null })}>show all ${number(task.count.total)}</button>`;
  // Rows keep their places under the pointer, so that a click chooses the one that the user means.
  const isPointedAt = sort && charts.pointed && !charts.pointed.name;
  tableRows = isPointedAt ? tableRows.map((row) => results.rowWith(row.get("index"))) : shownRows();
  return html`<section class="rows" aria-busy=${String(!results.isComplete)}>
    <div class="tools"><h2>Results</h2>${query.has("compare") ? showAll : ""}<small>${remark}</small>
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
  const ended = doneOf(count);
  const left_s = task.time_left;
  const amounts = { ...count, queued: count.queued + (count.to_come ?? 0) };
  const listed = Object.entries(LISTED).filter(([kind]) => amounts[kind]).map(([kind, states]) => {
    const text = stateOf(kind, `${number(amounts[kind])} ${kind}`);
    return html`<a href="#/tasks?in=${task.id}&state=${states}">${text}</a>`;
  });
  return html`<div class="tools"><span><b>${number(ended)} of ${number(count.total)}</b> ended${note}</span>
      ${listed} ${left_s ? html`<b class="right">${leftText(left_s)}</b>` : ""}</div>
    ${stateBar(count)}`;
}

function failures() {
  const { named, rest } = results.memo("failures", [], () => {
    const groups = failureGroups(results.rows);
    const names = [...results.parameters.keys()];
    // "All 4 with lr=0.1" can only be said when all rows are known.
    const which = (rows) =>
      results.isComplete ? nameEntries(rows, results.rows, names) : `at least ${number(rows.length)}`;
    return {
      named: groups.slice(0, REASONS_MAX).map(([reason, rows]) => ({ reason, first: rows[0], which: which(rows) })),
      rest: groups.slice(REASONS_MAX).reduce((sum, [, rows]) => sum + rows.length, 0),
    };
  });
  if (!named.length) return "";
  return html`<h2>Failures</h2><ul class="reasons">${named.map(({ reason, first, which }) => html`
      <li><b>${short(which, 120)}</b> failed:
        <a class="bad" href=${entryAddress(first)}>${short(reason, 120)}</a></li>`)}
    ${rest ? html`<li>${number(rest)} more failed with other messages</li>` : ""}</ul>`;
}

/** The row that each cell shows. A cell stands for `each` entries. */
function cellRows() {
  const each = CELL_SIZES.find((it) => results.rows.length <= it * CELLS_MAX) ?? 2000;
  const kinds = [...LETTERS.keys()];
  const rank = (row) => kinds.indexOf(kindOf(row));
  const shown = [];
  results.rows.forEach((row, place) => {
    const cell = Math.floor(place / each);
    if (!shown[cell] || rank(row) < rank(shown[cell])) shown[cell] = row;
  });
  return { each, shown, letters: shown.map((row) => LETTERS.get(kindOf(row))).join("") };
}

function map(width) {
  const { each, shown, letters } = results.memo("cells", [], cellRows);
  if (!shown.length) return "";
  const pixels = [22, 16, 12, 10, 8].find((it) => Math.ceil(shown.length / Math.floor(width / it)) * it < 90) ?? 7;
  const columns = Math.floor(width / pixels);
  const under = ({ currentTarget, clientX, clientY }) => {
    const box = currentTarget.getBoundingClientRect();
    const column = Math.min(columns - 1, Math.floor((clientX - box.left) / pixels));
    return shown[Math.floor((clientY - box.top) / pixels) * columns + column];
  };
  const describe = (row) => `${entryName(row, results)}: ${row.get("state").replace("_", " ")}`;
  const point = (row) => changed((pointed = row ? describe(row) : ""));
  const click = (event) => under(event) && (location.hash = entryAddress(under(event)));
  let hint = "Each cell is a task. Click to open it.";
  if (each > 1) hint = `Each cell is ${number(each)} tasks, and red if any has failed.`;
  return html`<h2>Tasks</h2><div class="map" @click=${click} @mousemove=${(event) => point(under(event))}
      @mouseleave=${() => point(null)}>${cells(letters, columns, pixels, "The state of each task")}</div>
    <small>${pointed || hint}</small>`;
}
