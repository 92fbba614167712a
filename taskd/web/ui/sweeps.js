// Sweeps in lists. A sweep with its retries is one row, with one count.

import { html, svg } from "./lib/lit.js";
import { ask, changed } from "./api.js";
import { FINAL, countOf, doneOf, number, span } from "./parts.js";

const PROBE_NAMES = ["taskd doctor", "taskd node add"];
const RUNNING_MS = 2000;
const ENDED_MS = 60_000;
const KEPT_MAX = 500;
const answers = new Map(); // by path

export const isSweep = ({ id }) => id[14] === "8" && id[15] < "8";

/** Whether a list shows this task: not a sweep that its retry stands for, and not an ended test task of taskd. */
export function isListed(task, filter = {}) {
  if (isSweep(task) && task.retried_as && FINAL.includes(task.state)) return Boolean(filter.state);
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

/** A sweep of a list, with the count and the state that its retries have led to. */
export const withRetries = (task) =>
  remembered(`/v1/tasks/${task.id}?with_retries=1`, task.state, (it) => FINAL.includes(it?.state)) ?? task;

/** About how many seconds a running sweep still takes, from its successes since its first task began; or 0. */
export function secondsLeft({ id, count }, { array_spec: spec }) {
  if (!count?.succeeded || !spec) return 0;
  const first = remembered(`/v1/tasks/${id}.${parseInt(spec.numbers, 10)}`, "", (it) => it?.attempts.length);
  const begun = first?.attempts[0]?.started;
  return begun ? ((count.total - doneOf(count)) * (Date.now() / 1000 - begun)) / count.succeeded : 0;
}

/** A bar with a part for each state. */
export function stateBar(count) {
  let start = 0;
  const parts = ["succeeded", "failed", "cancelled", "running"].map((kind) => {
    start += count[kind];
    return svg`<rect class=${kind} x=${start - count[kind]} width=${count[kind]} height="1" />`;
  });
  return html`<svg class="bar parts" viewBox="0 0 ${count.total} 1" preserveAspectRatio="none" aria-hidden="true">
    <rect width=${count.total} height="1" />${parts}</svg>`;
}

/** "12 of 18 succeeded, 2 failed". */
export function countText(sweep) {
  const count = countOf(sweep);
  const part = (kind, tone) => (count[kind] ? html`, <span class=${tone}>${number(count[kind])} ${kind}</span>` : "");
  return html`${number(count.succeeded)} of ${number(count.total)} succeeded${part("failed", "bad")}${
    part("cancelled", "calm")}${part("running", "busy")}`;
}

/** "about 5 min left". */
export const leftText = (left_s) => `about ${span(Math.max(1, left_s), left_s < 3600 ? 1 : 2)} left`;
