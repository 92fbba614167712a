// The frame of all pages: which page is shown, the line at the top, keys, and the icon of the tab.

import { html, render } from "./lib/lit.js";
import { follow, live, on, open, signIn } from "./api.js";
import { lazyPage } from "./lazy.js";
import { page as nodes } from "./nodes.js";
import { page as overview } from "./overview.js";
import { command, many, overlay, short, stateOf, tabIcon, warning } from "./parts.js";
import { problems } from "./problems.js";
import { page as queues } from "./queues.js";
import { page as schedules } from "./schedules.js";
import { page as task } from "./task.js";
import { addressOf, page as tasks } from "./tasks.js";

const SEARCH_TIMEOUT_MS = 2000;

const services = lazyPage("Services", ["service", "list"], () => import("./services/page.js"));
const usage = lazyPage("Usage", ["usage"], () => import("./usage.js"));
const PAGES = { "": overview, tasks, task, services, nodes, queues, schedules, usage };
const PLACES = [["#/", overview], ["#/tasks", tasks], ["#/services", services], ["#/nodes", nodes],
  ["#/queues", queues], ["#/schedules", schedules], ["#/usage", usage]];
const KEYS = { o: "#/", t: "#/tasks", v: "#/services", m: "#/nodes", q: "#/queues", s: "#/schedules", u: "#/usage" };
let page = overview;
let isDrawn = true;

/** Draw once for all changes until the next picture. */
function draw() {
  if (isDrawn) requestAnimationFrame(drawNow);
  isDrawn = false;
}

function drawNow() {
  isDrawn = true;
  render(frame(), document.body);
  if (!isDrawn) render(frame(), document.body); // A new panel has its width now.
  const health = live.state === "live" ? live.digest.health : "degraded";
  const trouble = health === "ok" ? "" : `⚠ ${live.state === "live" ? health : live.state}`;
  document.title = [trouble, page.title?.() ?? page.name, "taskd"].filter(Boolean).join(" · ");
  const link = document.querySelector("link[rel=icon]");
  if (link.href !== tabIcon(health)) link.href = tabIcon(health);
}

// One task that is shared among three machines.
const LOGO = html`<svg viewBox="0 0 24 24" aria-hidden="true"><rect width="24" height="24" rx="6" />
  <path d="M7 12h10M7 12c5 0 4-5.5 10-5.5M7 12c5 0 4 5.5 10 5.5" /><circle cx="6.5" cy="12" r="2.5" /></svg>`;

const frame = () => html`<header class="top"><a class="brand" href="#/">${LOGO} taskd</a>
    <nav aria-label="Pages">${PLACES.map(([address, it]) => html`<a href=${address}
      aria-current=${String(it === (page === task ? tasks : page))}>${it.name}</a>`)}</nav>
    <input id="find" type="search" placeholder="Find a task, id, type or service" aria-label="Find tasks"
      autocomplete="off" spellcheck="false" @keydown=${find}>
    <span class="facts health" role="status">${health()}</span></header>
  <main>${live.state === "signed out" ? html`<h1>This page is not signed in</h1>
      <p>Each address works only once, and ends with its dashboard. Open the newest address that <code>taskd dashboard</code>
        has printed, or run it again.</p>`
    : html`${live.state === "live" ? problems(live.digest) : live.why && warning(live.why)} ${page.view()}`}</main>
  <footer>The same in a terminal: ${command(page.command())}
    ${live.me && html`<span class="right">You are ${live.me.user}</span>`}</footer>
  ${overlay()}`;

/** The state of the cluster and its leader, or the state of the connection to it. */
function health() {
  if (live.state !== "live") return stateOf("retrying", live.state);
  const { health: state, cluster, leader, waits } = live.digest;
  const stuck = waits.filter((wait) => wait.never).reduce((sum, wait) => sum + wait.count, 0);
  const withoutProblems = stuck ? stateOf("degraded", `${many(stuck, "task")} stuck`) : stateOf("ok", "healthy");
  return html`<b>${state === "ok" ? withoutProblems : stateOf(state)}</b>
    ${cluster === "default" ? "" : html`<span>cluster ${short(cluster, 24)}</span>`}
    ${leader ? html`<span>${short(leader, 24)} leads</span>` : ""}`;
}

async function find(event) {
  if (event.key === "Escape") event.target.blur();
  if (event.key !== "Enter" || !event.target.value.trim()) return;
  const text = event.target.value;
  const origin = location.hash;
  event.target.value = "";
  event.target.blur();
  const known = await knownServices();
  if (location.hash === origin) location.hash = addressOf(text, known); // Unless the user has moved on.
}

/** The types and instances for a search. If the request fails, the search still finds tasks. */
async function knownServices() {
  try {
    const response = await open("GET", "/v1/services", undefined, AbortSignal.timeout(SEARCH_TIMEOUT_MS));
    return await response.json();
  } catch {
    return { types: [], instances: [] };
  }
}

function route() {
  const [path, query] = location.hash.slice(2).split("?");
  const [name, id = ""] = path.split("/");
  page.close?.();
  if (PAGES[name] !== page) scrollTo(0, 0);
  page = PAGES[name] ?? overview;
  page.open(id, new URLSearchParams(query));
  draw();
}

function press(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select, dialog")) return;
  const rows = [...document.querySelectorAll("td.name a")];
  const row = rows.indexOf(document.activeElement);
  if (event.key === "/") document.getElementById("find").focus();
  else if (KEYS[event.key]) location.hash = KEYS[event.key];
  else if (event.key === "j" || event.key === "k") rows[Math.max(0, row + (event.key === "j" ? 1 : -1))]?.focus();
  else if (event.key === "x") rows[row]?.closest("tr").querySelector("input")?.click();
  else return;
  event.preventDefault();
}

Object.assign(on, { change: draw, tick: () => page.tick() });
await signIn();
document.body.replaceChildren();
addEventListener("hashchange", route);
addEventListener("resize", draw);
addEventListener("keydown", press);
route();
follow();
