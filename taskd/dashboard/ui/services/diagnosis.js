// Heuristics that point out failing types and slow instances in the statistics of GET /v1/services.

const RECENT_STEPS = 2; // The last step may have only just begun.
const SPIKE_FAILURES_MIN = 3;
const SPIKE_ERROR_RATE_MIN = 0.25;
const RECOVERY_CALLS_MIN = 10;
const SLOW_FACTOR = 3;
const SLOW_CALLS_MIN = 5;
const SLOW_DIFFERENCE_S_MIN = 0.05; // Three times a few milliseconds is noise.
const HUNG_FACTOR = 10;
const HUNG_S_MIN = 30;

const sum = (values) => values.reduce((total, value) => total + value, 0);

/** The calls and failures of the last minute if many of them failed, or else null.
 *
 * The error rate of the whole window hides a new outage: after 14 healthy minutes, it is still below 7 %. */
export function errorSpike(statistics) {
  if (!statistics) return null;
  const calls = sum(statistics.calls_series.slice(-RECENT_STEPS));
  const failures = sum(statistics.failures_series.slice(-RECENT_STEPS));
  const isSpike = failures >= SPIKE_FAILURES_MIN && failures / calls >= SPIKE_ERROR_RATE_MIN;
  const hasRecovered = statistics.calls_series.at(-1) >= RECOVERY_CALLS_MIN && statistics.failures_series.at(-1) === 0;
  return isSpike && !hasRecovered ? { calls, failures } : null;
}

/** The number of steps for which a type has been failing. Null if there was no healthy step before them. */
export function failingSteps(statistics) {
  if (!statistics) return null;
  const { calls_series: calls, failures_series: failures } = statistics;
  const lastHealthy = calls.findLastIndex((count, step) => count > 0 && failures[step] === 0);
  const firstFailing = failures.findIndex((count, step) => count > 0 && step > lastHealthy);
  return lastHealthy < 0 || firstFailing < 0 ? null : failures.length - firstFailing;
}

/** Whether tasks are waiting for a type that no instance accepts calls for. */
export const isStranded = ({ health, backlog }) => backlog > 0 && ["no_instance", "down"].includes(health);

/** Group the instances that do the same work: those of one service, or Python handlers with the same types. */
export function peerGroups(instances) {
  const groups = new Map();
  for (const instance of instances) {
    const key = JSON.stringify(instance.kind === "handlers" ? [...instance.types].sort() : instance.name);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(instance);
  }
  return [...groups.values()];
}

// The median of the window needs many minutes to show that an instance has become slow, so the recent p95 counts too.
const LATENCY_MEASURES = [
  { label: "median latency", read: windowMedian },
  { label: "recent p95 latency", read: recentP95 },
];

/** How an instance compares with the others in its group if it is several times slower, or else null. */
export function slowness(instance, group) {
  if (!instance.statistics) return null;
  const peers = group.filter((other) => other !== instance && other.statistics);
  const recentP95_s = recentP95(instance.statistics);
  for (const { label, read } of LATENCY_MEASURES) {
    const latency_s = read(instance.statistics);
    const peerLatencies = peers.map((peer) => read(peer.statistics)).filter((value) => value !== null);
    if (latency_s === null || !peerLatencies.length) continue;
    const peerLatency_s = lowerMedian(peerLatencies);
    const hasRecovered = recentP95_s !== null && !isMuchSlower(recentP95_s, peerLatency_s);
    if (isMuchSlower(latency_s, peerLatency_s) && !hasRecovered) return { label, latency_s, peerLatency_s };
  }
  return null;
}

/** Whether an open call has taken far longer than usual. Statistics cannot show this, because they count finished calls. */
export function mayBeHung({ oldest_call: oldestCall_s }, group) {
  const typical_s = Math.max(0, ...group.map((instance) => instance.statistics?.p95 ?? 0));
  return typical_s > 0 && oldestCall_s >= Math.max(HUNG_S_MIN, HUNG_FACTOR * typical_s);
}

const isMuchSlower = (latency_s, baseline_s) =>
  latency_s >= SLOW_FACTOR * baseline_s && latency_s - baseline_s >= SLOW_DIFFERENCE_S_MIN;

/** Null if there are too few calls, or if most of them failed: an instance that fails fast is no baseline. */
function windowMedian({ calls, failures, median }) {
  return isRepresentative(calls, failures) ? median : null;
}

/** The lowest p95 of the last complete steps, so that a single outlier does not count. */
function recentP95({ calls_series: calls, failures_series: failures, p95_series: p95 }) {
  const recent = (series) => series.slice(-RECENT_STEPS - 1, -1);
  const recentFailures = recent(failures);
  const usable = recent(calls).filter((count, step) => isRepresentative(count, recentFailures[step]));
  return usable.length === RECENT_STEPS ? Math.min(...recent(p95)) : null;
}

const isRepresentative = (calls, failures) => calls >= SLOW_CALLS_MIN && failures < calls / 2;

function lowerMedian(values) {
  const sorted = [...values].sort((a, b) => a - b);
  return sorted[Math.floor((sorted.length - 1) / 2)];
}
