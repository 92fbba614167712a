// The Machines page: one card per machine. Administrators can drain and resume workers here.

import { html, repeat } from "./lib/lit.js";
import { request, changed, live, Poller } from "./api.js";
import {
  amount, confirmAction, externalGpuNote, facts, loadError, naturalOrder, number, percent, plural, relativeTime, size,
  stateBadge, truncate, usageBars,
} from "./parts.js";

const poller = new Poller("/v1/nodes");
let label = ""; // the label to group machines by

export const page = {
  name: "Machines",
  command: () => ["node", "list"],
  open: () => poller.refresh(),
  tick: () => poller.refresh(),
  view,
};

/** Merge a scheduler and a worker with the same name into one machine. Hide a stopped node's superseded roles. */
function machinesOf(all) {
  const connected = all.filter((node) => !["stopped", "lost"].includes(node.state));
  const isSuperseded = (node, role) => node.state === "stopped"
    && connected.some((other) => other.name === node.name && other.roles.includes(role));
  const nodes = all.map((node) => ({ ...node, roles: node.roles.filter((role) => !isSuperseded(node, role)) }))
    .filter((node) => node.roles.length);
  const machines = nodes.filter((node) => node.roles.includes("worker"));
  for (const scheduler of nodes.filter((node) => !node.roles.includes("worker"))) {
    const worker = machines.find((it) => it.name === scheduler.name && !it.roles.includes("scheduler"));
    if (worker) Object.assign(worker, { roles: ["scheduler", "worker"], scheduler });
    else machines.push(scheduler);
  }
  return machines;
}

function view() {
  const nodes = machinesOf(poller.value?.nodes ?? []).sort((a, b) =>
    (a.state === "up") - (b.state === "up") || naturalOrder(a.name, b.name));
  const groups = (by) => [...new Set(nodes.map(by))].sort().map((it) => [it, nodes.filter((node) => by(node) === it)]);
  const labels = [...new Set(nodes.flatMap((node) => Object.keys(node.labels)))].sort();
  return html`<h1 class="hidden">Machines</h1><div class="tools"><b>${plural(nodes.length, "machine")}</b>
      ${groups((node) => node.state).map(([state, members]) => stateBadge(state, `${number(members.length)} ${state}`))}
      <label class="right" ?hidden=${!labels.length}>group by
        <select @change=${(event) => changed((label = event.target.value))}><option value="">nothing</option>
          ${labels.map((name) => html`<option>${name}</option>`)}</select></label></div>${loadError(poller)}
    ${groups((node) => label && `${label}=${node.labels[label] ?? ""}`).map(([name, members]) => html`
      ${name && html`<h2>${name}</h2>`}<div class="nodes">${repeat(members, (node) => node.node_id, card)}</div>`)}`;
}

function card(node) {
  const { capacity, reserved, usage, name, roles, labels, types } = node;
  const keys = Object.keys(capacity).filter((key) => capacity[key] && key !== "pids");
  const offer = keys.slice(0, 3).map((key) => offerText(key, capacity[key]));
  const { scheduler = node } = node;
  const state = [node.state === "up" ? "" : node.state, node.drain_reason || node.unavailable_reason].filter(Boolean).join(": ");
  const details = { address: node.address, version: node.version, handlers: types.join(", "), ...labels };
  const gpus = usage?.gpus ?? [];
  const reservations = Object.fromEntries(keys.map((key) => [key, [reserved[key] ?? 0, capacity[key]]]));
  const disk = usage?.disk_free == null ? [] : [["disk", `${size(usage.disk_free)} free`]];
  const action = node.state.startsWith("drain") ? "resume" : "drain";
  const canManage = live.me?.is_admin && roles.includes("worker");
  const hasOtherSchedulerState = !["up", node.state].includes(scheduler.state);
  return html`<details><summary><p class="head"><b>${name}</b> ${scheduler.is_leader ? stateBadge("ok", "leader") : ""}
        ${state && stateBadge(node.state, state)}
        ${node.running ? html`<span class="busy">${number(node.running)} running</span>` : ""}</p>
      <p><small>${[roles.join(", "), ...offer].join(" · ")}</small></p>
      ${hasOtherSchedulerState ? html`<p>${stateBadge(scheduler.state, `its scheduler is ${scheduler.state}`)}</p>` : ""}
      ${usage ? usageBars(keys, reservations, measuredUsage(usage)) : ""}
      ${gpuOwners(gpus)}
      ${externalGpuNote(gpus.filter((gpu) => gpu.is_used_outside).map((gpu) => gpu.name))}</summary>
    ${tasks(node)}
    ${facts([...gpus.map(gpuFact), ...disk, ["seen", relativeTime(node.seen)],
      ...Object.entries(details).filter(([, value]) => value)])}
    ${canManage ? html`<button @click=${() => drainOrResume(action, node)}>${action}</button>` : ""}</details>`;
}

function offerText(key, value) {
  if (key === "cpus" || key === "gpus") return plural(value, key.slice(0, 3).toUpperCase());
  return key === "memory" ? size(value) : `${amount(key, value)} ${key}`;
}

/** The measured [used, total] of each resource. */
function measuredUsage({ cpus, cpu_load: load, memory, memory_available: available, gpus }) {
  const loads = gpus.map((gpu) => gpu.load).filter((value) => value !== null);
  const busy = loads.reduce((sum, value) => sum + value, 0);
  return { cpus: [load * cpus, cpus], memory: [memory - available, memory], gpus: [busy, loads.length] };
}

/** A line such as "anna has GPU 0, 1 · ben has GPU 2". */
function gpuOwners(gpus) {
  const owners = [...new Set(gpus.flatMap((gpu) => gpu.owners))];
  const names = (owner) => gpus.filter((gpu) => gpu.owners.includes(owner)).map((gpu) => gpu.name).join(", ");
  return owners.length ? html`<p><small>${owners.map((owner) => `${owner} has GPU ${names(owner)}`).join(" · ")}</small></p>` : "";
}

function gpuFact({ name, model, load, memory, memory_used: usedMemory }) {
  const parts = [model || "unknown model"];
  if (load !== null) parts.push(`${percent(load, 1)} % load`);
  if (memory !== null && usedMemory !== null) parts.push(`${size(usedMemory)} of ${size(memory)}`);
  return [`GPU ${name}`, parts.join(", ")];
}

function tasks({ tasks: listed, running }) {
  if (!listed.length) return "";
  return html`<ul class="running">${listed.map(({ id, owner, name, command }) => html`<li>
      <a href="#/task/${id}">${truncate(name || command || "someone else's task", 24)}</a> <small>${owner}</small></li>`)}
    ${running > listed.length ? html`<li><small>and ${number(running - listed.length)} more</small></li>` : ""}</ul>`;
}

function drainOrResume(action, { node_id, name, running }) {
  const isDrain = action === "drain";
  const howToStop = running ? ` To stop them, run "taskd pause --stop" on ${name}.` : "";
  const drainText = `It will get no new tasks. ${plural(running, "task")} will keep running.${howToStop}`;
  const text = isDrain ? drainText : "It will get new tasks again.";
  const dialog = { title: `${isDrain ? "Drain" : "Resume"} ${name}?`, text, action: `${action} ${name}` };
  return confirmAction({ ...dialog, field: isDrain && "Reason (visible to other users)" }, async (reason) => {
    await request("POST", `/v1/nodes/${node_id}/${action}`, isDrain ? { reason } : undefined);
    poller.refresh();
    return isDrain ? `${name} gets no new tasks` : `${name} gets new tasks again`;
  });
}
