// Formats column names and values for the table and the plot.

import { size, duration } from "../parts.js";
import { parametersText, textOf } from "./rows.js";

const HEADINGS = new Map([["index", "#"], ["seconds", "time"], ["memory_peak", "memory"], ["worker_name", "machine"]]);

export const clipped = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

export function headingOf(column, results) {
  const heading = HEADINGS.get(column);
  return heading && !results.columns.has(heading) ? heading : clipped(column.trim(), 30) || "(no name)";
}

/** A number with at most six significant digits. Integers keep all digits. */
export function numberText(value) {
  if (Number.isSafeInteger(value) || !Number.isFinite(value)) return String(value);
  const rounded = Number(value.toPrecision(6));
  return Math.abs(value) < 1e-4 || Math.abs(value) >= 1e6 ? rounded.toExponential() : String(rounded);
}

/** The number of decimal places, or 0 if the text is not a simple decimal number. */
export const decimalsOf = (text) => /^-?\d+\.(\d{1,12})$/.exec(text)?.[1].length ?? 0;

export function valueText(column, value) {
  if (value == null) return "";
  if (column === "seconds") return value < 1 ? `${Number((value * 1000).toPrecision(3))} ms` : duration(value);
  if (column === "memory_peak") return size(value);
  return typeof value === "number" ? numberText(value) : textOf(value);
}

export const taskLabel = (row, results) =>
  clipped(parametersText(row, [...results.parameters.keys()]), 60) || `task #${row.get("index")}`;

/** The URL of a row's task. After a retry, the task belongs to a different array. */
export const taskUrl = (row) => `#/task/${row.array}.${row.get("index")}`;
