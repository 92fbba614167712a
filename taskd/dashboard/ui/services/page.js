// Services: the health, load and call statistics of each task type and each instance. Problems come first.

import { html, live as bound } from "../lib/lit.js";
import { changed, Poller } from "../api.js";
import {
  bar, duration, figureTable, loadError, naturalOrder, number, plural, relativeTime, stateBadge, taskListUrl, truncate,
} from "../parts.js";
import { errorSpike, failingSteps, isStranded, mayBeHung, peerGroups, slowness } from "./diagnosis.js";
import { STATISTICS_HEADERS, failedTasksUrl, highestP95, latencyText, statisticsCells } from "./statistics.js";

const REFRESH_MS = 2000;
const FAILURES_REFRESH_MS = 4000; // The leader reads up to 1,000 tasks for this response, and caches it for 3 s.
const WINDOW_S = 15 * 60;
const ROWS_SHOWN = { findings: 5, types: 15, instances: 50 };
const TYPES_NAMED = 2;

// For each health value: the state whose icon and color it uses, and its tooltip.
const HEALTH = {
  up: ["up", "Accepts calls"],
  degraded: ["degraded", "Some instances are failing or accept no calls"],
  failing: ["failed", "The latest calls failed"],
  down: ["down", "Accepts no calls"],
  no_instance: ["never", "No worker offers this type"],
  draining: ["draining", "Finishes its open calls, and receives no new ones"],
  paused: ["drained", "Its worker takes no tasks"],
  offline: ["lost", "Its worker is not connected"],
};

const services = new Poller("/v1/services", refreshFailures);
const failures = Object.assign(new Poller("/v1/failures"), { intervalMs: FAILURES_REFRESH_MS });
const expanded = new Set(); // The keys of ROWS_SHOWN whose rows are all shown.
let filterText = "";
let timer = null;

export const page = {
  open(_, query) {
    filterText = query.get("filter") ?? "";
    expanded.clear();
    services.isClosed = false;
    failures.isClosed = false;
    services.refresh();
    // Not driven by summary ticks, which can be 5 s apart and stop when their stream breaks.
    timer = setInterval(refresh, REFRESH_MS);
  },
  close() {
    clearInterval(timer);
    services.isClosed = true;
    failures.isClosed = true;
  },
  tick() {},
  view,
};

function refresh() {
  if (!document.hidden) services.refresh();
}

function refreshFailures({ types }) {
  if (types.some((type) => type.statistics?.failures)) failures.refresh();
}

function view() {
  return html`<h1 class="hidden">Services</h1>${loadError(services)} ${services.value ? content(services.value) : ""}`;
}

function content(list) {
  if (!list.types.length && !list.instances.length) return emptyState();
  const allInstances = comparedWithPeers(list.instances);
  const instances = allInstances.filter((instance) => matchesFilter(instance.name, instance.node, ...instance.types));
  const typesOfMatches = new Set(
    allInstances.filter(({ name, node }) => matchesFilter(name, node)).flatMap((instance) => instance.types),
  );
  const types = list.types.filter(({ type }) => matchesFilter(type) || typesOfMatches.has(type));
  types.sort((a, b) => urgency(b) - urgency(a) || naturalOrder(a.type, b.type));
  return html`<div class="services">
    <div class="tools"><span class="calm">${windowText(list)}</span>
      <input class="right" type="search" placeholder="Filter this page" aria-label="Filter by type, service or machine"
        autocomplete="off" spellcheck="false" .value=${bound(filterText)} @input=${setFilter}></div>
    ${findings(types, instances, list)} ${typeTable(types)} ${instanceTable(instances)}</div>`;
}

function emptyState() {
  return html`<section class="services"><h2>No services yet</h2>
    <p>A service is an HTTP server, in any language, that runs tasks. Register it on the worker that it runs on:</p>
    <pre class="wrap">taskd service register NAME --url URL</pre>
    <p>Tasks of the type NAME are then sent to that URL, and their statistics appear here. Python handlers and the
      services in <code>[worker.services]</code> appear here too.</p></section>`;
}

function windowText({ since, at, step }) {
  const start = new Date(since * 1000);
  const time = html`<time datetime=${start.toISOString()}>${start.toLocaleTimeString()}</time>`;
  const isFull = at - since >= WINDOW_S - step;
  const length = isFull ? "the last 15 min" : `${duration(at - since, 1)} so far, up to 15 min`;
  return html`Statistics since ${time} (${length}). They restart when the leader changes.`;
}

// -- Filtering and ordering -------------------------------------------------------------------------------------------

const servicesUrl = (filter) => (filter ? `#/services?${new URLSearchParams({ filter })}` : "#/services");

function setFilter(event) {
  filterText = event.target.value;
  history.replaceState(null, "", servicesUrl(filterText));
  changed();
}

function matchesFilter(...names) {
  const needle = filterText.trim().toLowerCase();
  return names.some((name) => name.toLowerCase().includes(needle));
}

/** Deliberately coarse: rows sorted by their statistics would move on every refresh. */
function urgency(type) {
  if (isStranded(type) || isFailing(type)) return 3;
  if (type.health !== "up") return 2;
  return type.statistics?.calls || type.open_calls || type.backlog ? 1 : 0;
}

const isFailing = (type) => type.health === "failing" || errorSpike(type.statistics) !== null;

/** The instances by service name and machine, Python handlers last. Peers share the scale of their latency sparklines. */
function comparedWithPeers(instances) {
  const compared = peerGroups(instances).flatMap((group) => {
    const p95Scale_s = Math.max(...group.map((instance) => highestP95(instance.statistics)));
    return group.map((instance) => ({
      ...instance, p95Scale_s, slow: slowness(instance, group), mayBeHung: mayBeHung(instance, group),
    }));
  });
  const rank = ({ kind }) => (kind === "handlers" ? 1 : 0);
  return compared.sort((a, b) =>
    rank(a) - rank(b) || naturalOrder(a.name, b.name) || naturalOrder(a.node, b.node));
}

/** The first rows of a list, and a button that shows or hides the others. */
function truncated(key, rows) {
  if (rows.length <= ROWS_SHOWN[key]) return { shown: rows, button: "" };
  const isExpanded = expanded.has(key);
  const toggle = () => changed(isExpanded ? expanded.delete(key) : expanded.add(key));
  const label = isExpanded ? `show fewer ${key}` : `show all ${number(rows.length)} ${key}`;
  return {
    shown: isExpanded ? rows : rows.slice(0, ROWS_SHOWN[key]),
    button: html`<button aria-expanded=${String(isExpanded)} @click=${toggle}>${label}</button>`,
  };
}

// -- What needs attention ---------------------------------------------------------------------------------------------

function findings(types, instances, list) {
  const all = [
    ...types.filter(isFailing).map((type) => failingFinding(type, list)),
    ...types.filter(isStranded).map(strandedFinding),
    ...instances.filter((instance) => instance.mayBeHung).map(hungFinding),
    ...instances.filter((instance) => instance.slow).map(slowFinding),
  ];
  if (!all.length) return "";
  const { shown, button } = truncated("findings", all);
  return html`<section class="findings" aria-label="Needs attention"><h2>Needs attention</h2>
    <ul>${shown}</ul>${button}</section>`;
}

function failingFinding({ type, health, instances, statistics }, { since, step }) {
  const spike = errorSpike(statistics);
  const steps = failingSteps(statistics);
  const cause = newestCause(type, since);
  const where = health === "failing" && instances > 1 ? " on every available instance" : "";
  const evidence = spike ? `${number(spike.failures)} of its last ${plural(spike.calls, "call")}` : "its latest calls";
  const onset = steps ? `This started within the last ${duration(steps * step)}.` : "";
  return html`<li>${stateBadge("failed", "failing")}<div>
    <p><b>${truncate(type, 48)}</b> ${health === "up" ? "has many failures" : "is failing"}${where}: ${evidence} failed. ${onset}
      <a href=${failedTasksUrl(type)}>List the failed tasks</a></p>
    ${cause ? html`<p class="calm">Latest cause (${relativeTime(cause.newest)}):
      <a href="#/task/${cause.ids[0]}">${truncate(cause.reason || cause.state, 200)}</a></p>` : ""}</div></li>`;
}

function newestCause(type, since) {
  const causes = (failures.value?.failures ?? []).filter((cause) => cause.type === type && cause.newest >= since);
  return causes.sort((a, b) => b.newest - a.newest)[0];
}

function strandedFinding({ type, health, backlog }) {
  const reason = health === "no_instance"
    ? html`no instance. Check the type's spelling, or run <code>taskd service register NAME --url URL</code> on a worker.`
    : "none of its instances accepts calls.";
  return html`<li>${healthBadge(health)}<p><b>${truncate(type, 48)}</b> has a backlog of
    <a href=${backlogUrl(type)}>${plural(backlog, "task")}</a> and ${reason}</p></li>`;
}

function hungFinding(instance) {
  return html`<li>${stateBadge("degraded", "slow")}<p><b>${instanceName(instance)} on ${truncate(instance.node, 24)}</b>
    may be hung: a call has been open for ${duration(instance.oldest_call)}, far longer than usual.
    <a href=${peersUrl(instance)}>Compare the instances</a></p></li>`;
}

function slowFinding(instance) {
  const { label, latency_s, peerLatency_s } = instance.slow;
  return html`<li>${stateBadge("degraded", "slow")}<p><b>${instanceName(instance)} on ${truncate(instance.node, 24)}</b>
    may be slow: its ${label} is ${latencyText(latency_s)}, compared with ${latencyText(peerLatency_s)} on the other
    instances. <a href=${peersUrl(instance)}>Compare them</a></p></li>`;
}

// -- Tables -----------------------------------------------------------------------------------------------------------

function typeTable(types) {
  const headers = ["type", "health", "open calls", "backlog", ...STATISTICS_HEADERS];
  const { shown, button } = truncated("types", types);
  return html`<section aria-label="Types"><div class="tools"><h2>${plural(types.length, "type")}</h2>${button}</div>
    ${types.length ? figureTable(headers, shown.map(typeRow)) : ""}</section>`;
}

function typeRow(view) {
  const { type, health, instances, healthy_instances: healthy, backlog, statistics } = view;
  const backlogLink = html`<a class=${isStranded(view) ? "bad" : ""} href=${backlogUrl(type)}>${number(backlog)}</a>`;
  return [
    html`<a class=${isStranded(view) || isFailing(view) ? "flagged" : ""} href=${taskListUrl({ type })}>${truncate(type, 48)}</a>`,
    html`${healthBadge(health)} ${instances ? html`<small>${number(healthy)} of ${number(instances)} healthy</small>` : ""}`,
    openCalls(view),
    backlog ? backlogLink : "0",
    ...statisticsCells(statistics, { type }),
  ];
}

function instanceTable(instances) {
  const headers = ["service", "machine", "health", "open calls", ...STATISTICS_HEADERS];
  const { shown, button } = truncated("instances", instances);
  return html`<section aria-label="Instances">
    <div class="tools"><h2>${plural(instances.length, "instance")}</h2>${button}</div>
    ${instances.length ? figureTable(headers, shown.map(instanceRow)) : ""}</section>`;
}

function instanceRow(instance) {
  const { node, url, types, health, slow, statistics, p95Scale_s } = instance;
  const unnamed = types.length - TYPES_NAMED;
  const typeNames = `${types.slice(0, TYPES_NAMED).join(", ")}${unnamed > 0 ? ` and ${number(unnamed)} more` : ""}`;
  return [
    html`<a href=${peersUrl(instance)}>${instanceName(instance)}</a> <small>${truncate(typeNames, 56)}</small>`,
    html`${truncate(node, 24)} ${url ? html`<small>${truncate(url.replace(/^http:\/\/|\/$/g, ""), 28)}</small>` : ""}`,
    html`${healthBadge(health)} ${slow ? html`<span class="slow">${stateBadge("degraded", "slow")}</span>` : ""}`,
    openCalls(instance),
    ...statisticsCells(statistics, { p95Scale_s }),
  ];
}

const instanceName = ({ kind, name }) => (kind === "handlers" ? "Python handlers" : truncate(name));

const peersUrl = ({ name, types }) => servicesUrl(name || types[0]);

const backlogUrl = (type) => taskListUrl({ type, state: "queued,assigned" });

function healthBadge(health) {
  const [state, tooltip] = HEALTH[health] ?? ["queued", ""];
  return html`<span title=${tooltip}>${stateBadge(state, health.replace("_", " "))}</span>`;
}

function openCalls({ open_calls: awaited, abandoned_calls: abandoned, capacity }) {
  const open = awaited + abandoned;
  const tooltip = "Cancelled or timed out, but the service has not responded yet";
  return html`${number(open)} of ${number(capacity)}${capacity ? bar(open, capacity, "capacity in use") : ""}
    ${abandoned ? html`<small title=${tooltip}>${number(abandoned)} abandoned</small>` : ""}`;
}
