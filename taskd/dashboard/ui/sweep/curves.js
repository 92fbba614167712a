// Polls the curves of one task, or of some tasks of a sweep.

import { Stream, changed, lines, open } from "../api.js";

const POLL_INTERVAL_MS = 600;
const POLL_INTERVAL_MAX_MS = 5000;
const RUNNING = ["running", "cancelling"];

export class Curves {
  tasks = new Map(); // the response lines of /curves, by task index
  error = null;
  version = 0; // Incremented when the charts need recomputing.

  #texts = new Map();
  #stamps = new Map();
  #stream = null;

  /** `visibleTasks` returns a Map from each visible task's index to a stamp that changes with the task's state. If `id`
   * is not a sweep, the only index is null. */
  constructor(id, pointsMax, visibleTasks) {
    Object.assign(this, { id, pointsMax, visibleTasks });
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

  /** Poll immediately if a visible task has never been fetched. */
  refreshIfNeeded() {
    if (!this.isBusy && [...this.visibleTasks().keys()].some((it) => !this.#stamps.has(it))) this.#stream?.restart();
  }

  /** Poll once. Returns the delay in ms before the next poll, which grows with the response time. */
  async #update(signal) {
    const startedAt = performance.now();
    const visible = this.visibleTasks();
    for (const cache of [this.tasks, this.#texts, this.#stamps])
      for (const index of cache.keys()) if (!visible.has(index)) cache.delete(index);
    const indexes = [...visible.keys()].filter((it) => this.#stamps.get(it) !== visible.get(it) || mayGrow(this.tasks.get(it)));
    if (!indexes.length) return POLL_INTERVAL_MS;
    const isSweep = !visible.has(null);
    const path = `/v1/tasks/${this.id}/curves?points=${this.pointsMax}${isSweep ? `&numbers=${indexes}` : ""}`;
    let hasChanged = Boolean(this.error);
    this.isBusy = true; // Stays set after an error, so that `refreshIfNeeded` does not cut the backoff short.
    for await (const line of lines(await open("GET", path, undefined, signal))) {
      const task = JSON.parse(line);
      const index = isSweep ? task.index : null;
      hasChanged ||= this.#texts.get(index) !== line;
      this.#texts.set(index, line);
      this.tasks.set(index, task);
    }
    for (const index of indexes) this.#stamps.set(index, visible.get(index));
    Object.assign(this, { isBusy: false, error: null });
    if (hasChanged) changed((this.version += 1));
    return Math.min(POLL_INTERVAL_MAX_MS, Math.max(POLL_INTERVAL_MS, performance.now() - startedAt));
  }
}

const mayGrow = (task) =>
  task && (RUNNING.includes(task.state) || task.unread_bytes || task.gaps.some((gap) => gap.reason === "unreachable"));
