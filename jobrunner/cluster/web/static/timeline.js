// <job-timeline>: a Gantt chart of attempts by worker, above the job's throughput on the same time axis.
//
// Up to BARS_MAX visible attempts are drawn as bars in their worker's lanes. More are drawn as a heat map of slot
// utilization, with one row per worker. Failed attempts are always drawn.

import { bytes, clock, digits, duration, many, zone } from "./format.js";
import { between, density, FAILED, FATES, lanes, LOST, rates, RUNNING, workers } from "./tasks.js";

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
  #picture = null; // Bar positions, for hit testing.

  // all: from collect(). submitted: Unix ms. marked: a worker, or undefined. view: [from, to] in seconds, or null. onzoom, onopen: callbacks.
  set data(data) {
    const first = !this.given;
    const same = !first && data.all === this.given.all && data.marked === this.given.marked && data.installMs === this.given.installMs && String(data.view) === String(this.given.view);
    this.given = data;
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
  #whole() {
    const { all, submitted } = this.given;
    let last = 1;
    for (let at = 0; at < all.count; at += 1) last = Math.max(last, all.ended[at]);
    return [submitted / 1000, (submitted + last) / 1000];
  }

  #build() {
    if (!this.width || !this.given || !this.isConnected) return;
    this.#clear();
    const { all, submitted, view } = this.given;
    this.colours = colours(this);
    const range = view ? view.map((second) => submitted / 1000 + second) : this.#whole();
    const [from, to] = range.map((second) => second * 1000 - submitted);
    const found = rates(all, from, to, Math.max(20, Math.floor((this.width - AXIS_PX) / 5)));
    const curves = CURVES.filter(([name]) => name !== "done" || all.count >= RATE_MIN);
    this.#plots = [this.#bars(range), ...curves.map((curve) => this.#curve(range, found, ...curve)).filter(Boolean)];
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
                bind: { dblclick: () => () => this.given.onzoom(null) } },
      ...more,
      axes: [{ ...axis, space: 80, ...more.axes[0] }, { ...axis, size: AXIS_PX, ...more.axes[1] }],
      hooks: { setSelect: [select], ...more.hooks },
    };
  }

  #zoom(from, to) {
    const start = this.given.submitted / 1000;
    this.given.onzoom([Math.max(0, from - start), to - start]);
  }

  // --- bars ---------------------------------------------------------------------------------------------------------

  #bars(range) {
    const { all, submitted } = this.given;
    const [from, to] = range.map((second) => second * 1000 - submitted);
    const places = between(all, from, to);
    const dense = places.length > BARS_MAX;
    const { lane, sizes } = dense
      ? { lane: null, sizes: new Map(workers(all).map((worker) => [worker, 1])) }
      : lanes(all, places);
    const total = [...sizes.values()].reduce((sum, size) => sum + size, 0) || 1;
    const height = Math.min(HEIGHT_PX[1], Math.max(HEIGHT_PX[0], total * LANE_PX));
    const starts = new Map();
    let row = 0;
    for (const [worker, size] of sizes) { starts.set(worker, row); row += size; }
    this.#picture = { places, dense, lane, starts, total, sizes };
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
    plot.over.addEventListener("click", () => { if (this.hit !== undefined && !plot.select.width) this.given.onopen(this.hit); });
    plot.over.addEventListener("wheel", (event) => this.#wheel(event, plot), { passive: false });
    return plot;
  }

  // The wheel alone scrolls the page. With Ctrl it zooms, and with Shift or horizontally it pans.
  #wheel(event, plot) {
    const { min, max } = plot.scales.x;
    const aside = event.shiftKey ? event.deltaY || event.deltaX : event.deltaX;
    if (event.ctrlKey || event.metaKey) {
      const [factor, at] = [event.deltaY < 0 ? 0.7 : 1 / 0.7, plot.posToVal(plot.cursor.left, "x")];
      this.#zoom(at - (at - min) * factor, at + (max - at) * factor);
    } else if (aside) {
      const by = ((max - min) * aside) / plot.over.clientWidth;
      this.#zoom(min + by, max + by);
    } else return;
    event.preventDefault();
  }

  // A band before the first attempt, as long as the slowest worker's installation.
  #drawInstallation(plot) {
    const { all, submitted, installMs } = this.given;
    if (!installMs) return;
    const { ctx, bbox } = plot;
    const first = all.began.subarray(0, all.count).reduce((one, other) => Math.min(one, other));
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
    const { all, submitted, marked } = this.given;
    const { places, lane, starts, total } = this.#picture;
    const { colours } = this;
    const fills = all.stages.map((stage) => (stage.kind === "map" ? colours.map : colours.accent));
    const scale = bbox.width / (scales.x.max - scales.x.min) / 1000;
    const left = (ms) => bbox.left + (ms + submitted - scales.x.min * 1000) * scale;
    const high = bbox.height / total;
    const gap = Math.min(2 * uPlot.pxRatio, high * 0.2);
    ctx.save();
    ctx.beginPath();
    ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
    ctx.clip();
    for (const at of places) {
      const [x, top] = [left(all.began[at]), bbox.top + (starts.get(all.worker[at]) + lane.get(at)) * high];
      const width = Math.max(uPlot.pxRatio, (all.ended[at] - all.began[at]) * scale - Math.min(1, high));
      const fate = all.fate[at];
      ctx.fillStyle = fate === FAILED ? colours.bad : fate === LOST ? colours.lost : fills[all.stage[at]];
      ctx.globalAlpha = fate === RUNNING ? 0.55 : marked !== undefined && marked !== all.worker[at] ? 0.35 : 1;
      ctx.fillRect(x, top + gap / 2, width, high - gap);
      if (fate === FAILED && width > 9 * uPlot.pxRatio && high > 8 * uPlot.pxRatio) cross(ctx, x + width / 2, top + high / 2, colours.page);
    }
    ctx.restore();
  }

  #drawDensity({ ctx, bbox }, from, to) {
    const { all } = this.given;
    const { starts, total, places } = this.#picture;
    const cell = 2 * uPlot.pxRatio;
    const bins = Math.max(1, Math.floor(bbox.width / cell));
    const sums = density(all, [...starts.keys()], from, to, bins);
    const most = Math.max(1, sums.reduce((most, row) => Math.max(most, row.reduce((one, other) => Math.max(one, other), 0)), 0));
    const high = bbox.height / total;
    const gap = high > 6 * uPlot.pxRatio ? 2 * uPlot.pxRatio : 0;
    ctx.save();
    ctx.fillStyle = this.colours.accent;
    for (const [row, one] of sums.entries()) {
      for (const [bin, busy] of one.entries()) {
        if (busy < 0.01) continue;
        ctx.globalAlpha = 0.12 + 0.88 * (busy / most);
        ctx.fillRect(bbox.left + bin * cell, bbox.top + row * high, cell, Math.max(1, high - gap));
      }
    }
    ctx.globalAlpha = 1;
    ctx.fillStyle = this.colours.bad;
    for (const at of places) {
      if (all.fate[at] !== FAILED) continue;
      const x = bbox.left + ((all.began[at] - from) / (to - from)) * bbox.width;
      ctx.fillRect(x, bbox.top + starts.get(all.worker[at]) * high, Math.max(cell, 1), Math.max(1, high - gap));
    }
    ctx.restore();
  }

  // Update the tooltip.
  #point(plot) {
    const { all, submitted } = this.given;
    const { left, top } = plot.cursor;
    this.hit = undefined;
    this.#tip.hidden = true;
    if (left < 0 || plot.cursor.event === undefined && !plot.over.matches(":hover")) return;
    const { places, dense, lane, starts, total, sizes } = this.#picture;
    const row = (top / plot.over.clientHeight) * total;
    const at = plot.posToVal(left, "x") * 1000 - submitted;
    let text = "";
    if (dense) {
      const worker = [...sizes.keys()][Math.floor(row)];
      text = `worker ${worker}, ${clock(at + submitted)}. Drag to zoom until attempts are visible.`;
    } else {
      const slack = ((plot.scales.x.max - plot.scales.x.min) * 2000) / plot.over.clientWidth;
      this.hit = places.find((one) => starts.get(all.worker[one]) + lane.get(one) === Math.floor(row) &&
                                      all.began[one] - slack <= at && at <= all.ended[one] + slack);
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
  #curve(range, found, name, format) {
    const { submitted } = this.given;
    const most = Math.max(...found[name]);
    if (!most) return null;
    const { colours } = this;
    return new uPlot(this.#options(CURVE_PX, {
      scales: { x: { range: () => range }, y: { range: [0, most * 1.1] } },
      series: [{}, { stroke: colours.accent, fill: colours.tint, width: 1.5, points: { show: false } }],
      axes: [{ show: false }, { splits: () => [most], values: () => [format(most)] }],
      padding: [6, RIGHT_PX, 4, 0],
    }), [found.at.map((ms) => (ms + submitted) / 1000), found[name]], this);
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

export function describe(all, at, submitted) {
  const number = all.attempt[at] < 0 ? "" : `/${all.attempt[at]}`;
  const fate = FATES[all.fate[at]] === "done" ? "" : `, ${FATES[all.fate[at]]}`;
  const read = all.read[at] ? `, read ${bytes(all.read[at])}` : "";
  return `${all.stages[all.stage[at]].name}/${all.task[at]}${number}${fate}: ${duration((all.ended[at] - all.began[at]) / 1000)} ` +
         `from ${clock(all.began[at] + submitted)} on worker ${all.worker[at]}${read}`;
}

customElements.define("job-timeline", JobTimeline);
