// What several pages are made of: states, times, numbers, curves, tables, and the question before a change.

import { html, ref } from "./lib/lit.js";
import { ask, changed, live } from "./api.js";

// -- States: a shape, a word and a colour -----------------------------------------------------------------------------

const RING = "M8 2.5a5.5 5.5 0 1 0 .01 0z";
// Paths in a square of 16 x 16. The order matters: see the lists below.
const SHAPES = {
  scheduled: ["calm", `${RING}M8 5v3l2 1.5`], queued: ["calm", RING],
  waiting: ["calm", "M4 2.5h8M4 13.5h8M5 2.5c0 5.5 6 5.5 6 11M11 2.5c0 5.5-6 5.5-6 11"],
  retrying: ["warn", "M13 8a5 5 0 1 1-1.5-3.5M12 1.5v3.2h-3.2"],
  assigned: ["busy", `${RING}M8 7.9v.2`], running: ["busy", "M5 3v10l8-5z"], cancelling: ["calm", `${RING}M5 8h6`],
  failed: ["bad", "M3.5 3.5l9 9M12.5 3.5l-9 9"], timed_out: ["bad", "M8 4a5 5 0 1 0 .01 0zM6 1.5h4M8 6.5v3"],
  expired: ["bad", "M2.5 2.5h11v11h-11zM5.5 5.5l5 5M10.5 5.5l-5 5"],
  succeeded: ["good", "M2.5 8.5l3.5 3.5 7.5-8"], cancelled: ["calm", `${RING}M4.5 11.5l7-7`],
  up: ["good", RING], draining: ["warn", "M8 2.5v9M4 8l4 4 4-4"], lost: ["bad", "M8 2v7.5M8 13v.1"],
  drained: ["warn", "M2.5 2.5h11v11h-11zM2.5 9l6.5-6.5M7 13.5l6.5-6.5"], stopped: ["calm", "M3.5 3.5h9v9h-9z"],
  ok: ["good", `${RING}M5.5 8l2 2 3.2-3.8`], degraded: ["warn", "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1"],
  down: ["bad", "M5.5 2h5l3.5 3.5v5l-3.5 3.5h-5l-3.5-3.5v-5zM6 6l4 4M10 6l-4 4"], never: ["bad", `${RING}M4.5 4.5l7 7`],
};
const STATES = Object.keys(SHAPES);
export const PENDING = STATES.slice(0, 4);
export const UNFINISHED = STATES.slice(0, 7);
export const FAILED = STATES.slice(7, 10);
export const FINAL = STATES.slice(7, 12);

export const icon = (state) =>
  html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${SHAPES[state]?.[1] ?? RING} /></svg>`;

export const toneOf = (state) => SHAPES[state]?.[0] ?? "calm";

export const stateOf = (state, word = state.replace("_", " ")) =>
  html`<span class="state ${toneOf(state)}">${icon(state)}${word}</span>`;

/** The state of a task or a sweep. Stopping its bad runs does not make a sweep look like a failure. */
export const taskState = ({ state, count }) =>
  state === "failed" && count?.cancelled && !count.failed ? stateOf("stopped", "ended") : stateOf(state);

/** The icon of the tab. */
export function tabIcon(state) {
  const [tone, path] = SHAPES[state];
  const colour = { good: "1b9a5a", warn: "d08a10", bad: "e0444f" }[tone];
  const drawn = `<path d='${path}' fill='none' stroke='#${colour}' stroke-width='2'/>`;
  const picture = `<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'>${drawn}</svg>`;
  return `data:image/svg+xml,${encodeURIComponent(picture)}`;
}

// -- Text -------------------------------------------------------------------------------------------------------------

export const number = (value) => value.toLocaleString("en-US", { maximumFractionDigits: value < 10 ? 1 : 0 });
export const percent = (part, whole) => (whole ? Math.round((100 * part) / whole) : 0);
export const many = (count, noun) => `${count.toLocaleString("en-US")} ${noun}${count === 1 ? "" : "s"}`;

export function size(bytes) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${number(bytes / 1024 ** power)} ${["bytes", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** An amount of cpus, gpus, memory, or what else a node has. */
export const amount = (key, value) => (key === "memory" ? size(value) : number(value));

const UNITS = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

/** A duration in its largest units. */
export function span(seconds, units = 2) {
  if (seconds < 10 && units > 1) return `${Math.max(0, seconds).toFixed(1)} s`;
  const first = UNITS.findIndex(([unit]) => Math.max(1, seconds) >= unit);
  const words = UNITS.slice(first, first + units).map(([unit, word], place) =>
    `${Math.floor((place ? seconds % UNITS[first + place - 1][0] : seconds) / unit)} ${word}`);
  return words.filter((word, place) => !place || !word.startsWith("0 ")).join(" ");
}

/** How long a task ran, or has run so far; empty if it does neither. */
export const ranFor = ({ started, finished, state, earlier_seconds: earlier = 0 }) =>
  started && (finished || state === "running") ? span((finished ?? Date.now() / 1000) - started + earlier) : "";

/** How many entries of an array have ended. */
export const doneOf = (count) => count.succeeded + count.failed + count.cancelled;

/** How long ago, or in how long, with the exact time as title. */
export function when(at) {
  const seconds = Date.now() / 1000 - at;
  const text = Math.abs(seconds) < 5 ? "now" : seconds > 0 ? `${span(seconds, 1)} ago` : `in ${span(-seconds, 1)}`;
  const exact = new Date(at * 1000);
  return html`<time datetime=${exact.toISOString()} title=${exact.toLocaleString()}>${text}</time>`;
}

/** A long name without its middle, because names often differ at their ends. */
export const short = (text, length = 32) => text.length <= length ? text
  : html`<span title=${text}>${text.slice(0, length / 2)}…${text.slice(1 - length / 2)}</span>`;

/** How people call a task. Tasks of others have no type where users only see what is theirs. */
export const titleOf = ({ type, name, command, index }) =>
  type ? `${name || command || type}${index == null ? "" : ` #${index}`}` : "someone else's task";

/** The address of a list of tasks. Empty values of the filter are left out. */
export const listOf = (filter) => `#/tasks?${new URLSearchParams(Object.entries(filter).filter(([, value]) => value))}`;

/** The end of an id, which commands accept too. */
export const shortId = (id) => id.replace(/^.*(\w{8}(\.\d+)?)$/, "$1");

/** The order in which people count: m2 before m10. */
export const naturally = (one, other) => one.localeCompare(other, "en", { numeric: true });

/** Words as a line for a shell. */
export const shellLine = (words) =>
  words.map((word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");

/** A command that does the same as the page, with a button that copies it. */
export function command(words) {
  const text = shellLine(["taskd", ...words]);
  const copy = () => navigator.clipboard.writeText(text).then(() => notify("Copied"), notify);
  return html`<code>${text}</code><button class="quiet" @click=${copy} title="Copy this command">copy</button>`;
}

/** Let the browser save a Blob under this name. */
export function saveFile(blob, name) {
  const href = URL.createObjectURL(blob);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

export const warning = (text, more = "") =>
  html`<p class="warn" role="alert">${icon("degraded")} ${text} ${more}</p>`;

/** What is wrong with one part of a page; the rest stays. */
export const trouble = (question) => !question?.error ? ""
  : warning(question.error.message, html`<button class="quiet" @click=${() => question.ask(true)}>try again</button>`);

export const facts = (pairs) => html`<dl>${pairs.map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

export const table = (heads, rows, kind = "") => html`<table class=${kind}>
  <thead><tr>${heads.map((head) => html`<th>${head}</th>`)}</tr></thead>
  <tbody>${rows.map((row) => html`<tr>${row.map((cell) => html`<td>${cell}</td>`)}</tr>`)}</tbody></table>`;

/** A table whose first column names the row. On a phone, each row is a block that repeats the headings. */
export const figureTable = (heads, rows, kind = "") => html`<table class="figures ${kind}">
  <thead><tr>${heads.map((head) => html`<th>${head}</th>`)}</tr></thead>
  <tbody>${rows.map(([name, ...values]) => html`<tr><td class="name">${name}</td>
    ${values.map((value, place) => html`<td data-head=${heads[place + 1]}>${value}</td>`)}</tr>`)}</tbody></table>`;

// -- Pictures ---------------------------------------------------------------------------------------------------------

/** Values over the last minutes, with the ends of both axes. The newest value is the last. */
export function curve(values, step_s, tone) {
  const most = Math.max(...values, 1);
  const unit = 10 ** Math.floor(Math.log10(most));
  const top = Math.ceil(most / unit) * unit;
  const line = values.map((value, place) => `${(100 * place) / (values.length - 1)} ${24 - (24 * value) / top}`).join("L");
  return html`<div class="curve"><small class="y"><span>${number(top)}</span><span>0</span></small>
    <svg class=${tone} viewBox="0 0 100 24" preserveAspectRatio="none" role="img" aria-label="now ${number(values.at(-1))}">
      <path class="area" d="M0 24L${line}L100 24z" /><path d="M${line}" /></svg>
    <small class="x"><span>${span(step_s * (values.length - 1), 1)} ago</span><span>now</span></small></div>`;
}

/** How much of something is taken. */
export const bar = (part, whole, label) => html`<svg class="bar" viewBox="0 0 100 6" preserveAspectRatio="none"
  role="img" aria-label="${label}: ${percent(part, whole)} %"><rect width="100" height="6" />
  <rect class="taken" width=${Math.min(100, percent(part, whole))} height="6" /></svg>`;

const RESOURCE_NAMES = new Map([["cpus", "CPU"], ["memory", "memory"], ["gpus", "GPU"]]);

/** Bars for the measured load of a machine. `used` has parts from 0 to 1. */
export const load = (used) => html`<div class="load">${[...RESOURCE_NAMES].filter(([key]) => key in used).map(([key, name]) =>
  html`<small>${name}${key === "gpus" ? " load" : ""}</small>${bar(used[key], 1, `${name} in use`)}<small>${percent(used[key], 1)} %</small>`)}</div>`;

/** Bars for what tasks have reserved and for what is really used. Both have [part, whole] under these names. */
export function amounts(names, reserved, used) {
  const cell = (name, word, [part, whole] = [0, 0]) => !whole ? html`<span></span>`
    : html`<span class="amount" title="${amount(name, part)} of ${amount(name, whole)} ${word}">
      ${bar(part, whole, `${name} ${word}`)}<span>${percent(part, whole)} %</span></span>`;
  return html`<div class="use"><span></span><small title="What tasks have asked for">Reserved</small>
    <small title="Measured, with programs outside taskd">Used</small>${names.map((name) => html`<span>${RESOURCE_NAMES.get(name) ?? name}</span>
      ${cell(name, "reserved", reserved[name])}${cell(name, "used", used[name])}`)}</div>`;
}

/** A line about the GPUs with these names, which other programs hold. */
export const outside = (gpus) =>
  gpus.length ? html`<p><small class="warn">GPU ${gpus.join(", ")}: in use outside taskd</small></p>` : "";

// -- Changes ----------------------------------------------------------------------------------------------------------

let question = null;
let notice = "";

/** Show a short message, or that of an error, for some seconds. */
export function notify(said) {
  const text = said.message ?? said;
  changed((notice = text));
  setTimeout(() => notice === text && changed((notice = "")), 6000);
}

/** Change something after the user has agreed. `act` gets the text of the field, and returns what to say at the end. */
export async function change(asked, act) {
  const text = await new Promise((done) => changed((question = { ...asked, done })));
  if (text === null) return false;
  const said = await act(text).catch((error) => error);
  notify(said);
  return !said.message;
}

/** Whether the caller may change a task of this user. */
export const mayChange = (owner) => live.me?.may_change && (live.me.is_admin || owner === live.me.user);

const RETRY_TEXT =
  "Each runs again as a new task, with the files that were sent before. To send changed files, use taskd retry. " +
  "Failed prerequisites, and dependents that the failure cancelled, run again too.";
const SKIPPED_SHOWN_MAX = 200;

/** List the dependents that a retry has left out, until the user closes the dialog. */
function showSkipped(skipped) {
  const item = ({ id, name, text }) =>
    html`<li><a href="#/task/${id}" @click=${() => answer(null)}>${name || shortId(id)}</a>: ${text}</li>`;
  const more = skipped.length - SKIPPED_SHOWN_MAX;
  const list = html`<ul>${skipped.slice(0, SKIPPED_SHOWN_MAX).map(item)}
    ${more > 0 ? html`<li>and ${number(more)} more</li>` : ""}</ul>`;
  changed((question = { title: `${many(skipped.length, "dependent")} not retried`, list, done() {} }));
}

/** Retry or cancel the selected tasks. `count` is a number, or text such as "more than 1,000". */
export function changeTasks(word, selection, count) {
  const tasks = many(count, "task");
  const title = `${word === "retry" ? "Retry" : "Cancel"} ${tasks}?`;
  const text = word === "retry" ? RETRY_TEXT : "Running tasks are stopped.";
  return change({ title, text, action: `${word} ${tasks}` }, async () => {
    let done = 0;
    let ongoing = 0;
    const skipped = new Map();
    for (let cursor = ""; cursor !== null; ) {
      const answer = await ask("POST", `/v1/tasks/${word}`, { ...selection, cursor });
      [done, cursor] = [done + answer.ids.length, answer.cursor ?? null];
      ongoing += answer.ongoing?.length ?? 0;
      for (const dependent of answer.not_retried ?? []) skipped.set(dependent.id, dependent);
      for (const old of answer.retry_of ?? []) skipped.delete(old); // An earlier page may have skipped it.
    }
    if (skipped.size) showSkipped([...skipped.values()]);
    // The entries of one array are retried as one array, and a retry adds tasks, so `done` can differ from `count`.
    if (word === "cancel") return `${many(done, "task")} cancelled`;
    if (ongoing && !done) return `${many(ongoing, "task")} already being retried`;
    return done === count || !done ? `${many(done, "task")} submitted again` : `Submitted again as ${many(done, "new task")}`;
  });
}

function answer(value) {
  question?.done(value);
  changed((question = null));
}

const agreed = () => answer(document.getElementById("field")?.value ?? "");

/** The open question and the notice, on top of every page. */
export const overlay = () => html`${question && html`<dialog aria-labelledby="question" @close=${() => answer(null)}
    ${ref((element) => element && queueMicrotask(() => element.isConnected && !element.open && element.showModal()))}>
    <h2 id="question">${question.title}</h2>${question.list ?? html`<p>${question.text}</p>`}
    ${question.field && html`<label>${question.field}
      <input id="field" maxlength="1000" @keydown=${(event) => event.key === "Enter" && agreed()}></label>`}
    <div><button @click=${() => answer(null)}>${question.action ? "leave it" : "close"}</button>
      ${question.action && html`<button class="primary" @click=${agreed}>${question.action}</button>`}</div></dialog>`}
  <p class="notice" role="status" ?hidden=${!notice}>${notice}</p>`;
