// The files that a task has returned, or has left on its worker.
// A file is only ever saved, or drawn by an <img>, which runs no script.

import { html } from "./lib/lit.js";
import { ask, changed, open } from "./api.js";
import { command, many, notify, number, saveFile, shortId, size, warning } from "./parts.js";

/** What commands take for this task. The number of a retried task would name its retry. */
const nameOf = ({ id, array, index, retried_as: retry }) => (array && retry ? id : shortId(array ? `${array}.${index}` : id));

const LISTED_AT_ONCE_BYTES = 64 << 20; // To list the files, the dashboard has to download all of them.
const PICTURE_BYTES_MAX = 8 << 20;
const PICTURES_MAX = 12;
const PICTURE_TYPES = new Map([["png", "image/png"], ["jpg", "image/jpeg"], ["jpeg", "image/jpeg"], ["gif", "image/gif"],
  ["webp", "image/webp"], ["svg", "image/svg+xml"]]);

const pictureType = (name) => PICTURE_TYPES.get(name.split(".").at(-1).toLowerCase());

/** A name with escapes for the characters that would hide a part of it, or change its order. */
const visible = (name) => name.replace(/\p{C}/gu, (it) => (it === "\n" ? "\\n" : `\\u{${it.codePointAt(0).toString(16)}}`));

/** Unlike a blob: address, a data: address does not belong to this site, even if it is opened in a tab. */
const dataAddress = (blob) => new Promise((done, fail) =>
  Object.assign(new FileReader(), { onload: (event) => done(event.target.result), onerror: fail }).readAsDataURL(blob));

export class ReturnedFiles {
  listing = null;
  error = null;
  isAsked = false;
  pictures = new Map(); // addresses, by the place of the file in the listing
  saving = new Set();

  /** `archive` is the field `files` of the task's result. */
  constructor(task, archive) {
    Object.assign(this, { id: task.id, archive, shortName: nameOf(task) });
    if (archive.name && archive.bytes <= LISTED_AT_ONCE_BYTES) this.list();
  }

  async list() {
    changed(Object.assign(this, { isAsked: true, error: null }));
    try {
      changed((this.listing = await ask("GET", `/files/${this.id}`)));
      for (const place of [...this.listing.files.keys()].filter((it) => this.kindOf(it) === "pixels").slice(0, PICTURES_MAX)) {
        if (!this.isClosed) await this.show(place);
      }
    } catch (error) {
      changed((this.error = error));
    }
  }

  /** A small SVG file can freeze the page, so such a drawing is shown only when the user asks for it. */
  kindOf(place) {
    const { name, bytes } = this.listing.files[place];
    if (!pictureType(name) || bytes > PICTURE_BYTES_MAX) return "other";
    return pictureType(name) === PICTURE_TYPES.get("svg") ? "drawing" : "pixels";
  }

  async show(place) {
    const picture = new Blob([await this.content(place)], { type: pictureType(this.listing.files[place].name) });
    changed(this.pictures.set(place, await dataAddress(picture)));
  }

  content = async (place) => (await open("GET", `/files/${this.id}/${place}?archive=${this.listing.archive}`)).blob();

  async save(place, name) {
    changed(this.saving.add(place));
    await this.content(place).then((blob) => saveFile(blob, name.split("/").at(-1).replace(/\p{C}/gu, "_")), notify);
    changed(this.saving.delete(place));
  }

  view() {
    const { archive, listing, error } = this;
    if (!archive.name) return html`<p class="calm">It has returned files, which only its owner can get.</p>`;
    const again = html`<button @click=${() => this.list()}>${error ? "try again" : `list them (${size(archive.bytes)})`}</button>`;
    const others = listing ? listing.count - listing.files.length : 0;
    return html`<section class="files" aria-label="Files">
      <div class="tools"><h2>${listing ? many(listing.count, "file") : "Files"}</h2>
        <small class="right">All of them: ${command(["fetch", this.shortName])}</small></div>
      ${error ? warning(error.message, again) : listing ? "" : this.isAsked ? html`<p>Getting the files…</p>` : again}
      <ul>${listing?.files.map((file, place) => this.row(file, place))}</ul>
      ${others ? html`<p>and ${number(others)} more</p>` : ""}
      <div class="pictures">${[...this.pictures].map(([place, address]) => html`<figure>
        <img src=${address} alt=""><figcaption>${visible(listing.files[place].name)}</figcaption></figure>`)}</div>
      </section>`;
  }

  row({ name, bytes }, place) {
    const isSaving = this.saving.has(place);
    const mayShow = this.kindOf(place) !== "other" && !this.pictures.has(place);
    return html`<li><span>${visible(name)} ${mayShow ? html`<button class="quiet" aria-label="show ${visible(name)}"
        @click=${() => this.show(place).catch(notify)}>show</button>` : ""}</span>
      <span class="calm">${size(bytes)}</span>
      <button aria-label="download ${visible(name)}" ?disabled=${isSaving} @click=${() => this.save(place, name)}>
        ${isSaving ? "getting…" : "download"}</button></li>`;
  }
}

/** The files in the directory of a command. Only its worker knows them, so they are asked for once, and on request. */
export class LeftFiles {
  listing = null;
  trouble = "";

  constructor(task) {
    const { id, state, finished, attempts } = task;
    Object.assign(this, { id, state, finished, left: attempts.at(-1).left, shortName: nameOf(task) });
    if (this.left || state !== "succeeded") this.list();
  }

  async list() {
    try {
      const [place] = (await ask("POST", "/v1/tasks/directories", { ids: [this.id] })).directories;
      const isThere = ["kept", "in_use"].includes(place?.state);
      this.listing = isThere ? await ask("GET", `/v1/tasks/${this.id}/directory`) : null;
      this.trouble = isThere || !this.left?.count ? "" : this.whyMissing(place);
    } catch (error) {
      this.trouble = error.message;
    }
    changed();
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
    const again = this.finished ? "" : html`<button class="quiet" @click=${() => this.list()}>look for new files</button>`;
    if (!listing?.count) return again && html`<p>${again}</p>`;
    const others = listing.count - listing.files.length;
    return html`<section class="files" aria-label="Left on the worker">
      <div class="tools"><h2>${many(listing.count, "file")} on ${listing.worker_name}</h2> ${again}
        <small class="right">All of them: ${command(["fetch", this.shortName, "."])}</small></div>
      <ul tabindex="0">${listing.files.map(({ name, bytes }) => html`
        <li><span>${visible(name)}</span><span class="calm">${size(bytes)}</span></li>`)}</ul>
      ${others ? html`<p>and ${number(others)} more</p>` : ""}
      </section>`;
  }
}
