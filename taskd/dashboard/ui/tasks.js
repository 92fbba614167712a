// Tasks: a page of the list, newest first. The filter has the words of the API, and is part of the address.

import { html, live as bound, repeat } from "./lib/lit.js";
import { ask, changed, live, Question } from "./api.js";
import {
  FAILED, FINAL, PENDING, UNFINISHED, bar, changeTasks, doneOf, listOf, mayChange, notify, number, ranFor, short,
  shortId, stateOf, titleOf, trouble, when,
} from "./parts.js";
import { countText, isListed, stateBar } from "./sweeps.js";

const ROWS = 100;
const COUNTED = 1000; // The API lists so many at once.
const FILTER_VALUES_MAX = 20; // A service with more types is shown on the Services page instead.
const HEADS = ["state", "task", "owner", "machine", "when", "took", "note"];
const QUICK = [["all", {}], ["running", { state: "running" }], ["waiting", { state: PENDING.join() }],
  ["failed", { state: FAILED.join() }], ["mine", { owner: "me" }]];
const KEYS = ["state", "queue", "type", "owner", "name", "label", "in", "ended_within"];
const STATE_WORDS = [...FINAL, ...UNFINISHED, "finished", "unfinished"];

let filter = {};
let question = null;
let rows = []; // what is shown
let added = 0; // tasks that wait until the reader wants them
const selected = new Map();

export const page = {
  name: "Tasks",
  title: () => `Tasks ${Object.values(filter).join(" ")}`,
  command() {
    const pairs = Object.entries(filter).flatMap(([key, text]) =>
      text.split(",").map((value) => [`--${key.replace("_", "-")}`, value]));
    return ["list", ...pairs.flat()];
  },
  open(_, query) {
    filter = Object.fromEntries([...query].filter(([key, text]) => KEYS.includes(key) && text));
    rows = [];
    selected.clear();
    const asked = { ...filter, cursor: query.get("cursor") ?? "", limit: ROWS, search_time: 0.5 };
    question = new Question(`/v1/tasks?${new URLSearchParams(asked)}`, take);
    question.ask();
  },
  close() {
    question.isClosed = true;
    filter = {};
  },
  tick() {
    question.extra = `&tick=${live.digest.at}`; // All pages with this filter share the answer.
    question.ask();
  },
  view,
};

/** Where a search leads: to a list for words such as failed or owner=ana, for a type or for a service, else to a task,
 * by its id or name. `services` is the response of GET /v1/services. */
export function addressOf(text, services) {
  const query = { ...filter };
  for (const word of text.trim().split(/\s+(?=\w+=)/)) {
    const [, key, value] = word.match(/^(\w+)=(.*)$/) ?? [];
    const types = typesNamed(word, services);
    if (KEYS.includes(key)) query[key] = value;
    else if (STATE_WORDS.includes(word)) query.state = word;
    else if (types.length > FILTER_VALUES_MAX) return `#/services?${new URLSearchParams({ filter: word })}`;
    else if (types.length) query.type = types.join();
    else if (/^(last|[0-9a-f-]{4,36}(\.\d+)?)$/i.test(word)) return `#/task/${word}`;
    else query.name = word;
  }
  return listOf(query);
}

/** The type with this name, or else the types of the service with this name. */
function typesNamed(word, { types, instances }) {
  if (types.some(({ type }) => type === word)) return [word];
  return [...new Set(instances.filter(({ name }) => name === word).flatMap((instance) => instance.types))];
}

/** Take in the newest answer. No row moves while somebody reads it: new tasks wait. */
function take(answer) {
  const tasks = (answer.tasks = answer.tasks.filter((task) => isListed(task, filter)));
  const isRead = selected.size || scrollY > 40 || document.querySelector("tbody:hover, tbody:focus-within");
  const known = new Set(rows.map((task) => task.id));
  const newest = new Map(tasks.map((task) => [task.id, task]));
  rows = rows.length && isRead ? rows.map((task) => newest.get(task.id) ?? { ...task, isOld: true }) : tasks;
  added = rows === tasks ? 0 : tasks.filter((task) => !known.has(task.id)).length;
}

function showNew() {
  [rows, added] = [question.value.tasks, 0];
  scrollTo(0, 0);
  changed();
}

function view() {
  const { cursor } = question.value ?? {};
  const pairs = Object.entries(filter);
  const none = cursor ? "Nothing found yet." : pairs.length ? "No task matches." : "No tasks yet: taskd run hostname";
  return html`<h1 class="hidden">Tasks</h1><div class="tools">
      <nav aria-label="Filters">${QUICK.map(([name, query]) => html`<a href=${listOf(query)}
        aria-current=${String(listOf(query) === listOf(filter))}>${name}</a>`)}</nav>
      ${pairs.map(([key, value]) => html`<a class="button" title="Remove this filter"
        href=${listOf({ ...filter, [key]: "" })}>${short(`${key}=${value}`, 40)} ×</a>`)}
      ${added ? html`<button class="primary" @click=${showNew}>${added} new ↑</button>` : ""}</div>
    ${trouble(question)}
    ${!rows.length ? question.value && html`<p class="empty">${none}</p>` : html`<table class="tasks">
      <thead><tr><td></td>${HEADS.map((head) => html`<th>${head}</th>`)}</tr></thead>
      <tbody>${repeat(rows, (task) => task.id, row)}</tbody></table>`}
    ${cursor ? html`<p><a href=${listOf({ ...filter, cursor })}>older tasks ↓</a></p>` : ""}
    ${selected.size ? selection() : ""}`;
}

function row(task) {
  const { id, state, queue, owner, started, submitted, isOld } = task;
  const select = (event) => changed(event.target.checked ? selected.set(id, task) : selected.delete(id));
  return html`<tr class=${isOld ? "old" : ""} title=${isOld ? "No longer on this page of the list" : ""}>
    <td>${mayChange(owner) ? html`<input type="checkbox" aria-label="select" .checked=${bound(selected.has(id))}
      @change=${select}>` : ""}</td><td>${stateOf(state)}</td>
    <td class="name"><a href="#/task/${id}">${short(titleOf(task), 64)}</a>
      ${queue && queue !== "default" ? html`<small>${short(queue, 24)}</small>` : ""}</td>
    <td>${short(owner, 20)}</td><td>${short(task.worker_name ?? "", 24)}</td>
    <td>${when(started ?? submitted)}</td>
    <td class="took">${ranFor(task)}</td><td class="why">${note(task)}</td></tr>`;
}

/** How far a task is, or why it ended like this. */
function note(task) {
  const { id, state, count, progress, retried_as: retry, exit_code: exit, reason } = task;
  if (count) return html`${stateBar(count)} ${countText(task)}`;
  if (retry) return html`retried as <a href="#/task/${retry}">${shortId(retry)}</a>`;
  const copy = task.snapshotted && state === "running" ? html`checkpoint ${when(task.snapshotted)}` : "";
  if (progress?.text || progress?.fraction != null)
    return html`${bar(progress.fraction ?? 0, 1, "done")} ${short(progress.text, 60)} ${copy}`;
  if (copy) return copy;
  if (state === "queued") return html`<a href="#/task/${id}?tab=why">why?</a>`;
  return html`${exit ? `exit ${exit}${reason && ": "}` : ""}${short(reason, 120)}`;
}

// -- Selected tasks ---------------------------------------------------------------------------------------------------

function selection() {
  const button = (word, states) => {
    const tasks = [...selected.values()].filter((task) => states.includes(task.state));
    const ids = tasks.map((task) => task.id);
    // Of an array: its entries that have not ended, or have not succeeded.
    const sizeOf = ({ count }) => (count ? count.total - (word === "cancel" ? doneOf(count) : count.succeeded) : 1);
    const size = tasks.reduce((sum, task) => sum + sizeOf(task), 0);
    return size && html`<button @click=${() => act(word, { ids }, size)}>${word} ${number(size)}</button>`;
  };
  const all = (word) => statesFor(word) && html`<button @click=${() => actOnAll(word)}>${word} all</button>`;
  return html`<div class="selection" role="region" aria-label="Selected tasks">${selected.size} selected
    ${button("retry", FINAL) || ""} ${button("cancel", UNFINISHED) || ""}
    ${Object.keys(filter).length ? html`or all ${ownerToChange() === "me" ? "of yours " : ""}that match:
      ${all("retry")} ${all("cancel")}` : ""}
    <button class="quiet" @click=${() => changed(selected.clear())}>clear</button></div>`;
}

async function act(word, tasks, count) {
  if (await changeTasks(word, tasks, count)) selected.clear();
  question.extra = ""; // A shared answer may be older than this change.
  question.ask();
}

/** The states of the filter in which tasks can be retried or cancelled. */
function statesFor(word) {
  if (word === "cancel" && filter.ended_within) return ""; // The API rejects this combination.
  const [possible, usual] = word === "retry" ? [FINAL, FAILED] : [UNFINISHED, UNFINISHED];
  const groups = { finished: FINAL, unfinished: UNFINISHED };
  const wanted = filter.state?.split(",").flatMap((state) => groups[state] ?? state) ?? usual;
  return wanted.filter((state) => possible.includes(state)).join();
}

const ownerToChange = () => (live.me.is_admin && filter.owner) || "me";

async function actOnAll(word) {
  const wanted = { ...filter, state: statesFor(word), owner: ownerToChange() };
  const path = `/v1/tasks?${new URLSearchParams({ ...wanted, limit: COUNTED })}`;
  const found = await ask("GET", path).catch((error) => error);
  if (!found.tasks?.length) return notify(found.message ?? "There are none");
  const { in: array, ended_within, ...others } = wanted;
  const lists = Object.entries(others).map(([key, text]) => [`${key}s`, text.split(",")]);
  const tasks = { in: array, ended_within, ...Object.fromEntries(lists) };
  if (wanted.label) tasks.labels = Object.fromEntries(tasks.labels.map((label) => label.split(/=(.*)/s, 2)));
  await act(word, tasks, found.cursor ? `more than ${number(COUNTED)}` : found.tasks.length);
}
