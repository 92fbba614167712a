// A task's returned files, and its leftover files on the worker. Files are only downloaded or shown in an <img>, which
// cannot run scripts.

import { html } from "./lib/lit.js";
import { Stream, request, changed, open } from "./api.js";
import { commandHint, plural, notify, number, saveFile, shortId, size, warning, relativeTime } from "./parts.js";

/** The ID to pass to CLI commands. For a retried array task, ARRAY.INDEX would resolve to the retry. */
const cliIdOf = ({ id, array, index, retried_as: retry }) => (array && retry ? id : shortId(array ? `${array}.${index}` : id));

const AUTO_LIST_BYTES_MAX = 64 << 20; // Listing the files requires downloading the whole archive.
const IMAGE_BYTES_MAX = 8 << 20;
const IMAGES_MAX = 12;
const NEWEST_IMAGES_MAX = 4;
const POLL_INTERVAL_MS = 4000;
const POLL_DELAY_FACTOR = 10; // Wait this many times as long as the last listing took, because a directory can be large.
const IMAGE_TYPES = new Map([["png", "image/png"], ["jpg", "image/jpeg"], ["jpeg", "image/jpeg"], ["gif", "image/gif"],
  ["webp", "image/webp"], ["svg", "image/svg+xml"]]);

const imageType = (name) => IMAGE_TYPES.get(name.split(".").at(-1).toLowerCase());

/** Escape control characters, which could hide or reorder parts of a file name. */
const escapeName = (name) => name.replace(/\p{C}/gu, (it) => (it === "\n" ? "\\n" : `\\u{${it.codePointAt(0).toString(16)}}`));

/** Unlike a blob: URL, a data: URL does not share this site's origin, even when opened in a tab. */
const dataUrl = (blob) => new Promise((resolve, reject) =>
  Object.assign(new FileReader(), { onload: (event) => resolve(event.target.result), onerror: reject }).readAsDataURL(blob));

/** Classify a file for previewing. Even a small SVG can freeze the page, so SVGs are shown only on request. */
function kindOf({ name, bytes }) {
  if (!imageType(name) || bytes > IMAGE_BYTES_MAX) return "other";
  return imageType(name) === IMAGE_TYPES.get("svg") ? "vector" : "raster";
}

/** A file list with download buttons and image previews. `pathOf` returns the URL path of a file's content. */
class FileList {
  images = new Map(); // by file name
  saving = new Set();

  constructor(pathOf) {
    this.content = async (file, query = "") => (await open("GET", pathOf(file) + query)).blob();
  }

  async show(file, isRequested = false) {
    const url = await dataUrl(new Blob([await this.content(file, "&picture")], { type: imageType(file.name) }));
    changed(this.images.set(file.name, { url, modified: file.modified, isRequested }));
  }

  async save(file) {
    changed(this.saving.add(file.name));
    await this.content(file).then((blob) => saveFile(blob, file.name.split("/").at(-1).replace(/\p{C}/gu, "_")), notify);
    changed(this.saving.delete(file.name));
  }

  view(files, count) {
    return html`<ul>${files.map((file) => this.row(file))}</ul>
      ${count > files.length ? html`<p>and ${number(count - files.length)} more</p>` : ""}
      <div class="pictures">${files.filter(({ name }) => this.images.has(name)).map(({ name }) => html`<figure>
        <img src=${this.images.get(name).url} alt=""><figcaption>${escapeName(name)}</figcaption></figure>`)}</div>`;
  }

  row(file) {
    const { name, bytes, modified } = file;
    const isSaving = this.saving.has(name);
    const canShow = kindOf(file) !== "other" && !this.images.has(name);
    return html`<li><span>${escapeName(name)} ${canShow ? html`<button class="quiet" aria-label="show ${escapeName(name)}"
        @click=${() => this.show(file, true).catch(notify)}>show</button>` : ""}</span>
      <span class="calm">${modified ? html`${relativeTime(modified)}, ` : ""}${size(bytes)}</span>
      <button aria-label="download ${escapeName(name)}" ?disabled=${isSaving} @click=${() => this.save(file)}>
        ${isSaving ? "downloading…" : "download"}</button></li>`;
  }
}

export class ReturnedFiles {
  listing = null;
  error = null;
  isRequested = false;
  files = new FileList((file) => `/files/${this.id}/${this.listing.files.indexOf(file)}?archive=${this.listing.archive}`);

  /** `archive` is the `files` field of the task's result. */
  constructor(task, archive) {
    Object.assign(this, { id: task.id, archive, shortName: cliIdOf(task) });
    if (archive.name && archive.bytes <= AUTO_LIST_BYTES_MAX) this.list();
  }

  close() {
    this.isClosed = true;
  }

  async list() {
    changed(Object.assign(this, { isRequested: true, error: null }));
    try {
      changed((this.listing = await request("GET", `/files/${this.id}`)));
      for (const file of this.listing.files.filter((it) => kindOf(it) === "raster").slice(0, IMAGES_MAX)) {
        if (!this.isClosed) await this.files.show(file);
      }
    } catch (error) {
      changed((this.error = error));
    }
  }

  view() {
    const { archive, listing, error } = this;
    if (!archive.name) return html`<p class="calm">Only the task's owner can download its returned files.</p>`;
    const listButton = html`<button @click=${() => this.list()}>${error ? "try again" : `list them (${size(archive.bytes)})`}</button>`;
    return html`<section class="files" aria-label="Files">
      <div class="tools"><h2>${listing ? plural(listing.count, "file") : "Files"}</h2>
        <small class="right">Download all: ${commandHint(["fetch", this.shortName])}</small></div>
      ${error ? warning(error.message, listButton) : listing ? "" : this.isRequested ? html`<p>Loading files…</p>` : listButton}
      ${listing && this.files.view(listing.files, listing.count)}</section>`;
  }
}

/** The files in a command's working directory. Polls the worker while the command runs. */
export class LeftoverFiles {
  listing = null;
  errorMessage = "";
  files = new FileList(({ name }) => `/files/${this.id}/left?${new URLSearchParams({ name })}`);

  constructor(task) {
    const { id, state, finished, attempts } = task;
    Object.assign(this, { id, state, finished, leftover: attempts.at(-1).leftover, shortName: cliIdOf(task) });
    if (this.leftover || state !== "succeeded") this.reader = new Stream(() => this.list(), () => {});
  }

  close() {
    this.reader?.close();
  }

  /** Refresh the listing. Returns the delay in ms before the next poll, or null to stop. */
  async list() {
    const startedAt = performance.now();
    try {
      const [directory] = (await request("POST", "/v1/tasks/directories", { ids: [this.id] })).directories;
      const exists = ["kept", "in_use"].includes(directory?.state);
      this.listing = exists ? await request("GET", `/v1/tasks/${this.id}/directory`) : null;
      this.errorMessage = exists || !this.leftover?.count ? "" : this.missingMessage(directory);
    } catch (error) {
      this.errorMessage = error.message;
    }
    changed();
    await this.showNewest(this.listing?.newest ?? []);
    return this.finished ? null : Math.max(POLL_INTERVAL_MS, POLL_DELAY_FACTOR * (performance.now() - startedAt));
  }

  /** Update the previews of the newest images and of those that the user opened. */
  async showNewest(newest) {
    const { images } = this.files;
    const previewed = new Set(newest.filter((it) => kindOf(it) === "raster").slice(0, NEWEST_IMAGES_MAX).map((it) => it.name));
    for (const file of newest) {
      const old = images.get(file.name);
      if (!(previewed.has(file.name) || old?.isRequested) || old?.modified === file.modified || this.reader.isClosed) continue;
      await this.files.show(file, old?.isRequested).catch(() => {}); // The task just removed or replaced the file.
    }
    for (const [name, { isRequested }] of images) if (!isRequested && !previewed.has(name)) changed(images.delete(name));
  }

  missingMessage({ state, worker_name: worker }) {
    const files = `The task left ${plural(this.leftover.count, "file")} (${size(this.leftover.bytes)})`;
    if (this.leftover.lost) return `${files}, which ${worker} did not have enough disk space to keep.`;
    if (state === "gone") return `${files}, which ${worker} no longer has.`;
    return state === "forbidden" ? `${files}, which you may not list here.` : `${files} on ${worker}, which is not responding.`;
  }

  view() {
    const { listing } = this;
    if (this.errorMessage) return html`<p class="calm">${this.errorMessage}</p>`;
    if (!listing?.count) return "";
    const names = new Set(listing.newest.map(({ name }) => name));
    const files = [...listing.newest, ...listing.files.filter(({ name }) => !names.has(name))];
    return html`<section class="files" aria-label="Leftover files">
      <div class="tools"><h2>${plural(listing.count, "file")} on ${listing.worker_name}</h2>
        <small class="right">Download all: ${commandHint(["fetch", this.shortName, "."])}</small></div>
      ${this.files.view(files, listing.count)}</section>`;
  }
}
