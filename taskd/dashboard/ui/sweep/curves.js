// The curves of one task, or of some tasks of a sweep, kept up to date.

import { Stream, changed, lines, open } from "../api.js";

const REST_MS = 600;
const REST_MAX_MS = 5000;
const RUNNING = ["running", "cancelling"];

export class Curves {
  tasks = new Map(); // the lines of /curves, by the number of the task in its sweep
  error = null;
  version = 0; // Changes when the charts should be computed again.

  #texts = new Map();
  #stamps = new Map();
  #stream = null;

  /** `wanted` returns a Map from the number of each task that is shown to a stamp, which changes with the task's state.
   * If `id` is not a sweep, the only number is null. */
  constructor(id, pointsMax, wanted) {
    Object.assign(this, { id, pointsMax, wanted });
  }

  follow() {
    this.#stream ??= new Stream(({ signal }) => this.#update(signal), (error) => {
      if (error.status >= 400 && error.status < 500 && error.status !== 429) this.#stream?.close();
      changed((this.error = error));
    });
  }

  pause() {
    this.#stream?.close();
    this.#stream = null;
  }

  /** Ask now, if a task is wanted that was never asked for. */
  hurry() {
    if (!this.isBusy && [...this.wanted().keys()].some((it) => !this.#stamps.has(it))) this.#stream?.restart();
  }

  /** One round of reading. Returns the ms until the next round, which grow with the work that the cluster has had. */
  async #update(signal) {
    const begun = performance.now();
    const wanted = this.wanted();
    for (const kept of [this.tasks, this.#texts, this.#stamps])
      for (const number of kept.keys()) if (!wanted.has(number)) kept.delete(number);
    const numbers = [...wanted.keys()].filter((it) => this.#stamps.get(it) !== wanted.get(it) || mayGrow(this.tasks.get(it)));
    if (!numbers.length) return REST_MS;
    const isSweep = !wanted.has(null);
    const path = `/v1/tasks/${this.id}/curves?points=${this.pointsMax}${isSweep ? `&numbers=${numbers}` : ""}`;
    let hasChanged = Boolean(this.error);
    this.isBusy = true; // It stays so after an error, so that `hurry` does not shorten the pause.
    for await (const line of lines(await open("GET", path, undefined, signal))) {
      const task = JSON.parse(line);
      const number = isSweep ? task.index : null;
      hasChanged ||= this.#texts.get(number) !== line;
      this.#texts.set(number, line);
      this.tasks.set(number, task);
    }
    for (const number of numbers) this.#stamps.set(number, wanted.get(number));
    Object.assign(this, { isBusy: false, error: null });
    if (hasChanged) changed((this.version += 1));
    return Math.min(REST_MAX_MS, Math.max(REST_MS, performance.now() - begun));
  }
}

const mayGrow = (task) =>
  task && (RUNNING.includes(task.state) || task.unread_bytes || task.gaps.some((gap) => gap.reason === "unreachable"));
