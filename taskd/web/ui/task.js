// A task: its output, why it waits, its attempts, and all of its fields. An array shows a cell for each entry first.

import { html } from "./lib/lit.js";
import { Question, changed, glance } from "./api.js";
import { Output } from "./output.js";
import {
  FAILED, FINAL, PENDING, amount, bar, cells, changeTasks, doneOf, facts, many, mayChange, notify, number, percent,
  ranFor, short, shortId, size, span, stateOf, table, titleOf, trouble, warning, when,
} from "./parts.js";

const LETTERS = { s: "succeeded", f: "failed", r: "running", w: "waiting", c: "cancelled" };
const TIMES = ["submitted", "changed", "started", "finished", "not_before", "deadline"];

let id = "";
let query = new URLSearchParams();
let questions = {};
let output = null;
let pointed = ""; // the cell under the mouse

export const page = {
  name: "Task",
  title: () => (questions.task.value ? `${titleOf(questions.task.value)} ${questions.task.value.state}` : "Task"),
  command: () => [{ output: "logs", why: "explain" }[tab()] ?? "show", shortId(id)],
  open(path, asked) {
    query = asked;
    const about = (what) => new Question(`/v1/tasks/${encodeURIComponent(id)}${what}`, arrange);
    if (path !== id) {
      id = path;
      questions = { task: about(""), attempts: about("/attempts"), why: about("/explain"), details: about("/result") };
      questions.output = questions.attempts;
    }
    questions.entries = about(`/map?first=${query.get("first") ?? 0}`);
    questions.task.ask();
    arrange();
  },
  close() {
    output?.close();
    output = null;
    glance(false);
  },
  tick() {
    const { value, error } = questions.task;
    if (value && FINAL.includes(value.state) && !error) return;
    questions.task.ask();
    questions[tab()]?.ask();
  },
  view,
};

/** The part that is shown: what the user has chosen, else what matters most now. */
function tab() {
  const task = questions.task.value;
  if (query.has("tab") || !task) return query.get("tab");
  return task.count ? "entries" : PENDING.includes(task.state) && !task.attempt ? "why" : "output";
}

/** Ask for what the shown part needs, again when the task has another state. */
function arrange() {
  const task = questions.task.value;
  const needed = questions[tab()];
  if (!task?.type || !needed) return;
  if (tab() !== "output" && output) page.close();
  if (needed.state !== task.state) {
    needed.state = task.state;
    needed.ask(true);
  } else if (tab() === "output" && !output && needed.value) openOutput();
}

function openOutput() {
  output = new Output({ id, attempt: query.get("attempt") ?? "", stream: query.get("stream") ?? "both" }, () => {
    glance(Boolean(output && !output.isEnded));
    changed();
  });
  output.element.classList.toggle("wrap", localStorage.wrap !== "no");
  glance(true);
}

const link = (changes) => `#/task/${id}?${new URLSearchParams({ ...Object.fromEntries(query), ...changes })}`;

function view() {
  const task = questions.task.value;
  if (!task) return questions.task.error ? trouble(questions.task) : html`<p class="empty">Looking for ${id}…</p>`;
  const isFinal = FINAL.includes(task.state);
  const tabs = task.count ? ["entries", "details"] : ["output", ...(isFinal ? [] : ["why"]), "attempts", "details"];
  const parts = { output: outputView, why, attempts, details, entries };
  return html`<div class="tools"><a href=${task.array ? `#/task/${task.array}` : "#/tasks"} title="Back">←</a>
      <h1>${short(titleOf(task), 90)}</h1> ${stateOf(task.state)} ${task.exit_code ? `exit ${task.exit_code}` : ""}
      <q ?hidden=${!task.reason}>${short(task.reason, 160)}</q>
      <span class="right">${mayChange(task.owner) ? buttons(task, isFinal) : ""}</span></div>
    <p class="facts">${summary(task).filter(Boolean).map((fact) => html`<span>${fact}</span>`)}</p>
    ${trouble(questions.task)}
    ${task.type && html`<nav class="tabs" aria-label="Parts">${tabs.map((name) => html`
        <a href="#/task/${id}?tab=${name}" aria-current=${String(name === tab())}>${name}</a>`)}</nav>
      ${trouble(questions[tab()])} ${parts[tab()]?.(task)}`}`;
}

function buttons({ id: full, count }, isFinal) {
  const button = (word, tasks, concerned, text = word) => html`<button @click=${async () => {
    await changeTasks(word, tasks, concerned);
    questions.task.ask(true);
  }}>${text}</button>`;
  if (!count) return button(isFinal ? "retry" : "cancel", { ids: [full] }, 1);
  const left = count.total - doneOf(count);
  const failed = { in: full, states: FAILED };
  return html`${count.failed ? button("retry", failed, count.failed, `retry ${number(count.failed)} failed`) : ""}
    ${left ? button("cancel", { ids: [full] }, left, "cancel the rest") : ""}`;
}

function summary(task) {
  const { owner, queue, worker_name: node, submitted, started, count, progress, retried_as: retry, provisional } = task;
  const peak = questions.attempts.value?.attempts.at(-1)?.memory_peak_bytes;
  return [
    task.job_number && `Slurm job ${task.job_number}`,
    short(owner), short(queue), node && html`on ${short(node)}`, html`submitted ${when(submitted)}`,
    started && !count && `waited ${span(started - submitted)}`, ranFor(task) && `ran ${ranFor(task)}`,
    peak && `peak ${size(peak)}`, progress && html`${bar(progress.fraction ?? 0, 1, "done")} ${progress.text}`,
    retry && html`retried as <a href="#/task/${retry}">${shortId(retry)}</a>`,
    provisional && "may get another result, because a scheduler was away",
  ];
}

// -- Output -----------------------------------------------------------------------------------------------------------

function outputView(task) {
  if (!output) return "";
  const choose = (key, all) => html`<select aria-label=${key}
    @change=${(event) => void (location.hash = link({ tab: "output", [key]: event.target.value }))}>
    ${all.map(([it, text]) => html`<option value=${it} ?selected=${it === output[key]}>${text}</option>`)}</select>`;
  const numbers = questions.attempts.value.attempts.map((it) => [String(it.number), `attempt ${it.number}`]);
  const wrap = () => void (localStorage.wrap = output.element.classList.toggle("wrap") ? "yes" : "no");
  const nothing = output.isEnded ? "It wrote nothing." : task.attempt ? "Nothing yet." : "It has not begun.";
  return html`<div class="tools">${numbers.length > 1 ? choose("attempt", [["", "all attempts"], ...numbers]) : ""}
      ${choose("stream", [["both", "both streams"], ["stdout", "stdout"], ["stderr", "stderr"]])}
      <button @click=${wrap}>wrap</button>
      <button @click=${save} title="Save all of it. This page has the end">save</button>
      ${output.isFollowing ? "" : html`<button @click=${() => output.showEnd()}>to the end ↓</button>`}
      <span class="right">${output.isEnded ? "" : stateOf("running", "follows")}</span></div>
    ${output.error && warning(output.error)} ${output.hasText ? "" : html`<p class="empty">${nothing}</p>`}
    ${output.element}`;
}

/** Save the whole output to a file. */
async function save() {
  const streams = output.stream === "both" ? ["stdout", "stderr"] : [output.stream];
  const parts = await Promise.all(streams.map(async (stream) => (await output.open({ stream })).blob())).catch(notify);
  if (!parts) return;
  const href = URL.createObjectURL(new Blob(parts));
  Object.assign(document.createElement("a"), { href, download: `${shortId(id)}.log` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

// -- Why, attempts, details -------------------------------------------------------------------------------------------

function why() {
  if (!questions.why.value) return "";
  const { text, position, until, nodes } = questions.why.value;
  const isNever = (node) => node.ever === false;
  const fit = (node) => (node.fits ? ["succeeded", "fits"] : isNever(node) ? ["never"] : ["queued", "not now"]);
  const rows = nodes.map((node) => [short(node.name), stateOf(...fit(node)), node.why]);
  return html`<p>${nodes.length && nodes.every(isNever) ? stateOf("never", "NEVER") : ""} <b>${text}</b></p>
    <p class="facts">${position ? html`<span>${many(position, "task")} before it</span>` : ""}
      ${until ? html`<span>until ${when(until)}</span>` : ""}</p>
    ${rows.length ? table(["node", "now", "why"], rows) : ""}`;
}

function attempts() {
  const known = questions.attempts.value?.attempts ?? [];
  if (!known.length) return html`<p class="empty">It has not begun.</p>`;
  const states = { null: "running", ok: "succeeded", lost: "lost", preempted: "cancelled", timeout: "timed_out" };
  const cause = ({ exit_code: exit, signal, error, reason, warnings = [] }) => html`
    ${[exit && `exit ${exit}`, signal && `signal ${signal}`, error?.message, reason, ...warnings].filter(Boolean).join(": ")}
    ${error?.traceback ? html`<details><summary>traceback</summary><pre>${error.traceback}</pre></details>` : ""}`;
  const heads = ["no.", "outcome", "node", "began", "took", "cpu", "memory", "why"];
  return table(heads, known.slice(-500).reverse().map((it) => [
    html`<a href="#/task/${id}?tab=output&attempt=${it.number}">${it.number}</a>`,
    stateOf(states[it.outcome] ?? "failed", (it.outcome ?? "running").replace("_", " ")), short(it.worker_name, 24),
    when(it.started ?? it.dispatched), it.started && it.ended ? span(it.ended - it.started) : "",
    it.cpu_s ? span(it.cpu_s) : "", it.memory_peak_bytes ? size(it.memory_peak_bytes) : "", cause(it),
  ]));
}

function details(task) {
  const { result, files } = questions.details.value ?? {};
  const isEmpty = (value) => !value || (typeof value === "object" && !Object.keys(value).length);
  const fields = Object.entries({ ...task, files: files && { ...files, data: undefined } }).filter(([, value]) => !isEmpty(value));
  if (result != null) fields.unshift(["result", result]);
  return facts(fields.map(([name, value]) => [name.replaceAll("_", " "), shown(name, value)]));
}

function shown(name, value) {
  if (TIMES.includes(name)) return html`${new Date(value * 1000).toLocaleString()}, ${when(value)}`;
  if (name === "resources") return Object.entries(value).map(([key, it]) => `${key} ${amount(key, it)}`).join(", ");
  if (typeof value !== "object") return String(value);
  const line = JSON.stringify(value);
  return html`<pre>${line.length < 100 ? line : JSON.stringify(value, null, 2)}</pre>`;
}

// -- Entries of an array ----------------------------------------------------------------------------------------------

function entries({ id: full, count, submitted }) {
  const ended = doneOf(count);
  const left_s = ended > 9 ? ((Date.now() / 1000 - submitted) / ended) * (count.total - ended) : 0;
  const list = (name, states = name) => (count[name]
    ? html`<a href="#/tasks?in=${full}&state=${states}">${stateOf(name, `${number(count[name])} ${name}`)}</a>` : "");
  const go = (event) => event.key === "Enter" && openEntry(event.target.value);
  return html`${bar(ended, count.total, "ended")}<div class="tools"><b>${percent(ended, count.total)} %</b>
      <span>of ${number(count.total)}${left_s ? `, about ${span(left_s, 1)} left` : ""}</span>
      ${list("succeeded")} ${list("failed", FAILED)} ${list("running")} ${list("queued", PENDING)}
      ${count.to_come ? stateOf("waiting", `${number(count.to_come)} to come`) : ""} ${list("cancelled")}
      <label class="right">entry <input type="number" min="0" @keydown=${go}></label></div>
    ${questions.entries.value ? map(questions.entries.value) : ""}`;
}

const openEntry = (place) => void (location.hash = `#/task/${id}.${place}`);

function map({ states, numbers, next }) {
  const width = document.querySelector("main").clientWidth - 32;
  const pixels = [16, 14, 12, 10, 8].find((it) => Math.ceil(states.length / Math.floor(width / it)) * it < 420) ?? 6;
  const columns = Math.floor(width / pixels);
  /** The number of the entry under the mouse, and its state. */
  const under = ({ offsetX, offsetY }) => {
    let place = Math.floor(offsetY / pixels) * columns + Math.floor(offsetX / pixels);
    const state = LETTERS[states[place]];
    const range = state && numbers.find(([first, last]) => place <= last - first || void (place -= last - first + 1));
    return range ? [range[0] + place, state] : [];
  };
  const point = (text) => text !== pointed && changed((pointed = text));
  const click = (event) => under(event).length && openEntry(under(event)[0]);
  return html`<div class="map" @click=${click} @mousemove=${(event) => point(under(event).join(" "))}
      @mouseleave=${() => point("")}>${cells(states, columns, pixels, "The state of each entry")}</div>
    <p class="facts"><span>${pointed || "A cell is an entry. A click opens it."}</span>
      ${query.get("first") ? html`<a href=${link({ first: 0 })}>first entries</a>` : ""}
      ${next == null ? "" : html`<a href=${link({ first: next })}>entries from ${number(next)} on</a>`}</p>`;
}
