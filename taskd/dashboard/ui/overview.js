// The Overview page: the user's tasks, then the machines. Waits, failures, charts and other users appear as needed.

import { html } from "./lib/lit.js";
import { changed, live, Poller } from "./api.js";
import {
  FAILED, FINAL, PENDING, bar, canModify, changeTasks, externalGpuNote, historyChart, loadBars, loadError, naturalOrder,
  number, percent, plural, relativeTime, runTime, shortId, stateBadge, table, taskListUrl, taskState, titleOf, truncate,
} from "./parts.js";
import { countText, withDetails, isArrayTaskOf, isListed, isSweep, timeLeftText, stateBar } from "./sweeps.js";

const ROWS = 12;
const SWEEPS = 6;
const TASKS = 4;
const OTHER_USERS_FAILURES = 4;
const MACHINES = 15; // The Machines page lists all of them.
const MY_TASKS_INTERVAL_MS = 2000;
const IDLE_POLL_INTERVAL_S = 15;
const FAILURE_POLL_WINDOW_S = 9; // The leader caches its response for 3 s, and the next summary takes up to 5 s.
const NOT_READY = { BeginTime: "scheduled", Backoff: "retrying", Dependency: "waiting", MayStillRun: "waiting" };
const retried = new Set(); // Failure groups by their newest task ID. The leader's response can be stale.
const failures = new Poller("/v1/failures");
// An old sweep that is still running may not be among the newest, so it needs a separate request.
const [runningSweeps, newestSweeps, newestTasks] = ["arrays=1&state=unfinished", "arrays=1", "arrays=0"].map((filter) =>
  Object.assign(new Poller(`/v1/tasks?owner=me&${filter}&limit=30&search_time=0.2`), { intervalMs: MY_TASKS_INTERVAL_MS }));
const myTaskPollers = [runningSweeps, newestSweeps, newestTasks];
let [failedAt, tickAt] = [0, 0];
let expandedGroupId = ""; // A failure group is identified by its oldest task.

export const page = {
  name: "Overview",
  command: () => ["status", "-w"],
  open() {
    failedAt = live.summary?.at ?? 0; // Tasks may have just failed.
    for (const poller of [failures, ...myTaskPollers]) poller.refresh();
  },
  tick,
  view: () => (live.summary ? view(live.summary) : html`<p class="empty">Waiting for data…</p>`),
};

/** Poll failures on every tick while tasks are failing. Otherwise poll rarely, at the same instant in all browsers, so
 * that they share the leader's cached response. */
function tick() {
  const { at, failed: failing } = live.summary;
  if (failing) failedAt = at;
  if (at < failedAt + FAILURE_POLL_WINDOW_S || Math.floor(at / IDLE_POLL_INTERVAL_S) !== Math.floor(tickAt / IDLE_POLL_INTERVAL_S)) failures.refresh();
  tickAt = at;
  for (const poller of myTaskPollers) poller.refresh();
}

const view = (summary) => html`<h1 class="hidden">Overview</h1><div class="overview">
  ${myTasks()} ${machines(summary)}
  <div class="panels">${waits(summary.waits)} ${loadError(failures)} ${failed()}</div>
  <div class="panels">${curves(summary)} ${owners(summary.owners)}</div></div>`;

// -- The user's tasks -------------------------------------------------------------------------------------------------

function myTasks() {
  const tasksOf = (poller) => poller.value?.tasks.filter((task) => isListed(task)) ?? [];
  const byId = new Map([...tasksOf(runningSweeps), ...tasksOf(newestSweeps)].map((task) => [task.id, task]));
  const isSingle = (task) => !isSweep(task) && !task.retried_as && task.type !== "notify";
  const singles = tasksOf(newestTasks).filter(isSingle).slice(0, TASKS);
  const tasks = [...[...byId.values()].slice(0, SWEEPS), ...singles].sort((a, b) =>
    FINAL.includes(a.state) - FINAL.includes(b.state) || b.submitted - a.submitted);
  const emptyState = html`<p>You have no recent tasks. Try: <code>taskd submit -- hostname</code></p>`;
  return html`<section aria-label="Your tasks"><div class="tools"><h2>Your tasks</h2>
      ${tasks.length ? html`<a class="right" href=${taskListUrl({ owner: "me" })}>all your tasks</a>` : ""}</div>
    ${loadError(newestTasks)} ${tasks.length || !newestTasks.value ? html`<ul>${tasks.map(taskRow)}</ul>` : emptyState}</section>`;
}

function taskRow(listItem) {
  const task = isSweep(listItem) ? withDetails(listItem) : listItem;
  const { id, count, progress, reason, exit_code: exit, finished, submitted, time_left: left_s } = task;
  let time = html`submitted ${relativeTime(submitted)}`;
  if (finished) time = html`finished ${relativeTime(finished)}`;
  else if (left_s) time = html`<b>${timeLeftText(left_s)}</b>`;
  else if (!count && runTime(task)) time = `for ${runTime(task)}`;
  const isStuck = task.state === "queued" &&
    live.summary.waits.some((wait) => wait.never && (wait.first === id || isArrayTaskOf(wait.first, task)));
  const text = count ? countText(task) : truncate(progress?.text || reason || (exit ? `exit code ${exit}` : ""), 100);
  const fraction = progress?.fraction == null ? "" : bar(progress.fraction, 1, "done");
  return html`<li class="work"><a href="#/task/${id}">${truncate(titleOf(task), 56)}</a>
    ${isStuck ? stateBadge("never", "stuck") : taskState(task)}
    <span class="progress">${count ? stateBar(count) : fraction}<span>${text}</span></span>
    <span class="calm">${time}</span></li>`;
}

// -- Machines ---------------------------------------------------------------------------------------------------------

function machines({ nodes, schedulers, tasks }) {
  const workers = new Set(nodes.map((node) => node.name));
  const roles = (name) => (Object.hasOwn(schedulers, name) ? "scheduler, worker" : "worker");
  const all = nodes.map((node) => ({ ...node, roles: roles(node.name) }));
  for (const [name, isUp] of Object.entries(schedulers).filter(([it]) => !workers.has(it)))
    all.push({ name, roles: "scheduler", state: isUp ? "up" : "lost", note: "", used: {}, gpus_outside: [] });
  const urgency = ({ state, note, gpus_outside: gpus }) => (state === "up" ? 0 : 2) + (note || gpus.length ? 1 : 0);
  all.sort((a, b) => urgency(b) - urgency(a) || naturalOrder(a.name, b.name));
  const waiting = waitingCount(tasks);
  const running = tasks.running ? `${plural(tasks.running, "task")} running` : "no tasks running";
  return html`<section aria-label="Machines"><div class="tools"><h2>${plural(all.length, "machine")}</h2>
      <span class="calm">${running}${waiting ? `, ${number(waiting)} waiting` : ""}</span>
      <a class="right" href="#/nodes">${all.length > MACHINES ? `${number(all.length - MACHINES)} more` : "details"}</a></div>
    <ul class="machines">${all.slice(0, MACHINES).map(machine)}</ul>
    ${nodes.length ? "" : html`<p>No workers yet. Add one: <code>taskd node add HOST</code></p>`}</section>`;
}

const waitingCount = (tasks) => [...PENDING, "assigned", "unmaterialized"].reduce((sum, state) => sum + (tasks[state] ?? 0), 0);

function machine({ name, roles, state, running, note, used, gpus_outside: gpus }) {
  const busy = running ? html`<span class="busy">${number(running)} running</span>` : html`<span class="calm">idle</span>`;
  return html`<li><b>${truncate(name, 24)}</b>
    <p class="head">${state === "up" ? (roles === "scheduler" ? "" : busy) : stateBadge(state)} <small>${roles}</small></p>
    ${note && html`<p class="warn">${truncate(note, 60)}</p>`} ${loadBars(used)} ${externalGpuNote(gpus)}</li>`;
}

// -- Waiting and failed tasks -----------------------------------------------------------------------------------------

function waits(reasons) {
  if (!reasons.length) return "";
  const row = ({ type, queue, count, never, reason, text, first }) => {
    const subject = (type !== "command" && type) || (queue && queue !== "default" && `in queue ${queue}`);
    return html`<li class="wait"><b>${number(count)}</b>
      <a href=${taskListUrl({ state: NOT_READY[reason] ?? "queued", queue, type })}>
        ${truncate(subject || (count === 1 ? "task" : "tasks"), 24)}</a>
      <span>${never ? stateBadge("never", "stuck:") : ""}
        ${first ? html`<a href="#/task/${first}?tab=why" title="Why the first one is waiting">${text}</a>` : text}</span></li>`;
  };
  return html`<section><h2>Why tasks are waiting</h2><ul>${reasons.slice(0, ROWS).map(row)}</ul></section>`;
}

function failed() {
  const groups = failures.value?.failures.filter((group) => !retried.has(group.ids[0])) ?? [];
  if (!groups.length) return "";
  const isOwn = ({ owner }) => owner === live.me?.user;
  const shown = [...groups.filter(isOwn), ...groups.filter((it) => !isOwn(it)).slice(0, OTHER_USERS_FAILURES)];
  return html`<section><div class="tools"><h2>Failed in the last day</h2>
      <a class="right" href=${taskListUrl({ state: FAILED.join() })}>all failed tasks</a></div>
    <ul>${shown.slice(0, ROWS).map(failure)}</ul></section>`;
}

function failure({ ids, name, command, type, nodes, owner, newest, state, reason, count }) {
  const isOpen = expandedGroupId === ids.at(-1);
  const toggle = () => changed((expandedGroupId = isOpen ? "" : ids.at(-1)));
  const retry = async () => (await changeTasks("retry", { ids }, ids.length)) && retried.add(ids[0]);
  const where = nodes.length === 1 ? truncate(nodes[0], 24) : plural(nodes.length, "machine");
  return html`<li class="failure"><b class="bad">${number(count)}</b><div>
    <a href="#/task/${ids[0]}">${truncate(name || command || type || "someone else's task", 40)}</a>
    ${count > 1 ? `and ${number(count - 1)} more` : ""}
    <p>${state === "failed" ? "" : stateBadge(state)} ${truncate(reason, 160)}</p>
    <small>by ${truncate(owner, 24)}${nodes.length ? html`, on ${where}` : ""}, ${relativeTime(newest)}</small>
    ${isOpen ? html`<p>${ids.map((id) => html`<a href="#/task/${id}">${shortId(id)}</a> `)}</p>` : ""}</div><span>
    ${canModify(owner) ? html`<button @click=${retry}>retry ${number(ids.length)}</button>` : ""}
    ${count > 1 ? html`<button aria-expanded=${String(isOpen)} @click=${toggle}>list</button>` : ""}</span></li>`;
}

// -- Recent history and other users -----------------------------------------------------------------------------------

function curves({ curves: { step_s, running, waiting } }) {
  const all = [["Running tasks", running, "busy"], ["Waiting tasks", waiting, "calm"]];
  return all.filter(([, values]) => values.length > 1 && values.some((value) => value >= 1)).map(([name, values, tone]) =>
    html`<section class="small"><h2>${name}</h2>${historyChart(values, step_s, tone)}</section>`);
}

function owners(all) {
  if (all.every(({ owner }) => owner === live.me?.user)) return "";
  const keys = ["running", "waiting"].filter((key) => all.some((owner) => owner[key]));
  const link = ({ owner }) => html`<a href=${taskListUrl({ owner, state: "unfinished" })}>${truncate(owner, 20)}</a>`;
  const row = (it) => [link(it), ...keys.map((key) => number(it[key])), `${percent(it.share, 1)} %`];
  return html`<section class="small"><h2>Tasks by user</h2>
    ${table(["user", ...keys, "largest share"], all.slice(0, ROWS).map(row), "numbers")}</section>`;
}
