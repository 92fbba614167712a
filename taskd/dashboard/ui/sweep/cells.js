// The status grid, with one cell per task of a sweep.

import { html, svg } from "../lib/lit.js";

// SVG paths in an 8 x 8 box: succeeded, failed, waiting, cancelled, running.
const CELLS = {
  s: "h8v8h-8z", f: "m1 1l6 6m0-6l-6 6", w: "h8v8h-8z", c: "m0 3h8v2h-8z", r: "m.5 0l7 4l-7 4z",
};

/** Draw one cell per letter. Each state is a single SVG path, regardless of the number of cells. */
export function cells(letters, columns, pixels, label) {
  const paths = {};
  for (let position = 0; position < letters.length; position += 1) {
    const [x, y] = [position % columns, Math.floor(position / columns)];
    (paths[letters[position]] ??= []).push(`M${x * 10 + 1} ${y * 10 + 1}${CELLS[letters[position]]}`);
  }
  const [width, height] = [Math.min(columns, letters.length), Math.ceil(letters.length / columns)];
  return html`<svg class="cells" viewBox="0 0 ${width * 10} ${height * 10}" width=${width * pixels}
    height=${height * pixels} role="img" aria-label=${label}>
    ${Object.entries(paths).map(([letter, path]) => svg`<path class=${letter} d=${path.join("")} />`)}</svg>`;
}
