// The picture with a cell for each task of a sweep.

import { html, svg } from "../lib/lit.js";

// In a square of 8 x 8: succeeded, failed, running, waiting, cancelled.
const CELLS = {
  s: "h8v8h-8z", f: "m1 1l6 6m0-6l-6 6", w: "h8v8h-8z", c: "m0 3h8v2h-8z", r: "m.5 0l7 4l-7 4z",
};

/** A cell for each letter. However many there are, each state is one element. */
export function cells(letters, columns, pixels, label) {
  const paths = {};
  for (let place = 0; place < letters.length; place += 1) {
    const [x, y] = [place % columns, Math.floor(place / columns)];
    (paths[letters[place]] ??= []).push(`M${x * 10 + 1} ${y * 10 + 1}${CELLS[letters[place]]}`);
  }
  const [width, height] = [Math.min(columns, letters.length), Math.ceil(letters.length / columns)];
  return html`<svg class="cells" viewBox="0 0 ${width * 10} ${height * 10}" width=${width * pixels}
    height=${height * pixels} role="img" aria-label=${label}>
    ${Object.entries(paths).map(([letter, path]) => svg`<path class=${letter} d=${path.join("")} />`)}</svg>`;
}
