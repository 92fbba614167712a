// Requests to the API, and streams: the digest of the cluster, and what a page reads besides.

const SECRET = "taskd-secret"; // in localStorage, which belongs to this port alone
const JSON_TYPE = { "Content-Type": "application/json" };
const SILENCE_MS = 8000; // The leader sends something every 5 s, so a connection that is silent for longer is broken.
const GLANCE_MS = 3000;
const REFUSED = [400, 403, 404]; // Asking again does not help.

/** The newest digest; the user; live, reconnecting or signed out; and why it is not live, or the cluster not well. */
export const live = { digest: null, me: null, state: "reconnecting", why: "" };

/** What to do when a page may look different, and when there is a new digest. */
export const on = { change: () => {}, tick: () => {} };
export const changed = () => on.change();

const pause = (ms) => new Promise((done) => setTimeout(done, ms));

/** Exchange the code in the address, which works once, for the secret of this session. */
export async function signIn() {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  if (!code) return;
  history.replaceState(null, "", "#/");
  const answer = await fetch("/session", { method: "POST", headers: JSON_TYPE, body: JSON.stringify({ code }) });
  if (answer.ok) localStorage.setItem(SECRET, (await answer.json()).secret);
}

/** An error of the API as text: the problem, and the advice. */
export const errorText = ({ message, advice }) => [message, advice].filter(Boolean).join("; ");

/** The response to a request. Raises an error with the `status`, 0 if there was no answer. */
export async function open(method, path, body, signal) {
  const headers = { Authorization: `Bearer ${localStorage.getItem(SECRET)}`, ...(body && JSON_TYPE) };
  const response = await fetch(path, { method, headers, signal, body: body && JSON.stringify(body) }).catch((error) => {
    if (signal?.aborted) throw error;
    throw Object.assign(new Error("No answer. Is `taskd dashboard` still running?"), { status: 0 });
  });
  if (response.ok) return response;
  if (response.status === 401) live.state = "signed out";
  const { error } = await response.json().catch(() => ({}));
  const text = errorText({ message: `The answer was ${response.status}`, ...error });
  throw Object.assign(new Error(text), { status: response.status });
}

export const ask = async (method, path, body) => (await open(method, path, body)).json();

/** The bytes of a response, as they come. */
export async function* chunks(response) {
  const reader = response.body.getReader();
  try {
    for (let part = await reader.read(); !part.done; part = await reader.read()) yield part.value;
  } finally {
    reader.cancel().catch(() => {});
  }
}

/** The lines of a response, as they come. */
export async function* lines(response) {
  const decoder = new TextDecoder();
  let rest = []; // Joined once, because a line can have many parts.
  for await (const bytes of chunks(response)) {
    const [end, ...more] = decoder.decode(bytes, { stream: true }).split("\n");
    rest.push(end);
    if (more.length) yield rest.join("");
    if (more.length) rest = [more.pop()];
    yield* more;
  }
}

/** A question that is asked again and again: one request at a time, at most one in `restMs`. A good answer stays. */
export class Question {
  constructor(path, onAnswer = () => {}) {
    Object.assign(this, { path, extra: "", onAnswer, value: null, error: null, isBusy: false, restMs: 1000 });
  }

  async ask(again = false) {
    if (REFUSED.includes(this.error?.status) && !again) return;
    this.isWanted = true;
    if (this.isBusy) return;
    this.isBusy = true;
    while (this.isWanted && !this.isClosed) {
      this.isWanted = false;
      const rest = pause(this.restMs);
      try {
        const value = await ask("GET", this.path + this.extra);
        Object.assign(this, { value, error: null });
        if (!this.isClosed) this.onAnswer(value);
      } catch (error) {
        this.error = error;
      }
      changed();
      await rest;
    }
    this.isBusy = false;
  }
}

/** A long answer. It is read while the page is visible, and asked for again when the connection breaks. `read` gets an
 * AbortController, and returns how many ms to rest before the next time, or null at the end. */
export class Stream {
  restart = () => this.connection.abort();

  constructor(read, onLoss) {
    Object.assign(this, { read, onLoss });
    this.run();
  }

  async run() {
    document.addEventListener("visibilitychange", this.restart);
    for (let failures = 0, rest = 0; rest !== null && !this.isClosed; ) {
      const { signal } = (this.connection = new AbortController());
      const aborted = new Promise((done) => signal.addEventListener("abort", done));
      try {
        if (document.hidden) await aborted;
        else rest = await this.read(this.connection);
        failures = 0;
      } catch (error) {
        rest = Math.min(2000, 100 * 2 ** failures++);
        if (!signal.aborted || signal.reason === SILENCE_MS) this.onLoss(error);
      }
      if (!signal.aborted && rest !== null) await Promise.race([aborted, pause(rest)]);
    }
    document.removeEventListener("visibilitychange", this.restart);
  }

  close() {
    this.isClosed = true;
    this.restart();
  }
}

let digests = null;
let isGlancing = false;

/** Browsers open six connections to one host. A page with another stream only looks at the digest now and then. */
export function glance(yes) {
  if (isGlancing !== yes) digests?.restart();
  isGlancing = yes;
}

/** Read the digest from now on. */
export const follow = () => (digests = new Stream(readDigests, lose));

async function readDigests(connection) {
  let [silence, kind] = [0, ""];
  const hear = () => {
    clearTimeout(silence);
    silence = setTimeout(() => connection.abort(SILENCE_MS), SILENCE_MS);
  };
  try {
    hear();
    for await (const line of lines(await open("GET", "/v1/live", undefined, connection.signal))) {
      hear();
      if (line.startsWith("event: ")) kind = line.slice(7);
      if (kind !== "tick" || !line.startsWith("data: ")) continue;
      const digest = JSON.parse(line.slice(6));
      Object.assign(live, { digest, state: "live", why: "" });
      if (!live.me) ask("GET", "/v1/me").then((me) => changed((live.me = me)), () => {});
      on.tick();
      changed();
      if (isGlancing) return GLANCE_MS;
    }
  } finally {
    clearTimeout(silence);
  }
  throw new Error("The connection has ended");
}

/** Say why there is nothing new, as far as the node that is asked knows it. */
async function lose(error) {
  changed();
  if (live.state === "signed out") return digests.close();
  Object.assign(live, { state: "reconnecting", why: error.message ?? "The cluster does not answer" });
  const own = await ask("GET", "/v1/cluster?own=1").catch(() => null);
  if (own?.reason && live.state === "reconnecting") changed((live.why = own.reason));
}
