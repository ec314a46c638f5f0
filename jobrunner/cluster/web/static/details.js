// The lower half of the job view: charts that support the advice, and detailed tables.

import { html, nothing } from "./lit-html/lit-html.js";
import { go, href } from "./address.js";
import { bytes, clock, count, duration, many } from "./format.js";
import { section, time } from "./parts.js";
import { OUTCOMES } from "./tasks.js";
import { byOutcome, attemptsOn, cause, seconds, task } from "./words.js";
import { lastRuns } from "./jobs.js";
import "./scatter.js";
import "./timeline.js";

const SHOWN_MAX = 200; // Rows per table.
const BARS_MAX = 8;
const DOTS_MIN = 5; // A scatter plot of fewer tasks is not informative.

// A bar chart with rows of [label, value, text, marked]. `line` is the value of an optional reference line.
function bars(rows, { line, name } = {}) {
  const maximum = Math.max(line ?? 0, ...rows.map(([, value]) => value)) || 1;
  return html`<dl class="bars">${rows.map(([label, value, text, marked]) => html`
    <div class=${marked ? "marked" : ""}><dt>${label}</dt>
      <dd><span class="track"><i .style=${`width:${(100 * value) / maximum}%`}></i>${line === undefined ? nothing
        : html`<b .style=${`left:${(100 * line) / maximum}%`} title=${name}></b>`}</span><span class="number">${text}</span></dd></div>`)}</dl>`;
}

const memos = new WeakMap(); // Tasks -> derived data. Memoized because the page redraws every second, with up to a million tasks.

function memoized(tasks, name, make) {
  if (!memos.has(tasks)) memos.set(tasks, {});
  return (memos.get(tasks)[name] ??= make());
}

// The worker to highlight in charts, or undefined.
const highlightedWorker = ({ job }) => job.advice.find((hint) => hint.worker !== null)?.worker;

export const advice = ({ job }, route) => job.advice.length ? html`
  <ul class="advice" aria-label="Advice">${job.advice.map((hint) => html`
    <li><strong>${hint.finding}</strong> ${hint.remedy} ${hint.command ? html`<code>${hint.command}</code>` : nothing}
      ${hint.span_s ? html`<a href=${href({ ...route, from: hint.span_s[0].toFixed(1), to: hint.span_s[1].toFixed(1) })}>Show on timeline</a>` : nothing}</li>`)}</ul>` : nothing;

export function timeline(data, route, put) {
  const { job, tasks } = data;
  if (!tasks?.count) return nothing;
  const view = route.to ? [Number(route.from ?? 0), Number(route.to)] : null;
  const onzoom = (range) => {
    const [from, to] = range ? range.map((second) => second.toFixed(3)) : [];
    go(href({ ...route, from, to }), { replace: true });
  };
  const note = view ? html`<a href=${href({ ...route, from: "", to: "" })}>Reset zoom</a>` : "drag to zoom, click an attempt to open it";
  return section("Timeline", html`
    <job-timeline role="img" aria-label="Attempts by worker and time. The table below has the same data."
      .data=${{ all: tasks, submitted: Date.parse(job.submitted_at), installMs: 1000 * (job.phases.map?.install?.seconds ?? 0), view, onzoom, onopen: attemptOpener(data), marked: highlightedWorker(data) }}></job-timeline>
    <details @toggle=${(event) => put({ listed: event.target.open })}><summary>As a table</summary>
      ${data.listed ? longest(data) : nothing}</details>`, note);
}

const attemptOpener = ({ job, tasks }) => (index) => go(href({ job: job.id, attempt: name(tasks, index) }));

const name = (tasks, index) =>
  `${tasks.stages[tasks.stage[index]].name}/${tasks.task[index]}${tasks.attempt[index] < 0 ? "" : `/${tasks.attempt[index]}`}`;

function longest({ job, tasks }) {
  const took = (index) => tasks.ended[index] - tasks.began[index];
  const shown = memoized(tasks, "longest", () => {
    const times = tasks.ended.map((ended, index) => ended - tasks.began[index]).subarray(0, tasks.count);
    const threshold = times.slice().sort().at(-SHOWN_MAX) ?? 0;
    const indexes = [];
    times.forEach((time, index) => { if (time >= threshold) indexes.push(index); });
    return indexes.sort((a, b) => took(b) - took(a)).slice(0, SHOWN_MAX);
  });
  const submitted = Date.parse(job.submitted_at);
  return html`
    <table class="rows"><caption>${tasks.count > SHOWN_MAX ? `The ${SHOWN_MAX} longest of ${count(tasks.count)} attempts` : "All attempts, longest first"}</caption>
      <thead><tr><th>Attempt</th><th>Outcome</th><th>Worker</th><th class="number">Started</th><th class="number">Duration</th><th class="number">Read</th><th class="number">Written</th></tr></thead>
      <tbody>${shown.map((index) => html`
        <tr data-row><td><a href=${href({ job: job.id, attempt: name(tasks, index) })}>${name(tasks, index)}</a></td>
          <td>${OUTCOMES[tasks.outcome[index]]}</td><td>${tasks.worker[index]}</td><td class="number">${clock(submitted + tasks.began[index])}</td>
          <td class="number">${duration(took(index) / 1000)}</td><td class="number">${bytes(tasks.read[index])}</td>
          <td class="number">${bytes(tasks.written[index])}</td></tr>`)}</tbody></table>`;
}

export function sizes(data, route, put) {
  const { job, tasks } = data;
  if (!tasks?.count) return nothing;
  const stages = job.stages.map((stage, number) => [stage, number]).filter(([stage]) => stage.done >= DOTS_MIN);
  if (!stages.length) return nothing;
  const selected = stages.find(([stage]) => stage.name === data.sized) ?? stages[0];
  const choice = stages.length > 1 ? html`<span class="choice">${stages.map(([stage]) => html`
    <button type="button" aria-pressed=${stage === selected[0]} @click=${() => put({ sized: stage.name })}>${stage.name}</button>`)}</span>` : selected[0].name;
  return section("Duration by input size", html`
    <time-size role="img" aria-label="Duration of each task by bytes read. The timeline's table has the same data."
      .data=${{ all: tasks, stage: selected[1], submitted: Date.parse(job.submitted_at), onopen: attemptOpener(data), marked: highlightedWorker(data) }}></time-size>`, choice);
}

export function partitions({ job }) {
  const { skew } = job;
  // Small partitions share a task. If all do, their sizes do not matter.
  const isSpread = skew?.partitions.length > 1 && job.stages.find((stage) => stage.name === skew.stage)?.tasks !== 1;
  if (!isSpread && !skew?.keys.length) return nothing;
  const keys = bars(skew.keys.slice(0, BARS_MAX).map((hitter) => [html`<code>${hitter.key}</code>`, hitter.rows, count(hitter.rows)]));
  if (!isSpread) return section("Keys with the most rows", keys, skew.stage);
  const rows = skew.partitions.slice(0, BARS_MAX).map((skewed) => [`partition ${skewed.partition}`, skewed.bytes, bytes(skewed.bytes), skewed.bytes >= 3 * skew.median_bytes]);
  return section("Largest partitions", html`
    ${bars(rows, { line: skew.median_bytes, name: "the median" })}
    ${skew.keys.length ? html`<h3>Keys with the most rows</h3>${keys}` : nothing}`,
    `of ${skew.stage}; line: the median, ${bytes(skew.median_bytes)}`);
}

export function functions({ job }) {
  const rows = job.stages.flatMap((stage) => stage.functions.flatMap((timing) => {
    const name = html`<code>${timing.name}</code> <small>${timing.role}${timing.is_async ? ", waiting" : ""}</small>`;
    const setup = timing.setup_seconds >= 0.005 ? [[html`<code>${timing.name}</code> <small>setup</small>`, timing.setup_seconds]] : [];
    return [[name, timing.seconds], ...setup];
  })).sort(([, a], [, b]) => b - a).slice(0, SHOWN_MAX).map(([name, seconds]) => [name, seconds, duration(seconds)]);
  return rows.length ? section("Time by function", html`<div class="named">${bars(rows)}</div>`, "winning attempts") : nothing;
}

const PHASES = ["install", "read", "map", "combine", "sort", "write", "merge", "fetch", "network", "reduce", "sync"]; // In execution order.

export function phases({ job }) {
  const rows = Object.entries(job.phases).flatMap(([kind, byPhase]) => Object.entries(byPhase)
    .filter(([, total]) => total.seconds >= 0.001)
    .sort(([a], [b]) => PHASES.indexOf(a) - PHASES.indexOf(b))
    .map(([phase, total]) => [`${kind}: ${phase}`, total.seconds, duration(total.seconds)]));
  return rows.length ? section("Time by phase", bars(rows), "winning attempts") : nothing;
}

export function earlier({ job, runs }) {
  const last = lastRuns(job, [job, ...runs ?? []]);
  if (last.length < 2) return nothing;
  const rows = last.reverse().map(([run, took]) =>
    [html`<a href=${href({ job: run.id })}>${time(run.submitted_at)}</a>`, took, duration(took), run.id === job.id]);
  return section("Last runs", bars(rows), "jobs with the same name");
}

export function counters({ job }) {
  // The masters count only the first few files.
  const byFile = (label, counts, total) => {
    const rows = Object.entries(counts).map(([file, count]) => [`${label} in ${file}`, count]);
    const rest = total - rows.reduce((sum, [, count]) => sum + count, 0);
    return rows.length && rest > 0 ? [...rows, [`${label} elsewhere`, rest]] : rows;
  };
  const rows = [...Object.entries(job.counters), ...byFile("bad records", job.notes.bad_records, job.counters["input.bad_records"]),
    ...Object.entries(job.notes.failed_calls).map(([name, calls]) => [`records for which ${name} failed`, calls.failed]),
    ...byFile("undecodable lines", job.notes.undecodable_lines, job.counters["input.undecodable_lines"])];
  return rows.length ? section("Counters", pairs(rows.map(([name, value]) => [name, counted(value)]))) : nothing;
}

export function traffic({ job: { traffic: sums } }) {
  if (!sums) return nothing;
  const rows = [["requests", count(sums.requests)], ["retries", count(sums.retries)], ["read", bytes(sums.read_bytes)],
    ["written", bytes(sums.written_bytes)], ["time spent waiting", duration(sums.wait_ms / 1000)]];
  return section("Store traffic", pairs(rows), "planning and all attempts that have ended");
}

const pairs = (rows) => html`<dl class="pairs">${rows.map(([name, value]) => html`
  <div><dt>${name}</dt><dd class="number">${value}</dd></div>`)}</dl>`;

// JSON.parse rounds larger numbers. `jobrunner status` shows them exactly.
const counted = (value) => Number.isSafeInteger(value) ? count(value) : `about ${value.toExponential(6)}`;

export function running({ job, running: attempts, allRunning, listedAt }, put) {
  if (!attempts?.length) return nothing;
  const shown = allRunning ? attempts : attempts.slice(0, BARS_MAX);
  return section("Running attempts", html`
    <table class="rows" aria-label="Running attempts">
      <thead><tr><th>Attempt</th><th>Worker</th><th class="number">Started</th><th class="number">Duration</th></tr></thead>
      <tbody>${shown.map(({ attempt, worker_id: worker, began_at: began }) => html`
        <tr data-row><td><a href=${href({ job: job.id, attempt: task(attempt) })}>${task(attempt)}</a></td><td>${worker}</td>
          <td class="number">${clock(Date.parse(began))}</td><td class="number">${duration(Math.max(0, listedAt - Date.parse(began)) / 1000)}</td></tr>`)}
      </tbody></table>
    ${showAllButton(attempts, shown, "attempt", () => put({ allRunning: true }))}`, `${count(attempts.length)}, longest first`);
}

export function unsuccessful({ job, attempts: all, dropped }) {
  const attempts = all?.filter((attempt) => attempt.state !== "preempted"); // Preemption is not a failure.
  if (!attempts?.length) return nothing;
  const total = attempts.length + (dropped ?? 0);
  const note = dropped ? `${count(attempts.length)} of ${count(total)} retained` : count(total);
  return section("Unsuccessful attempts", html`
    <table class="rows"><thead><tr><th>Cause</th><th>Message</th><th>Attempts</th><th>First attempt</th></tr></thead>
      <tbody>${byOutcome(attempts).slice(0, SHOWN_MAX).map((group) => html`
        <tr data-row><td>${cause(group.state)}</td><td class="wide"><div class="long">${group.message}</div></td><td>${attemptsOn(group.attempts)}</td>
          <td><a href=${href({ job: job.id, attempt: task(group.attempts[0].attempt) })}>${task(group.attempts[0].attempt)}</a></td></tr>`)}
      </tbody></table>`, note);
}

// A button that expands a truncated table.
const showAllButton = (rows, shown, noun, show) => rows.length > shown.length
  ? html`<p><button type="button" class="quiet" @click=${show}>Show all ${many(rows.length, noun)}</button></p>` : nothing;

export function output({ job, parts, files }, put) {
  if (!parts?.length) return nothing;
  const shown = parts.slice(0, files ?? BARS_MAX);
  const finals = job.stages.filter((stage) => stage.output);
  // Partitions are numbered consecutively across the stages that write outputs.
  const attemptOf = (part) => {
    let task = part.partition;
    for (const stage of finals) {
      if (task < stage.tasks) return `${stage.name}/${task}/${part.attempt}`;
      task -= stage.tasks;
    }
    return `${job.stages.at(-1).name}/${task}/${part.attempt}`;
  };
  return section("Output", html`
    <table class="rows"><thead><tr><th>File</th><th class="number">Records</th><th class="number">Size</th><th>Attempt</th></tr></thead>
      <tbody>${shown.map((part) => html`
        <tr><td><code>${part.name}</code></td><td class="number">${count(part.records)}</td><td class="number">${bytes(part.bytes)}</td>
          <td><a href=${href({ job: job.id, attempt: attemptOf(part) })}>${attemptOf(part)}</a></td></tr>`)}</tbody></table>${showAllButton(parts, shown, "file", () => put({ files: Infinity }))}`, job.output);
}

const HISTORY_MAX = 24;
const ROUTINE = new Set(["assigned", "done"]);

// Collapse consecutive events of the same kind: thousands of tasks may have lost the same worker.
function grouped(events) {
  const groups = [];
  for (const event of events) {
    const last = groups.at(-1);
    if (event.task && last?.task && last.what === event.what && last.cause === event.cause) last.others += 1;
    else groups.push({ ...event, others: 0 });
  }
  return groups;
}

const named = ({ task, attempt }) => (attempt === null ? task : `${task}/${attempt}`);

export function history({ job, history: events, historyDropped, whole }, put) {
  if (!events?.length) return nothing;
  const notable = events.filter((event) => !ROUTINE.has(event.what) || !event.task);
  const shown = whole ? events : notable.length > HISTORY_MAX ? grouped(notable).slice(-HISTORY_MAX) : notable;
  return section("History", html`
    ${showAllButton(events, shown, "event", () => put({ whole: true }))}
    <ol class="history">${shown.map((event) => html`
      <li><span class="number">${duration(seconds(job.submitted_at, event.at))}</span>
        <span>${event.task ? html`<a href=${href({ job: job.id, attempt: named(event) })}>${named(event)}</a> ${event.others ? `and ${many(event.others, "other")} ` : nothing}` : nothing}
          <strong>${cause(event.what)}</strong> ${event.worker ? `on ${event.worker}` : ""}${event.cause ? html`<small>${event.cause}</small>` : nothing}</span></li>`)}</ol>`,
    historyDropped ? `${count(historyDropped)} intermediate events were dropped` : nothing);
}
