// A task's output with ANSI colors. Only the most recent lines are kept.

import Anser from "./lib/anser.js";
import { Stream, chunks, errorText, lines, open } from "./api.js";

const LINES_MAX = 20_000;
const CHARS_MAX = 4 << 20;
const LINE_CHARS_MAX = 8192; // Longer lines are split, because browsers render them slowly.
const BLOCK_LINES = 500; // Old lines are removed one block at a time.
// Sequences that only make sense in a terminal: titles, character sets, control characters and bidi overrides.
const CONTROL_SEQUENCES = /\x1b\][^\x07\x1b]*(\x07|\x1b\\)?|\x1b[^[]|[\x00-\x08\x0b-\x1a\x1c-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;

/** Streams a task's output into `element`. */
export class Output {
  element = Object.assign(document.createElement("pre"), { tabIndex: 0, ariaLabel: "Output" });
  isFollowing = true; // whether to auto-scroll to the end
  isClosed = false;

  constructor({ id, attempt, stream }, onChange) {
    Object.assign(this, { id, attempt, stream, onChange });
    this.clear();
    this.element.addEventListener("scroll", () => this.onScroll());
    this.reader = new Stream(({ signal }) => this.read(signal), (error) => {
      this.error = error.message;
      if (error.status >= 400 && error.status < 500) this.close();
      onChange();
    });
  }

  close() {
    this.isClosed = true;
    this.reader.close();
  }

  clear() {
    this.element.replaceChildren();
    Object.assign(this, { pending: [], writers: {}, hasText: false, error: "", lastDrawMs: 0 });
  }

  scrollToEnd() {
    this.element.scrollTop = this.element.scrollHeight;
    this.lastScrollTop = this.element.scrollTop;
  }

  onScroll() {
    const { scrollTop, clientHeight, scrollHeight } = this.element;
    const isAtEnd = scrollTop + clientHeight > scrollHeight - 40;
    const isFollowing = isAtEnd || (this.isFollowing && scrollTop >= this.lastScrollTop);
    this.lastScrollTop = scrollTop;
    if (isFollowing && !isAtEnd) this.scrollToEnd(); // Off-screen blocks turned out taller than estimated.
    if (isFollowing !== this.isFollowing) this.onChange((this.isFollowing = isFollowing));
  }

  open(query, signal) {
    const params = new URLSearchParams({ ...query, ...(this.attempt && { attempt: this.attempt }) });
    return open("GET", `/v1/tasks/${this.id}/output?${params}`, undefined, signal);
  }

  async read(signal) {
    this.clear();
    const response = await this.open({ stream: this.stream, follow: 1, offset: -CHARS_MAX / 2 }, signal);
    if (this.stream === "both") {
      for await (const line of lines(response)) {
        const { error, stream, data, attempt, missing } = JSON.parse(line);
        if (error) throw new Error(errorText(error));
        const notice = `\n[taskd: ${missing} bytes are missing here: the worker did not keep them]\n`;
        if (missing) this.write(stream, new TextEncoder().encode(notice), attempt);
        this.write(stream, bytesOf(data), attempt);
      }
    } else for await (const bytes of chunks(response)) this.write(this.stream, bytes, 0);
    this.isClosed = true;
    this.onChange();
    return null;
  }

  write(name, bytes, attempt) {
    this.writers[name] ??= { name, attempt, decoder: new TextDecoder(), parser: new Anser(), rest: "" };
    const writer = this.writers[name];
    if (attempt !== writer.attempt) {
      const isFirst = Object.values(this.writers).every((other) => other.attempt !== attempt);
      if (isFirst) this.pending.push([{ name: "calm" }, `attempt ${attempt}\n`]);
      Object.assign(writer, { attempt, rest: "" });
    }
    const completeLines = (writer.rest + writer.decoder.decode(bytes, { stream: true })).split("\n").slice(-LINES_MAX);
    writer.rest = completeLines.pop();
    for (const text of completeLines) this.add(writer, `${text}\n`);
    if (writer.rest.length > LINE_CHARS_MAX) this.add(writer, writer.rest);
    if (writer.rest.length > LINE_CHARS_MAX) writer.rest = "";
    if (this.pending.length > 2 * LINES_MAX) this.pending = this.pending.slice(-LINES_MAX);
    // Throttle rendering so that reading reaches the end of a long output quickly.
    this.drawTimer ??= setTimeout(() => this.draw(), 8 * this.lastDrawMs);
  }

  add(writer, text) {
    for (let start = 0; start < text.length; start += LINE_CHARS_MAX)
      this.pending.push([writer, text.slice(start, start + LINE_CHARS_MAX)]);
  }

  draw() {
    const [{ element }, startedAt] = [this, performance.now()];
    this.drawTimer = null;
    this.rest?.remove();
    const fresh = this.pending.splice(0).slice(-LINES_MAX);
    while (fresh.length) this.append(fresh.splice(0, BLOCK_LINES));
    const isFull = (key, limit) => [...element.children].reduce((sum, block) => sum + block[key], 0) > limit;
    while (element.children[1] && (isFull("lines", LINES_MAX) || isFull("chars", CHARS_MAX)))
      element.firstChild.remove();
    const partial = Object.values(this.writers).filter((writer) => writer.rest);
    this.rest = partial.length ? this.append(partial.map((writer) => [{ name: writer.name }, writer.rest])) : null;
    if (this.isFollowing) this.scrollToEnd();
    if (!this.hasText) this.onChange((this.hasText = true));
    this.lastDrawMs = performance.now() - startedAt;
  }

  append(added) {
    const block = document.createElement("div");
    block.append(...added.map(([writer, text]) => renderLine(writer, text)));
    this.element.append(block);
    return Object.assign(block, { lines: added.length, chars: added.reduce((sum, [, text]) => sum + text.length, 0) });
  }
}

const bytesOf = (text) => Uint8Array.fromBase64?.(text) ?? Uint8Array.from(atob(text), (char) => char.charCodeAt(0));

/** Render a line as text or as styled spans. The content is never parsed as HTML. */
function renderLine({ name, parser = new Anser() }, text) {
  // Progress bars redraw their line after a carriage return. Show only the last version.
  const visible = text.replace(/\r+(?=\n?$)/, "").replace(/^[^]*\r/, "").replace(CONTROL_SEQUENCES, "");
  const isPlain = !(visible.includes("\x1b") || parser.fg || parser.bg || parser.decorations.length);
  if (isPlain && name === "stdout") return visible;
  const line = Object.assign(document.createElement("span"), { className: name });
  // Code 99 is a no-op that makes the parser carry over the previous line's colors.
  const parts = isPlain ? [] : parser.ansiToJson(`\x1b[99m${visible}`, { use_classes: true, remove_empty: true });
  if (isPlain) line.append(visible);
  for (const { fg, bg, decorations, content, ...truecolor } of parts) {
    const span = document.createElement("span");
    span.className = [fg, bg && `${bg}-bg`, ...decorations].filter(Boolean).join(" ");
    span.style.color = cssColor(parser, fg, truecolor.fg_truecolor);
    span.style.backgroundColor = cssColor(parser, bg, truecolor.bg_truecolor);
    span.append(content);
    line.append(span);
  }
  return line;
}

/** The CSS value of a palette or 24-bit color. Empty for named colors, which use classes. */
function cssColor(parser, name, rgb) {
  const paletteIndex = name?.match(/^ansi-palette-(\d+)$/)?.[1];
  if (paletteIndex && !parser.PALETTE_COLORS) parser.setupPalette();
  return rgb ? `rgb(${rgb})` : paletteIndex ? `rgb(${parser.PALETTE_COLORS[paletteIndex]})` : "";
}
