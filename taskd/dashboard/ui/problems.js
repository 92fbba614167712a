// The problem list at the top of every page. Machines with the same problem share a line.

import { html } from "./lib/lit.js";
import { icon, plural, naturalOrder, truncate, duration } from "./parts.js";

const SHOWN = 5; // The rest are collapsed.
const NAMED = 4;
const AGE_S_MIN = 60;

export function problems({ problems: all, at }) {
  if (!all.length) return "";
  const items = grouped(all).map((group) => item(group, at));
  const more = items.slice(SHOWN);
  return html`<section class="problems" role="alert" aria-label="Problems"><ul>${items.slice(0, SHOWN)}</ul>
    ${more.length ? html`<details><summary>${plural(more.length, "other problem")}</summary><ul>${more}</ul></details>` : ""}
  </section>`;
}

function grouped(all) {
  const groups = new Map();
  for (const problem of all) {
    const key = JSON.stringify([problem.kind, problem.text, problem.detail, problem.advice]);
    groups.set(key, [...(groups.get(key) ?? []), problem]);
  }
  return [...groups.values()];
}

function item(group, now) {
  const { text, detail, advice } = group[0];
  const names = [...new Set(group.map(({ node }) => truncate(node, 24)).filter(Boolean))].sort(naturalOrder);
  const others = names.length > NAMED ? ` and ${names.length - NAMED} more` : "";
  const age = now - Math.min(...group.map(({ since }) => since));
  return html`<li><span class="warn">${icon("degraded")}
      ${names.length ? html`<b>${names.slice(0, NAMED).join(", ")}${others}:</b>` : ""}
      ${detail ? `${text}: ${detail}` : text}</span>
    <small>${age >= AGE_S_MIN ? `for ${duration(age, 1)} · ` : ""}${advice}</small></li>`;
}
