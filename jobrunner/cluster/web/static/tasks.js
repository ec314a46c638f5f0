// All attempts of a job as numeric columns, one row per attempt. Pure functions.

import { LOST_ENDS, taskOf } from "./words.js";

export const OUTCOMES = ["done", "running", "failed", "lost"];
const [DONE, RUNNING, FAILED, LOST] = OUTCOMES.keys();
const KIB = 1024;

const TYPES = {
  state: Uint8Array, began_ms: Uint32Array, ran_ms: Uint32Array, worker: Uint16Array,
  read_kib: Uint32Array, written_kib: Uint32Array,
};

const fromBase64 = (text) =>
  Uint8Array.fromBase64?.(text) ?? Uint8Array.from(atob(text), (letter) => letter.charCodeAt()); // Fallback for browsers before 2026.

// Decode a `.../columns` response into typed arrays. Assumes a little-endian machine.
export function decode(response) {
  const columns = Object.entries(TYPES).map(([name, type]) => {
    return [name, new type(fromBase64(response.columns[name]).buffer)];
  });
  return { stage: response.stage, from: response.from, tasks: response.tasks, ...Object.fromEntries(columns) };
}

// Merge the winning and running attempts in `pages` (decoded columns) with the unsuccessful and running ones in `others`
// (REST views). The columns have only one attempt of each task, so they lack the speculative ones.
// Times are milliseconds since the job was submitted. Running attempts end at `now`.
export function collect(stages, pages, others, { submitted, now }) {
  const size = pages.reduce((sum, page) => sum + page.state.length, 0) + others.length;
  const all = {
    count: 0, stages, stage: new Uint16Array(size), task: new Uint32Array(size), attempt: new Int16Array(size).fill(-1),
    outcome: new Uint8Array(size), worker: new Uint16Array(size), began: new Float64Array(size), ended: new Float64Array(size),
    read: new Float64Array(size), written: new Float64Array(size),
  };
  const numbers = new Map(stages.map((stage, number) => [stage.name, number]));
  const listed = new Set(others.filter((view) => view.state === "running").map((view) => taskOf(view.attempt)));
  for (const page of pages) addPage(all, page, numbers.get(page.stage), now - submitted, listed);
  for (const view of others) {
    if (!view.began_at || view.state === "preempted") continue; // Some were only queued and never ran.
    const [stage, task, attempt] = view.attempt.split("/").slice(-3);
    const isRunning = view.state === "running";
    if (isRunning && !numbers.has(stage)) continue; // A step of the commit.
    const index = all.count++;
    all.stage[index] = numbers.get(stage) ?? 0;
    [all.task[index], all.attempt[index], all.worker[index]] = [Number(task), Number(attempt), view.worker_id ?? 0];
    all.outcome[index] = isRunning ? RUNNING : LOST_ENDS.has(view.state) ? LOST : FAILED;
    all.began[index] = Date.parse(view.began_at) - submitted;
    all.ended[index] = view.ended_at ? Date.parse(view.ended_at) - submitted : all.began[index];
    if (isRunning) all.ended[index] = Math.max(all.began[index], now - submitted);
  }
  return all;
}

function addPage(all, page, stage, now, listed) {
  for (let row = 0; row < page.state.length; row += 1) {
    if (!page.state[row] || (page.state[row] === 1 && listed.has(`${page.stage}/${page.from + row}`))) continue;
    const index = all.count++;
    all.stage[index] = stage;
    all.task[index] = page.from + row;
    all.worker[index] = page.worker[row];
    all.began[index] = page.began_ms[row];
    all.outcome[index] = page.state[row] === 1 ? RUNNING : DONE;
    all.ended[index] = page.state[row] === 1 ? Math.max(now, page.began_ms[row]) : page.began_ms[row] + page.ran_ms[row];
    all.read[index] = page.read_kib[row] * KIB;
    all.written[index] = page.written_kib[row] * KIB;
  }
}

// The indexes of the attempts that overlap a time range.
export function between(all, from, to) {
  const indexes = [];
  for (let index = 0; index < all.count; index += 1) if (all.began[index] <= to && all.ended[index] >= from) indexes.push(index);
  return indexes;
}

// Assign each attempt to its worker's first free lane. Return one row per worker, and the lanes.
export function lanes(all, indexes) {
  const free = new Map(); // Worker -> the end of the last attempt in each of its lanes.
  const lane = new Map();
  for (const index of [...indexes].sort((a, b) => all.began[a] - all.began[b])) {
    if (!free.has(all.worker[index])) free.set(all.worker[index], []);
    const ends = free.get(all.worker[index]);
    let number = ends.findIndex((end) => end <= all.began[index]);
    if (number < 0) number = ends.length;
    ends[number] = all.ended[index];
    lane.set(index, number);
  }
  return { lane, sizes: new Map([...free].map(([worker, ends]) => [worker, ends.length]).sort(([a], [b]) => a - b)) };
}

export const workers = (all) => [...new Set(all.worker.subarray(0, all.count))].sort((a, b) => a - b);

// Add an attempt's overlap with each time bin to `sums`. `weight` is per millisecond.
function spread(sums, from, width, began, ended, weight) {
  const first = Math.max(0, Math.floor((began - from) / width));
  const last = Math.min(sums.length - 1, Math.floor((ended - from) / width));
  for (let bin = first; bin <= last; bin += 1) {
    const start = from + bin * width;
    sums[bin] += Math.max(0, Math.min(ended, start + width) - Math.max(began, start)) * weight;
  }
}

// Time series in `bins` equal bins: running attempts, tasks finished per second, bytes read per second.
export function rates(all, from, to, bins) {
  const width = (to - from) / bins;
  const [running, done, read] = [0, 1, 2].map(() => new Float64Array(bins));
  for (let index = 0; index < all.count; index += 1) {
    const [began, ended] = [all.began[index], all.ended[index]];
    if (ended < from || began > to) continue;
    spread(running, from, width, began, ended, 1 / width);
    if (all.outcome[index] !== DONE) continue;
    const bin = Math.floor((ended - from) / width);
    if (bin >= 0 && bin < bins) done[bin] += 1000 / width;
    const took = Math.max(1, ended - began);
    spread(read, from, width, began, began + took, (all.read[index] * 1000) / took / width);
  }
  return { at: Float64Array.from(running, (_, bin) => from + (bin + 0.5) * width), running, done, read };
}

// The mean number of running attempts per bin, as one array per worker.
export function density(all, rows, from, to, bins) {
  const width = (to - from) / bins;
  const rowOf = new Map(rows.map((worker, row) => [worker, row]));
  const sums = rows.map(() => new Float32Array(bins));
  for (let index = 0; index < all.count; index += 1) {
    if (all.ended[index] < from || all.began[index] > to) continue;
    spread(sums[rowOf.get(all.worker[index])], from, width, all.began[index], all.ended[index], 1 / width);
  }
  return sums;
}

export { DONE, RUNNING, FAILED, LOST };
