// The page of an array: its progress, a plot, its failures, a cell for each entry, and the table of results.

import { html } from "../lib/lit.js";
import { changed } from "../api.js";
import {
  FAILED, PENDING, doneOf, notify, number, saveFile, short, shortId, stateOf, warning,
} from "../parts.js";
import { leftText, stateBar } from "../sweeps.js";
import { cells } from "./cells.js";
import { csvOf } from "./csv.js";
import { entryAddress, entryName } from "./labels.js";
import { extremes, plot } from "./plot.js";
import { Results, kindOf } from "./results.js";
import { failureGroups, nameEntries } from "./rows.js";
import { resultTable } from "./table.js";

const REASONS_MAX = 3;
const CELLS_MAX = 500;
const CELL_SIZES = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000]; // entries
// A cell that stands for several entries shows the first of these states that occurs.
const LETTERS = new Map([["failed", "f"], ["running", "r"], ["queued", "w"], ["cancelled", "c"], ["succeeded", "s"]]);
const LISTED = { succeeded: "succeeded", failed: FAILED, running: "running", queued: PENDING, cancelled: "cancelled" };

let results = null; // They stay while the user looks at an entry, so that the way back is fast.
let query = new URLSearchParams();
let pointed = ""; // describes the cell under the mouse
let isSaving = false;

export const sweep = {
  open(id, asked) {
    query = asked;
    if (results?.id !== id) {
      results?.pause();
      results = new Results(id);
    }
    results.follow();
  },
  close: () => results?.pause(),
  command: (id) => ["results", shortId(id), ...(query.has("sort") ? ["--sort", query.get("sort")] : [])],
  view,
};

/** Put choices into the address, so that a reload and a link keep them. Null removes a choice. */
function choose(changes) {
  for (const [key, value] of Object.entries(changes)) {
    if (value === null) query.delete(key);
    else query.set(key, value);
  }
  history.replaceState(null, "", `${location.hash.split("?")[0]}?${query}`);
  changed();
}

/** The inner width of a panel. If the panel is not in the page yet, the page is drawn again. */
function widthOf(selector) {
  const width = document.querySelector(selector)?.clientWidth;
  if (width === undefined) changed();
  return Math.max(200, (width ?? 0) - 28);
}

function view(task) {
  if (results?.id !== task.id) return "";
  const { count } = task;
  const sortText = query.get("sort");
  const sort = sortText === null ? null : [sortText.replace(/^-/, ""), sortText.startsWith("-")];
  const onSort = ([column, isDescending]) => choose({ sort: (isDescending ? "-" : "") + column });
  const go = (event) => event.key === "Enter" && (location.hash = `#/task/${task.id}.${event.target.value}`);
  const read = results.isComplete ? "" : `reading: ${number(results.rows.length)} of ${number(count.total)}`;
  return html`${progress(task, count)} ${results.error && warning(results.error.message)}
    <div class="sweep"><section class="chart">${plot(results, query, choose, widthOf(".chart"))}</section>
      <section class="side">${extremes(results, query)} ${failures()} ${map(widthOf(".side"))}</section>
      <section class="rows" aria-busy=${String(!results.isComplete)}>
        <div class="tools"><h2>Results</h2><small>${read}</small>
          <label class="right">open task # <input type="number" min="0" @keydown=${go}></label>
          <button @click=${() => download(task, sort)}>${isSaving ? "preparing…" : "download CSV"}</button></div>
        ${resultTable(results, sort, onSort)}</section></div>`;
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
  let hint = "A cell is a task. A click opens it.";
  if (each > 1) hint = `A cell is ${number(each)} tasks, and red if any has failed.`;
  return html`<h2>Tasks</h2><div class="map" @click=${click} @mousemove=${(event) => point(under(event))}
      @mouseleave=${() => point(null)}>${cells(letters, columns, pixels, "The state of each task")}</div>
    <small>${pointed || hint}</small>`;
}
