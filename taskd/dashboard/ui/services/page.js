// Services: the health, load and call statistics of each task type and each instance. Problems come first.

import { html, live as bound } from "../lib/lit.js";
import { changed, Question } from "../api.js";
import {
  bar, figureTable, listOf, many, naturally, number, short, span, stateOf, trouble, when,
} from "../parts.js";
import { errorSpike, failingSteps, isStranded, mayHang, peerGroups, slowness } from "./diagnosis.js";
import { STATISTICS_HEADS, failedTasksAddress, highestP95, latencyText, statisticsCells } from "./statistics.js";

const REFRESH_MS = 2000;
const FAILURES_REFRESH_MS = 4000; // The leader reads up to 1,000 tasks for this response, and caches it for 3 s.
const WINDOW_S = 15 * 60;
const ROWS_SHOWN = { findings: 5, types: 15, instances: 50 };
const TYPES_NAMED = 2;

// For each health of a type or an instance: the state whose icon and colour it has, and its tooltip.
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

const services = new Question("/v1/services", askForCauses);
const failures = Object.assign(new Question("/v1/failures"), { restMs: FAILURES_REFRESH_MS });
const expanded = new Set(); // The keys of ROWS_SHOWN whose rows are all shown.
let filterText = "";
let timer = null;

export const page = {
  open(_, query) {
    filterText = query.get("filter") ?? "";
    expanded.clear();
    services.isClosed = false;
    failures.isClosed = false;
    services.ask();
    // Not driven by digest ticks, which can be 5 s apart, or stop when their stream breaks.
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
  if (!document.hidden) services.ask();
}

function askForCauses({ types }) {
  if (types.some((type) => type.statistics?.failures)) failures.ask();
}

function view() {
  return html`<h1 class="hidden">Services</h1>${trouble(services)} ${services.value ? content(services.value) : ""}`;
}

function content(list) {
  if (!list.types.length && !list.instances.length) return emptyState();
  const allInstances = comparedWithPeers(list.instances);
  const instances = allInstances.filter((instance) => matchesFilter(instance.name, instance.node, ...instance.types));
  const typesOfMatches = new Set(
    allInstances.filter(({ name, node }) => matchesFilter(name, node)).flatMap((instance) => instance.types),
  );
  const types = list.types.filter(({ type }) => matchesFilter(type) || typesOfMatches.has(type));
  types.sort((one, other) => urgency(other) - urgency(one) || naturally(one.type, other.type));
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
  const length = isFull ? "the last 15 min" : `${span(at - since, 1)} so far, up to 15 min`;
  return html`Statistics since ${time} (${length}). They restart when the leader changes.`;
}

// -- Filtering and ordering -------------------------------------------------------------------------------------------

const servicesAddress = (filter) => (filter ? `#/services?${new URLSearchParams({ filter })}` : "#/services");

function setFilter(event) {
  filterText = event.target.value;
  history.replaceState(null, "", servicesAddress(filterText));
  changed();
}

function matchesFilter(...names) {
  const wanted = filterText.trim().toLowerCase();
  return names.some((name) => name.toLowerCase().includes(wanted));
}

/** Coarse on purpose: rows that were sorted by their numbers would move with every refresh. */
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
      ...instance, p95Scale_s, slow: slowness(instance, group), mayHang: mayHang(instance, group),
    }));
  });
  const rank = ({ kind }) => (kind === "handlers" ? 1 : 0);
  return compared.sort((one, other) =>
    rank(one) - rank(other) || naturally(one.name, other.name) || naturally(one.node, other.node));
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
    ...instances.filter((instance) => instance.mayHang).map(hungFinding),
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
  const evidence = spike ? `${number(spike.failures)} of its last ${many(spike.calls, "call")}` : "its latest calls";
  const onset = steps ? `This started within the last ${span(steps * step)}.` : "";
  return html`<li>${stateOf("failed", "failing")}<div>
    <p><b>${short(type, 48)}</b> ${health === "up" ? "has many failures" : "is failing"}${where}: ${evidence} failed. ${onset}
      <a href=${failedTasksAddress(type)}>List the failed tasks</a></p>
    ${cause ? html`<p class="calm">Newest cause (${when(cause.newest)}):
      <a href="#/task/${cause.ids[0]}">${short(cause.reason || cause.state, 200)}</a></p>` : ""}</div></li>`;
}

function newestCause(type, since) {
  const causes = (failures.value?.failures ?? []).filter((cause) => cause.type === type && cause.newest >= since);
  return causes.sort((one, other) => other.newest - one.newest)[0];
}

function strandedFinding({ type, health, backlog }) {
  const reason = health === "no_instance"
    ? html`no instance. Check the type's spelling, or run <code>taskd service register NAME --url URL</code> on a worker.`
    : "none of its instances accepts calls.";
  return html`<li>${healthBadge(health)}<p><b>${short(type, 48)}</b> has a backlog of
    <a href=${backlogAddress(type)}>${many(backlog, "task")}</a> and ${reason}</p></li>`;
}

function hungFinding(instance) {
  return html`<li>${stateOf("degraded", "slow")}<p><b>${instanceName(instance)} on ${short(instance.node, 24)}</b>
    may hang: a call has been open for ${span(instance.oldest_call)}, far longer than usual.
    <a href=${peersAddress(instance)}>Compare the instances</a></p></li>`;
}

function slowFinding(instance) {
  const { label, latency_s, peerLatency_s } = instance.slow;
  return html`<li>${stateOf("degraded", "slow")}<p><b>${instanceName(instance)} on ${short(instance.node, 24)}</b>
    may be slow: its ${label} is ${latencyText(latency_s)}, compared with ${latencyText(peerLatency_s)} on the other
    instances. <a href=${peersAddress(instance)}>Compare them</a></p></li>`;
}

// -- Tables -----------------------------------------------------------------------------------------------------------

function typeTable(types) {
  const heads = ["type", "health", "open calls", "backlog", ...STATISTICS_HEADS];
  const { shown, button } = truncated("types", types);
  return html`<section aria-label="Types"><div class="tools"><h2>${many(types.length, "type")}</h2>${button}</div>
    ${types.length ? figureTable(heads, shown.map(typeRow)) : ""}</section>`;
}

function typeRow(view) {
  const { type, health, instances, healthy_instances: healthy, backlog, statistics } = view;
  const backlogLink = html`<a class=${isStranded(view) ? "bad" : ""} href=${backlogAddress(type)}>${number(backlog)}</a>`;
  return [
    html`<a class=${isStranded(view) || isFailing(view) ? "flagged" : ""} href=${listOf({ type })}>${short(type, 48)}</a>`,
    html`${healthBadge(health)} ${instances ? html`<small>${number(healthy)} of ${number(instances)} healthy</small>` : ""}`,
    openCalls(view),
    backlog ? backlogLink : "0",
    ...statisticsCells(statistics, { type }),
  ];
}

function instanceTable(instances) {
  const heads = ["service", "machine", "health", "open calls", ...STATISTICS_HEADS];
  const { shown, button } = truncated("instances", instances);
  return html`<section aria-label="Instances">
    <div class="tools"><h2>${many(instances.length, "instance")}</h2>${button}</div>
    ${instances.length ? figureTable(heads, shown.map(instanceRow)) : ""}</section>`;
}

function instanceRow(instance) {
  const { node, url, types, health, slow, statistics, p95Scale_s } = instance;
  const unnamed = types.length - TYPES_NAMED;
  const typeNames = `${types.slice(0, TYPES_NAMED).join(", ")}${unnamed > 0 ? ` and ${number(unnamed)} more` : ""}`;
  return [
    html`<a href=${peersAddress(instance)}>${instanceName(instance)}</a> <small>${short(typeNames, 56)}</small>`,
    html`${short(node, 24)} ${url ? html`<small>${short(url.replace(/^http:\/\/|\/$/g, ""), 28)}</small>` : ""}`,
    html`${healthBadge(health)} ${slow ? html`<span class="slow">${stateOf("degraded", "slow")}</span>` : ""}`,
    openCalls(instance),
    ...statisticsCells(statistics, { p95Scale_s }),
  ];
}

const instanceName = ({ kind, name }) => (kind === "handlers" ? "Python handlers" : short(name));

const peersAddress = ({ name, types }) => servicesAddress(name || types[0]);

const backlogAddress = (type) => listOf({ type, state: "queued,assigned" });

function healthBadge(health) {
  const [state, tooltip] = HEALTH[health] ?? ["queued", ""];
  return html`<span title=${tooltip}>${stateOf(state, health.replace("_", " "))}</span>`;
}

function openCalls({ open_calls: open, capacity }) {
  return html`${number(open)} of ${number(capacity)}${capacity ? bar(open, capacity, "capacity in use") : ""}`;
}
