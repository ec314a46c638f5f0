// <job-timeline>: a Gantt chart of attempts by worker, above the job's throughput on the same time axis.
//
// Up to BARS_MAX visible attempts are drawn as bars in their worker's lanes. More are drawn as a heat map of slot
// utilization, with one row per worker. Failed attempts are always drawn.

import { bytes, clock, digits, duration, many, zone } from "./format.js";
import { between, density, FAILED, OUTCOMES, lanes, LOST, rates, RUNNING, workers } from "./tasks.js";

const BARS_MAX = 2000;
const LANE_PX = 14;
const HEIGHT_PX = [56, 420];
const AXIS_PX = 96; // Fixed, so that all charts align.
const RIGHT_PX = 28; // Half the width of the last axis label.
const CURVE_PX = 54;
const RATE_MIN = 50; // With fewer tasks, a rate is not informative.
const CURVES = [["running", (slots) => `${many(Math.ceil(slots - 0.01), "slot")} busy`], ["done", (rate) => `${digits(rate)} tasks/s`], ["read", (rate) => `${bytes(rate)}/s`]];

// The theme's colours, resolved for the canvas.
export function colours(element) {
  const style = getComputedStyle(element);
  return new Proxy({}, { get: (_, name) => style.getPropertyValue(`--${name}`) });
}

export const axisFont = "11px system-ui, sans-serif";

let plot = null;

// Call `build` once uPlot has loaded. The first call loads it.
export function whenReady(build) {
  if (globalThis.uPlot) return build();
  plot ??= new Promise((done) => {
    const script = document.createElement("script");
    script.src = document.querySelector("[data-plot]").dataset.plot;
    script.onload = done;
    script.onerror = () => { plot = null; };
    document.head.append(script);
  });
  plot.then(build);
}

class JobTimeline extends HTMLElement {
  #plots = [];
  #tip = document.createElement("div");
  #resize = new ResizeObserver(([entry]) => this.#fit(Math.floor(entry.contentRect.width)));
  #redraw = () => this.#build();
  #layout = null; // Bar positions, for hit testing.

  // all: from collect(). submitted: Unix ms. marked: a worker, or undefined. view: [from, to] in seconds, or null. onzoom, onopen: callbacks.
  set data(data) {
    const first = !this.props;
    const same = !first && data.all === this.props.all && data.marked === this.props.marked && data.installMs === this.props.installMs && String(data.view) === String(this.props.view);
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
    this.#clear();
  }

  #clear() {
    for (const plot of this.#plots) plot.destroy();
    this.#plots = [];
  }

  #fit(width) {
    if (width !== this.width && width > 0) {
      this.width = width;
      whenReady(this.#redraw);
    }
  }

  // The job's full time range, in Unix seconds.
  #fullRange() {
    const { all, submitted } = this.props;
    let last = 1;
    for (let index = 0; index < all.count; index += 1) last = Math.max(last, all.ended[index]);
    return [submitted / 1000, (submitted + last) / 1000];
  }

  #build() {
    if (!this.width || !this.props || !this.isConnected) return;
    this.#clear();
    const { all, submitted, view } = this.props;
    this.colours = colours(this);
    const range = view ? view.map((second) => submitted / 1000 + second) : this.#fullRange();
    const [from, to] = range.map((second) => second * 1000 - submitted);
    const series = rates(all, from, to, Math.max(20, Math.floor((this.width - AXIS_PX) / 5)));
    const curves = CURVES.filter(([name]) => name !== "done" || all.count >= RATE_MIN);
    this.#plots = [this.#bars(range), ...curves.map((curve) => this.#curve(range, series, ...curve)).filter(Boolean)];
    this.append(this.#tip);
  }

  #options(height, more) {
    const { colours } = this;
    const grid = { stroke: colours.line, width: 1 };
    const axis = { stroke: colours.soft, font: axisFont, grid, ticks: { show: false } };
    const select = (plot) => {
      const [from, to] = [plot.select.left, plot.select.left + plot.select.width].map((left) => plot.posToVal(left, "x"));
      if (plot.select.width > 3) this.#zoom(from, to);
    };
    return {
      width: this.width, height, legend: { show: false },
      tzDate: (seconds) => zone() ? uPlot.tzDate(new Date(seconds * 1000), "UTC") : new Date(seconds * 1000),
      cursor: { sync: { key: "timeline" }, y: false, points: { show: false }, drag: { x: true, y: false, setScale: false },
                bind: { dblclick: () => () => this.props.onzoom(null) } },
      ...more,
      axes: [{ ...axis, space: 80, ...more.axes[0] }, { ...axis, size: AXIS_PX, ...more.axes[1] }],
      hooks: { setSelect: [select], ...more.hooks },
    };
  }

  #zoom(from, to) {
    const start = this.props.submitted / 1000;
    this.props.onzoom([Math.max(0, from - start), to - start]);
  }

  // --- bars ---------------------------------------------------------------------------------------------------------

  #bars(range) {
    const { all, submitted } = this.props;
    const [from, to] = range.map((second) => second * 1000 - submitted);
    const indexes = between(all, from, to);
    const dense = indexes.length > BARS_MAX;
    const { lane, sizes } = dense
      ? { lane: null, sizes: new Map(workers(all).map((worker) => [worker, 1])) }
      : lanes(all, indexes);
    const total = [...sizes.values()].reduce((sum, size) => sum + size, 0) || 1;
    const height = Math.min(HEIGHT_PX[1], Math.max(HEIGHT_PX[0], total * LANE_PX));
    const starts = new Map();
    let row = 0;
    for (const [worker, size] of sizes) { starts.set(worker, row); row += size; }
    this.#layout = { indexes, dense, lane, starts, total, sizes };
    const names = [...sizes].map(([worker, size]) => [starts.get(worker) + size / 2, `worker ${worker}`]);
    const step = Math.ceil(names.length / Math.max(1, Math.floor(height / 14)));
    const shown = names.filter((_, place) => place % step === 0);
    const plot = new uPlot(this.#options(height + 34, {
      scales: { x: { range: () => range }, y: { range: [0, total], dir: -1 } },
      series: [{}, { paths: () => null, points: { show: false } }],
      axes: [{ values: (_, splits) => splits.map((second) => timeOfDay(second, splits)) }, { splits: () => shown.map(([place]) => place), values: () => shown.map(([, name]) => name), grid: { show: false } }],
      padding: [0, RIGHT_PX, 0, 0],
      hooks: { drawAxes: [(plot) => this.#drawInstallation(plot), (plot) => (dense ? this.#drawDensity(plot, from, to) : this.#drawBars(plot))],
               setCursor: [(plot) => this.#point(plot)] },
    }), [range, [0, 0]], this);
    plot.over.addEventListener("click", () => { if (this.hit !== undefined && !plot.select.width) this.props.onopen(this.hit); });
    plot.over.addEventListener("wheel", (event) => this.#wheel(event, plot), { passive: false });
    return plot;
  }

  // The wheel alone scrolls the page. With Ctrl it zooms, and with Shift or horizontally it pans.
  #wheel(event, plot) {
    const { min, max } = plot.scales.x;
    const panPx = event.shiftKey ? event.deltaY || event.deltaX : event.deltaX;
    if (event.ctrlKey || event.metaKey) {
      const [factor, center] = [event.deltaY < 0 ? 0.7 : 1 / 0.7, plot.posToVal(plot.cursor.left, "x")];
      this.#zoom(center - (center - min) * factor, center + (max - center) * factor);
    } else if (panPx) {
      const shift = ((max - min) * panPx) / plot.over.clientWidth;
      this.#zoom(min + shift, max + shift);
    } else return;
    event.preventDefault();
  }

  // A band before the first attempt, as long as the slowest worker's installation.
  #drawInstallation(plot) {
    const { all, submitted, installMs } = this.props;
    if (!installMs) return;
    const { ctx, bbox } = plot;
    const first = all.began.subarray(0, all.count).reduce((a, b) => Math.min(a, b));
    const began = Math.max(0, first - installMs);
    const place = (ms) => Math.min(bbox.left + bbox.width, Math.max(bbox.left, plot.valToPos((submitted + ms) / 1000, "x", true)));
    const [left, right] = [place(began), place(began + installMs)];
    ctx.save();
    ctx.fillStyle = this.colours.tint;
    ctx.fillRect(left, bbox.top, right - left, bbox.height);
    Object.assign(ctx, { fillStyle: this.colours.soft, textAlign: "center", textBaseline: "middle" });
    const label = "installing requirements";
    if (ctx.measureText(label).width < right - left) ctx.fillText(label, (left + right) / 2, bbox.top + bbox.height / 2);
    ctx.restore();
  }

  #drawBars({ ctx, bbox, scales }) {
    const { all, submitted, marked } = this.props;
    const { indexes, lane, starts, total } = this.#layout;
    const { colours } = this;
    const fills = all.stages.map((stage) => (stage.kind === "map" ? colours.map : colours.accent));
    const scale = bbox.width / (scales.x.max - scales.x.min) / 1000;
    const left = (ms) => bbox.left + (ms + submitted - scales.x.min * 1000) * scale;
    const rowHeight = bbox.height / total;
    const gap = Math.min(2 * uPlot.pxRatio, rowHeight * 0.2);
    ctx.save();
    ctx.beginPath();
    ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
    ctx.clip();
    for (const index of indexes) {
      const [x, top] = [left(all.began[index]), bbox.top + (starts.get(all.worker[index]) + lane.get(index)) * rowHeight];
      const width = Math.max(uPlot.pxRatio, (all.ended[index] - all.began[index]) * scale - Math.min(1, rowHeight));
      const outcome = all.outcome[index];
      ctx.fillStyle = outcome === FAILED ? colours.bad : outcome === LOST ? colours.lost : fills[all.stage[index]];
      ctx.globalAlpha = outcome === RUNNING ? 0.55 : marked !== undefined && marked !== all.worker[index] ? 0.35 : 1;
      ctx.fillRect(x, top + gap / 2, width, rowHeight - gap);
      if (outcome === FAILED && width > 9 * uPlot.pxRatio && rowHeight > 8 * uPlot.pxRatio) cross(ctx, x + width / 2, top + rowHeight / 2, colours.page);
    }
    ctx.restore();
  }

  #drawDensity({ ctx, bbox }, from, to) {
    const { all } = this.props;
    const { starts, total, indexes } = this.#layout;
    const cell = 2 * uPlot.pxRatio;
    const bins = Math.max(1, Math.floor(bbox.width / cell));
    const sums = density(all, [...starts.keys()], from, to, bins);
    const maximum = Math.max(1, sums.reduce((maximum, row) => Math.max(maximum, row.reduce((a, b) => Math.max(a, b), 0)), 0));
    const rowHeight = bbox.height / total;
    const gap = rowHeight > 6 * uPlot.pxRatio ? 2 * uPlot.pxRatio : 0;
    ctx.save();
    ctx.fillStyle = this.colours.accent;
    for (const [row, means] of sums.entries()) {
      for (const [bin, busy] of means.entries()) {
        if (busy < 0.01) continue;
        ctx.globalAlpha = 0.12 + 0.88 * (busy / maximum);
        ctx.fillRect(bbox.left + bin * cell, bbox.top + row * rowHeight, cell, Math.max(1, rowHeight - gap));
      }
    }
    ctx.globalAlpha = 1;
    ctx.fillStyle = this.colours.bad;
    for (const index of indexes) {
      if (all.outcome[index] !== FAILED) continue;
      const x = bbox.left + ((all.began[index] - from) / (to - from)) * bbox.width;
      ctx.fillRect(x, bbox.top + starts.get(all.worker[index]) * rowHeight, Math.max(cell, 1), Math.max(1, rowHeight - gap));
    }
    ctx.restore();
  }

  // Update the tooltip.
  #point(plot) {
    const { all, submitted } = this.props;
    const { left, top } = plot.cursor;
    this.hit = undefined;
    this.#tip.hidden = true;
    if (left < 0 || plot.cursor.event === undefined && !plot.over.matches(":hover")) return;
    const { indexes, dense, lane, starts, total, sizes } = this.#layout;
    const row = (top / plot.over.clientHeight) * total;
    const time = plot.posToVal(left, "x") * 1000 - submitted;
    let text = "";
    if (dense) {
      const worker = [...sizes.keys()][Math.floor(row)];
      text = `worker ${worker}, ${clock(time + submitted)}. Drag to zoom until attempts are visible.`;
    } else {
      const slack = ((plot.scales.x.max - plot.scales.x.min) * 2000) / plot.over.clientWidth;
      this.hit = indexes.find((index) => starts.get(all.worker[index]) + lane.get(index) === Math.floor(row) &&
                                      all.began[index] - slack <= time && time <= all.ended[index] + slack);
      if (this.hit !== undefined) text = describe(all, this.hit, submitted);
    }
    plot.over.style.cursor = this.hit === undefined ? "crosshair" : "pointer";
    this.#tip.textContent = text;
    this.#tip.hidden = !text;
    const right = left > plot.over.clientWidth / 2;
    this.#tip.style.cssText = right
      ? `right:${this.width - AXIS_PX - left + 12}px;top:${top + 16}px` : `left:${AXIS_PX + left + 12}px;top:${top + 16}px`;
  }

  // --- curves -------------------------------------------------------------------------------------------------------

  // The y axis labels only the maximum.
  #curve(range, series, name, format) {
    const { submitted } = this.props;
    const maximum = Math.max(...series[name]);
    if (!maximum) return null;
    const { colours } = this;
    return new uPlot(this.#options(CURVE_PX, {
      scales: { x: { range: () => range }, y: { range: [0, maximum * 1.1] } },
      series: [{}, { stroke: colours.accent, fill: colours.tint, width: 1.5, points: { show: false } }],
      axes: [{ show: false }, { splits: () => [maximum], values: () => [format(maximum)] }],
      padding: [6, RIGHT_PX, 4, 0],
    }), [series.at.map((ms) => (ms + submitted) / 1000), series[name]], this);
  }
}

// Format ticks as briefly as their spacing allows.
function timeOfDay(second, [first, next]) {
  const text = clock(second * 1000);
  if (next - first >= 60) return text.slice(0, 5);
  return next - first >= 1 || next === undefined ? text : `${text}.${String(Math.round((second % 1) * 1000)).padStart(3, "0").slice(0, 2)}`;
}

function cross(ctx, x, y, colour) {
  const arm = 2.5 * uPlot.pxRatio;
  ctx.strokeStyle = colour;
  ctx.lineWidth = 1.5 * uPlot.pxRatio;
  ctx.beginPath();
  for (const side of [-1, 1]) { ctx.moveTo(x - arm, y - arm * side); ctx.lineTo(x + arm, y + arm * side); }
  ctx.stroke();
}

export function describe(all, index, submitted) {
  const number = all.attempt[index] < 0 ? "" : `/${all.attempt[index]}`;
  const outcome = OUTCOMES[all.outcome[index]] === "done" ? "" : `, ${OUTCOMES[all.outcome[index]]}`;
  const read = all.read[index] ? `, read ${bytes(all.read[index])}` : "";
  return `${all.stages[all.stage[index]].name}/${all.task[index]}${number}${outcome}: ${duration((all.ended[index] - all.began[index]) / 1000)} ` +
         `from ${clock(all.began[index] + submitted)} on worker ${all.worker[index]}${read}`;
}

customElements.define("job-timeline", JobTimeline);
