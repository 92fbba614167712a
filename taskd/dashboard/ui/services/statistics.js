// The table cells for the call statistics of a type or an instance: numbers, sparklines and links to failures.

import { html } from "../lib/lit.js";
import { FAILED, taskListUrl, plural, number, shortId, duration } from "../parts.js";
import { errorSpike } from "./diagnosis.js";

const STEPS = 30; // A shorter series is aligned to the right, so that the time axis is always the same.
const HEIGHT = 20;
const BAR_WIDTH = 0.8;
const BAR_HEIGHT_MIN = 2; // One failure among thousands of calls must still be visible.
const FAILED_TASKS_SHOWN = 2;
const NONE = html`<span class="calm">–</span>`;

export const STATISTICS_HEADERS = ["calls", "throughput", "error rate", "median", "p95", "failures"];

/** One cell for each of STATISTICS_HEADERS.
 *
 * `type` links the number of failures to the task list. `p95Scale_s` is the top of the latency sparkline. */
export function statisticsCells(statistics, { type, p95Scale_s } = {}) {
  if (!statistics) return STATISTICS_HEADERS.map(() => html`<span class="calm" title="Not available">n/a</span>`);
  if (!statistics.calls) return ["0", NONE, NONE, NONE, NONE, NONE];
  const { calls, throughput, median, p95, p95_series: p95Series } = statistics;
  return [
    number(calls),
    html`${callsSparkline(statistics)}<span class="figure">${throughputText(throughput)}</span>`,
    errorRate(statistics),
    latencyText(median),
    html`${latencySparkline(p95Series, p95Scale_s ?? highestP95(statistics))}<span class="figure">${latencyText(p95)}</span>`,
    failureLinks(statistics, type),
  ];
}

export const highestP95 = (statistics) => Math.max(0, ...(statistics?.p95_series ?? []));

// Without an owner, "retry all" would skip the tasks that an application has submitted.
export const failedTasksUrl = (type) => taskListUrl({ type, state: FAILED.join(), ended_within: "15m", owner: "all" });

export function latencyText(seconds) {
  if (seconds < 0.001) return "<1 ms";
  return seconds < 0.9995 ? `${Math.round(seconds * 1000)} ms` : duration(seconds);
}

function throughputText(perSecond) {
  return perSecond >= 0.99 ? `${number(perSecond)}/s` : `${number(perSecond * 60)}/min`;
}

/** Never rounds to 0 % or 100 %, which would mean that no call has failed or succeeded. */
function percentText(fraction) {
  if (fraction > 0 && fraction < 0.001) return "<0.1 %";
  if (fraction < 1 && fraction > 0.99) return ">99 %";
  return `${number(100 * fraction)} %`;
}

function errorRate(statistics) {
  const spike = errorSpike(statistics);
  const overall = percentText(statistics.error_rate);
  const recent = spike ? percentText(spike.failures / spike.calls) : overall;
  return html`<span class=${statistics.failures ? "bad" : ""}>${overall}</span>
    ${recent === overall ? "" : html`<small class="bad">last min: ${recent}</small>`}`;
}

function failureLinks({ failures, failed_tasks: failedTasks }, type) {
  if (!failures) return "0";
  const count = type
    ? html`<a href=${failedTasksUrl(type)} title="List the failed tasks of this type">${number(failures)}</a>`
    : number(failures);
  const latest = [...new Set(failedTasks)].slice(0, FAILED_TASKS_SHOWN);
  const link = (id) => html`<a href="#/task/${id}" title="Open the task of a recent failed call">${shortId(id)}</a> `;
  return html`${count} <small>${latest.map(link)}</small>`;
}

// -- Sparklines -------------------------------------------------------------------------------------------------------

function callsSparkline({ calls_series: calls, failures_series: failures }) {
  const scale = Math.max(...calls);
  const label = `Calls over time, with failures in red. Peak: ${plural(scale, "call")} per bar`;
  return html`<svg class="sparkline" viewBox="0 0 ${STEPS} ${HEIGHT}" preserveAspectRatio="none" role="img">
    <title>${label}</title><path class="calls" d=${barsPath(calls, scale)} />
    <path class="failures" d=${barsPath(failures, scale)} /></svg>`;
}

function latencySparkline(series, scale_s) {
  const label = `p95 latency over time. Peak: ${latencyText(Math.max(0, ...series))}`;
  return html`<svg class="sparkline" viewBox="0 0 ${STEPS} ${HEIGHT}" preserveAspectRatio="none" role="img">
    <title>${label}</title><path class="latency" d=${linePath(series, scale_s)} /></svg>`;
}

function barsPath(series, scale) {
  const offset = STEPS - series.length;
  const bars = series.map((value, step) => {
    if (!value) return "";
    const height = Math.max(BAR_HEIGHT_MIN, (HEIGHT * value) / scale).toFixed(1);
    return `M${offset + step} ${HEIGHT}v-${height}h${BAR_WIDTH}v${height}z`;
  });
  return bars.join("");
}

/** A line with gaps for the steps without calls. A value between two gaps is drawn as a dot. */
function linePath(series, scale) {
  const offset = STEPS - series.length + BAR_WIDTH / 2;
  const segments = series.map((value, step) => {
    if (value === null) return "";
    const y = scale ? HEIGHT * (1 - value / scale) : HEIGHT;
    const point = `${(offset + step).toFixed(1)} ${y.toFixed(1)}`;
    const isConnected = step > 0 && series[step - 1] !== null;
    return isConnected ? `L${point}` : `M${point}h0.1`;
  });
  return segments.join("");
}
