// The Queues page: task counts, settings and concurrency limits. Administrators can pause and resume queues here.

import { html } from "./lib/lit.js";
import { request, live, Poller } from "./api.js";
import {
  PENDING, confirmAction, figureTable, loadError, number, plural, stateBadge, taskListUrl, truncate,
} from "./parts.js";

const PERIODS_S = { s: 1, min: 60, h: 3600, d: 86400 };
const queues = new Poller("/v1/queues");
const limits = new Poller("/v1/limits");

export const page = { name: "Queues", command: () => ["queue", "list"], open: refresh, tick: refresh, view };

function refresh() {
  queues.refresh();
  limits.refresh();
}

function view() {
  return html`<h1 class="hidden">Queues</h1>${loadError(queues)} ${queues.value ? queueTable(queues.value.queues) : ""}
    ${loadError(limits)} ${limits.value?.limits.length ? limitTable(limits.value.limits) : ""}`;
}

function queueTable(all) {
  if (!all.length) {
    return html`<p class="empty">No queue has settings or unfinished tasks. A queue is created when a task first uses it:
      <code>taskd submit --queue NAME</code></p>`;
  }
  const heads = ["queue", "running", "waiting", "max concurrent", "rate", "priority", "state"];
  return html`<div class="tools"><b>${plural(all.length, "queue")}</b></div>${figureTable(heads, all.map(queueRow))}`;
}

function queueRow(queue) {
  const { name, running, waiting, max_concurrent: maxConcurrent, rate, priority, paused } = queue;
  const action = paused ? "resume" : "pause";
  const button = html`<button aria-label="${action} ${name}" @click=${() => setPaused(queue, !paused)}>${action}</button>`;
  return [
    html`<a href=${taskListUrl({ queue: name })}>${truncate(name)}</a>`,
    html`<a href=${taskListUrl({ queue: name, state: "assigned,running,cancelling" })}>${number(running)}</a>`,
    html`<a href=${taskListUrl({ queue: name, state: PENDING.join() })}>${number(waiting)}</a>`,
    maxConcurrent === null ? "no limit" : number(maxConcurrent),
    rate ? rateText(rate) : "no limit",
    number(priority),
    html`${paused ? stateBadge("drained", "paused") : stateBadge("up", "open")}
      ${live.me?.is_admin && live.me.may_change ? button : ""}`,
  ];
}

/** Format a rate with the shortest period that gives an integer, such as 10/min. */
function rateText(perSecond) {
  for (const [unit, seconds] of Object.entries(PERIODS_S)) {
    const count = perSecond * seconds;
    if (Math.abs(count - Math.round(count)) < 1e-9) return `${number(Math.round(count))}/${unit}`;
  }
  return `${perSecond.toPrecision(3)}/s`;
}

function limitTable(all) {
  const users = (owners) => Object.entries(owners).map(([owner, count]) => `${owner} ${number(count)}`).join(", ");
  const rows = all.map(({ name, running, owners }) => [truncate(name), number(running), users(owners)]);
  return html`<h2>Limits used by tasks</h2>${figureTable(["limit", "running", "users"], rows)}`;
}

function setPaused({ name, waiting }, paused) {
  const title = `${paused ? "Pause" : "Resume"} ${name}?`;
  const text = paused ? "No new tasks will start from this queue. Running tasks continue." : `${plural(waiting, "task")} may start.`;
  return confirmAction({ title, text, action: paused ? "pause the queue" : "resume the queue" }, async () => {
    await request("PUT", `/v1/queues/${encodeURIComponent(name)}`, { paused });
    queues.refresh();
    return paused ? `${name} is paused` : `${name} is resumed`;
  });
}
