// The results of an array as rows of a table. The rules are those of taskd/client/result_table.py.

import { FAILED, UNFINISHED, number } from "../parts.js";
import { causesOf, ownValues } from "./causes.js";

export const OWN_COLUMNS = ["index", "state", "seconds", "memory_peak", "worker_name", "reason"];
export const FROM_OUTPUT = "output."; // the prefix of the columns of metrics
const NOT_FINITE = new Map([["NaN", NaN], ["Infinity", Infinity], ["-Infinity", -Infinity]]);
const DECIMAL = /^\s*[-+]?(\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?\s*$/i;
const INTEGER = /^[-+]?\d{1,300}$/;
const INFINITE = /^\s*[-+]?inf(inity)?\s*$/i;
const NO_COLUMNS = new Set();
const NAMED_MAX = 3; // entries in one line about failures

/** A number with its text. JavaScript's own numbers do not tell 1 from 1.0, and round long integers. */
export class ExactNumber {
  constructor(text) {
    this.text = text;
  }
}

const isObject = (value) => value instanceof Map || (value && Object.getPrototypeOf(value) === Object.prototype);
const asMap = (value) => (value instanceof Map ? value : new Map(Object.entries(value ?? {})));

export const parameterColumn = (name) => (OWN_COLUMNS.includes(name) ? `parameter.${name}` : name);

/** The row for a line of /results. It is a Map, because a key of a result can be any text, such as "__proto__".
 * Its properties are not columns. The property `printed` has the columns that were read from the output. */
export function rowOf(entry, metricPrefix = FROM_OUTPUT) {
  const parameters = asMap(entry.parameters);
  const row = new Map([["index", entry.index]]);
  for (const [name, text] of parameters) row.set(parameterColumn(name), text);
  row.set("state", entry.state);
  row.set("seconds", entry.seconds);
  row.set("memory_peak", entry.memory_peak);
  if (entry.result != null) {
    for (const [key, value] of asMap(isObject(entry.result) ? entry.result : { result: entry.result })) {
      if (!row.has(key) && !OWN_COLUMNS.includes(key)) row.set(key, NOT_FINITE.get(value) ?? value);
      else if (!isSame(parameters.get(key), value)) row.set(`result.${key}`, value);
    }
  }
  const metrics = [...asMap(entry.metrics)].filter(([name, value]) => !isSame(parameters.get(name), value));
  row.printed = metrics.length ? new Set() : NO_COLUMNS;
  for (const [name, value] of metrics) {
    const column = (row.has(name) || OWN_COLUMNS.includes(name) ? FROM_OUTPUT : metricPrefix) + name;
    row.set(column, NOT_FINITE.get(value) ?? value);
    row.printed.add(column);
  }
  if (entry.worker_name != null) row.set("worker_name", entry.worker_name);
  const reason = reasonOf(entry) || entry.note;
  if (reason) row.set("reason", reason);
  if (reason) row.ownValues = entry.reason || entry.error ? ownValues(parameters, entry.index) : new Map();
  Object.assign(row, { id: entry.id, array: entry.array, attempts: entry.attempts });
  row.ownExitCode = entry.reason && entry.exit_code !== 1 ? entry.exit_code : null;
  return row;
}

function isSame(text, value) {
  if (typeof value === "string") return text === value;
  if (value === null) return text === "None";
  if (typeof value === "boolean" && text === (value ? "True" : "False")) return true;
  // A plain number may already be rounded. Only `==` compares a BigInt with a number.
  const read = typeof value === "number" ? numberOf : exactNumberOf;
  return read(text) !== null && read(text) == read(value);
}

/** As numberOf, but the text of an integer keeps all its digits. */
function exactNumberOf(value) {
  const text = value instanceof ExactNumber ? value.text : value;
  return typeof text === "string" && INTEGER.test(text) ? BigInt(text) : numberOf(value);
}

/** A number, or text such as "1e-3" as a number. Null for NaN and for all other values. */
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
  if (!text && state === "failed") text = signal ? `ended by signal ${textOf(signal)}` : `exit code ${textOf(exit)}`;
  return text.split("\n", 1)[0].replace(/:$/, "");
}

/** Any value as text. Lists and objects are JSON, with the spaces that Python writes. */
export const textOf = (value) => (typeof value === "string" ? value : jsonOf(value));

function jsonOf(value) {
  if (value instanceof ExactNumber) return value.text;
  if (Array.isArray(value)) return `[${value.map(jsonOf).join(", ")}]`;
  if (isObject(value)) return `{${[...asMap(value)].map(([key, it]) => `${jsonOf(key)}: ${jsonOf(it)}`).join(", ")}}`;
  return typeof value === "string" ? JSON.stringify(value) : String(value);
}

/** The parameters and results that have the same value in all of several rows. */
export function equalColumns(rows) {
  if (rows.length < 2) return [];
  const candidates = [...rows[0]].filter(([column, value]) => !OWN_COLUMNS.includes(column) && value != null);
  const isEqual = (one, other) => (typeof one === "object" ? jsonOf(one) === jsonOf(other) : one === other);
  return candidates.filter(([column, value]) => rows.every((row) => isEqual(value, row.get(column)))).map(([column]) => column);
}

/** The rows in the order of a column: numbers, then other values as text, then rows without a value or with NaN. */
export function sortedBy(rows, column, isDescending) {
  const numbers = [];
  const texts = [];
  const rest = [];
  for (const row of rows) {
    const value = row.get(column);
    const key = exactNumberOf(value);
    if (key !== null) numbers.push({ key, row });
    else if (value == null || typeof value === "number") rest.push(row);
    else texts.push({ key: textOf(value), row });
  }
  const sign = isDescending ? -1 : 1;
  const compare = (one, other) => sign * ((one.key > other.key) - (one.key < other.key));
  return [...numbers.sort(compare), ...texts.sort(compare)].map(({ row }) => row).concat(rest);
}

/** How lists name an entry: "lr=0.1 seed=2". */
export const parametersText = (row, names) =>
  names.filter((name) => row.has(name)).map((name) => `${name}=${row.get(name)}`).join(" ");

/** The rows that failed, as [reason, rows], with the most frequent reason first. */
export function failureGroups(rows) {
  const failed = rows.filter((row) => FAILED.includes(row.get("state")));
  const causes = causesOf(failed.map((row) => [row.get("reason") ?? row.get("state"), row.ownValues ?? new Map()]));
  const groups = Map.groupBy(failed, ({ ownExitCode: code }, place) => causes[place] + (code ? ` (exit code ${code})` : ""));
  return [...groups].sort((one, other) => other[1].length - one[1].length);
}

/** Which of the rows have failed, for example "all 4 with lr=0.1". `names` are the columns of the parameters. */
export function nameEntries(failed, rows, names) {
  if (failed.length === rows.length && failed.length > 1) return `all ${number(failed.length)}`;
  const isAlike = (row, name) => row.get(name) === failed[0].get(name);
  const common = names.filter((name) => failed[0].has(name) && failed.every((row) => isAlike(row, name)));
  // A parameter with only one value in the whole array explains nothing.
  const telling = common.filter((name) => rows.some((row) => !isAlike(row, name)));
  if (failed.length > 1 && telling.length) {
    const alike = rows.filter((row) => telling.every((name) => isAlike(row, name))).length;
    const which = `${number(alike)} with ${parametersText(failed[0], telling)}`;
    if (alike === failed.length) return `all ${which}`;
    if (failed.length > NAMED_MAX) return `${number(failed.length)} of the ${which}`;
  }
  const named = failed.slice(0, NAMED_MAX).map((row) => parametersText(row, names) || `.${row.get("index")}`);
  return named.join(", ") + (failed.length > NAMED_MAX ? ` and ${number(failed.length - NAMED_MAX)} more` : "");
}
