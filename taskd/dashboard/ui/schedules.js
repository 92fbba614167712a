// The Schedules page: the next and last run of each schedule. Users see their own, administrators see all.

import { html } from "./lib/lit.js";
import { request, live, Poller } from "./api.js";
import {
  canModify, confirmAction, duration, figureTable, loadError, plural, relativeTime, stateBadge, truncate, warning,
} from "./parts.js";

const poller = new Poller("/v1/schedules");

export const page = {
  name: "Schedules",
  command: () => ["schedule", "list"],
  open: () => poller.refresh(),
  tick: () => poller.refresh(),
  view,
};

function view() {
  const all = poller.value?.schedules;
  return html`<h1 class="hidden">Schedules</h1>${loadError(poller)} ${all ? scheduleTable(all) : ""}`;
}

function scheduleTable(all) {
  if (!all.length) {
    return html`<p class="empty">${live.me?.is_admin ? "There are" : "You have"} no schedules. Example:
      <code>taskd schedule add nightly --cron '30 2 * * *' -- /srv/backup.sh</code></p>`;
  }
  const stopped = all.filter((schedule) => schedule.paused_reason);
  return html`${stopped.map(({ name, paused_reason: reason }) => warning(`${name} was paused because ${reason}.`))}
    <div class="tools"><b>${plural(all.length, "schedule")}</b></div>
    ${figureTable(["schedule", "owner", "submits", "when", "next run", "last run"], all.map(row), "textual")}`;
}

function row(schedule) {
  const { name, owner, tasks, cron, zone, every } = schedule;
  const button = html`<button aria-label="run now: ${name}" @click=${() => run(schedule)}>run now</button>`;
  return [
    truncate(name),
    truncate(owner, 20),
    truncate(tasksText(tasks), 40),
    cron ? html`<code>${cron}</code> <small>${zone}</small>` : `every ${duration(every, every < 60 ? 1 : 4)}`,
    html`${nextRun(schedule)} ${canModify(owner) ? button : ""}`,
    lastRun(schedule),
  ];
}

/** Describe the task or tasks that a schedule submits. */
function tasksText(tasks) {
  const [first, ...others] = [tasks].flat();
  const text = first?.argv?.join(" ") || first?.shell || first?.name || first?.type || "";
  return others.length ? `${text} and ${others.length} more` : text;
}

function nextRun({ next, paused }) {
  if (paused) return stateBadge("drained", "paused");
  return next === null ? "never" : relativeTime(next);
}

function lastRun({ last, last_id: id, last_state: state, skipped, skipped_reason: reason }) {
  const link = id ? html`<a href="#/task/${id}">${stateBadge(state)}</a>` : "";
  return html`${last ? html`${link} ${relativeTime(last)}` : "not yet"}
    ${skipped ? html`<p><small class="warn">skipped ${relativeTime(skipped)}: ${reason}</small></p>` : ""}`;
}

function run({ name, owner }) {
  const dialog = { title: `Run ${name} now?`, text: "The next scheduled run is not affected.", action: "start a run" };
  return confirmAction(dialog, async () => {
    const path = `/v1/schedules/${encodeURIComponent(name)}/run`;
    const { ids } = await request("POST", `${path}?${new URLSearchParams({ owner })}`);
    poller.refresh();
    return `${plural(ids.length, "task")} submitted`;
  });
}
