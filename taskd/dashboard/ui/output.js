// The output of a task as text with colours. It keeps the newest lines, however much the task writes.

import Anser from "./lib/anser.js";
import { Stream, chunks, errorText, lines, open } from "./api.js";

const LINES_MAX = 20_000;
const CHARS_MAX = 4 << 20;
const LINE_CHARS_MAX = 8192; // Longer lines continue on the next one, because browsers are slow with them.
const BLOCK_LINES = 500; // They are removed together.
// What a terminal acts on and a page does not: titles, character sets, controls, and the direction of writing.
const UNSEEN = /\x1b\][^\x07\x1b]*(\x07|\x1b\\)?|\x1b[^[]|[\x00-\x08\x0b-\x1a\x1c-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;

/** Reads the output of a task into its element. */
export class Output {
  element = Object.assign(document.createElement("pre"), { tabIndex: 0, ariaLabel: "Output" });
  isFollowing = true; // the end
  isEnded = false;

  constructor({ id, attempt, stream }, onChange) {
    Object.assign(this, { id, attempt, stream, onChange });
    this.clear();
    this.element.addEventListener("scroll", () => this.onScroll());
    this.reading = new Stream(({ signal }) => this.read(signal), (error) => {
      this.error = error.message;
      if (error.status >= 400 && error.status < 500) this.close();
      onChange();
    });
  }

  close() {
    this.isEnded = true;
    this.reading.close();
  }

  clear() {
    this.element.replaceChildren();
    Object.assign(this, { waiting: [], writers: {}, hasText: false, error: "", drew_ms: 0 });
  }

  showEnd() {
    this.element.scrollTop = this.element.scrollHeight;
    this.top = this.element.scrollTop;
  }

  onScroll() {
    const { scrollTop, clientHeight, scrollHeight } = this.element;
    const isAtEnd = scrollTop + clientHeight > scrollHeight - 40;
    const isFollowing = isAtEnd || (this.isFollowing && scrollTop >= this.top);
    this.top = scrollTop;
    if (isFollowing && !isAtEnd) this.showEnd(); // Blocks that were not visible yet turned out to be higher.
    if (isFollowing !== this.isFollowing) this.onChange((this.isFollowing = isFollowing));
  }

  open(query, signal) {
    const all = new URLSearchParams({ ...query, ...(this.attempt && { attempt: this.attempt }) });
    return open("GET", `/v1/tasks/${this.id}/output?${all}`, undefined, signal);
  }

  async read(signal) {
    this.clear();
    const response = await this.open({ stream: this.stream, follow: 1, offset: -CHARS_MAX / 2 }, signal);
    if (this.stream === "both") {
      for await (const line of lines(response)) {
        const { error, stream, data, attempt, missing } = JSON.parse(line);
        if (error) throw new Error(errorText(error));
        const notice = `\n[taskd: ${missing} bytes are missing here: the worker has not kept them]\n`;
        if (missing) this.take(stream, new TextEncoder().encode(notice), attempt);
        this.take(stream, bytesOf(data), attempt);
      }
    } else for await (const bytes of chunks(response)) this.take(this.stream, bytes, 0);
    this.isEnded = true;
    this.onChange();
    return null;
  }

  take(name, bytes, attempt) {
    this.writers[name] ??= { name, attempt, decoder: new TextDecoder(), parser: new Anser(), rest: "" };
    const writer = this.writers[name];
    if (attempt !== writer.attempt) {
      const isFirst = Object.values(this.writers).every((other) => other.attempt !== attempt);
      if (isFirst) this.waiting.push([{ name: "calm" }, `attempt ${attempt}\n`]);
      Object.assign(writer, { attempt, rest: "" });
    }
    const whole = (writer.rest + writer.decoder.decode(bytes, { stream: true })).split("\n").slice(-LINES_MAX);
    writer.rest = whole.pop();
    for (const text of whole) this.add(writer, `${text}\n`);
    if (writer.rest.length > LINE_CHARS_MAX) this.add(writer, writer.rest);
    if (writer.rest.length > LINE_CHARS_MAX) writer.rest = "";
    if (this.waiting.length > 2 * LINES_MAX) this.waiting = this.waiting.slice(-LINES_MAX);
    // Reading gets most of the time, so that the end of a long output comes soon.
    this.drawing ??= setTimeout(() => this.draw(), 8 * this.drew_ms);
  }

  add(writer, text) {
    for (let start = 0; start < text.length; start += LINE_CHARS_MAX)
      this.waiting.push([writer, text.slice(start, start + LINE_CHARS_MAX)]);
  }

  draw() {
    const [{ element }, begun_ms] = [this, performance.now()];
    this.drawing = null;
    this.rest?.remove();
    const fresh = this.waiting.splice(0).slice(-LINES_MAX);
    while (fresh.length) this.append(fresh.splice(0, BLOCK_LINES));
    const isFull = (key, most) => [...element.children].reduce((sum, block) => sum + block[key], 0) > most;
    while (element.children[1] && (isFull("lines", LINES_MAX) || isFull("chars", CHARS_MAX)))
      element.firstChild.remove();
    const begun = Object.values(this.writers).filter((writer) => writer.rest);
    this.rest = begun.length ? this.append(begun.map((writer) => [{ name: writer.name }, writer.rest])) : null;
    if (this.isFollowing) this.showEnd();
    if (!this.hasText) this.onChange((this.hasText = true));
    this.drew_ms = performance.now() - begun_ms;
  }

  append(added) {
    const block = document.createElement("div");
    block.append(...added.map(([writer, text]) => drawn(writer, text)));
    this.element.append(block);
    return Object.assign(block, { lines: added.length, chars: added.reduce((sum, [, text]) => sum + text.length, 0) });
  }
}

const bytesOf = (text) => Uint8Array.fromBase64?.(text) ?? Uint8Array.from(atob(text), (char) => char.charCodeAt(0));

/** A line as text, or as spans with text. Nothing in it is read as HTML. */
function drawn({ name, parser = new Anser() }, text) {
  // A program that draws its progress over and over means the last one.
  const seen = text.replace(/\r+(?=\n?$)/, "").replace(/^[^]*\r/, "").replace(UNSEEN, "");
  const isPlain = !(seen.includes("\x1b") || parser.fg || parser.bg || parser.decorations.length);
  if (isPlain && name === "stdout") return seen;
  const line = Object.assign(document.createElement("span"), { className: name });
  // The code 99 has no meaning. It makes the parser continue with the colours of the line before.
  const parts = isPlain ? [] : parser.ansiToJson(`\x1b[99m${seen}`, { use_classes: true, remove_empty: true });
  if (isPlain) line.append(seen);
  for (const { fg, bg, decorations, content, ...exact } of parts) {
    const span = document.createElement("span");
    span.className = [fg, bg && `${bg}-bg`, ...decorations].filter(Boolean).join(" ");
    span.style.color = colour(parser, fg, exact.fg_truecolor);
    span.style.backgroundColor = colour(parser, bg, exact.bg_truecolor);
    span.append(content);
    line.append(span);
  }
  return line;
}

/** The value of a colour that has no name; empty for others. */
function colour(parser, name, exact) {
  const place = name?.match(/^ansi-palette-(\d+)$/)?.[1];
  if (place && !parser.PALETTE_COLORS) parser.setupPalette();
  return exact ? `rgb(${exact})` : place ? `rgb(${parser.PALETTE_COLORS[place]})` : "";
}
