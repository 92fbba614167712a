// The selected rows of a sweep, and the actions on them.

import { html } from "../lib/lit.js";
import { changed } from "../api.js";
import { FINAL, UNFINISHED, changeTasks, canModify, number } from "../parts.js";

const SELECTED_MAX = 1000;

export class Selection {
  indexes = new Set();
  #last = null; // the index of the last clicked row

  toggle(index) {
    if (!this.indexes.delete(index) && this.indexes.size < SELECTED_MAX) this.indexes.add(index);
    changed((this.#last = index));
  }

  /** Select all rows from the last clicked one to this one. `rows` are in table order. */
  extend(index, rows) {
    const positions = [this.#last, index].map((it) => rows.findIndex((row) => row.get("index") === it));
    if (positions[0] < 0) return this.toggle(index);
    const between = rows.slice(Math.min(...positions), Math.max(...positions) + 1);
    for (const row of between.slice(0, SELECTED_MAX - this.indexes.size)) this.indexes.add(row.get("index"));
    changed((this.#last = index));
  }

  clear() {
    changed(this.indexes.clear());
  }

  /** The action bar. `onCompare` receives the selected indexes. */
  view(results, owner, onCompare) {
    if (!this.indexes.size) return "";
    const button = (action, states) => {
      const ids = [...this.indexes].map((it) => results.rowByIndex(it)).filter((row) => states.includes(row.get("state"))).map((row) => row.id);
      const act = async () => (await changeTasks(action, { ids }, ids.length)) && this.clear();
      return ids.length && canModify(owner) ? html`<button @click=${act}>${action} ${number(ids.length)}</button>` : "";
    };
    const compare = () => {
      onCompare([...this.indexes].sort((a, b) => a - b));
      this.clear();
    };
    return html`<div class="selection" role="region" aria-label="Selected tasks">${number(this.indexes.size)} selected
      ${button("cancel", UNFINISHED)} ${button("retry", FINAL)} <button @click=${compare}>compare</button>
      <button class="quiet" @click=${() => this.clear()}>clear</button></div>`;
  }
}
