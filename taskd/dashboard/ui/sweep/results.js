// The rows of an array, kept up to date. All rows are read once. After that, only unfinished entries are read again.

import { Stream, ask, changed, lines, open } from "../api.js";
import { FAILED, FINAL } from "../parts.js";
import { OWN_COLUMNS, numberOf, parameterColumn, rowOf } from "./rows.js";

const NUMBER_MAX = 2 ** 24 - 1;
const RANGES_MAX = 100; // the limit of the API for one request
const BATCH_MIN = 100;
const BATCH_MAX = 3200;
const WAITING_MIN = 50; // Entries start in their order. After this many that have not begun, the rest has not either.
const REST_MS = 500;
const ENDED_REST_MS = 3000;
const REST_MAX_MS = 5000;
const REST_FACTOR = 4; // The page rests this many times as long as it has read, which limits the load on the leader.
const UNCHANGED_MS = 10_000; // Rows are read after this time even if nothing runs and the counts are the same.

const nextFrame = () => new Promise((done) => requestAnimationFrame(() => setTimeout(done)));

export class Results {
  rows = []; // in the order of their numbers
  numeric = new Set(); // the columns that have a number
  ofSuccesses = new Set(); // the columns that have a number in a row that has succeeded
  parameters = new Map(); // the values that occur, by column
  isComplete = false;
  error = null;
  version = 0; // Changes when the page should compute its views again.

  #counts = new Map(); // how many rows have a value, by column
  #places = new Map(); // the place in `rows`, by number
  #unfinished = new Map(); // the id of the array that runs the entry, by number
  #checked = null; // when the unfinished entries were read last, and the counts at that time
  #newest = null; // the id of the newest retry
  #next = 0; // the number at which the reading of all rows continues; null after the end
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

  /** The value of `compute`, which is only called again if the rows or the `inputs` have changed. */
  memo(name, inputs, compute) {
    const key = JSON.stringify([this.version, inputs]);
    if (this.#memos.get(name)?.key !== key) this.#memos.set(name, { key, value: compute() });
    return this.#memos.get(name).value;
  }

  rowWith(number) {
    return this.rows[this.#places.get(number)];
  }

  get hasSuccess() {
    return this.ofSuccesses.size > 0;
  }

  /** The columns that have a value now. Those of a running task may be gone when it has returned a result. */
  get columns() {
    return this.memo("columns", [], () => new Set([...this.#counts].filter(([, count]) => count).map(([column]) => column)));
  }

  /** The columns of the keys of results, and of metrics. */
  get resultColumns() {
    const isResult = (column) => !OWN_COLUMNS.includes(column) && !this.parameters.has(column);
    return this.memo("results", [], () => [...this.columns].filter(isResult));
  }

  /** One round of reading. Returns the ms until the next round. */
  async #update(signal) {
    const { count, state, newest_retry: newest } = await ask("GET", `/v1/tasks/${this.id}`);
    if (newest !== this.#newest) this.#next = 0; // A retry replaces rows that had ended.
    this.#newest = newest;
    if (this.#next !== null) await this.#readAll(signal);
    const begun = performance.now();
    const counts = JSON.stringify(count);
    const isOld = this.#checked?.counts !== counts || begun - this.#checked.at >= UNCHANGED_MS;
    if (isOld || count.running || FINAL.includes(state)) {
      for (const array of new Set(this.#unfinished.values())) await this.#readUnfinished(array, signal);
      this.#checked = { counts, at: begun };
    }
    this.#publish();
    if (this.error) changed((this.error = null));
    const restMs = this.#unfinished.size ? REST_MS : ENDED_REST_MS;
    const earnedMs = Math.min(REST_MAX_MS, REST_FACTOR * (performance.now() - begun));
    return Math.max(restMs, earnedMs, this.#publishAt - performance.now());
  }

  async #readAll(signal) {
    for await (const entry of this.#read(`${this.#next}-${NUMBER_MAX}`, signal)) {
      this.#next = Math.min(NUMBER_MAX, entry.index + 1);
      if (this.rows.length % BATCH_MIN || performance.now() < this.#publishAt) continue;
      this.#publish();
      await nextFrame(); // Otherwise the browser first handles all lines that have arrived.
    }
    this.#next = null;
    this.isComplete = true;
    this.#isDirty = true;
    this.#publish();
  }

  async #readUnfinished(array, signal) {
    const numbers = [...this.#unfinished.keys()].filter((it) => this.#unfinished.get(it) === array);
    numbers.sort((one, other) => one - other);
    let waiting = 0;
    for (let size = BATCH_MIN; numbers.length && waiting < WAITING_MIN; size = Math.min(BATCH_MAX, 2 * size)) {
      for await (const entry of this.#read(takeRanges(numbers, size), signal)) {
        waiting = entry.attempts || FINAL.includes(entry.state) ? 0 : waiting + 1;
      }
      if (performance.now() > this.#publishAt) this.#publish();
    }
  }

  /** Read these entries into the table, and yield each. */
  async *#read(numbers, signal) {
    const path = `/v1/tasks/${this.id}/results?numbers=${numbers}`;
    for await (const line of lines(await open("GET", path, undefined, signal))) {
      signal.throwIfAborted();
      if (!line) continue;
      const entry = JSON.parse(line);
      this.#put(entry);
      yield entry;
    }
  }

  #put(entry) {
    const place = this.#places.get(entry.index) ?? this.rows.length;
    const old = this.rows[place];
    if (FINAL.includes(entry.state)) this.#unfinished.delete(entry.index);
    else this.#unfinished.set(entry.index, entry.array);
    if (old?.get("state") === entry.state && old.array === entry.array && entry.worker_name == null) return;
    const row = rowOf(entry, "");
    this.#places.set(entry.index, place);
    this.rows[place] = row;
    this.#isDirty = true;
    for (const name in entry.parameters) {
      const column = parameterColumn(name);
      if (!this.parameters.has(column)) this.parameters.set(column, new Set());
      this.parameters.get(column).add(entry.parameters[name]);
    }
    for (const [column, value] of old ?? []) if (value != null) this.#counts.set(column, this.#counts.get(column) - 1);
    for (const [column, value] of row) {
      if (value == null) continue;
      this.#counts.set(column, (this.#counts.get(column) ?? 0) + 1);
      if (this.ofSuccesses.has(column) || !Number.isFinite(numberOf(value))) continue;
      this.numeric.add(column);
      if (entry.state === "succeeded") this.ofSuccesses.add(column);
    }
  }

  #publish() {
    if (!this.#isDirty) return;
    this.#isDirty = false;
    // The views of many rows take longer to compute, so they are computed less often.
    this.#publishAt = performance.now() + Math.min(3000, 200 + this.rows.length / 30);
    this.version += 1;
    changed();
  }
}

/** One of the five states that are counted: succeeded, failed, cancelled, running or queued. */
export function kindOf(row) {
  const state = row.get("state");
  if (state === "succeeded" || state === "cancelled") return state;
  if (state === "running" || state === "cancelling") return "running";
  return FAILED.includes(state) ? "failed" : "queued";
}

/** Remove up to `size` numbers from the start of a sorted list, and return them as text such as "1-5,9-9". */
function takeRanges(numbers, size) {
  const ranges = [];
  let taken = 0;
  for (const number of numbers.slice(0, size)) {
    if (ranges.at(-1)?.[1] === number - 1) ranges.at(-1)[1] = number;
    else if (ranges.length < RANGES_MAX) ranges.push([number, number]);
    else break;
    taken += 1;
  }
  numbers.splice(0, taken);
  return ranges.map((range) => range.join("-")).join(",");
}
