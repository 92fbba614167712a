// Keeps an array's result rows up to date. Reads all rows once, then polls only the unfinished tasks.

import { Stream, request, changed, lines, open } from "../api.js";
import { FAILED, FINAL } from "../parts.js";
import { BUILTIN_COLUMNS, numberOf, parameterColumn, rowOf } from "./rows.js";

const INDEX_MAX = 2 ** 24 - 1;
const RANGES_MAX = 100; // the API's limit per request
const BATCH_MIN = 100;
const BATCH_MAX = 3200;
const WAITING_MIN = 50; // Tasks start in order, so after this many unstarted tasks, the rest are unstarted too.
const POLL_INTERVAL_MS = 500;
const FINISHED_POLL_INTERVAL_MS = 3000;
const POLL_INTERVAL_MAX_MS = 5000;
const POLL_DELAY_FACTOR = 4; // Wait this many times as long as the last poll took, to limit the load on the leader.
const STALE_AFTER_MS = 10_000; // Poll after this long even if nothing is running and the counts are unchanged.

const nextFrame = () => new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));

export class Results {
  rows = []; // in index order
  numeric = new Set(); // columns with a numeric value
  numericInSucceeded = new Set(); // columns with a numeric value in a succeeded row
  parameters = new Map(); // distinct values, by column
  isComplete = false;
  error = null;
  version = 0; // Incremented when the views need recomputing.

  #counts = new Map(); // how many rows have a value, by column
  #positions = new Map(); // the position in `rows`, by task index
  #unfinished = new Map(); // the ID of the array that runs the task, by task index
  #checked = null; // the time and the counts of the last poll of unfinished tasks
  #newest = null; // the ID of the latest retry
  #next = 0; // the index at which the full read continues; null once it is complete
  #stream = null;
  #publishAt = 0;
  #isDirty = false;
  #memos = new Map();

  constructor(id) {
    this.id = id;
  }

  follow() {
    this.#stream ??= new Stream(({ signal }) => this.#update(signal), (error) => changed((this.error = error)));
  }

  pause() {
    this.#stream?.close();
    this.#stream = null;
  }

  /** Memoize `compute` until the rows or the `inputs` change. */
  memo(name, inputs, compute) {
    const key = JSON.stringify([this.version, inputs]);
    if (this.#memos.get(name)?.key !== key) this.#memos.set(name, { key, value: compute() });
    return this.#memos.get(name).value;
  }

  rowByIndex(index) {
    return this.rows[this.#positions.get(index)];
  }

  get hasSuccess() {
    return this.numericInSucceeded.size > 0;
  }

  /** The columns that currently have a value. A running task's columns may disappear once it returns a result. */
  get columns() {
    return this.memo("columns", [], () => new Set([...this.#counts].filter(([, count]) => count).map(([column]) => column)));
  }

  /** The columns for result keys and metrics. */
  get resultColumns() {
    const isResult = (column) => !BUILTIN_COLUMNS.includes(column) && !this.parameters.has(column);
    return this.memo("results", [], () => [...this.columns].filter(isResult));
  }

  /** Poll once. Returns the delay in ms before the next poll. */
  async #update(signal) {
    const { count, state, newest_retry: newest } = await request("GET", `/v1/tasks/${this.id}`);
    if (newest !== this.#newest) this.#next = 0; // A retry replaces finished rows.
    this.#newest = newest;
    if (this.#next !== null) await this.#readAll(signal);
    const startedAt = performance.now();
    const counts = JSON.stringify(count);
    const isStale = this.#checked?.counts !== counts || startedAt - this.#checked.at >= STALE_AFTER_MS;
    if (isStale || count.running || FINAL.includes(state)) {
      for (const array of new Set(this.#unfinished.values())) await this.#readUnfinished(array, signal);
      this.#checked = { counts, at: startedAt };
    }
    this.#publish();
    if (this.error) changed((this.error = null));
    const intervalMs = this.#unfinished.size ? POLL_INTERVAL_MS : FINISHED_POLL_INTERVAL_MS;
    const throttleMs = Math.min(POLL_INTERVAL_MAX_MS, POLL_DELAY_FACTOR * (performance.now() - startedAt));
    return Math.max(intervalMs, throttleMs, this.#publishAt - performance.now());
  }

  async #readAll(signal) {
    for await (const task of this.#read(`${this.#next}-${INDEX_MAX}`, signal)) {
      this.#next = Math.min(INDEX_MAX, task.index + 1);
      if (this.rows.length % BATCH_MIN || performance.now() < this.#publishAt) continue;
      this.#publish();
      await nextFrame(); // Let the browser paint before it processes the remaining lines.
    }
    this.#next = null;
    this.isComplete = true;
    this.#isDirty = true;
    this.#publish();
  }

  async #readUnfinished(array, signal) {
    const indexes = [...this.#unfinished.keys()].filter((it) => this.#unfinished.get(it) === array);
    indexes.sort((a, b) => a - b);
    let waiting = 0;
    for (let size = BATCH_MIN; indexes.length && waiting < WAITING_MIN; size = Math.min(BATCH_MAX, 2 * size)) {
      for await (const task of this.#read(takeRanges(indexes, size), signal)) {
        waiting = task.attempts || FINAL.includes(task.state) ? 0 : waiting + 1;
      }
      if (performance.now() > this.#publishAt) this.#publish();
    }
  }

  /** Fetch the tasks in these index ranges, store their rows, and yield each task. */
  async *#read(indexes, signal) {
    const path = `/v1/tasks/${this.id}/results?numbers=${indexes}`;
    for await (const line of lines(await open("GET", path, undefined, signal))) {
      signal.throwIfAborted();
      if (!line) continue;
      const task = JSON.parse(line);
      this.#put(task);
      yield task;
    }
  }

  #put(task) {
    const position = this.#positions.get(task.index) ?? this.rows.length;
    const old = this.rows[position];
    if (FINAL.includes(task.state)) this.#unfinished.delete(task.index);
    else this.#unfinished.set(task.index, task.array);
    if (old?.get("state") === task.state && old.array === task.array && task.worker_name == null) return;
    const row = rowOf(task, "");
    this.#positions.set(task.index, position);
    this.rows[position] = row;
    this.#isDirty = true;
    for (const name in task.parameters) {
      const column = parameterColumn(name);
      if (!this.parameters.has(column)) this.parameters.set(column, new Set());
      this.parameters.get(column).add(task.parameters[name]);
    }
    for (const [column, value] of old ?? []) if (value != null) this.#counts.set(column, this.#counts.get(column) - 1);
    for (const [column, value] of row) {
      if (value == null) continue;
      this.#counts.set(column, (this.#counts.get(column) ?? 0) + 1);
      if (this.numericInSucceeded.has(column) || !Number.isFinite(numberOf(value))) continue;
      this.numeric.add(column);
      if (task.state === "succeeded") this.numericInSucceeded.add(column);
    }
  }

  #publish() {
    if (!this.#isDirty) return;
    this.#isDirty = false;
    // Views of many rows are slow to compute, so publish less often as the table grows.
    this.#publishAt = performance.now() + Math.min(3000, 200 + this.rows.length / 30);
    this.version += 1;
    changed();
  }
}

/** A row's state category: succeeded, failed, cancelled, running or queued. */
export function kindOf(row) {
  const state = row.get("state");
  if (state === "succeeded" || state === "cancelled") return state;
  if (state === "running" || state === "cancelling") return "running";
  return FAILED.includes(state) ? "failed" : "queued";
}

/** Remove up to `size` indexes from the front of a sorted list, and return them as ranges such as "1-5,9-9". */
function takeRanges(indexes, size) {
  const ranges = [];
  let taken = 0;
  for (const index of indexes.slice(0, size)) {
    if (ranges.at(-1)?.[1] === index - 1) ranges.at(-1)[1] = index;
    else if (ranges.length < RANGES_MAX) ranges.push([index, index]);
    else break;
    taken += 1;
  }
  indexes.splice(0, taken);
  return ranges.map((range) => range.join("-")).join(",");
}
