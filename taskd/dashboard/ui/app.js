// The application shell: routing, header, keyboard shortcuts and favicon.

import { html, render } from "./lib/lit.js";
import { followSummary, live, on, open, signIn } from "./api.js";
import { lazyPage } from "./lazy.js";
import { page as nodes } from "./nodes.js";
import { page as overview } from "./overview.js";
import { commandHint, plural, overlay, truncate, stateBadge, favicon, warning } from "./parts.js";
import { problems } from "./problems.js";
import { page as queues } from "./queues.js";
import { page as schedules } from "./schedules.js";
import { page as task } from "./task.js";
import { searchUrl, page as tasks } from "./tasks.js";

const SEARCH_TIMEOUT_MS = 2000;

const services = lazyPage("Services", ["service", "list"], () => import("./services/page.js"));
const usage = lazyPage("Usage", ["usage"], () => import("./usage.js"));
const PAGES = { "": overview, tasks, task, services, nodes, queues, schedules, usage };
const NAV_LINKS = [["#/", overview], ["#/tasks", tasks], ["#/services", services], ["#/nodes", nodes],
  ["#/queues", queues], ["#/schedules", schedules], ["#/usage", usage]];
const SHORTCUTS = { o: "#/", t: "#/tasks", v: "#/services", m: "#/nodes", q: "#/queues", s: "#/schedules", u: "#/usage" };
let page = overview;
let isDrawn = true;

/** Schedule a render, batching all changes until the next animation frame. */
function draw() {
  if (isDrawn) requestAnimationFrame(drawNow);
  isDrawn = false;
}

function drawNow() {
  isDrawn = true;
  render(layout(), document.body);
  if (!isDrawn) render(layout(), document.body); // New panels can be measured only now.
  const health = live.state === "live" ? live.summary.health : "degraded";
  const alert = health === "ok" ? "" : `⚠ ${live.state === "live" ? health : live.state}`;
  document.title = [alert, page.title?.() ?? page.name, "taskd"].filter(Boolean).join(" · ");
  const link = document.querySelector("link[rel=icon]");
  if (link.href !== favicon(health)) link.href = favicon(health);
}

// One task fanning out to three machines.
const LOGO = html`<svg viewBox="0 0 24 24" aria-hidden="true"><rect width="24" height="24" rx="6" />
  <path d="M7 12h10M7 12c5 0 4-5.5 10-5.5M7 12c5 0 4 5.5 10 5.5" /><circle cx="6.5" cy="12" r="2.5" /></svg>`;

const layout = () => html`<header class="top"><a class="brand" href="#/">${LOGO} taskd</a>
    <nav aria-label="Pages">${NAV_LINKS.map(([url, it]) => html`<a href=${url}
      aria-current=${String(it === (page === task ? tasks : page))}>${it.name}</a>`)}</nav>
    <input id="find" type="search" placeholder="Find a task, ID, type or service" aria-label="Find tasks"
      autocomplete="off" spellcheck="false" @keydown=${find}>
    <span class="facts health" role="status">${health()}</span></header>
  <main>${live.state === "signed out" ? html`<h1>This page is not signed in</h1>
      <p>Each link works only once and expires when its dashboard exits. Open the latest link that <code>taskd dashboard</code>
        printed, or run it again.</p>`
    : html`${live.state === "live" ? problems(live.summary) : live.reason && warning(live.reason)} ${page.view()}`}</main>
  <footer>CLI equivalent: ${commandHint(page.command())}
    ${live.me && html`<span class="right">You are ${live.me.user}</span>`}</footer>
  ${overlay()}`;

/** The cluster's health and leader, or the connection state while disconnected. */
function health() {
  if (live.state !== "live") return stateBadge("retrying", live.state);
  const { health: state, cluster, leader, waits } = live.summary;
  const stuck = waits.filter((wait) => wait.never).reduce((sum, wait) => sum + wait.count, 0);
  const withoutProblems = stuck ? stateBadge("degraded", `${plural(stuck, "task")} stuck`) : stateBadge("ok", "healthy");
  return html`<b>${state === "ok" ? withoutProblems : stateBadge(state)}</b>
    ${cluster === "default" ? "" : html`<span>cluster ${truncate(cluster, 24)}</span>`}
    ${leader ? html`<span>leader ${truncate(leader, 24)}</span>` : ""}`;
}

async function find(event) {
  if (event.key === "Escape") event.target.blur();
  if (event.key !== "Enter" || !event.target.value.trim()) return;
  const text = event.target.value;
  const origin = location.hash;
  event.target.value = "";
  event.target.blur();
  const services = await fetchServices();
  if (location.hash === origin) location.hash = searchUrl(text, services); // Unless the user navigated away.
}

/** Fetch the service types and instances for a search. On failure, the search still finds tasks. */
async function fetchServices() {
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

function onKeyDown(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, select, dialog")) return;
  const rows = [...document.querySelectorAll("td.name a")];
  const row = rows.indexOf(document.activeElement);
  if (event.key === "/") document.getElementById("find").focus();
  else if (SHORTCUTS[event.key]) location.hash = SHORTCUTS[event.key];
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
addEventListener("keydown", onKeyDown);
route();
followSummary();
