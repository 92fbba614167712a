// Machines: one card for each. Administrators drain and resume them here.

import { html, repeat } from "./lib/lit.js";
import { ask, changed, live, Question } from "./api.js";
import {
  amount, amounts, change, facts, many, naturally, number, outside, percent, short, size, stateOf, trouble, when,
} from "./parts.js";

const question = new Question("/v1/nodes");
let label = ""; // by which machines are grouped

export const page = {
  name: "Machines",
  command: () => ["node", "list"],
  open: () => question.ask(),
  tick: () => question.ask(),
  view,
};

/** A scheduler and a worker of one name are one machine. A stopped node loses the roles that a successor has taken. */
function machinesOf(all) {
  const connected = all.filter((node) => !["stopped", "lost"].includes(node.state));
  const isTaken = (node, role) => node.state === "stopped"
    && connected.some((other) => other.name === node.name && other.roles.includes(role));
  const nodes = all.map((node) => ({ ...node, roles: node.roles.filter((role) => !isTaken(node, role)) }))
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
  const nodes = machinesOf(question.value?.nodes ?? []).sort((one, other) =>
    (one.state === "up") - (other.state === "up") || naturally(one.name, other.name));
  const groups = (by) => [...new Set(nodes.map(by))].sort().map((it) => [it, nodes.filter((node) => by(node) === it)]);
  const labels = [...new Set(nodes.flatMap((node) => Object.keys(node.labels)))].sort();
  return html`<h1 class="hidden">Machines</h1><div class="tools"><b>${many(nodes.length, "machine")}</b>
      ${groups((node) => node.state).map(([state, them]) => stateOf(state, `${number(them.length)} ${state}`))}
      <label class="right" ?hidden=${!labels.length}>group by
        <select @change=${(event) => changed((label = event.target.value))}><option value="">nothing</option>
          ${labels.map((name) => html`<option>${name}</option>`)}</select></label></div>${trouble(question)}
    ${groups((node) => label && `${label}=${node.labels[label] ?? ""}`).map(([name, them]) => html`
      ${name && html`<h2>${name}</h2>`}<div class="nodes">${repeat(them, (node) => node.node_id, card)}</div>`)}`;
}

function card(node) {
  const { capacity, reserved, usage, name, roles, labels, types } = node;
  const keys = Object.keys(capacity).filter((key) => capacity[key] && key !== "pids");
  const offer = keys.slice(0, 3).map((key) => offerText(key, capacity[key]));
  const { scheduler = node } = node;
  const state = [node.state === "up" ? "" : node.state, node.drain_reason || node.unavailable_reason].filter(Boolean).join(": ");
  const more = { address: node.address, version: node.version, handlers: types.join(", "), ...labels };
  const gpus = usage?.gpus ?? [];
  const asked = Object.fromEntries(keys.map((key) => [key, [reserved[key] ?? 0, capacity[key]]]));
  const disk = usage?.disk_free == null ? [] : [["disk", `${size(usage.disk_free)} free`]];
  const word = node.state.startsWith("drain") ? "resume" : "drain";
  const mayAct = live.me?.is_admin && roles.includes("worker");
  const isApart = !["up", node.state].includes(scheduler.state);
  return html`<details><summary><p class="head"><b>${name}</b> ${scheduler.is_leader ? stateOf("ok", "leader") : ""}
        ${state && stateOf(node.state, state)}
        ${node.running ? html`<span class="busy">${number(node.running)} running</span>` : ""}</p>
      <p><small>${[roles.join(", "), ...offer].join(" · ")}</small></p>
      ${isApart ? html`<p>${stateOf(scheduler.state, `its scheduler is ${scheduler.state}`)}</p>` : ""}
      ${usage ? amounts(keys, asked, used(usage)) : ""}
      ${holders(gpus)}
      ${outside(gpus.filter((gpu) => gpu.is_used_outside).map((gpu) => gpu.name))}</summary>
    ${tasks(node)}
    ${facts([...gpus.map(gpuFact), ...disk, ["seen", when(node.seen)],
      ...Object.entries(more).filter(([, value]) => value)])}
    ${mayAct ? html`<button @click=${() => act(word, node)}>${word}</button>` : ""}</details>`;
}

function offerText(key, value) {
  if (key === "cpus" || key === "gpus") return many(value, key.slice(0, 3).toUpperCase());
  return key === "memory" ? size(value) : `${amount(key, value)} ${key}`;
}

/** The measured part and the whole of each resource. */
function used({ cpus, cpu_load: load, memory, memory_available: available, gpus }) {
  const loads = gpus.map((gpu) => gpu.load).filter((value) => value !== null);
  const busy = loads.reduce((sum, value) => sum + value, 0);
  return { cpus: [load * cpus, cpus], memory: [memory - available, memory], gpus: [busy, loads.length] };
}

/** A line such as "anna has GPU 0, 1 · ben has GPU 2". */
function holders(gpus) {
  const owners = [...new Set(gpus.flatMap((gpu) => gpu.owners))];
  const names = (owner) => gpus.filter((gpu) => gpu.owners.includes(owner)).map((gpu) => gpu.name).join(", ");
  return owners.length ? html`<p><small>${owners.map((owner) => `${owner} has GPU ${names(owner)}`).join(" · ")}</small></p>` : "";
}

function gpuFact({ name, model, load, memory, memory_used: taken }) {
  const parts = [model || "unknown model"];
  if (load !== null) parts.push(`${percent(load, 1)} % load`);
  if (memory !== null && taken !== null) parts.push(`${size(taken)} of ${size(memory)}`);
  return [`GPU ${name}`, parts.join(", ")];
}

function tasks({ tasks: listed, running }) {
  if (!listed.length) return "";
  return html`<ul class="running">${listed.map(({ id, owner, name, command }) => html`<li>
      <a href="#/task/${id}">${short(name || command || "someone else's task", 24)}</a> <small>${owner}</small></li>`)}
    ${running > listed.length ? html`<li><small>and ${number(running - listed.length)} more</small></li>` : ""}</ul>`;
}

function act(word, { node_id, name, running }) {
  const isDrain = word === "drain";
  const howToStop = running ? ` To stop them, type "taskd pause --stop" on ${name}.` : "";
  const drainText = `It gets no new tasks. ${many(running, "task")} on it continue.${howToStop}`;
  const text = isDrain ? drainText : "It gets new tasks again.";
  const asked = { title: `${isDrain ? "Drain" : "Resume"} ${name}?`, text, action: `${word} ${name}` };
  return change({ ...asked, field: isDrain && "Reason, for your colleagues" }, async (reason) => {
    await ask("POST", `/v1/nodes/${node_id}/${word}`, isDrain ? { reason } : undefined);
    question.ask();
    return isDrain ? `${name} gets no new tasks` : `${name} gets new tasks again`;
  });
}
