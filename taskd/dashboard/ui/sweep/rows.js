// Converts an array's results to table rows, with the same rules as taskd/client/result_table.py.

import { FAILED, UNFINISHED, number } from "../parts.js";
import { causesOf, placeholderValues } from "./causes.js";

export const BUILTIN_COLUMNS = ["index", "state", "seconds", "memory_peak", "worker_name", "reason"];
export const METRIC_PREFIX = "output.";
const NOT_FINITE = new Map([["NaN", NaN], ["Infinity", Infinity], ["-Infinity", -Infinity]]);
const DECIMAL = /^\s*[-+]?(\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?\s*$/i;
const INTEGER = /^[-+]?\d{1,300}$/;
const INFINITE = /^\s*[-+]?inf(inity)?\s*$/i;
const QUANTITY = /^([-+]?\d+(?:\.\d+)?) ?([A-Za-z%\u00b5][A-Za-z/]*)$/;
const NESTING_MAX = 8; // keys in one column name
const NO_COLUMNS = new Set();
const NAMED_MAX = 3; // tasks listed per failure line

/** A number with its source text. JavaScript numbers do not distinguish 1 from 1.0, and round large integers. */
export class ExactNumber {
  constructor(text) {
    this.text = text;
  }
}

const isObject = (value) => value instanceof Map || (value && Object.getPrototypeOf(value) === Object.prototype);
const asMap = (value) => (value instanceof Map ? value : new Map(Object.entries(value ?? {})));

export const parameterColumn = (name) => (BUILTIN_COLUMNS.includes(name) ? `parameter.${name}` : name);

/** Build the row for a line of /results. It is a Map because a result key can be any string, such as "__proto__". Its
 * properties are not columns: `printed` holds the columns that were parsed from the output. */
export function rowOf(task, metricPrefix = METRIC_PREFIX) {
  const parameters = asMap(task.parameters);
  const row = new Map([["index", task.index]]);
  for (const [name, text] of parameters) row.set(parameterColumn(name), text);
  row.set("state", task.state);
  row.set("seconds", task.seconds);
  row.set("memory_peak", task.memory_peak);
  if (task.result != null) {
    for (const [key, value] of flatten(isObject(task.result) ? task.result : { result: task.result })) {
      if (!row.has(key) && !BUILTIN_COLUMNS.includes(key)) row.set(key, NOT_FINITE.get(value) ?? value);
      else if (!isSame(parameters.get(key), value)) row.set(`result.${key}`, value);
    }
  }
  const metrics = [...asMap(task.metrics)].filter(([name, value]) => !isSame(parameters.get(name), value));
  row.printed = metrics.length ? new Set() : NO_COLUMNS;
  for (const [name, value] of metrics) {
    const column = (row.has(name) || BUILTIN_COLUMNS.includes(name) ? METRIC_PREFIX : metricPrefix) + name;
    row.set(column, NOT_FINITE.get(value) ?? value);
    row.printed.add(column);
  }
  if (task.worker_name != null) row.set("worker_name", task.worker_name);
  const reason = reasonOf(task) || task.note;
  if (reason) row.set("reason", reason);
  if (reason) row.placeholders = task.reason || task.error ? placeholderValues(parameters, task.index) : new Map();
  Object.assign(row, { id: task.id, array: task.array, attempts: task.attempts });
  row.customExitCode = task.reason && task.exit_code !== 1 ? task.exit_code : null;
  return row;
}

function* flatten(values, prefix = "", depth = 1) {
  for (const [key, value] of asMap(values)) {
    if (isObject(value) && asMap(value).size && depth < NESTING_MAX) yield* flatten(value, `${prefix}${key}.`, depth + 1);
    else yield [prefix + key, value];
  }
}

function isSame(text, value) {
  if (typeof value === "string") return text === value;
  if (value === null) return text === "None";
  if (typeof value === "boolean" && text === (value ? "True" : "False")) return true;
  // A plain number may already be rounded. Only `==` compares a BigInt with a number.
  const read = typeof value === "number" ? numberOf : exactNumberOf;
  return read(text) !== null && read(text) == read(value);
}

/** Like numberOf, but an integer string keeps all its digits as a BigInt. */
function exactNumberOf(value) {
  const text = value instanceof ExactNumber ? value.text : value;
  return typeof text === "string" && INTEGER.test(text) ? BigInt(text) : numberOf(value);
}

/** Convert a number or a string such as "1e-3" to a number. Null for NaN and all other values. */
export function numberOf(value) {
  if (typeof value === "number") return Number.isNaN(value) ? null : value;
  if (typeof value === "boolean") return Number(value);
  if (value instanceof ExactNumber) return Number(value.text);
  if (typeof value !== "string") return null;
  if (DECIMAL.test(value)) return Number(value);
  if (!INFINITE.test(value)) return null;
  return value.includes("-") ? -Infinity : Infinity;
}

function reasonOf({ state, reason, error, signal, exit_code: exit }) {
  if (state === "succeeded" || UNFINISHED.includes(state)) return "";
  if (state === "timed_out") return "ran longer than its --timeout";
  let text = reason ?? "";
  if (!text && error) text = `${asMap(error).get("type")}: ${asMap(error).get("message")}`.replace(/: $/, "");
  if (!text && state === "failed") text = signal ? `killed by signal ${textOf(signal)}` : `exit code ${textOf(exit)}`;
  return text.split("\n", 1)[0].replace(/:$/, "");
}

/** Format any value. Lists and objects become JSON with Python's spacing. */
export const textOf = (value) => (typeof value === "string" ? value : jsonOf(value));

function jsonOf(value) {
  if (value instanceof ExactNumber) return value.text;
  if (Array.isArray(value)) return `[${value.map(jsonOf).join(", ")}]`;
  if (isObject(value)) return `{${[...asMap(value)].map(([key, it]) => `${jsonOf(key)}: ${jsonOf(it)}`).join(", ")}}`;
  return typeof value === "string" ? JSON.stringify(value) : String(value);
}

/** The parameter and result columns that have the same value in every row. */
export function constantColumns(rows) {
  if (rows.length < 2) return [];
  const candidates = [...rows[0]].filter(([column, value]) => !BUILTIN_COLUMNS.includes(column) && value != null);
  const isEqual = (a, b) => (typeof a === "object" ? jsonOf(a) === jsonOf(b) : a === b);
  return candidates.filter(([column, value]) => rows.every((row) => isEqual(value, row.get(column)))).map(([column]) => column);
}

/** Sort rows by a column: numbers first, then other values as text, then missing values and NaN.
 * Quantities such as "90 s" are grouped by unit. */
export function sortedBy(rows, column, isDescending) {
  const numbers = [];
  const texts = [];
  const rest = [];
  for (const row of rows) {
    const value = row.get(column);
    const key = exactNumberOf(value);
    if (key !== null) numbers.push({ key, amount: 0, row });
    else if (value == null || typeof value === "number") rest.push(row);
    else texts.push({ ...textSortKey(textOf(value)), row });
  }
  const sign = isDescending ? -1 : 1;
  const compare = (a, b) => sign * ((a.key > b.key) - (a.key < b.key) || a.amount - b.amount);
  return [...numbers.sort(compare), ...texts.sort(compare)].map(({ row }) => row).concat(rest);
}

function textSortKey(text) {
  const [, amount = 0, key = text] = QUANTITY.exec(text) ?? [];
  return { key, amount: Number(amount) };
}

/** A task's label in lists, such as "lr=0.1 seed=2". */
export const parametersText = (row, names) =>
  names.filter((name) => row.has(name)).map((name) => `${name}=${row.get(name)}`).join(" ");

/** The rows that failed, as [reason, rows], with the most frequent reason first. */
export function failureGroups(rows) {
  const failed = rows.filter((row) => FAILED.includes(row.get("state")));
  const causes = causesOf(failed.map((row) => [row.get("reason") ?? row.get("state"), row.placeholders ?? new Map()]));
  const groups = Map.groupBy(failed, ({ customExitCode: code }, position) => causes[position] + (code ? ` (exit code ${code})` : ""));
  return [...groups].sort((a, b) => b[1].length - a[1].length);
}

/** Describe which rows failed, for example "all 4 with lr=0.1". `names` are the parameter columns. */
export function describeFailed(failed, rows, names) {
  if (failed.length === rows.length && failed.length > 1) return `all ${number(failed.length)}`;
  const isAlike = (row, name) => row.get(name) === failed[0].get(name);
  const common = names.filter((name) => failed[0].has(name) && failed.every((row) => isAlike(row, name)));
  // A parameter with only one value in the whole array explains nothing.
  const distinguishing = common.filter((name) => rows.some((row) => !isAlike(row, name)));
  if (failed.length > 1 && distinguishing.length) {
    const alike = rows.filter((row) => distinguishing.every((name) => isAlike(row, name))).length;
    const description = `${number(alike)} with ${parametersText(failed[0], distinguishing)}`;
    if (alike === failed.length) return `all ${description}`;
    if (failed.length > NAMED_MAX) return `${number(failed.length)} of the ${description}`;
  }
  const named = failed.slice(0, NAMED_MAX).map((row) => parametersText(row, names) || `.${row.get("index")}`);
  return named.join(", ") + (failed.length > NAMED_MAX ? ` and ${number(failed.length - NAMED_MAX)} more` : "");
}
