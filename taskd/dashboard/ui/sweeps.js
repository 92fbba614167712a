// Helpers for showing sweeps in lists.

import { html, svg } from "./lib/lit.js";
import { request, changed } from "./api.js";
import { FINAL, number, duration } from "./parts.js";

const TEST_TASK_NAMES = ["taskd doctor", "taskd node add"];
const RUNNING_TTL_MS = 2000;
const FINISHED_TTL_MS = 60_000;
const CACHE_SIZE_MAX = 500;
const cache = new Map(); // by path

export const isSweep = ({ id }) => id[14] === "8" && id[15] < "8";

/** Whether `id` belongs to a task of the sweep. The two IDs differ in one bit and in their last six digits. */
export const isArrayTaskOf = (id, sweep) => isSweep(sweep) && Boolean(id?.startsWith(sweep.id.slice(0, 15))) && id.slice(16, -6) === sweep.id.slice(16, -6);

/** Whether lists show this task. taskd's own finished test tasks are hidden unless the filter has a name. */
export function isListed(task, filter = {}) {
  return !(TEST_TASK_NAMES.includes(task.name) && FINAL.includes(task.state)) || Boolean(filter.name);
}

/** The cached response for `path`, if any. Refetches in the background when `version` changes or the TTL expires. */
function cachedGet(path, version, isFinal) {
  const cached = cache.get(path) ?? { at: 0 };
  const isStale = cached.version !== version || Date.now() - cached.at > (isFinal(cached.value) ? FINISHED_TTL_MS : RUNNING_TTL_MS);
  if (isStale && !cached.isLoading) {
    if (cache.size > CACHE_SIZE_MAX) cache.clear();
    cache.set(path, Object.assign(cached, { version, isLoading: true }));
    request("GET", path).then((value) => changed((cached.value = value)), () => {})
      .finally(() => Object.assign(cached, { at: Date.now(), isLoading: false }));
  }
  return cached.value;
}

/** A sweep from a list, with its task counts and estimated time left once they have loaded. */
export const withDetails = (task) => cachedGet(`/v1/tasks/${task.id}`, task.changed, (it) => FINAL.includes(it?.state)) ?? task;

/** A bar with one segment per outcome. Running tasks are left out, because they would look like progress. */
export function stateBar(count) {
  let start = 0;
  const parts = ["succeeded", "failed", "cancelled"].map((kind) => {
    start += count[kind];
    return svg`<rect class=${kind} x=${start - count[kind]} width=${count[kind]} height="1" />`;
  });
  return html`<svg class="bar parts" viewBox="0 0 ${count.total} 1" preserveAspectRatio="none" aria-hidden="true">
    <rect width=${count.total} height="1" />${parts}</svg>`;
}

/** "12 of 18 succeeded, 2 failed". */
export function countText({ count }) {
  const part = (kind, tone) => (count[kind] ? html`, <span class=${tone}>${number(count[kind])} ${kind}</span>` : "");
  return html`${number(count.succeeded)} of ${number(count.total)} succeeded${part("failed", "bad")}${
    part("cancelled", "calm")}${part("running", "busy")}`;
}

/** "about 5 min left". */
export const timeLeftText = (left_s) =>
  `about ${duration(left_s < 60 ? left_s : 60 * Math.round(left_s / 60), left_s < 3600 ? 1 : 2)} left`;
