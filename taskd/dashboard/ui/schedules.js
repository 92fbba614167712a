// Schedules: when each runs next, and how its last run went. Users see their own, and administrators all.

import { html } from "./lib/lit.js";
import { ask, live, Question } from "./api.js";
import { change, figureTable, many, mayChange, short, span, stateOf, trouble, warning, when } from "./parts.js";

const question = new Question("/v1/schedules");

export const page = {
  name: "Schedules",
  command: () => ["schedule", "list"],
  open: () => question.ask(),
  tick: () => question.ask(),
  view,
};

function view() {
  const all = question.value?.schedules;
  return html`<h1 class="hidden">Schedules</h1>${trouble(question)} ${all ? scheduleTable(all) : ""}`;
}

function scheduleTable(all) {
  if (!all.length) {
    return html`<p class="empty">${live.me?.is_admin ? "There are" : "You have"} no schedules. Example:
      <code>taskd schedule add nightly --cron '30 2 * * *' -- /srv/backup.sh</code></p>`;
  }
  const stopped = all.filter((schedule) => schedule.paused_reason);
  return html`${stopped.map(({ name, paused_reason: reason }) => warning(`${name} was paused, because ${reason}.`))}
    <div class="tools"><b>${many(all.length, "schedule")}</b></div>
    ${figureTable(["schedule", "owner", "submits", "when", "next run", "last run"], all.map(row), "words")}`;
}

function row(schedule) {
  const { name, owner, tasks, cron, zone, every } = schedule;
  const button = html`<button aria-label="run now: ${name}" @click=${() => run(schedule)}>run now</button>`;
  return [
    short(name),
    short(owner, 20),
    short(tasksText(tasks), 40),
    cron ? html`<code>${cron}</code> <small>${zone}</small>` : `every ${span(every, every < 60 ? 1 : 4)}`,
    html`${nextRun(schedule)} ${mayChange(owner) ? button : ""}`,
    lastRun(schedule),
  ];
}

/** What a schedule submits: one task, or a list of tasks. */
function tasksText(tasks) {
  const [first, ...others] = [tasks].flat();
  const text = first?.argv?.join(" ") || first?.shell || first?.name || first?.type || "";
  return others.length ? `${text} and ${others.length} more` : text;
}

function nextRun({ next, paused }) {
  if (paused) return stateOf("drained", "paused");
  return next === null ? "never" : when(next);
}

function lastRun({ last, last_id: id, last_state: state, skipped, skipped_reason: reason }) {
  const link = id ? html`<a href="#/task/${id}">${stateOf(state)}</a>` : "";
  return html`${last ? html`${link} ${when(last)}` : "not yet"}
    ${skipped ? html`<p><small class="warn">skipped ${when(skipped)}: ${reason}</small></p>` : ""}`;
}

function run({ name, owner }) {
  const asked = { title: `Run ${name} now?`, text: "Its next run stays as planned.", action: "start a run" };
  return change(asked, async () => {
    const path = `/v1/schedules/${encodeURIComponent(name)}/run`;
    const { ids } = await ask("POST", `${path}?${new URLSearchParams({ owner })}`);
    question.ask();
    return `${many(ids.length, "task")} submitted`;
  });
}
