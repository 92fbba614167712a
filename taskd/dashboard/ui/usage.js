// The Usage page: reserved and used resources. A report scans all tasks on the leader, so it never auto-refreshes.

import { html } from "./lib/lit.js";
import { changed, open } from "./api.js";
import { bar, figureTable, plural, number, saveFile, truncate, warning } from "./parts.js";

const PERIODS = { "1d": "24 hours", "7d": "7 days", "30d": "30 days", "365d": "365 days" };
const GROUPS = ["user", "queue", "machine"];
const HEADERS = ["tasks", "attempts", "CPU hours reserved", "CPU hours used", "GPU hours reserved",
  "memory GiB hours reserved", "memory GiB hours at peak"];
const ROWS = 500; // The CSV file has all rows.

let params = {};
let report = null;
let error = null;
let controller = null;

export const page = {
  name: "Usage",
  command: () => ["usage", "--since", params.since, "--by", params.by],
  open(_, query) {
    params = { since: query.get("since") ?? "7d", by: query.get("by") ?? "user" };
    load();
  },
  close: () => controller.abort(),
  tick() {},
  view,
};

async function load() {
  controller?.abort();
  controller = new AbortController();
  const { signal } = controller;
  report = null;
  error = null;
  changed();
  try {
    const response = await open("GET", `/v1/usage?${new URLSearchParams(params)}`, undefined, signal);
    report = await response.json();
  } catch (failure) {
    if (!signal.aborted) error = failure;
  }
  changed();
}

function view() {
  const link = (key, value, text) => html`<a href="#/usage?${new URLSearchParams({ ...params, [key]: value })}"
    aria-current=${String(params[key] === value)}>${text}</a>`;
  return html`<h1 class="hidden">Usage</h1><div class="tools">
      <nav aria-label="Period">${Object.entries(PERIODS).map(([since, text]) => link("since", since, text))}</nav>
      <nav aria-label="Rows">${GROUPS.map((by) => link("by", by, `by ${by}`))}</nav>
      <span class="right"><button @click=${load}>refresh</button>
        <button ?disabled=${!report} @click=${saveCsv}>CSV</button></span></div>
    ${error ? warning(error.message) : ""} ${report ? reportView() : ""}
    ${report || error ? "" : html`<p class="empty">Computing usage…</p>`}`;
}

function reportView() {
  const { rows, total, by, warnings } = report;
  const notes = warnings.map((text) => warning(text));
  if (!rows.length) return html`${notes}<p class="empty">No task ran in this period.</p>`;
  const shown = rows.length > 1 ? [...rows.slice(0, ROWS), total] : rows;
  return html`${notes} ${figureTable([by, ...HEADERS], shown.map(cells))}
    ${rows.length > ROWS ? html`<p class="calm">The CSV file has ${plural(rows.length - ROWS, "more row")}.</p>` : ""}
    ${total.cpu_unknown_attempts || total.memory_unknown_attempts ? html`<p class="calm">
      * Of ${plural(total.attempts, "attempt")}, CPU time is unknown for ${number(total.cpu_unknown_attempts)} and memory
      for ${number(total.memory_unknown_attempts)}. Only finished commands are measured, and a very small memory
      peak may be missed.</p>` : ""}`;
}

function cells(row) {
  const isTotal = row === report.total;
  const share = isTotal ? "" : bar(row.cpu_hours_reserved, report.total.cpu_hours_reserved, "share of the total");
  return [
    isTotal ? html`<i>total</i>` : truncate(row.name),
    number(row.tasks),
    number(row.attempts),
    html`${share} <span class="hours">${hours(row.cpu_hours_reserved)}</span>`,
    measuredHours(row.cpu_hours_used, row.cpu_unknown_attempts),
    hours(row.gpu_hours_reserved),
    hours(row.memory_gib_hours_reserved),
    measuredHours(row.memory_gib_hours_used, row.memory_unknown_attempts),
  ];
}

function hours(value) {
  if (!value) return "0";
  if (value < 0.01) return "<0.01";
  return value.toLocaleString("en-US", { minimumFractionDigits: 2, maximumFractionDigits: 2 });
}

function measuredHours(value, unknownAttempts) {
  const text = value === null ? "unknown" : hours(value);
  return unknownAttempts ? `${text}*` : text;
}

/** Download the report with the columns of `taskd usage --csv`. */
function saveCsv() {
  const columns = Object.keys(report.total).filter((column) => column !== "name");
  const lines = report.rows.map((row) => [csvName(row.name), ...columns.map((column) => row[column] ?? "")]);
  const text = [[report.by, ...columns], ...lines].map((line) => `${line.join(",")}\n`).join("");
  saveFile(new Blob([text], { type: "text/csv" }), `usage-by-${report.by}.csv`);
}

/** Quote a name for CSV and prevent formula injection, because other users choose these names. */
function csvName(name) {
  const text = /^[=+\-@]/.test(name) ? `'${name}` : name;
  return /[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}
