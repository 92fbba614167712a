// The API client: requests, polling, and streams such as the live cluster summary.

const SECRET_KEY = "taskd-secret"; // localStorage is scoped to this port, unlike cookies.
const JSON_TYPE = { "Content-Type": "application/json" };
const IDLE_TIMEOUT_MS = 8000; // The leader sends an event every 5 s, so a longer silence means a broken connection.
const POLL_INTERVAL_MS = 3000;
const NON_RETRYABLE_STATUSES = [400, 403, 404];

/** The latest cluster summary, the current user, the connection state (live, reconnecting or signed out), and the
 * reason for a disconnect. */
export const live = { summary: null, me: null, state: "reconnecting", reason: "" };

/** Callbacks: `change` requests a render, and `tick` runs after each new summary. */
export const on = { change: () => {}, tick: () => {} };
export const changed = () => on.change();

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Exchange the one-time code in the URL for the session secret. */
export async function signIn() {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  if (!code) return;
  history.replaceState(null, "", "#/");
  const response = await fetch("/session", { method: "POST", headers: JSON_TYPE, body: JSON.stringify({ code }) });
  if (response.ok) localStorage.setItem(SECRET_KEY, (await response.json()).secret);
}

/** Format an API error as its message followed by its advice. */
export const errorText = ({ message, advice }) => [message, advice].filter(Boolean).join("; ");

/** Send a request and return the response. Throws an error with `details` and the HTTP `status`, or 0 on a network failure. */
export async function open(method, path, body, signal) {
  const headers = { Authorization: `Bearer ${localStorage.getItem(SECRET_KEY)}`, ...(body && JSON_TYPE) };
  const response = await fetch(path, { method, headers, signal, body: body && JSON.stringify(body) }).catch((error) => {
    if (signal?.aborted) throw error;
    throw Object.assign(new Error("No response. Is `taskd dashboard` still running?"), { status: 0 });
  });
  if (response.ok) return response;
  if (response.status === 401) live.state = "signed out";
  const { error } = await response.json().catch(() => ({}));
  const text = errorText({ message: `Request failed with status ${response.status}`, ...error });
  throw Object.assign(new Error(text), { status: response.status, details: error?.details });
}

export const request = async (method, path, body) => (await open(method, path, body)).json();

/** Yield the body of a response in chunks as they arrive. */
export async function* chunks(response) {
  const reader = response.body.getReader();
  try {
    for (let part = await reader.read(); !part.done; part = await reader.read()) yield part.value;
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** Yield the lines of a response as they arrive. */
export async function* lines(response) {
  const decoder = new TextDecoder();
  let fragments = []; // Joined only once, because a line can span many chunks.
  for await (const bytes of chunks(response)) {
    const [end, ...more] = decoder.decode(bytes, { stream: true }).split("\n");
    fragments.push(end);
    if (more.length) yield fragments.join("");
    if (more.length) fragments = [more.pop()];
    yield* more;
  }
}

/** Polls an endpoint, with one request in flight and at most one per `intervalMs`. Keeps the last value on errors. */
export class Poller {
  constructor(path, onResponse = () => {}) {
    Object.assign(this, { path, extra: "", onResponse, value: null, error: null, isBusy: false, intervalMs: 1000 });
  }

  async refresh(force = false) {
    if (NON_RETRYABLE_STATUSES.includes(this.error?.status) && !force) return;
    this.isPending = true;
    if (this.isBusy) return;
    this.isBusy = true;
    while (this.isPending && !this.isClosed) {
      this.isPending = false;
      const cooldown = sleep(this.intervalMs);
      try {
        const value = await request("GET", this.path + this.extra);
        Object.assign(this, { value, error: null });
        if (!this.isClosed) this.onResponse(value);
      } catch (error) {
        this.error = error;
      }
      changed();
      await cooldown;
    }
    this.isBusy = false;
  }
}

/** A streaming request that runs while the page is visible and reconnects after errors. `read` receives an
 * AbortController and returns the delay in ms before the next call, or null to stop. */
export class Stream {
  restart = () => this.connection.abort();

  constructor(read, onError) {
    Object.assign(this, { read, onError });
    this.run();
  }

  async run() {
    document.addEventListener("visibilitychange", this.restart);
    for (let failures = 0, delayMs = 0; delayMs !== null && !this.isClosed; ) {
      const { signal } = (this.connection = new AbortController());
      const aborted = new Promise((resolve) => signal.addEventListener("abort", resolve));
      try {
        if (document.hidden) await aborted;
        else delayMs = await this.read(this.connection);
        failures = 0;
      } catch (error) {
        delayMs = Math.min(2000, 100 * 2 ** failures++);
        if (!signal.aborted || signal.reason === IDLE_TIMEOUT_MS) this.onError(error);
      }
      if (!signal.aborted && delayMs !== null) await Promise.race([aborted, sleep(delayMs)]);
    }
    document.removeEventListener("visibilitychange", this.restart);
  }

  close() {
    this.isClosed = true;
    this.restart();
  }
}

let summaryStream = null;
let isPolling = false;

/** Poll the summary instead of streaming it while another stream is open: browsers allow six connections per host. */
export function setSummaryPolling(enabled) {
  if (isPolling !== enabled) summaryStream?.restart();
  isPolling = enabled;
}

/** Subscribe to the cluster summary. */
export const followSummary = () => (summaryStream = new Stream(readSummaries, onDisconnect));

async function readSummaries(connection) {
  let [idleTimer, kind] = [0, ""];
  const resetIdleTimer = () => {
    clearTimeout(idleTimer);
    idleTimer = setTimeout(() => connection.abort(IDLE_TIMEOUT_MS), IDLE_TIMEOUT_MS);
  };
  try {
    resetIdleTimer();
    for await (const line of lines(await open("GET", "/v1/live", undefined, connection.signal))) {
      resetIdleTimer();
      if (line.startsWith("event: ")) kind = line.slice(7);
      if (kind !== "tick" || !line.startsWith("data: ")) continue;
      const summary = JSON.parse(line.slice(6));
      Object.assign(live, { summary, state: "live", reason: "" });
      if (!live.me) request("GET", "/v1/me").then((me) => changed((live.me = me)), () => {});
      on.tick();
      changed();
      if (isPolling) return POLL_INTERVAL_MS;
    }
  } finally {
    clearTimeout(idleTimer);
  }
  throw new Error("The connection was closed");
}

/** Show why the summary stream broke, using the connected node's own diagnosis if it has one. */
async function onDisconnect(error) {
  changed();
  if (live.state === "signed out") return summaryStream.close();
  Object.assign(live, { state: "reconnecting", reason: error.message ?? "The cluster is not responding" });
  const localView = await request("GET", "/v1/cluster?own=1").catch(() => null);
  if (localView?.reason && live.state === "reconnecting") changed((live.reason = localView.reason));
}
