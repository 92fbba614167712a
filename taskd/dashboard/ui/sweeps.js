// Sweeps in lists.

import { html, svg } from "./lib/lit.js";
import { ask, changed } from "./api.js";
import { FINAL, number, span } from "./parts.js";

const PROBE_NAMES = ["taskd doctor", "taskd node add"];
const RUNNING_MS = 2000;
const ENDED_MS = 60_000;
const KEPT_MAX = 500;
const answers = new Map(); // by path

export const isSweep = ({ id }) => id[14] === "8" && id[15] < "8";

/** Whether this is the id of an entry of the sweep. The two ids differ in one bit, and in their last six digits. */
export const isEntryOf = (id, sweep) => isSweep(sweep) && Boolean(id?.startsWith(sweep.id.slice(0, 15))) && id.slice(16, -6) === sweep.id.slice(16, -6);

/** Whether a list shows this task: it is not an ended test task of taskd. */
export function isListed(task, filter = {}) {
  return !(PROBE_NAMES.includes(task.name) && FINAL.includes(task.state)) || Boolean(filter.name);
}

/** The last answer for this path, or nothing. It is asked for again when `version` changes, or when it is old. */
function remembered(path, version, isFinal) {
  const known = answers.get(path) ?? { at: 0 };
  const isOld = known.version !== version || Date.now() - known.at > (isFinal(known.value) ? ENDED_MS : RUNNING_MS);
  if (isOld && !known.isAsked) {
    if (answers.size > KEPT_MAX) answers.clear();
    answers.set(path, Object.assign(known, { version, isAsked: true }));
    ask("GET", path).then((value) => changed((known.value = value)), () => {})
      .finally(() => Object.assign(known, { at: Date.now(), isAsked: false }));
  }
  return known.value;
}

/** A sweep of a list, with its count and its time left. */
export const inDetail = (task) => remembered(`/v1/tasks/${task.id}`, task.changed, (it) => FINAL.includes(it?.state)) ?? task;

/** A bar with a part for each way to end. Running tasks do not fill it, because that would look like progress. */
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
export const leftText = (left_s) =>
  `about ${span(left_s < 60 ? left_s : 60 * Math.round(left_s / 60), left_s < 3600 ? 1 : 2)} left`;
