// Shared UI components: state badges, formatting, charts, tables and the confirmation dialog.

import { html, ref } from "./lib/lit.js";
import { request, changed, live } from "./api.js";

// -- States: icon, label and color ------------------------------------------------------------------------------------

const RING = "M8 2.5a5.5 5.5 0 1 0 .01 0z";
// SVG paths in a 16 x 16 box. The order matters, because the lists below are slices of the keys.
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

export const stateBadge = (state, label = state.replace("_", " ")) =>
  html`<span class="state ${toneOf(state)}">${icon(state)}${label}</span>`;

/** The state badge of a task or sweep. A sweep whose only unsuccessful tasks were cancelled is not shown as failed. */
export const taskState = ({ state, count }) =>
  state === "failed" && count?.cancelled && !count.failed ? stateBadge("stopped", "finished") : stateBadge(state);

/** The favicon for a health state, as a data: URL. */
export function favicon(state) {
  const [tone, path] = SHAPES[state];
  const color = { good: "1b9a5a", warn: "d08a10", bad: "e0444f" }[tone];
  const shape = `<path d='${path}' fill='none' stroke='#${color}' stroke-width='2'/>`;
  const image = `<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 16'>${shape}</svg>`;
  return `data:image/svg+xml,${encodeURIComponent(image)}`;
}

// -- Text -------------------------------------------------------------------------------------------------------------

export const number = (value) => value.toLocaleString("en-US", { maximumFractionDigits: value < 10 ? 1 : 0 });
export const percent = (part, total) => (total ? Math.round((100 * part) / total) : 0);
export const plural = (count, noun) => `${count.toLocaleString("en-US")} ${noun}${count === 1 ? "" : "s"}`;

export function size(bytes) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${number(bytes / 1024 ** power)} ${["bytes", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** Format an amount of a resource such as cpus, gpus or memory. */
export const amount = (key, value) => (key === "memory" ? size(value) : number(value));

const UNITS = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];

/** Format a duration using its `units` largest units. */
export function duration(seconds, units = 2) {
  if (seconds < 10 && units > 1) return `${Math.max(0, seconds).toFixed(1)} s`;
  const first = UNITS.findIndex(([unit]) => Math.max(1, seconds) >= unit);
  const parts = UNITS.slice(first, first + units).map(([unit, text], position) =>
    `${Math.floor((position ? seconds % UNITS[first + position - 1][0] : seconds) / unit)} ${text}`);
  return parts.filter((text, position) => !position || !text.startsWith("0 ")).join(" ");
}

/** The task's run time so far. Empty unless it is running or has run to completion. */
export const runTime = ({ started, finished, state, earlier_seconds: earlier = 0 }) =>
  started && (finished || state === "running") ? duration((finished ?? Date.now() / 1000) - started + earlier) : "";

/** The number of finished tasks in an array. */
export const finishedCount = (count) => count.succeeded + count.failed + count.cancelled;

/** A relative time such as "5 min ago", with the exact time as a tooltip. */
export function relativeTime(at) {
  const seconds = Date.now() / 1000 - at;
  const text = Math.abs(seconds) < 5 ? "now" : seconds > 0 ? `${duration(seconds, 1)} ago` : `in ${duration(-seconds, 1)}`;
  const exact = new Date(at * 1000);
  return html`<time datetime=${exact.toISOString()} title=${exact.toLocaleString()}>${text}</time>`;
}

/** Truncate in the middle, because names often differ only at the end. */
export const truncate = (text, length = 32) => text.length <= length ? text
  : html`<span title=${text}>${text.slice(0, length / 2)}…${text.slice(1 - length / 2)}</span>`;

/** A task's display name. Other users' tasks have no type if the cluster hides them. */
export const titleOf = ({ type, name, command, index }) =>
  type ? `${name || command || type}${index == null ? "" : ` #${index}`}` : "someone else's task";

/** The URL of a filtered task list. Empty filter values are omitted. */
export const taskListUrl = (filter) => `#/tasks?${new URLSearchParams(Object.entries(filter).filter(([, value]) => value))}`;

/** The suffix of an ID, which CLI commands also accept. */
export const shortId = (id) => id.replace(/^.*(\w{8}(\.\d+)?)$/, "$1");

/** Natural sort order: m2 before m10. */
export const naturalOrder = (a, b) => a.localeCompare(b, "en", { numeric: true });

/** Quote and join arguments for a shell. */
export const shellLine = (args) =>
  args.map((arg) => (/^[\w@%+=:,./-]+$/.test(arg) ? arg : `'${arg.replaceAll("'", "'\\''")}'`)).join(" ");

/** The CLI equivalent of a page, with a copy button. */
export function commandHint(args) {
  const text = shellLine(["taskd", ...args]);
  const copy = () => navigator.clipboard.writeText(text).then(() => notify("Copied"), notify);
  return html`<code>${text}</code><button class="quiet" @click=${copy} title="Copy this command">copy</button>`;
}

/** Download a Blob under this file name. */
export function saveFile(blob, name) {
  const href = URL.createObjectURL(blob);
  Object.assign(document.createElement("a"), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

export const warning = (text, more = "") =>
  html`<p class="warn" role="alert">${icon("degraded")} ${text} ${more}</p>`;

/** A poller's error with a retry button, shown inline so that the rest of the page stays usable. */
export const loadError = (poller) => !poller?.error ? ""
  : warning(poller.error.message, html`<button class="quiet" @click=${() => poller.refresh(true)}>try again</button>`);

export const facts = (pairs) => html`<dl>${pairs.map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

export const table = (headers, rows, kind = "") => html`<table class=${kind}>
  <thead><tr>${headers.map((header) => html`<th>${header}</th>`)}</tr></thead>
  <tbody>${rows.map((row) => html`<tr>${row.map((cell) => html`<td>${cell}</td>`)}</tr>`)}</tbody></table>`;

/** A table whose first column is the row label. On phones, each row becomes a block that repeats the headers. */
export const figureTable = (headers, rows, kind = "") => html`<table class="figures ${kind}">
  <thead><tr>${headers.map((header) => html`<th>${header}</th>`)}</tr></thead>
  <tbody>${rows.map(([name, ...values]) => html`<tr><td class="name">${name}</td>
    ${values.map((value, position) => html`<td data-head=${headers[position + 1]}>${value}</td>`)}</tr>`)}</tbody></table>`;

// -- Charts -----------------------------------------------------------------------------------------------------------

/** An area chart of the last few minutes, oldest value first. Only the ends of the axes are labeled. */
export function historyChart(values, step_s, tone) {
  const peak = Math.max(...values, 1);
  const unit = 10 ** Math.floor(Math.log10(peak));
  const axisMax = Math.ceil(peak / unit) * unit;
  const line = values.map((value, position) => `${(100 * position) / (values.length - 1)} ${24 - (24 * value) / axisMax}`).join("L");
  return html`<div class="curve"><small class="y"><span>${number(axisMax)}</span><span>0</span></small>
    <svg class=${tone} viewBox="0 0 100 24" preserveAspectRatio="none" role="img" aria-label="now ${number(values.at(-1))}">
      <path class="area" d="M0 24L${line}L100 24z" /><path d="M${line}" /></svg>
    <small class="x"><span>${duration(step_s * (values.length - 1), 1)} ago</span><span>now</span></small></div>`;
}

/** A progress or utilization bar. */
export const bar = (part, total, label) => html`<svg class="bar" viewBox="0 0 100 6" preserveAspectRatio="none"
  role="img" aria-label="${label}: ${percent(part, total)} %"><rect width="100" height="6" />
  <rect class="taken" width=${Math.min(100, percent(part, total))} height="6" /></svg>`;

const RESOURCE_NAMES = new Map([["cpus", "CPU"], ["memory", "memory"], ["gpus", "GPU"]]);

/** Bars for a machine's measured load. `used` holds fractions from 0 to 1. */
export const loadBars = (used) => html`<div class="load">${[...RESOURCE_NAMES].filter(([key]) => key in used).map(([key, name]) =>
  html`<small>${name}${key === "gpus" ? " load" : ""}</small>${bar(used[key], 1, `${name} in use`)}<small>${percent(used[key], 1)} %</small>`)}</div>`;

/** Bars for reserved and measured usage. Both map each resource name to [amount, total]. */
export function usageBars(names, reserved, used) {
  const cell = (name, label, [part, total] = [0, 0]) => !total ? html`<span></span>`
    : html`<span class="amount" title="${amount(name, part)} of ${amount(name, total)} ${label}">
      ${bar(part, total, `${name} ${label}`)}<span>${percent(part, total)} %</span></span>`;
  return html`<div class="use"><span></span><small title="Requested by tasks">Reserved</small>
    <small title="Measured, including processes outside taskd">Used</small>${names.map((name) => html`<span>${RESOURCE_NAMES.get(name) ?? name}</span>
      ${cell(name, "reserved", reserved[name])}${cell(name, "used", used[name])}`)}</div>`;
}

/** A note that these GPUs are in use outside taskd. */
export const externalGpuNote = (gpus) =>
  gpus.length ? html`<p><small class="warn">GPU ${gpus.join(", ")}: in use outside taskd</small></p>` : "";

// -- Actions and dialogs ----------------------------------------------------------------------------------------------

let dialog = null;
let notice = "";

/** Show a message or an Error as a toast for a few seconds. */
export function notify(message) {
  const text = message.message ?? message;
  changed((notice = text));
  setTimeout(() => notice === text && changed((notice = "")), 6000);
}

/** Run `act` after the user confirms. It receives the input field's text and returns the message to show. */
export async function confirmAction(options, act) {
  const text = await new Promise((resolve) => changed((dialog = { ...options, resolve })));
  if (text === null) return false;
  const outcome = await act(text).catch((error) => error);
  notify(outcome);
  return !outcome.message;
}

/** Whether the current user may modify this owner's tasks. */
export const canModify = (owner) => live.me?.may_change && (live.me.is_admin || owner === live.me.user);

const RETRY_TEXT =
  "Each runs again as a new task, with the files that were sent before. To send changed files, use taskd retry. " +
  "Failed prerequisites, and dependents that the failure cancelled, run again too.";
const SKIPPED_SHOWN_MAX = 200;

/** Show a dialog that lists the tasks that a retry skipped. `noun` is "task" or "dependent". */
function showSkipped(skipped, noun) {
  const link = (id, text) => html`<a href="#/task/${id}" @click=${() => closeDialog(null)}>${text}</a>`;
  const item = ({ id, name, text, reason, retried_as: retry }) =>
    html`<li>${link(id, name || shortId(id))}: ${text}${reason === "retry_succeeded" ? html` (${link(retry, shortId(retry))})` : ""}</li>`;
  const more = skipped.length - SKIPPED_SHOWN_MAX;
  const list = html`<ul>${skipped.slice(0, SKIPPED_SHOWN_MAX).map(item)}
    ${more > 0 ? html`<li>and ${number(more)} more</li>` : ""}</ul>`;
  changed((dialog = { title: `${plural(skipped.length, noun)} not retried`, list, resolve() {} }));
}

/** Retry or cancel the selected tasks. `count` is a number, or text such as "more than 1,000". */
export function changeTasks(action, selection, count) {
  const tasks = plural(count, "task");
  const title = `${action === "retry" ? "Retry" : "Cancel"} ${tasks}?`;
  const text = action === "retry" ? RETRY_TEXT : "Running tasks are stopped.";
  return confirmAction({ title, text, action: `${action} ${tasks}` }, async () => {
    let total = 0;
    let ongoing = 0;
    let refused = 0; // selected tasks, as opposed to dependents
    const skipped = new Map();
    for (let cursor = ""; cursor !== null; ) {
      const response = await request("POST", `/v1/tasks/${action}`, { ...selection, cursor }).catch((error) => {
        if (!error.details?.skipped) throw error;
        return { ids: [], skipped: error.details.skipped };
      });
      [total, cursor] = [total + response.ids.length, response.cursor ?? null];
      ongoing += response.ongoing?.length ?? 0;
      refused += response.skipped?.length ?? 0;
      for (const task of [...(response.not_retried ?? []), ...(response.skipped ?? [])]) skipped.set(task.id, task);
      for (const retriedId of response.retry_of ?? []) skipped.delete(retriedId); // An earlier page may have skipped it.
    }
    if (skipped.size) showSkipped([...skipped.values()], refused ? "task" : "dependent");
    // A retry merges array tasks into one array and can add tasks, so `total` can differ from `count`.
    if (action === "cancel") return `${plural(total, "task")} cancelled`;
    const parts = [
      total && (total + ongoing + refused === count ? `${plural(total, "task")} resubmitted` : `Resubmitted as ${plural(total, "new task")}`),
      ongoing && `${plural(ongoing, "task")} already being retried`,
      refused && `${plural(refused, "task")} not retried`,
    ];
    return parts.filter(Boolean).join(", ") || "Nothing to retry: no task matches any longer";
  });
}

function closeDialog(value) {
  dialog?.resolve(value);
  changed((dialog = null));
}

const confirmDialog = () => closeDialog(document.getElementById("field")?.value ?? "");

/** The dialog and the toast, rendered above every page. */
export const overlay = () => html`${dialog && html`<dialog aria-labelledby="dialog-title" @close=${() => closeDialog(null)}
    ${ref((element) => element && queueMicrotask(() => element.isConnected && !element.open && element.showModal()))}>
    <h2 id="dialog-title">${dialog.title}</h2>${dialog.list ?? html`<p>${dialog.text}</p>`}
    ${dialog.field && html`<label>${dialog.field}
      <input id="field" maxlength="1000" @keydown=${(event) => event.key === "Enter" && confirmDialog()}></label>`}
    <div><button @click=${() => closeDialog(null)}>${dialog.action ? "go back" : "close"}</button>
      ${dialog.action && html`<button class="primary" @click=${confirmDialog}>${dialog.action}</button>`}</div></dialog>`}
  <p class="notice" role="status" ?hidden=${!notice}>${notice}</p>`;
