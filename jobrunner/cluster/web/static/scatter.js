// <time-size>: a scatter plot of task duration by bytes read. A point on the far right is a large task. One
// far above the others indicates a slow machine or an expensive record.

import { bytes, duration } from "./format.js";
import { axisFont, colours, describe, whenReady } from "./timeline.js";
import { DONE } from "./tasks.js";

const HEIGHT_PX = 240;
const DOTS_MAX = 5000; // More points are drawn as a heat map.
const CELL_PX = 4;
const NEAR_PX = 8;

class TimeSize extends HTMLElement {
  #plot = null;
  #tip = document.createElement("div");
  #resize = new ResizeObserver(([entry]) => this.#fit(Math.floor(entry.contentRect.width)));
  #redraw = () => this.#build();

  // all: from collect(). stage: number of the stage. marked: a worker, or undefined. submitted: Unix ms. onopen: callback.
  set data(data) {
    const same = this.props && data.all === this.props.all && data.marked === this.props.marked && data.stage === this.props.stage;
    this.props = data;
    if (this.isConnected && !same) whenReady(this.#redraw);
  }

  connectedCallback() {
    this.#tip.className = "tip";
    this.#tip.hidden = true;
    this.#resize.observe(this);
    addEventListener("theme", this.#redraw);
  }

  disconnectedCallback() {
    this.#resize.disconnect();
    removeEventListener("theme", this.#redraw);
    this.#plot?.destroy();
  }

  #fit(width) {
    if (width === this.width || !width) return;
    this.width = width;
    whenReady(this.#redraw);
  }

  #build() {
    if (!this.width || !this.props || !this.isConnected) return;
    this.#plot?.destroy();
    const { all, stage } = this.props;
    this.dots = [];
    let [right, top] = [1, 0.001];
    for (let index = 0; index < all.count; index += 1) {
      if (all.stage[index] !== stage || all.outcome[index] !== DONE) continue;
      this.dots.push(index);
      right = Math.max(right, all.read[index]);
      top = Math.max(top, (all.ended[index] - all.began[index]) / 1000);
    }
    const theme = colours(this);
    const axis = { stroke: theme.soft, font: axisFont, grid: { stroke: theme.line, width: 1 }, ticks: { show: false } };
    this.#plot = new uPlot({
      width: this.width, height: HEIGHT_PX, legend: { show: false }, padding: [8, 12, 0, 0],
      cursor: { points: { show: false }, drag: { x: false, y: false }, x: false, y: false },
      scales: { x: { time: false, range: [0, right * 1.05] }, y: { range: [0, top * 1.08] } },
      series: [{}, { paths: () => null, points: { show: false } }],
      axes: [{ ...axis, space: 70, values: (_, splits) => splits.map((size) => (size ? bytes(size) : "0")) },
             { ...axis, size: 56, values: (_, splits) => splits.map((time) => (time ? duration(time) : "0")) }],
      hooks: { drawAxes: [(plot) => this.#draw(plot, theme)], setCursor: [(plot) => this.#point(plot)] },
    }, [[0, right], [0, top]], this);
    this.#plot.over.addEventListener("click", () => { if (this.hit !== undefined) this.props.onopen(this.hit); });
    this.append(this.#tip);
  }

  // Return a function that maps a task to its position in pixels.
  #positions(plot, canvas) {
    const { all } = this.props;
    const [left, top] = ["x", "y"].map((axis) => plot.valToPos(0, axis, canvas));
    const [byte, second] = [["x", left], ["y", top]].map(([axis, zero]) => (plot.valToPos(1e6, axis, canvas) - zero) / 1e6);
    return (index) => [left + all.read[index] * byte, top + ((all.ended[index] - all.began[index]) / 1000) * second];
  }

  #draw(plot, theme) {
    const { ctx } = plot;
    const { all, marked } = this.props;
    const positionOf = this.#positions(plot, true);
    ctx.save();
    if (this.dots.length > DOTS_MAX) this.#drawCells(plot, theme, positionOf);
    else for (const index of this.dots) {
      const [x, y] = positionOf(index);
      const isHighlighted = marked === undefined || all.worker[index] === marked;
      ctx.fillStyle = isHighlighted ? theme.accent : theme.soft;
      ctx.globalAlpha = isHighlighted ? 0.75 : 0.4;
      ctx.beginPath();
      ctx.arc(x, y, 3 * uPlot.pxRatio, 0, 2 * Math.PI);
      ctx.fill();
    }
    ctx.restore();
  }

  #drawCells({ ctx }, theme, positionOf) {
    const cell = CELL_PX * uPlot.pxRatio;
    const columns = Math.ceil(ctx.canvas.width / cell);
    const counts = new Uint32Array(columns * Math.ceil(ctx.canvas.height / cell));
    for (const index of this.dots) {
      const [x, y] = positionOf(index);
      counts[Math.floor(y / cell) * columns + Math.floor(x / cell)] += 1;
    }
    const maximum = Math.log(1 + counts.reduce((a, b) => Math.max(a, b), 0));
    ctx.fillStyle = theme.accent;
    for (const [number, count] of counts.entries()) {
      if (!count) continue;
      ctx.globalAlpha = 0.2 + (0.8 * Math.log(1 + count)) / maximum;
      ctx.fillRect((number % columns) * cell, Math.floor(number / columns) * cell, cell, cell);
    }
  }

  #point(plot) {
    const { left, top } = plot.cursor;
    this.hit = undefined;
    const positionOf = this.#positions(plot, false);
    let nearest = NEAR_PX;
    for (const index of this.dots.length > DOTS_MAX || left < 0 ? [] : this.dots) {
      const [x, y] = positionOf(index);
      const distance = Math.hypot(x - left, y - top);
      if (distance < nearest) [nearest, this.hit] = [distance, index];
    }
    this.#tip.hidden = this.hit === undefined;
    plot.over.style.cursor = this.#tip.hidden ? "default" : "pointer";
    if (this.#tip.hidden) return;
    this.#tip.textContent = describe(this.props.all, this.hit, this.props.submitted);
    this.#tip.style.cssText = left > this.width / 2 ? `right:${this.width - 56 - left + 12}px;top:${top}px` : `left:${left + 70}px;top:${top}px`;
  }
}

customElements.define("time-size", TimeSize);
