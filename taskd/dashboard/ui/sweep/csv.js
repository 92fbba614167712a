// The table as CSV, as `taskd results --csv` prints it.

import { lines, open } from "../api.js";
import { ExactNumber, METRIC_PREFIX, numberOf, rowOf, sortedBy, textOf } from "./rows.js";

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{}]|[^\s,:[\]{}"]+/g;
const FORMULA = /^\s*[=+\-@]|^[\t\r]/;
const CELLS_MAX = 50_000_000; // If every result has different keys, the size is quadratic in the rows.

/** Refetch an array's results with exact numbers and return a CSV Blob. `sort` is [column, isDescending]. */
export async function csvOf(id, sort) {
  let rows = [];
  const columnSet = new Set();
  for await (const line of lines(await open("GET", `/v1/tasks/${id}/results`))) {
    if (!line) continue;
    const row = rowOf(Object.fromEntries(readValue(line.match(TOKEN).reverse())));
    for (const column of row.keys()) columnSet.add(column);
    rows.push(row);
  }
  for (const last of ["worker_name", "reason"]) if (columnSet.delete(last)) columnSet.add(last);
  if (rows.length * columnSet.size > CELLS_MAX) throw new Error("The table is too large. Use: taskd results ID --json");
  if (sort) rows = sortedBy(rows, columnSet.has(sort[0]) ? sort[0] : METRIC_PREFIX + sort[0], sort[1]);
  const columns = [...columnSet];
  const lineOf = (values) => `${values.map(cellOf).join(",")}\n`;
  const body = rows.map((row) => lineOf(columns.map((column) => row.get(column))));
  return new Blob([lineOf(columns), body.join("")], { type: "text/csv" });
}

/** Pop one JSON value off a token stack. Unlike JSON.parse, this preserves all digits and the key order. */
function readValue(tokens) {
  const token = tokens.pop();
  if (token !== "[" && token !== "{") {
    const value = JSON.parse(token);
    return typeof value === "number" ? new ExactNumber(/[.e]/i.test(token) ? floatText(value) : token) : value;
  }
  const items = [];
  while (tokens.at(-1) !== "]" && tokens.at(-1) !== "}") {
    items.push(token === "[" ? readValue(tokens) : [readValue(tokens), readValue(tokens)]);
  }
  tokens.pop();
  return token === "[" ? items : new Map(items);
}

/** A float as Python writes it: 1.0, 1e-05, nan. */
function floatText(value) {
  if (Number.isNaN(value)) return "nan";
  if (!Number.isFinite(value)) return value > 0 ? "inf" : "-inf";
  if (value === 0) return Object.is(value, -0) ? "-0.0" : "0.0";
  if (Math.abs(value) < 1e-4 || Math.abs(value) >= 1e16) return value.toExponential().replace(/(e.)(\d)$/, "$10$2");
  return Number.isInteger(value) ? `${value}.0` : String(value);
}

function cellOf(value) {
  if (value == null) return "";
  if (typeof value === "number") return floatText(value);
  let text = textOf(value);
  if (FORMULA.test(text) && numberOf(text) === null) text = `'${text}`;
  return /[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
}
