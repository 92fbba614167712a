// The curves on the page of one task.

import { html } from "../lib/lit.js";
import { Charts } from "./charts.js";
import { Curves } from "./curves.js";
import { widthOf } from "./frame.js";

const POINTS_MAX = 1000;
const LINES = [{ number: null, tone: "series0", label: "" }];

export class TaskCharts {
  constructor(task) {
    this.task = task;
    this.curves = new Curves(task.id, POINTS_MAX, () => new Map([[null, `${this.task.state} ${this.task.attempt}`]]));
    this.charts = new Charts(this.curves, null);
    this.curves.follow();
  }

  close() {
    this.curves.pause();
  }

  view(task) {
    this.task = task;
    if (this.charts.isEmpty) return "";
    return html`<section class="curves" aria-label="Curves">${this.charts.view(LINES, widthOf(".curves"))}</section>`;
  }
}
