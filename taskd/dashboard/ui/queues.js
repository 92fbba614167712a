// Queues: their tasks and settings, and the limits that tasks name. Administrators pause and resume queues here.

import { html } from "./lib/lit.js";
import { ask, live, Question } from "./api.js";
import { PENDING, change, figureTable, listOf, many, number, short, stateOf, trouble } from "./parts.js";

const PERIODS_S = { s: 1, min: 60, h: 3600, d: 86400 };
const queues = new Question("/v1/queues");
const limits = new Question("/v1/limits");

export const page = { name: "Queues", command: () => ["queue", "list"], open: refresh, tick: refresh, view };

function refresh() {
  queues.ask();
  limits.ask();
}

function view() {
  return html`<h1 class="hidden">Queues</h1>${trouble(queues)} ${queues.value ? queueTable(queues.value.queues) : ""}
    ${trouble(limits)} ${limits.value?.limits.length ? limitTable(limits.value.limits) : ""}`;
}

function queueTable(all) {
  if (!all.length) {
    return html`<p class="empty">No queue has settings or unfinished tasks. A queue exists as soon as a task names it:
      <code>taskd submit --queue NAME</code></p>`;
  }
  const heads = ["queue", "running", "waiting", "max concurrent", "rate", "priority", "state"];
  return html`<div class="tools"><b>${many(all.length, "queue")}</b></div>${figureTable(heads, all.map(queueRow))}`;
}

function queueRow(queue) {
  const { name, running, waiting, max_concurrent: maxConcurrent, rate, priority, paused } = queue;
  const word = paused ? "resume" : "pause";
  const button = html`<button aria-label="${word} ${name}" @click=${() => setPaused(queue, !paused)}>${word}</button>`;
  return [
    html`<a href=${listOf({ queue: name })}>${short(name)}</a>`,
    html`<a href=${listOf({ queue: name, state: "assigned,running,cancelling" })}>${number(running)}</a>`,
    html`<a href=${listOf({ queue: name, state: PENDING.join() })}>${number(waiting)}</a>`,
    maxConcurrent === null ? "no limit" : number(maxConcurrent),
    rate ? rateText(rate) : "no limit",
    number(priority),
    html`${paused ? stateOf("drained", "paused") : stateOf("up", "open")}
      ${live.me?.is_admin && live.me.may_change ? button : ""}`,
  ];
}

/** A rate with the shortest period that gives a whole number, such as 10/min. */
function rateText(perSecond) {
  for (const [unit, seconds] of Object.entries(PERIODS_S)) {
    const count = perSecond * seconds;
    if (Math.abs(count - Math.round(count)) < 1e-9) return `${number(Math.round(count))}/${unit}`;
  }
  return `${perSecond.toPrecision(3)}/s`;
}

function limitTable(all) {
  const users = (owners) => Object.entries(owners).map(([owner, count]) => `${owner} ${number(count)}`).join(", ");
  const rows = all.map(({ name, running, owners }) => [short(name), number(running), users(owners)]);
  return html`<h2>Limits used by tasks</h2>${figureTable(["limit", "running", "users"], rows)}`;
}

function setPaused({ name, waiting }, paused) {
  const title = `${paused ? "Pause" : "Resume"} ${name}?`;
  const text = paused ? "No more of its tasks start. Running tasks continue." : `${many(waiting, "task")} may start.`;
  return change({ title, text, action: paused ? "pause the queue" : "resume the queue" }, async () => {
    await ask("PUT", `/v1/queues/${encodeURIComponent(name)}`, { paused });
    queues.ask();
    return paused ? `${name} is paused` : `${name} starts tasks again`;
  });
}
