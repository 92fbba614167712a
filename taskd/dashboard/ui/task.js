// The task page: output, wait reason, attempts and all fields. An array opens on its results.

import { html } from "./lib/lit.js";
import { Poller, changed, setSummaryPolling } from "./api.js";
import { Output } from "./output.js";
import {
  FAILED, FINAL, PENDING, amount, bar, canModify, changeTasks, duration, facts, finishedCount, loadError, naturalOrder,
  notify, number, plural, relativeTime, runTime, saveFile, shellLine, shortId, size, stateBadge, table, taskState,
  titleOf, truncate, warning,
} from "./parts.js";

const TIME_FIELDS = ["submitted", "changed", "started", "finished", "not_before", "deadline"];
const SHOWN_ELSEWHERE = ["state", "name", "owner", "command", "changed", "attempt", "attempts", "worker", "worker_name", "count",
  "progress", "reason", "parameters", "index", "array", "send", "sweep", "unfinished_arrays", "newest_retry", "time_left", "snapshotted", "metrics"];
const DEFAULTS = { type: "command", queue: "default", on_lost: "retry", grace: 5 };

let id = "";
let query = new URLSearchParams();
let pollers = {};
let output = null;
let files = null;
let leftoverFiles = null;
let charts = null;
let commandViews = null; // the file and chart classes, lazily loaded for the first command
let sweep = null; // the array view, lazily loaded for the first array
let isOpen = false; // A response can arrive after the user leaves the page.

export const page = {
  name: "Task",
  title: () => (pollers.task.value ? `${titleOf(pollers.task.value)} ${pollers.task.value.state}` : "Task"),
  command() {
    if (tab() === "results" && sweep) return sweep.command(id);
    return [{ output: "logs", why: "explain" }[tab()] ?? "show", shortId(id)];
  },
  open(path, params) {
    query = params;
    const pollerFor = (suffix) => new Poller(`/v1/tasks/${encodeURIComponent(id)}${suffix}`, loadTab);
    isOpen = true;
    if (path !== id) {
      id = path;
      pollers = { task: pollerFor(""), attempts: pollerFor("/attempts"), why: pollerFor("/explain"), details: pollerFor("/result") };
      pollers.stored = pollerFor("?with_stored=true");
      pollers.handlers = new Poller("/v1/handlers");
      pollers.output = pollers.attempts;
    }
    pollers.task.refresh();
    loadTab();
  },
  close() {
    isOpen = false;
    closeOutput();
    closeCommandViews();
    sweep?.close();
  },
  tick() {
    const { value, error } = pollers.task;
    if (value && FINAL.includes(value.state) && !value.count && !error) return; // A retry reopens a sweep.
    pollers.task.refresh();
    pollers[tab()]?.refresh();
  },
  view,
};

/** The active tab: the one in the URL, or else the most relevant one for the task's state. */
function tab() {
  const task = pollers.task.value;
  if (query.has("tab") || !task) return query.get("tab");
  return task.count ? "results" : PENDING.includes(task.state) && !task.attempt ? "why" : "output";
}

/** Load the data for the active tab, and reload it when the task's state changes. */
function loadTab() {
  const task = pollers.task.value;
  const tabPoller = pollers[tab()];
  if (!isOpen || !task?.type) return;
  if (tab() === "results" && task.count) openSweep(task);
  if (task.type === "command" && task.attempts?.length) openCommandViews(task);
  const hasFiles = task.fetch?.length || task.resume;
  if (hasFiles && FINAL.includes(task.state) && pollers.stored.changed !== task.changed) {
    pollers.stored.changed = task.changed;
    pollers.stored.refresh(true);
  }
  if (!tabPoller) return;
  if (tab() !== "output" && output) closeOutput();
  if (tabPoller.state !== task.state) {
    tabPoller.state = task.state;
    tabPoller.refresh(true);
    if (task.type !== "command") pollers.handlers.refresh();
  } else if (tab() === "output" && !output && tabPoller.value) openOutput();
}

function openSweep(task) {
  if (sweep) return sweep.open(task, query);
  import("./sweep/view.js").then((loaded) => {
    sweep = loaded.sweep;
    loadTab();
    changed();
  }, notify);
}

function openCommandViews(task) {
  if (!commandViews) {
    Promise.all([import("./files.js"), import("./sweep/single.js")]).then((loaded) => {
      commandViews = Object.assign({}, ...loaded);
      loadTab();
      changed();
    }, notify);
    return;
  }
  if (!task.exec_of) charts ??= new commandViews.TaskCharts(task);
  if (leftoverFiles?.id !== task.id || leftoverFiles.state !== task.state) {
    leftoverFiles?.close();
    leftoverFiles = new commandViews.LeftoverFiles(task);
  }
  if (!FINAL.includes(task.state) || !task.fetch?.length) return;
  const result = pollers.details;
  if (result.state !== task.state) {
    result.state = task.state;
    result.refresh(true);
  } else if (!files && result.value?.files?.count) files = new commandViews.ReturnedFiles(task, result.value.files);
}

function closeCommandViews() {
  for (const part of [files, leftoverFiles, charts]) part?.close();
  charts = null;
  files = null;
  leftoverFiles = null;
}

function openOutput() {
  output = new Output({ id, attempt: query.get("attempt") ?? "", stream: query.get("stream") ?? "both" }, () => {
    setSummaryPolling(Boolean(output && !output.isClosed));
    changed();
  });
  output.element.classList.toggle("wrap", localStorage.wrap !== "no");
  setSummaryPolling(true);
}

function closeOutput() {
  output?.close();
  output = null;
  setSummaryPolling(false);
}

const link = (changes) => `#/task/${id}?${new URLSearchParams({ ...Object.fromEntries(query), ...changes })}`;

function view() {
  const task = pollers.task.value;
  if (!task) return pollers.task.error ? loadError(pollers.task) : html`<p class="empty">Loading ${id}…</p>`;
  const isFinal = FINAL.includes(task.state);
  const tabs = task.count ? ["results", "details"] : ["output", ...(isFinal ? [] : ["why"]), "attempts", "details"];
  const parts = { output: outputView, why: explanation, attempts, details, results: sweep?.view };
  return html`<div class="tools"><a href=${task.array ? `#/task/${task.sweep ?? task.array}` : "#/tasks"} title="Back">←</a>
      <h1>${truncate(titleOf(task), 90)}</h1> ${taskState(task)} ${task.exit_code ? `exit ${task.exit_code}` : ""}
      <q ?hidden=${!task.reason || (task.count && task.state !== "cancelled")}>${truncate(task.reason, 160)}</q>
      <span class="right">${canModify(task.owner) ? buttons(task, isFinal) : ""}</span></div>
    <p class="facts">${summaryFacts(task).filter(Boolean).map((fact) => html`<span>${fact}</span>`)}</p>
    ${task.progress?.snapshot_problem && warning(task.progress.snapshot_problem)}
    ${parameters(task)} ${loadError(pollers.task)} ${charts?.view(task)} ${files?.view()} ${leftoverFiles?.view()}
    ${task.type && html`<nav class="tabs" aria-label="Tabs">${tabs.map((name) => html`
        <a href="#/task/${id}?tab=${name}" aria-current=${String(name === tab())}>${name}</a>`)}</nav>
      ${loadError(pollers[tab()])} ${parts[tab()]?.(task)}`}`;
}

function parameters(task) {
  const pairs = Object.entries(task.parameters ?? {});
  const printed = Object.entries(task.metrics ?? {}).map(([name, it]) => [name, `${it % 1 ? Number(it.toPrecision(6)) : it}`]);
  const list = (label, items, kind = "") => !items.length ? "" : html`<ul class="parameters ${kind}" aria-label=${label} title=${label}>
    ${items.map(([name, value]) => html`<li><span class="calm">${name}</span> <b>${truncate(value, 80)}</b></li>`)}</ul>`;
  return html`<div class="head">${list("Parameters", pairs)} ${list("Latest metrics in the output", printed, "printed")}</div>`;
}

function buttons(task, isFinal) {
  const fullId = task.id;
  const button = (action, tasks, affected, text = action) => html`<button @click=${async () => {
    await changeTasks(action, tasks, affected);
    pollers.task.refresh(true);
  }}>${text}</button>`;
  if (!task.count) return button(isFinal ? "retry" : "cancel", { ids: [fullId] }, 1);
  const { count } = task;
  const remaining = isFinal ? 0 : count.total - finishedCount(count);
  const failed = { in: fullId, states: FAILED, owners: [task.owner] };
  return html`${count.failed ? button("retry", failed, count.failed, `retry ${number(count.failed)} failed`) : ""}
    ${remaining ? button("cancel", { ids: [fullId] }, remaining, "cancel the rest") : ""}`;
}

function summaryFacts(task) {
  const { owner, queue, worker_name: node, submitted, started, count, progress, retried_as: retry, provisional } = task;
  const peak = pollers.attempts.value?.attempts.at(-1)?.memory_peak_bytes;
  const data = Object.keys(task.data ?? {});
  return [
    task.job_number && `Slurm job ${task.job_number}`,
    html`by ${truncate(owner)}`, queue !== "default" && html`in queue ${truncate(queue)}`, node && html`on ${truncate(node)}`, html`submitted ${relativeTime(submitted)}`,
    started && !count && `waited ${duration(started - submitted - task.earlier_seconds)}`,
    runTime(task) && `ran ${runTime(task)}`,
    task.project && "runs in a project", data.length && html`reads <code>${truncate(data.join(", "), 60)}</code>`,
    task.resume && (task.snapshotted ? html`checkpoint saved ${relativeTime(task.snapshotted)}` : task.count ? "resumes from checkpoints" : "no checkpoint saved"),
    peak && `used ${size(peak)} of memory`, progress && html`${progress.fraction === null ? "" : bar(progress.fraction, 1, "done")} ${progress.text}`,
    retry && !count && html`retried as <a href="#/task/${retry}">${shortId(retry)}</a>`,
    provisional && "its result may change, because a scheduler was offline",
    ...(pollers.stored.value?.stored ?? []).filter((it) => it.deleted && it.kind !== "sent").map((it) => deletion(it, task)),
  ];
}

/** Describe when and why a task's returned files or checkpoint were deleted. */
function deletion({ kind, status, count, deleted }, task) {
  const subject = `${kind === "state" ? "checkpoint" : "returned files"}${task.count ? ` of ${number(count)}` : ""}`;
  return html`${subject} deleted ${relativeTime(deleted)}, ${status === "cleaned" ? "by taskd clean" : "to free disk space"}`;
}

// -- Output -----------------------------------------------------------------------------------------------------------

function outputView(task) {
  if (!output) return "";
  const dropdown = (key, all) => html`<select aria-label=${key}
    @change=${(event) => void (location.hash = link({ tab: "output", [key]: event.target.value }))}>
    ${all.map(([it, text]) => html`<option value=${it} ?selected=${it === output[key]}>${text}</option>`)}</select>`;
  const numbers = pollers.attempts.value.attempts.map((it) => [String(it.number), `attempt ${it.number}`]);
  const wrap = () => void (localStorage.wrap = output.element.classList.toggle("wrap") ? "yes" : "no");
  let emptyText = output.isClosed ? "No output." : task.attempt ? "No output yet." : "The task has not started.";
  if (pollers.handlers.value?.handlers.some(({ type, concurrency }) => type === task.type && concurrency > 1))
    emptyText = "The output of calls in a shared process goes to the worker's log.";
  return html`<div class="tools">${numbers.length > 1 ? dropdown("attempt", [["", "newest attempt"], ...numbers]) : ""}
      ${dropdown("stream", [["both", "both streams"], ["stdout", "stdout"], ["stderr", "stderr"]])}
      <button @click=${wrap}>wrap</button>
      <button @click=${save} title="Save the full output. This page shows only the end">save</button>
      ${output.isFollowing ? "" : html`<button @click=${() => output.scrollToEnd()}>jump to end ↓</button>`}
      <span class="right">${output.isClosed ? "" : stateBadge("running", "live")}</span></div>
    ${output.error && warning(output.error)} ${output.hasText ? "" : html`<p class="empty">${emptyText}</p>`}
    ${output.element}`;
}

/** Download the full output. */
async function save() {
  const streams = output.stream === "both" ? ["stdout", "stderr"] : [output.stream];
  const parts = await Promise.all(streams.map(async (stream) => (await output.open({ stream })).blob())).catch(notify);
  if (parts) saveFile(new Blob(parts), `${shortId(id)}.log`);
}

// -- Why, attempts, details -------------------------------------------------------------------------------------------

function explanation() {
  if (!pollers.why.value) return "";
  const { text, position, until, nodes } = pollers.why.value;
  const isNever = (node) => node.ever === false;
  const fit = (node) => (node.fits ? ["succeeded", "fits"] : isNever(node) ? ["never"] : ["queued", "not now"]);
  const rows = nodes.toSorted((a, b) => naturalOrder(a.name, b.name))
    .map((node) => [truncate(node.name), stateBadge(...fit(node)), node.reason]);
  return html`<p>${nodes.length && nodes.every(isNever) ? stateBadge("never", "stuck:") : ""} <b>${text}</b></p>
    <p class="facts">${position ? html`<span>${plural(position, "task")} ahead of it</span>` : ""}
      ${until ? html`<span>until ${relativeTime(until)}</span>` : ""}</p>
    ${rows.length ? table(["machine", "now", "reason"], rows) : ""}`;
}

function attempts() {
  const all = pollers.attempts.value?.attempts ?? [];
  if (!all.length) return html`<p class="empty">The task has not started.</p>`;
  const states = { null: "running", ok: "succeeded", lost: "lost", preempted: "cancelled", returned: "cancelled", timeout: "timed_out" };
  const cause = ({ exit_code: exit, signal, error, reason, origin, warnings = [] }) => html`
    ${[exit && `exit ${exit}`, signal && `signal ${signal}`, error?.message, reason, origin, ...warnings].filter(Boolean).join(": ")}
    ${error?.traceback ? html`<details><summary>traceback</summary><pre>${error.traceback}</pre></details>` : ""}`;
  const headers = ["no.", "outcome", "machine", "started", "took", "cpu", "memory", "reason"];
  return table(headers, all.slice(-500).reverse().map((it) => [
    html`<a href="#/task/${id}?tab=output&attempt=${it.number}">${it.number}</a>`,
    stateBadge(states[it.outcome] ?? "failed", (it.outcome ?? "running").replace("_", " ")), truncate(it.worker_name, 24),
    relativeTime(it.started ?? it.dispatched), it.started && it.ended ? duration(it.ended - it.started) : "",
    it.cpu_s ? duration(it.cpu_s) : "", it.memory_peak_bytes ? size(it.memory_peak_bytes) : "", cause(it),
  ]));
}

/** The fields not shown elsewhere on the page, except for empty and default values. */
function details(task) {
  const isEmpty = (value) => !value || (typeof value === "object" && !Object.keys(value).length);
  const fields = { ...task, result: task.result === null ? "" : JSON.stringify(task.result, null, 2) };
  fields.constraints = task.constraints?.filter((text) => text !== "files"); // Implied by `send` and `fetch`.
  if (!task.retries) fields.backoff = null;
  const isShown = ([name, value]) => !SHOWN_ELSEWHERE.includes(name) && !isEmpty(value) && value !== DEFAULTS[name];
  return facts(Object.entries(fields).filter(isShown).map(([name, value]) => [name === "argv" ? "command" : name.replaceAll("_", " "), fieldValue(name, value)]));
}

function projectText({ directory, environment, packages, pythons = [] }) {
  const parts = [
    `starts in ${directory || "its root"}`,
    environment ? plural(packages ?? 0, "package") : "no Python environment",
    environment && pythons.length && `Python ${pythons.join(" or ")}`,
  ];
  return parts.filter(Boolean).join(", ");
}

function fieldValue(name, value) {
  if (TIME_FIELDS.includes(name)) return html`${new Date(value * 1000).toLocaleString()}, ${relativeTime(value)}`;
  if (name === "resources") return Object.entries(value).map(([key, it]) => `${key} ${amount(key, it)}`).join(", ");
  if (["timeout", "grace", "delay"].includes(name)) return duration(value);
  if (name === "result") return html`<pre>${value}</pre>`;
  if (name === "argv") return html`<code>${shellLine(value)}</code>`;
  if (name !== "params" && Array.isArray(value)) return value.join(", ");
  if (name === "project") return projectText(value);
  if (name === "data") return Object.keys(value).join(", ");
  if (name === "resume") return "each attempt starts with the previous attempt's files";
  if (typeof value !== "object") return String(value);
  const line = JSON.stringify(value);
  return html`<pre>${line.length < 100 ? line : JSON.stringify(value, null, 2)}</pre>`;
}
