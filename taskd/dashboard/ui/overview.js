// Overview: the user's own work, then the machines. Waits, failures, curves and other users appear when there are any.

import { html } from "./lib/lit.js";
import { changed, live, Question } from "./api.js";
import {
  FAILED, FINAL, PENDING, bar, changeTasks, curve, listOf, load, many, mayChange, naturally, number, outside, percent,
  ranFor, short, shortId, stateOf, table, taskState, titleOf, trouble, when,
} from "./parts.js";
import { countText, inDetail, isEntryOf, isListed, isSweep, leftText, stateBar } from "./sweeps.js";

const ROWS = 12;
const SWEEPS = 6;
const TASKS = 4;
const FAILURES_OF_OTHERS = 4;
const MACHINES = 15; // The page "Machines" has all.
const OWN_MS = 2000;
const QUIET_S = 15;
const SHARED_S = 9; // The leader keeps its answer for 3 s, and the next digest comes within 5 s.
const NOT_READY = { BeginTime: "scheduled", Backoff: "retrying", Dependency: "waiting", MayStillRun: "waiting" };
const retried = new Set(); // Groups, by their newest task: the answer of the leader can be some seconds old.
const failures = new Question("/v1/failures");
// An old sweep that still runs is not among the newest ones, so it needs a question of its own.
const [runningSweeps, newestSweeps, newestTasks] = ["arrays=1&state=unfinished", "arrays=1", "arrays=0"].map((filter) =>
  Object.assign(new Question(`/v1/tasks?owner=me&${filter}&limit=30&search_time=0.2`), { restMs: OWN_MS }));
const own = [runningSweeps, newestSweeps, newestTasks];
let [failedAt, tickAt] = [0, 0];
let listed = ""; // The oldest task of the group whose tasks are shown.

export const page = {
  name: "Overview",
  command: () => ["status", "-w"],
  open() {
    failedAt = live.digest?.at ?? 0; // Tasks may have failed a moment ago.
    for (const question of [failures, ...own]) question.ask();
  },
  tick,
  view: () => (live.digest ? view(live.digest) : html`<p class="empty">Waiting for the first figures…</p>`),
};

/** Ask for failures while tasks fail. Otherwise rarely, and all pages at the same moment: they share the answer. */
function tick() {
  const { at, failed: failing } = live.digest;
  if (failing) failedAt = at;
  if (at < failedAt + SHARED_S || Math.floor(at / QUIET_S) !== Math.floor(tickAt / QUIET_S)) failures.ask();
  tickAt = at;
  for (const question of own) question.ask();
}

const view = (digest) => html`<h1 class="hidden">Overview</h1><div class="overview">
  ${work()} ${machines(digest)}
  <div class="panels">${waits(digest.waits)} ${trouble(failures)} ${failed()}</div>
  <div class="panels">${curves(digest)} ${owners(digest.owners)}</div></div>`;

// -- The user's own work ----------------------------------------------------------------------------------------------

function work() {
  const tasksOf = (question) => question.value?.tasks.filter((task) => isListed(task)) ?? [];
  const byId = new Map([...tasksOf(runningSweeps), ...tasksOf(newestSweeps)].map((task) => [task.id, task]));
  const isSingle = (task) => !isSweep(task) && !task.retried_as && task.type !== "notify";
  const singles = tasksOf(newestTasks).filter(isSingle).slice(0, TASKS);
  const tasks = [...[...byId.values()].slice(0, SWEEPS), ...singles].sort((one, other) =>
    FINAL.includes(one.state) - FINAL.includes(other.state) || other.submitted - one.submitted);
  const none = html`<p>You have no recent tasks. Try: <code>taskd submit -- hostname</code></p>`;
  return html`<section aria-label="Your work"><div class="tools"><h2>Your work</h2>
      ${tasks.length ? html`<a class="right" href=${listOf({ owner: "me" })}>all your tasks</a>` : ""}</div>
    ${trouble(newestTasks)} ${tasks.length || !newestTasks.value ? html`<ul>${tasks.map(workRow)}</ul>` : none}</section>`;
}

function workRow(inList) {
  const task = isSweep(inList) ? inDetail(inList) : inList;
  const { id, count, progress, reason, exit_code: exit, finished, submitted, time_left: left_s } = task;
  let time = html`submitted ${when(submitted)}`;
  if (finished) time = html`ended ${when(finished)}`;
  else if (left_s) time = html`<b>${leftText(left_s)}</b>`;
  else if (!count && ranFor(task)) time = `for ${ranFor(task)}`;
  const isStuck = task.state === "queued" &&
    live.digest.waits.some((wait) => wait.never && (wait.first === id || isEntryOf(wait.first, task)));
  const text = count ? countText(task) : short(progress?.text || reason || (exit ? `exit code ${exit}` : ""), 100);
  const fraction = progress?.fraction == null ? "" : bar(progress.fraction, 1, "done");
  return html`<li class="work"><a href="#/task/${id}">${short(titleOf(task), 56)}</a>
    ${isStuck ? stateOf("never", "stuck") : taskState(task)}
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
  all.sort((one, other) => urgency(other) - urgency(one) || naturally(one.name, other.name));
  const waiting = waitingOf(tasks);
  const running = tasks.running ? `${many(tasks.running, "task")} running` : "no tasks running";
  return html`<section aria-label="Machines"><div class="tools"><h2>${many(all.length, "machine")}</h2>
      <span class="calm">${running}${waiting ? `, ${number(waiting)} waiting` : ""}</span>
      <a class="right" href="#/nodes">${all.length > MACHINES ? `${number(all.length - MACHINES)} more` : "details"}</a></div>
    <ul class="machines">${all.slice(0, MACHINES).map(machine)}</ul>
    ${nodes.length ? "" : html`<p>No machine runs tasks. Add one: <code>taskd node add HOST</code></p>`}</section>`;
}

const waitingOf = (tasks) => [...PENDING, "assigned", "to_come"].reduce((sum, state) => sum + (tasks[state] ?? 0), 0);

function machine({ name, roles, state, running, note, used, gpus_outside: gpus }) {
  const busy = running ? html`<span class="busy">${number(running)} running</span>` : html`<span class="calm">idle</span>`;
  return html`<li><b>${short(name, 24)}</b>
    <p class="head">${state === "up" ? (roles === "scheduler" ? "" : busy) : stateOf(state)} <small>${roles}</small></p>
    ${note && html`<p class="warn">${short(note, 60)}</p>`} ${load(used)} ${outside(gpus)}</li>`;
}

// -- What waits, and what has failed ----------------------------------------------------------------------------------

function waits(reasons) {
  if (!reasons.length) return "";
  const row = ({ type, queue, count, never, reason, text, first }) => {
    const what = (type !== "command" && type) || (queue && queue !== "default" && `in queue ${queue}`);
    return html`<li class="wait"><b>${number(count)}</b>
      <a href=${listOf({ state: NOT_READY[reason] ?? "queued", queue, type })}>
        ${short(what || (count === 1 ? "task" : "tasks"), 24)}</a>
      <span>${never ? stateOf("never", "stuck:") : ""}
        ${first ? html`<a href="#/task/${first}?tab=why" title="Why the first one is waiting">${text}</a>` : text}</span></li>`;
  };
  return html`<section><h2>Why tasks wait</h2><ul>${reasons.slice(0, ROWS).map(row)}</ul></section>`;
}

function failed() {
  const groups = failures.value?.failures.filter((group) => !retried.has(group.ids[0])) ?? [];
  if (!groups.length) return "";
  const isOwn = ({ owner }) => owner === live.me?.user;
  const shown = [...groups.filter(isOwn), ...groups.filter((it) => !isOwn(it)).slice(0, FAILURES_OF_OTHERS)];
  return html`<section><div class="tools"><h2>Failed in the last day</h2>
      <a class="right" href=${listOf({ state: FAILED.join() })}>all failed tasks</a></div>
    <ul>${shown.slice(0, ROWS).map(failure)}</ul></section>`;
}

function failure({ ids, name, command, type, nodes, owner, newest, state, reason, count }) {
  const isOpen = listed === ids.at(-1);
  const list = () => changed((listed = isOpen ? "" : ids.at(-1)));
  const retry = async () => (await changeTasks("retry", { ids }, ids.length)) && retried.add(ids[0]);
  const where = nodes.length === 1 ? short(nodes[0], 24) : many(nodes.length, "machine");
  return html`<li class="failure"><b class="bad">${number(count)}</b><div>
    <a href="#/task/${ids[0]}">${short(name || command || type || "someone else's task", 40)}</a>
    ${count > 1 ? `and ${number(count - 1)} more` : ""}
    <p>${state === "failed" ? "" : stateOf(state)} ${short(reason, 160)}</p>
    <small>by ${short(owner, 24)}${nodes.length ? html`, on ${where}` : ""}, ${when(newest)}</small>
    ${isOpen ? html`<p>${ids.map((id) => html`<a href="#/task/${id}">${shortId(id)}</a> `)}</p>` : ""}</div><span>
    ${mayChange(owner) ? html`<button @click=${retry}>retry ${number(ids.length)}</button>` : ""}
    ${count > 1 ? html`<button aria-expanded=${String(isOpen)} @click=${list}>list</button>` : ""}</span></li>`;
}

// -- The last minutes, and other users --------------------------------------------------------------------------------

function curves({ curves: { step_s, running, waiting } }) {
  const all = [["Running tasks", running, "busy"], ["Waiting tasks", waiting, "calm"]];
  return all.filter(([, values]) => values.length > 1 && values.some((value) => value >= 1)).map(([name, values, tone]) =>
    html`<section class="small"><h2>${name}</h2>${curve(values, step_s, tone)}</section>`);
}

function owners(all) {
  if (all.every(({ owner }) => owner === live.me?.user)) return "";
  const keys = ["running", "waiting"].filter((key) => all.some((owner) => owner[key]));
  const link = ({ owner }) => html`<a href=${listOf({ owner, state: "unfinished" })}>${short(owner, 20)}</a>`;
  const row = (it) => [link(it), ...keys.map((key) => number(it[key])), `${percent(it.share, 1)} %`];
  return html`<section class="small"><h2>Tasks by user</h2>
    ${table(["user", ...keys, "largest share"], all.slice(0, ROWS).map(row), "numbers")}</section>`;
}
