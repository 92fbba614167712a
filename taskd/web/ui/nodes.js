// Nodes: all machines at a glance. Administrators drain and resume them here.

import { html, repeat } from "./lib/lit.js";
import { ask, changed, live, Question } from "./api.js";
import {
  amount, amounts, change, facts, many, number, outside, percent, short, size, slots, stateOf, trouble, when,
} from "./parts.js";

const question = new Question("/v1/nodes");
let label = ""; // by which nodes are grouped

export const page = {
  name: "Nodes",
  command: () => ["node", "list"],
  open: () => question.ask(),
  tick: () => question.ask(),
  view,
};

function view() {
  const nodes = [...(question.value?.nodes ?? [])].sort((one, other) =>
    (one.state === "up") - (other.state === "up") || one.name.localeCompare(other.name, "en", { numeric: true }));
  const groups = (by) => [...new Set(nodes.map(by))].sort().map((it) => [it, nodes.filter((node) => by(node) === it)]);
  const labels = [...new Set(nodes.flatMap((node) => Object.keys(node.labels)))].sort();
  return html`<h1 class="hidden">Nodes</h1><div class="tools"><b>${many(nodes.length, "node")}</b>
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
  const offer = keys.slice(0, 3).map((key) => `${amount(key, capacity[key])}${key === "memory" ? "" : ` ${key}`}`);
  const state = [node.state === "up" ? "" : node.state, node.drain_reason || node.closed].filter(Boolean).join(": ");
  const more = { address: node.address, version: node.version, handlers: types.join(", "), ...labels };
  const gpus = usage?.gpus ?? [];
  const asked = Object.fromEntries(keys.map((key) => [key, [reserved[key] ?? 0, capacity[key]]]));
  const disk = usage?.disk_free == null ? [] : [["disk", `${size(usage.disk_free)} free`]];
  const word = node.state.startsWith("drain") ? "resume" : "drain";
  const mayAct = live.me?.is_admin && roles.includes("worker");
  return html`<details><summary><b>${name}</b> ${state && stateOf(node.state, state)}
      <p><small>${[node.is_leader ? "leader" : roles.join(", "), ...offer].join(" · ")}</small></p>
      ${node.state === "up" ? slots(node) : ""}
      ${usage ? amounts(keys, asked, used(usage)) : ""}
      ${outside(gpus.filter((gpu) => gpu.is_used_outside).map((gpu) => gpu.name))}</summary>
    ${tasks(node)}
    ${facts([...gpus.map(gpuFact), ...disk, ["seen", when(node.seen)],
      ...Object.entries(more).filter(([, value]) => value)])}
    ${mayAct ? html`<button @click=${() => act(word, node)}>${word}</button>` : ""}</details>`;
}

/** The measured part and the whole of each resource. */
function used({ cpus, cpu_load: load, memory, memory_available: available, gpus }) {
  const loads = gpus.map((gpu) => gpu.load).filter((value) => value !== null);
  const busy = loads.reduce((sum, value) => sum + value, 0);
  return { cpus: [load * cpus, cpus], memory: [memory - available, memory], gpus: [busy, loads.length] };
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
  const text = isDrain ? `It gets no new tasks. ${many(running, "task")} on it continue.` : "It gets new tasks again.";
  const asked = { title: `${isDrain ? "Drain" : "Resume"} ${name}?`, text, action: `${word} ${name}` };
  return change({ ...asked, field: isDrain && "Reason, for your colleagues" }, async (reason) => {
    await ask("POST", `/v1/nodes/${node_id}/${word}`, isDrain ? { reason } : undefined);
    question.ask();
    return isDrain ? `${name} gets no new tasks` : `${name} gets new tasks again`;
  });
}
