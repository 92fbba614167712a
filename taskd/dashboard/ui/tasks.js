// The Tasks page: one page of the list, newest first. The filter uses the API's parameters and is kept in the URL.

import { html, live as bound, repeat } from "./lib/lit.js";
import { request, changed, live, Poller } from "./api.js";
import {
  FAILED, FINAL, PENDING, UNFINISHED, bar, canModify, changeTasks, finishedCount, loadError, notify, number,
  relativeTime, runTime, shortId, stateBadge, taskListUrl, titleOf, truncate,
} from "./parts.js";
import { countText, isListed, stateBar } from "./sweeps.js";

const ROWS = 100;
const PAGE_SIZE_MAX = 1000; // the API's limit per request
const FILTER_VALUES_MAX = 20; // A service with more types is shown on the Services page instead.
const HEADERS = ["state", "task", "owner", "machine", "when", "took", "note"];
const QUICK_FILTERS = [["all", {}], ["running", { state: "running" }], ["waiting", { state: PENDING.join() }],
  ["failed", { state: FAILED.join() }], ["mine", { owner: "me" }]];
const FILTER_KEYS = ["state", "queue", "type", "owner", "name", "label", "in", "ended_within"];
const STATE_KEYWORDS = [...FINAL, ...UNFINISHED, "finished", "unfinished"];

let filter = {};
let poller = null;
let rows = []; // the visible tasks
let newCount = 0; // new tasks held back until the user asks for them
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
    filter = Object.fromEntries([...query].filter(([key, text]) => FILTER_KEYS.includes(key) && text));
    rows = [];
    selected.clear();
    const params = { ...filter, cursor: query.get("cursor") ?? "", limit: ROWS, search_time: 0.5 };
    poller = new Poller(`/v1/tasks?${new URLSearchParams(params)}`, onResponse);
    poller.refresh();
  },
  close() {
    poller.isClosed = true;
    filter = {};
  },
  tick() {
    poller.extra = `&tick=${live.summary.at}`; // All browsers with this filter share a cached response.
    poller.refresh();
  },
  view,
};

/** The URL for a search: a filtered list for a state, a type, a service or terms such as owner=ana, or else a task by
 * ID or name. `services` is the response of GET /v1/services. */
export function searchUrl(text, services) {
  const query = { ...filter };
  for (const term of text.trim().split(/\s+(?=\w+=)/)) {
    const [, key, value] = term.match(/^(\w+)=(.*)$/) ?? [];
    const types = typesNamed(term, services);
    if (FILTER_KEYS.includes(key)) query[key] = value;
    else if (STATE_KEYWORDS.includes(term)) query.state = term;
    else if (types.length > FILTER_VALUES_MAX) return `#/services?${new URLSearchParams({ filter: term })}`;
    else if (types.length) query.type = types.join();
    else if (/^(last|[0-9a-f-]{4,36}(\.\d+)?)$/i.test(term)) return `#/task/${term}`;
    else query.name = term;
  }
  return taskListUrl(query);
}

/** The type with this name, or else the types of the service with this name. */
function typesNamed(term, { types, instances }) {
  if (types.some(({ type }) => type === term)) return [term];
  return [...new Set(instances.filter(({ name }) => name === term).flatMap((instance) => instance.types))];
}

/** Apply a response. While the user is interacting with the list, rows stay in place and new tasks are held back. */
function onResponse(response) {
  const tasks = (response.tasks = response.tasks.filter((task) => isListed(task, filter)));
  const isInteracting = selected.size || scrollY > 40 || document.querySelector("tbody:hover, tbody:focus-within");
  const shownIds = new Set(rows.map((task) => task.id));
  const newest = new Map(tasks.map((task) => [task.id, task]));
  rows = rows.length && isInteracting ? rows.map((task) => newest.get(task.id) ?? { ...task, isStale: true }) : tasks;
  newCount = rows === tasks ? 0 : tasks.filter((task) => !shownIds.has(task.id)).length;
}

function showNew() {
  [rows, newCount] = [poller.value.tasks, 0];
  scrollTo(0, 0);
  changed();
}

function view() {
  const { cursor } = poller.value ?? {};
  const pairs = Object.entries(filter);
  const emptyText = cursor ? "Nothing found yet." : pairs.length ? "No task matches." : "No tasks yet: taskd run hostname";
  return html`<h1 class="hidden">Tasks</h1><div class="tools">
      <nav aria-label="Filters">${QUICK_FILTERS.map(([name, query]) => html`<a href=${taskListUrl(query)}
        aria-current=${String(taskListUrl(query) === taskListUrl(filter))}>${name}</a>`)}</nav>
      ${pairs.map(([key, value]) => html`<a class="button" title="Remove this filter"
        href=${taskListUrl({ ...filter, [key]: "" })}>${truncate(`${key}=${value}`, 40)} ×</a>`)}
      ${newCount ? html`<button class="primary" @click=${showNew}>${newCount} new ↑</button>` : ""}</div>
    ${loadError(poller)}
    ${!rows.length ? poller.value && html`<p class="empty">${emptyText}</p>` : html`<table class="tasks">
      <thead><tr><td></td>${HEADERS.map((head) => html`<th>${head}</th>`)}</tr></thead>
      <tbody>${repeat(rows, (task) => task.id, row)}</tbody></table>`}
    ${cursor ? html`<p><a href=${taskListUrl({ ...filter, cursor })}>older tasks ↓</a></p>` : ""}
    ${selected.size ? selection() : ""}`;
}

function row(task) {
  const { id, state, queue, owner, started, submitted, isStale } = task;
  const select = (event) => changed(event.target.checked ? selected.set(id, task) : selected.delete(id));
  return html`<tr class=${isStale ? "stale" : ""} title=${isStale ? "No longer on this page of the list" : ""}>
    <td>${canModify(owner) ? html`<input type="checkbox" aria-label="select" .checked=${bound(selected.has(id))}
      @change=${select}>` : ""}</td><td>${stateBadge(state)}</td>
    <td class="name"><a href="#/task/${id}">${truncate(titleOf(task), 64)}</a>
      ${queue && queue !== "default" ? html`<small>${truncate(queue, 24)}</small>` : ""}</td>
    <td>${truncate(owner, 20)}</td><td>${truncate(task.worker_name ?? "", 24)}</td>
    <td>${relativeTime(started ?? submitted)}</td>
    <td class="took">${runTime(task)}</td><td class="note">${note(task)}</td></tr>`;
}

/** A task's progress, or the reason for its state. */
function note(task) {
  const { id, state, count, progress, retried_as: retry, exit_code: exit, reason } = task;
  if (count) return html`${stateBar(count)} ${countText(task)}`;
  if (retry) return html`retried as <a href="#/task/${retry}">${shortId(retry)}</a>`;
  const checkpoint = task.snapshotted && state === "running" ? html`checkpoint ${relativeTime(task.snapshotted)}` : "";
  if (progress?.text || progress?.fraction != null)
    return html`${bar(progress.fraction ?? 0, 1, "done")} ${truncate(progress.text, 60)} ${checkpoint}`;
  if (checkpoint) return checkpoint;
  if (state === "queued") return html`<a href="#/task/${id}?tab=why">why?</a>`;
  return html`${exit ? `exit ${exit}${reason && ": "}` : ""}${truncate(reason, 120)}`;
}

// -- Selected tasks ---------------------------------------------------------------------------------------------------

function selection() {
  const button = (action, states) => {
    const tasks = [...selected.values()].filter((task) => states.includes(task.state));
    const ids = tasks.map((task) => task.id);
    // For an array, count its unfinished (cancel) or unsuccessful (retry) tasks.
    const sizeOf = ({ count }) => (count ? count.total - (action === "cancel" ? finishedCount(count) : count.succeeded) : 1);
    const size = tasks.reduce((sum, task) => sum + sizeOf(task), 0);
    return size && html`<button @click=${() => act(action, { ids }, size)}>${action} ${number(size)}</button>`;
  };
  const all = (action) => statesFor(action) && html`<button @click=${() => actOnAll(action)}>${action} all</button>`;
  return html`<div class="selection" role="region" aria-label="Selected tasks">${selected.size} selected
    ${button("retry", FINAL) || ""} ${button("cancel", UNFINISHED) || ""}
    ${Object.keys(filter).length ? html`or all ${ownerToChange() === "me" ? "of yours " : ""}that match:
      ${all("retry")} ${all("cancel")}` : ""}
    <button class="quiet" @click=${() => changed(selected.clear())}>clear</button></div>`;
}

async function act(action, tasks, count) {
  if (await changeTasks(action, tasks, count)) selected.clear();
  poller.extra = ""; // A cached response may predate this change.
  poller.refresh();
}

/** The filter's states to which the action (retry or cancel) applies, comma-separated. */
function statesFor(action) {
  if (action === "cancel" && filter.ended_within) return ""; // The API rejects this combination.
  const [eligible, defaults] = action === "retry" ? [FINAL, FAILED] : [UNFINISHED, UNFINISHED];
  const groups = { finished: FINAL, unfinished: UNFINISHED };
  const requested = filter.state?.split(",").flatMap((state) => groups[state] ?? state) ?? defaults;
  return requested.filter((state) => eligible.includes(state)).join();
}

const ownerToChange = () => (live.me.is_admin && filter.owner) || "me";

async function actOnAll(action) {
  const criteria = { ...filter, state: statesFor(action), owner: ownerToChange() };
  const path = `/v1/tasks?${new URLSearchParams({ ...criteria, limit: PAGE_SIZE_MAX })}`;
  const found = await request("GET", path).catch((error) => error);
  if (!found.tasks?.length) return notify(found.message ?? "No matching tasks");
  const { in: array, ended_within, ...others } = criteria;
  const lists = Object.entries(others).map(([key, text]) => [`${key}s`, text.split(",")]);
  const tasks = { in: array, ended_within, ...Object.fromEntries(lists) };
  if (criteria.label) tasks.labels = Object.fromEntries(tasks.labels.map((label) => label.split(/=(.*)/s, 2)));
  await act(action, tasks, found.cursor ? `more than ${number(PAGE_SIZE_MAX)}` : found.tasks.length);
}
