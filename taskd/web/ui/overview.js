// Overview: is all well, what runs, why do tasks wait, what failed, and who uses the machines.

import { html } from "./lib/lit.js";
import { changed, live, Question } from "./api.js";
import {
  FAILED, PENDING, amounts, changeTasks, curve, icon, listOf, many, mayChange, number, percent, short, shortId,
  outside, slots, span, stateOf, table, trouble, when,
} from "./parts.js";

const ROWS = 12;
const NODES = 48; // The page "Nodes" has all.
const QUIET_S = 15;
const SHARED_S = 9; // The leader keeps its answer for 3 s, and the next digest comes within 5 s.
const NOT_READY = { BeginTime: "scheduled", Backoff: "retrying", Dependency: "waiting" };
const retried = new Set(); // Groups, by their newest task: the answer of the leader can be some seconds old.
const failures = new Question("/v1/failures");
let [failedAt, tickAt] = [0, 0];
let listed = ""; // The oldest task of the group whose tasks are shown.

export const page = {
  name: "Overview",
  command: () => ["status", "-w"],
  open() {
    failedAt = live.digest?.at ?? 0; // Tasks may have failed a moment ago.
    failures.ask();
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
}

const view = (digest) => html`<h1 class="hidden">Overview</h1><div class="panels">${figures(digest)}
  <section class="wide"><h2>Why tasks wait</h2>${waits(digest.waits)}</section>
  <section class="wide"><h2>What failed <small>in the last day</small></h2>${trouble(failures)} ${failed()}</section>
  <section class="widest"><h2>Nodes <small>a cell is a slot</small></h2>${nodes(digest.nodes)}</section>
  <section><h2>Who uses it</h2>${owners(digest.owners)}</section></div>`;

const empty = (text) => html`<p class="empty">${icon("succeeded")} ${text}</p>`;

function figures({ tasks, slots: [taken, all], ended, failed: failing, reserved, used, curves, waits: reasons }) {
  const waiting = [...PENDING, "to_come"].reduce((sum, state) => sum + (tasks[state] ?? 0), 0);
  const left_s = Math.max(0, ...reasons.map((wait) => wait.left_s ?? 0));
  const figure = (name, state, value, text, tone) => html`<section><h2><a href=${listOf({ state })}>${name}</a></h2>
    <p><b class="figure">${number(value)}</b> ${text}</p>${curve(curves[name.toLowerCase()], tone)}</section>`;
  const parts = Object.keys(reserved).filter((name) => reserved[name][1] && name !== "pids").slice(0, 4);
  return html`${figure("Running", "running", tasks.running ?? 0, `on ${number(taken)} of ${number(all)} slots`, "busy")}
    ${figure("Waiting", PENDING.join(), waiting, left_s >= 1 ? `all started in ${span(left_s, 1)}` : "", "calm")}
    ${figure("Ended", "finished", ended, failing ? `a second, ${number(failing)} failed` : "a second", "good")}
    <section>${amounts(parts, reserved, used)}</section>`;
}

function waits(reasons) {
  if (!reasons.length) return empty("Nothing waits.");
  return html`<ul>${reasons.slice(0, ROWS).map(({ type, queue, count, never, reason, text, left_s, first }) => {
    const state = NOT_READY[reason] ?? "queued";
    const what = (type !== "command" && type) || (queue && `queue ${queue}`) || state;
    return html`<li class="wait"><b>${number(count)}</b>
      <a href=${listOf({ state, queue, type })}>${short(what, 24)}</a>
      <span>${never ? stateOf("never", "NEVER") : ""}
        ${first ? html`<a href="#/task/${first}?tab=why" title="Why the first of them waits">${text}</a>` : text}</span>
      <span class="calm">${left_s >= 1 ? span(left_s, 1) : ""}</span></li>`;
  })}</ul>`;
}

const groupsLeft = () => failures.value?.failures.filter((group) => !retried.has(group.ids[0])) ?? [];

function failed() {
  if (!failures.value) return "";
  const groups = groupsLeft();
  const retry = async ({ ids }) => (await changeTasks("retry", { ids }, ids.length)) && retried.add(ids[0]);
  return html`${groups.length ? "" : empty("Nothing failed, or all were retried.")}<ul>${groups.slice(0, ROWS).map((group) => {
    const { ids, name, command, type, nodes: places, owner, newest, state, reason, count } = group;
    const isListed = listed === ids.at(-1);
    const list = () => changed((listed = isListed ? "" : ids.at(-1)));
    return html`<li class="failure"><b class="bad">${number(count)}×</b><div>
      <a href="#/task/${ids[0]}">${short(name || command || type || "someone else's task", 40)}</a>
      ${count > 1 ? `and ${number(count - 1)} more` : ""}
      <small>${places.length === 1 ? html`on ${short(places[0], 24)}` : many(places.length, "node")}
        · ${short(owner, 24)} · ${when(newest)}</small>
      <p>${state === "failed" ? "" : stateOf(state)} ${short(reason, 160)}</p>
      ${isListed ? html`<p>${ids.map((id) => html`<a href="#/task/${id}">${shortId(id)}</a> `)}</p>` : ""}</div><span>
      ${mayChange(owner) ? html`<button @click=${() => retry(group)}>retry ${number(ids.length)}</button>` : ""}
      ${count > 1 ? html`<button aria-expanded=${String(isListed)} @click=${list}>list</button>` : ""}</span></li>`;
  })}</ul><a href=${listOf({ state: FAILED.join() })}>list all</a>`;
}

function nodes(all) {
  if (!all.length) return html`<p class="empty">There is no worker: <code>taskd start --role worker</code></p>`;
  const failing = {};
  for (const { nodes: names, count } of groupsLeft())
    if (names.length === 1) failing[names[0]] = (failing[names[0]] ?? 0) + count;
  const urgency = ({ state, name, gpus_outside: gpus }) =>
    (state === "up" ? 0 : 2) + (failing[name] || gpus.length ? 1 : 0);
  const sorted = [...all].sort((one, other) => urgency(other) - urgency(one));
  return html`<ul class="slots">${sorted.slice(0, NODES).map((node) => html`<li title=${node.note}>
    ${short(node.name, 20)} <small>${failing[node.name] && stateOf("failed", `${failing[node.name]} failed`)}</small>
    ${node.state === "up" ? slots(node) : html`<br>${stateOf(node.state)} <small>${short(node.note, 24)}</small>`}
    ${load(node)}</li>`)}</ul>
    ${all.length > NODES ? html`<p><a href="#/nodes">${many(all.length - NODES, "other worker")}</a></p>` : ""}`;
}

/** What is really used of a machine, and who has its slots. */
function load({ used, owners: users, gpus_outside: gpus }) {
  const lines = [
    "cpus" in used ? `used: cpu ${percent(used.cpus, 1)} %, mem ${percent(used.memory ?? 0, 1)} %` : "",
    Object.entries(users).map(([owner, count]) => `${owner} ${count}`).join(", "),
  ];
  return html`${lines.filter(Boolean).map((line) => html`<p><small>${line}</small></p>`)}${outside(gpus)}`;
}

function owners(all) {
  if (!all.length) return empty("Nobody has tasks.");
  const keys = ["running", "gpus", "waiting"].filter((key) => all.some((owner) => owner[key]));
  const link = ({ owner }) => html`<a href=${listOf({ owner, state: "unfinished" })}>${short(owner, 20)}</a>`;
  const row = (it) => [link(it), `${percent(it.share, 1)} %`, ...keys.map((key) => (it[key] ? number(it[key]) : ""))];
  return table(["user", "share", ...keys], all.slice(0, ROWS).map(row), "numbers");
}
