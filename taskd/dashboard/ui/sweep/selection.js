// The rows of a sweep that the user has chosen, and what can be done with them.

import { html } from "../lib/lit.js";
import { changed } from "../api.js";
import { FINAL, UNFINISHED, changeTasks, mayChange, number } from "../parts.js";

const CHOSEN_MAX = 1000;

export class Selection {
  numbers = new Set();
  #last = null; // the number of the row that was clicked last

  toggle(index) {
    if (!this.numbers.delete(index) && this.numbers.size < CHOSEN_MAX) this.numbers.add(index);
    changed((this.#last = index));
  }

  /** Choose all rows from the one that was clicked last to this one. `rows` are in the order of the table. */
  extend(index, rows) {
    const places = [this.#last, index].map((it) => rows.findIndex((row) => row.get("index") === it));
    if (places[0] < 0) return this.toggle(index);
    const between = rows.slice(Math.min(...places), Math.max(...places) + 1);
    for (const row of between.slice(0, CHOSEN_MAX - this.numbers.size)) this.numbers.add(row.get("index"));
    changed((this.#last = index));
  }

  clear() {
    changed(this.numbers.clear());
  }

  /** The bar with the buttons. `onCompare` gets the chosen numbers. */
  view(results, owner, onCompare) {
    if (!this.numbers.size) return "";
    const button = (word, states) => {
      const ids = [...this.numbers].map((it) => results.rowWith(it)).filter((row) => states.includes(row.get("state"))).map((row) => row.id);
      const act = async () => (await changeTasks(word, { ids }, ids.length)) && this.clear();
      return ids.length && mayChange(owner) ? html`<button @click=${act}>${word} ${number(ids.length)}</button>` : "";
    };
    const compare = () => {
      onCompare([...this.numbers].sort((one, other) => one - other));
      this.clear();
    };
    return html`<div class="selection" role="region" aria-label="Selected tasks">${number(this.numbers.size)} selected
      ${button("cancel", UNFINISHED)} ${button("retry", FINAL)} <button @click=${compare}>compare</button>
      <button class="quiet" @click=${() => this.clear()}>clear</button></div>`;
  }
}
