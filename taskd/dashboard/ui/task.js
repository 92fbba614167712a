// A task: its output, why it waits, its attempts, and all of its fields. An array shows its results first.

import { html } from "./lib/lit.js";
import { Question, changed, glance } from "./api.js";
import { Output } from "./output.js";
import {
  FAILED, FINAL, PENDING, amount, bar, changeTasks, doneOf, facts, many, mayChange, naturally, notify, number, ranFor,
  saveFile, shellLine, short, shortId, size, span, stateOf, table, taskState, titleOf, trouble, warning, when,
} from "./parts.js";

const TIMES = ["submitted", "changed", "started", "finished", "not_before", "deadline"];
const ELSEWHERE = ["state", "name", "owner", "command", "changed", "attempt", "attempts", "worker", "worker_name", "count",
  "progress", "reason", "parameters", "index", "array", "send", "sweep", "unfinished_arrays", "newest_retry", "time_left", "snapshotted", "metrics"];
const DEFAULTS = { type: "command", queue: "default", on_lost: "retry", grace: 5 };

let id = "";
let query = new URLSearchParams();
let questions = {};
let output = null;
let files = null;
let leftFiles = null;
let charts = null;
let commandViews = null; // the classes for files and curves, which are loaded when the first command is shown
let sweep = null; // the page of an array, which is loaded when the first array is shown
let isOpen = false; // An answer can arrive after the user has left the page.

export const page = {
  name: "Task",
  title: () => (questions.task.value ? `${titleOf(questions.task.value)} ${questions.task.value.state}` : "Task"),
  command() {
    if (tab() === "results" && sweep) return sweep.command(id);
    return [{ output: "logs", why: "explain" }[tab()] ?? "show", shortId(id)];
  },
  open(path, asked) {
    query = asked;
    const about = (what) => new Question(`/v1/tasks/${encodeURIComponent(id)}${what}`, arrange);
    isOpen = true;
    if (path !== id) {
      id = path;
      questions = { task: about(""), attempts: about("/attempts"), why: about("/explain"), details: about("/result") };
      questions.stored = about("?with_stored=true");
      questions.handlers = new Question("/v1/handlers");
      questions.output = questions.attempts;
    }
    questions.task.ask();
    arrange();
  },
  close() {
    isOpen = false;
    closeOutput();
    closeCommandViews();
    sweep?.close();
  },
  tick() {
    const { value, error } = questions.task;
    if (value && FINAL.includes(value.state) && !value.count && !error) return; // A retry reopens a sweep.
    questions.task.ask();
    questions[tab()]?.ask();
  },
  view,
};

/** The part that is shown: what the user has chosen, else what matters most now. */
function tab() {
  const task = questions.task.value;
  if (query.has("tab") || !task) return query.get("tab");
  return task.count ? "results" : PENDING.includes(task.state) && !task.attempt ? "why" : "output";
}

/** Ask for what the shown part needs, again when the task has another state. */
function arrange() {
  const task = questions.task.value;
  const needed = questions[tab()];
  if (!isOpen || !task?.type) return;
  if (tab() === "results" && task.count) openSweep(task);
  if (task.type === "command" && task.attempts?.length) openCommandViews(task);
  const hasFiles = task.fetch?.length || task.resume;
  if (hasFiles && FINAL.includes(task.state) && questions.stored.changed !== task.changed) {
    questions.stored.changed = task.changed;
    questions.stored.ask(true);
  }
  if (!needed) return;
  if (tab() !== "output" && output) closeOutput();
  if (needed.state !== task.state) {
    needed.state = task.state;
    needed.ask(true);
    if (task.type !== "command") questions.handlers.ask();
  } else if (tab() === "output" && !output && needed.value) openOutput();
}

function openSweep(task) {
  if (sweep) return sweep.open(task, query);
  import("./sweep/view.js").then((loaded) => {
    sweep = loaded.sweep;
    arrange();
    changed();
  }, notify);
}

function openCommandViews(task) {
  if (!commandViews) {
    Promise.all([import("./files.js"), import("./sweep/single.js")]).then((loaded) => {
      commandViews = Object.assign({}, ...loaded);
      arrange();
      changed();
    }, notify);
    return;
  }
  if (!task.exec_of) charts ??= new commandViews.TaskCharts(task);
  if (leftFiles?.id !== task.id || leftFiles.state !== task.state) {
    leftFiles?.close();
    leftFiles = new commandViews.LeftFiles(task);
  }
  if (!FINAL.includes(task.state) || !task.fetch?.length) return;
  const result = questions.details;
  if (result.state !== task.state) {
    result.state = task.state;
    result.ask(true);
  } else if (!files && result.value?.files?.count) files = new commandViews.ReturnedFiles(task, result.value.files);
}

function closeCommandViews() {
  for (const part of [files, leftFiles, charts]) part?.close();
  charts = null;
  files = null;
  leftFiles = null;
}

function openOutput() {
  output = new Output({ id, attempt: query.get("attempt") ?? "", stream: query.get("stream") ?? "both" }, () => {
    glance(Boolean(output && !output.isEnded));
    changed();
  });
  output.element.classList.toggle("wrap", localStorage.wrap !== "no");
  glance(true);
}

function closeOutput() {
  output?.close();
  output = null;
  glance(false);
}

const link = (changes) => `#/task/${id}?${new URLSearchParams({ ...Object.fromEntries(query), ...changes })}`;

function view() {
  const task = questions.task.value;
  if (!task) return questions.task.error ? trouble(questions.task) : html`<p class="empty">Looking for ${id}…</p>`;
  const isFinal = FINAL.includes(task.state);
  const tabs = task.count ? ["results", "details"] : ["output", ...(isFinal ? [] : ["why"]), "attempts", "details"];
  const parts = { output: outputView, why, attempts, details, results: sweep?.view };
  return html`<div class="tools"><a href=${task.array ? `#/task/${task.sweep ?? task.array}` : "#/tasks"} title="Back">←</a>
      <h1>${short(titleOf(task), 90)}</h1> ${taskState(task)} ${task.exit_code ? `exit ${task.exit_code}` : ""}
      <q ?hidden=${!task.reason || (task.count && task.state !== "cancelled")}>${short(task.reason, 160)}</q>
      <span class="right">${mayChange(task.owner) ? buttons(task, isFinal) : ""}</span></div>
    <p class="facts">${summary(task).filter(Boolean).map((fact) => html`<span>${fact}</span>`)}</p>
    ${task.progress?.snapshot_problem && warning(task.progress.snapshot_problem)}
    ${parameters(task)} ${trouble(questions.task)} ${charts?.view(task)} ${files?.view()} ${leftFiles?.view()}
    ${task.type && html`<nav class="tabs" aria-label="Parts">${tabs.map((name) => html`
        <a href="#/task/${id}?tab=${name}" aria-current=${String(name === tab())}>${name}</a>`)}</nav>
      ${trouble(questions[tab()])} ${parts[tab()]?.(task)}`}`;
}

function parameters(task) {
  const pairs = Object.entries(task.parameters ?? {});
  const printed = Object.entries(task.metrics ?? {}).map(([name, it]) => [name, `${it % 1 ? Number(it.toPrecision(6)) : it}`]);
  const list = (label, items, kind = "") => !items.length ? "" : html`<ul class="parameters ${kind}" aria-label=${label} title=${label}>
    ${items.map(([name, value]) => html`<li><span class="calm">${name}</span> <b>${short(value, 80)}</b></li>`)}</ul>`;
  return html`<div class="head">${list("Parameters", pairs)} ${list("Newest numbers in the output", printed, "printed")}</div>`;
}

function buttons(task, isFinal) {
  const full = task.id;
  const button = (word, tasks, concerned, text = word) => html`<button @click=${async () => {
    await changeTasks(word, tasks, concerned);
    questions.task.ask(true);
  }}>${text}</button>`;
  if (!task.count) return button(isFinal ? "retry" : "cancel", { ids: [full] }, 1);
  const { count } = task;
  const left = isFinal ? 0 : count.total - doneOf(count);
  const failed = { in: full, states: FAILED, owners: [task.owner] };
  return html`${count.failed ? button("retry", failed, count.failed, `retry ${number(count.failed)} failed`) : ""}
    ${left ? button("cancel", { ids: [full] }, left, "cancel the rest") : ""}`;
}

function summary(task) {
  const { owner, queue, worker_name: node, submitted, started, count, progress, retried_as: retry, provisional } = task;
  const peak = questions.attempts.value?.attempts.at(-1)?.memory_peak_bytes;
  const data = Object.keys(task.data ?? {});
  return [
    task.job_number && `Slurm job ${task.job_number}`,
    html`by ${short(owner)}`, queue !== "default" && html`in queue ${short(queue)}`, node && html`on ${short(node)}`, html`submitted ${when(submitted)}`,
    started && !count && `waited ${span(started - submitted - task.earlier_seconds)}`,
    ranFor(task) && `ran ${ranFor(task)}`,
    task.project && "runs in a project", data.length && html`reads <code>${short(data.join(", "), 60)}</code>`,
    task.resume && (task.snapshotted ? html`checkpoint copied ${when(task.snapshotted)}` : task.count ? "resumes from checkpoints" : "no checkpoint copied"),
    peak && `used ${size(peak)} of memory`, progress && html`${progress.fraction === null ? "" : bar(progress.fraction, 1, "done")} ${progress.text}`,
    retry && !count && html`retried as <a href="#/task/${retry}">${shortId(retry)}</a>`,
    provisional && "its result may change, because a scheduler was offline",
    ...(questions.stored.value?.stored ?? []).filter((it) => it.deleted && it.kind !== "sent").map((it) => deletion(it, task)),
  ];
}

/** Why returned files or last states are no longer stored. */
function deletion({ kind, status, count, deleted }, task) {
  const what = `${kind === "state" ? "checkpoint" : "returned files"}${task.count ? ` of ${number(count)}` : ""}`;
  return html`${what} deleted ${when(deleted)}, ${status === "cleaned" ? "by taskd clean" : "because the room was needed"}`;
}

// -- Output -----------------------------------------------------------------------------------------------------------

function outputView(task) {
  if (!output) return "";
  const choose = (key, all) => html`<select aria-label=${key}
    @change=${(event) => void (location.hash = link({ tab: "output", [key]: event.target.value }))}>
    ${all.map(([it, text]) => html`<option value=${it} ?selected=${it === output[key]}>${text}</option>`)}</select>`;
  const numbers = questions.attempts.value.attempts.map((it) => [String(it.number), `attempt ${it.number}`]);
  const wrap = () => void (localStorage.wrap = output.element.classList.toggle("wrap") ? "yes" : "no");
  let nothing = output.isEnded ? "It wrote nothing." : task.attempt ? "Nothing yet." : "The task has not started.";
  if (questions.handlers.value?.handlers.some(({ type, concurrency }) => type === task.type && concurrency > 1))
    nothing = "The output of calls in a shared process is in the log of their worker.";
  return html`<div class="tools">${numbers.length > 1 ? choose("attempt", [["", "newest attempt"], ...numbers]) : ""}
      ${choose("stream", [["both", "both streams"], ["stdout", "stdout"], ["stderr", "stderr"]])}
      <button @click=${wrap}>wrap</button>
      <button @click=${save} title="Save the full output. This page shows only the end">save</button>
      ${output.isFollowing ? "" : html`<button @click=${() => output.showEnd()}>to the end ↓</button>`}
      <span class="right">${output.isEnded ? "" : stateOf("running", "live")}</span></div>
    ${output.error && warning(output.error)} ${output.hasText ? "" : html`<p class="empty">${nothing}</p>`}
    ${output.element}`;
}

/** Save the whole output to a file. */
async function save() {
  const streams = output.stream === "both" ? ["stdout", "stderr"] : [output.stream];
  const parts = await Promise.all(streams.map(async (stream) => (await output.open({ stream })).blob())).catch(notify);
  if (parts) saveFile(new Blob(parts), `${shortId(id)}.log`);
}

// -- Why, attempts, details -------------------------------------------------------------------------------------------

function why() {
  if (!questions.why.value) return "";
  const { text, position, until, nodes } = questions.why.value;
  const isNever = (node) => node.ever === false;
  const fit = (node) => (node.fits ? ["succeeded", "fits"] : isNever(node) ? ["never"] : ["queued", "not now"]);
  const rows = nodes.toSorted((one, other) => naturally(one.name, other.name))
    .map((node) => [short(node.name), stateOf(...fit(node)), node.reason]);
  return html`<p>${nodes.length && nodes.every(isNever) ? stateOf("never", "stuck:") : ""} <b>${text}</b></p>
    <p class="facts">${position ? html`<span>${many(position, "task")} before it</span>` : ""}
      ${until ? html`<span>until ${when(until)}</span>` : ""}</p>
    ${rows.length ? table(["machine", "now", "why"], rows) : ""}`;
}

function attempts() {
  const known = questions.attempts.value?.attempts ?? [];
  if (!known.length) return html`<p class="empty">The task has not started.</p>`;
  const states = { null: "running", ok: "succeeded", lost: "lost", preempted: "cancelled", returned: "cancelled", timeout: "timed_out" };
  const cause = ({ exit_code: exit, signal, error, reason, origin, warnings = [] }) => html`
    ${[exit && `exit ${exit}`, signal && `signal ${signal}`, error?.message, reason, origin, ...warnings].filter(Boolean).join(": ")}
    ${error?.traceback ? html`<details><summary>traceback</summary><pre>${error.traceback}</pre></details>` : ""}`;
  const heads = ["no.", "outcome", "machine", "began", "took", "cpu", "memory", "why"];
  return table(heads, known.slice(-500).reverse().map((it) => [
    html`<a href="#/task/${id}?tab=output&attempt=${it.number}">${it.number}</a>`,
    stateOf(states[it.outcome] ?? "failed", (it.outcome ?? "running").replace("_", " ")), short(it.worker_name, 24),
    when(it.started ?? it.dispatched), it.started && it.ended ? span(it.ended - it.started) : "",
    it.cpu_s ? span(it.cpu_s) : "", it.memory_peak_bytes ? size(it.memory_peak_bytes) : "", cause(it),
  ]));
}

/** The fields that no other part of the page shows, unless they are empty or have their default. */
function details(task) {
  const isPlain = (value) => !value || (typeof value === "object" && !Object.keys(value).length);
  const fields = { ...task, result: task.result === null ? "" : JSON.stringify(task.result, null, 2) };
  fields.constraints = task.constraints?.filter((text) => text !== "files"); // `send` and `fetch` imply that one.
  if (!task.retries) fields.backoff = null;
  const isShown = ([name, value]) => !ELSEWHERE.includes(name) && !isPlain(value) && value !== DEFAULTS[name];
  return facts(Object.entries(fields).filter(isShown).map(([name, value]) => [name === "argv" ? "command" : name.replaceAll("_", " "), shown(name, value)]));
}

function projectText({ directory, environment, packages, pythons = [] }) {
  const parts = [
    `starts in ${directory || "its root"}`,
    environment ? many(packages ?? 0, "package") : "no Python environment",
    environment && pythons.length && `Python ${pythons.join(" or ")}`,
  ];
  return parts.filter(Boolean).join(", ");
}

function shown(name, value) {
  if (TIMES.includes(name)) return html`${new Date(value * 1000).toLocaleString()}, ${when(value)}`;
  if (name === "resources") return Object.entries(value).map(([key, it]) => `${key} ${amount(key, it)}`).join(", ");
  if (name === "timeout" || name === "grace") return span(value);
  if (name === "result") return html`<pre>${value}</pre>`;
  if (name === "argv") return html`<code>${shellLine(value)}</code>`;
  if (name !== "params" && Array.isArray(value)) return value.join(", ");
  if (name === "project") return projectText(value);
  if (name === "data") return Object.keys(value).join(", ");
  if (name === "resume") return "each attempt continues with all files of the one before it";
  if (typeof value !== "object") return String(value);
  const line = JSON.stringify(value);
  return html`<pre>${line.length < 100 ? line : JSON.stringify(value, null, 2)}</pre>`;
}
