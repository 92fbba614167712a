// The files that a task has returned, or has left on its worker.
// A file is only ever saved, or drawn by an <img>, which runs no script.

import { html } from "./lib/lit.js";
import { Stream, ask, changed, open } from "./api.js";
import { command, many, notify, number, saveFile, shortId, size, warning, when } from "./parts.js";

/** What commands take for this task. The number of a retried task would name its retry. */
const nameOf = ({ id, array, index, retried_as: retry }) => (array && retry ? id : shortId(array ? `${array}.${index}` : id));

const LISTED_AT_ONCE_BYTES = 64 << 20; // To list the files, the dashboard has to download all of them.
const PICTURE_BYTES_MAX = 8 << 20;
const PICTURES_MAX = 12;
const NEWEST_PICTURES_MAX = 4;
const REST_MS = 4000;
const REST_FACTOR = 10; // The page rests this many times as long as it has read, because a directory can be large.
const PICTURE_TYPES = new Map([["png", "image/png"], ["jpg", "image/jpeg"], ["jpeg", "image/jpeg"], ["gif", "image/gif"],
  ["webp", "image/webp"], ["svg", "image/svg+xml"]]);

const pictureType = (name) => PICTURE_TYPES.get(name.split(".").at(-1).toLowerCase());

/** A name with escapes for the characters that would hide a part of it, or change its order. */
const visible = (name) => name.replace(/\p{C}/gu, (it) => (it === "\n" ? "\\n" : `\\u{${it.codePointAt(0).toString(16)}}`));

/** Unlike a blob: address, a data: address does not belong to this site, even if it is opened in a tab. */
const dataAddress = (blob) => new Promise((done, fail) =>
  Object.assign(new FileReader(), { onload: (event) => done(event.target.result), onerror: fail }).readAsDataURL(blob));

/** A small SVG file can freeze the page, so such a drawing is shown only when the user asks for it. */
function kindOf({ name, bytes }) {
  if (!pictureType(name) || bytes > PICTURE_BYTES_MAX) return "other";
  return pictureType(name) === PICTURE_TYPES.get("svg") ? "drawing" : "pixels";
}

/** Files with buttons that save them, and the pictures among them. `pathOf` gives the address of a file's content. */
class FileList {
  pictures = new Map(); // by the name of the file
  saving = new Set();

  constructor(pathOf) {
    this.content = async (file, query = "") => (await open("GET", pathOf(file) + query)).blob();
  }

  async show(file, isAsked = false) {
    const address = await dataAddress(new Blob([await this.content(file, "&picture")], { type: pictureType(file.name) }));
    changed(this.pictures.set(file.name, { address, modified: file.modified, isAsked }));
  }

  async save(file) {
    changed(this.saving.add(file.name));
    await this.content(file).then((blob) => saveFile(blob, file.name.split("/").at(-1).replace(/\p{C}/gu, "_")), notify);
    changed(this.saving.delete(file.name));
  }

  view(files, count) {
    return html`<ul>${files.map((file) => this.row(file))}</ul>
      ${count > files.length ? html`<p>and ${number(count - files.length)} more</p>` : ""}
      <div class="pictures">${files.filter(({ name }) => this.pictures.has(name)).map(({ name }) => html`<figure>
        <img src=${this.pictures.get(name).address} alt=""><figcaption>${visible(name)}</figcaption></figure>`)}</div>`;
  }

  row(file) {
    const { name, bytes, modified } = file;
    const isSaving = this.saving.has(name);
    const mayShow = kindOf(file) !== "other" && !this.pictures.has(name);
    return html`<li><span>${visible(name)} ${mayShow ? html`<button class="quiet" aria-label="show ${visible(name)}"
        @click=${() => this.show(file, true).catch(notify)}>show</button>` : ""}</span>
      <span class="calm">${modified ? html`${when(modified)}, ` : ""}${size(bytes)}</span>
      <button aria-label="download ${visible(name)}" ?disabled=${isSaving} @click=${() => this.save(file)}>
        ${isSaving ? "getting…" : "download"}</button></li>`;
  }
}

export class ReturnedFiles {
  listing = null;
  error = null;
  isAsked = false;
  files = new FileList((file) => `/files/${this.id}/${this.listing.files.indexOf(file)}?archive=${this.listing.archive}`);

  /** `archive` is the field `files` of the task's result. */
  constructor(task, archive) {
    Object.assign(this, { id: task.id, archive, shortName: nameOf(task) });
    if (archive.name && archive.bytes <= LISTED_AT_ONCE_BYTES) this.list();
  }

  close() {
    this.isClosed = true;
  }

  async list() {
    changed(Object.assign(this, { isAsked: true, error: null }));
    try {
      changed((this.listing = await ask("GET", `/files/${this.id}`)));
      for (const file of this.listing.files.filter((it) => kindOf(it) === "pixels").slice(0, PICTURES_MAX)) {
        if (!this.isClosed) await this.files.show(file);
      }
    } catch (error) {
      changed((this.error = error));
    }
  }

  view() {
    const { archive, listing, error } = this;
    if (!archive.name) return html`<p class="calm">It has returned files, which only its owner can download.</p>`;
    const again = html`<button @click=${() => this.list()}>${error ? "try again" : `list them (${size(archive.bytes)})`}</button>`;
    return html`<section class="files" aria-label="Files">
      <div class="tools"><h2>${listing ? many(listing.count, "file") : "Files"}</h2>
        <small class="right">All of them: ${command(["fetch", this.shortName])}</small></div>
      ${error ? warning(error.message, again) : listing ? "" : this.isAsked ? html`<p>Getting the files…</p>` : again}
      ${listing && this.files.view(listing.files, listing.count)}</section>`;
  }
}

/** The files in the directory of a command. While it runs, its worker is asked for them again and again. */
export class LeftFiles {
  listing = null;
  trouble = "";
  files = new FileList(({ name }) => `/files/${this.id}/left?${new URLSearchParams({ name })}`);

  constructor(task) {
    const { id, state, finished, attempts } = task;
    Object.assign(this, { id, state, finished, left: attempts.at(-1).leftover, shortName: nameOf(task) });
    if (this.left || state !== "succeeded") this.reading = new Stream(() => this.list(), () => {});
  }

  close() {
    this.reading?.close();
  }

  /** Returns the ms until the next look, or null. */
  async list() {
    const begun = performance.now();
    try {
      const [place] = (await ask("POST", "/v1/tasks/directories", { ids: [this.id] })).directories;
      const isThere = ["kept", "in_use"].includes(place?.state);
      this.listing = isThere ? await ask("GET", `/v1/tasks/${this.id}/directory`) : null;
      this.trouble = isThere || !this.left?.count ? "" : this.whyMissing(place);
    } catch (error) {
      this.trouble = error.message;
    }
    changed();
    await this.showNewest(this.listing?.newest ?? []);
    return this.finished ? null : Math.max(REST_MS, REST_FACTOR * (performance.now() - begun));
  }

  /** Show the newest pictures, and those that the user has asked for, as they are now. */
  async showNewest(newest) {
    const { pictures } = this.files;
    const wanted = new Set(newest.filter((it) => kindOf(it) === "pixels").slice(0, NEWEST_PICTURES_MAX).map((it) => it.name));
    for (const file of newest) {
      const old = pictures.get(file.name);
      if (!(wanted.has(file.name) || old?.isAsked) || old?.modified === file.modified || this.reading.isClosed) continue;
      await this.files.show(file, old?.isAsked).catch(() => {}); // The task has just removed or replaced the file.
    }
    for (const [name, { isAsked }] of pictures) if (!isAsked && !wanted.has(name)) changed(pictures.delete(name));
  }

  whyMissing({ state, worker_name: worker }) {
    const files = `It has left ${many(this.left.count, "file")} (${size(this.left.bytes)})`;
    if (this.left.lost) return `${files}, which ${worker} had no room to keep.`;
    if (state === "gone") return `${files}, which ${worker} no longer has.`;
    return state === "forbidden" ? `${files}, which you may not list here.` : `${files} on ${worker}, which does not answer.`;
  }

  view() {
    const { listing } = this;
    if (this.trouble) return html`<p class="calm">${this.trouble}</p>`;
    if (!listing?.count) return "";
    const names = new Set(listing.newest.map(({ name }) => name));
    const files = [...listing.newest, ...listing.files.filter(({ name }) => !names.has(name))];
    return html`<section class="files" aria-label="Left on the worker">
      <div class="tools"><h2>${many(listing.count, "file")} on ${listing.worker_name}</h2>
        <small class="right">All of them: ${command(["fetch", this.shortName, "."])}</small></div>
      ${this.files.view(files, listing.count)}</section>`;
  }
}
