// The lower half of the page of a job: pictures that prove the findings, and everything in tables.

import { html, nothing } from "./lit-html/lit-html.js";
import { go, href, recorded } from "./address.js";
import { bytes, clock, count, duration, many } from "./format.js";
import { findings } from "./findings.js";
import { section, time } from "./parts.js";
import { FATES } from "./tasks.js";
import { alike, attemptsOn, cause, seconds, task } from "./words.js";
import { lastRuns } from "./jobs.js";
import "./scatter.js";
import "./timeline.js";

const SHOWN_MAX = 200; // Rows of a table.
const BARS_MAX = 8;
const DOTS_MIN = 5; // Fewer tasks say nothing about time and size.

// Rows with a bar each: [label, value, text, marked]. `line` is a value, at which all rows have a thin line.
function bars(rows, { line, name } = {}) {
  const most = Math.max(line ?? 0, ...rows.map(([, value]) => value)) || 1;
  return html`<dl class="bars">${rows.map(([label, value, text, marked]) => html`
    <div class=${marked ? "marked" : ""}><dt>${label}</dt>
      <dd><span class="track"><i .style=${`width:${(100 * value) / most}%`}></i>${line === undefined ? nothing
        : html`<b .style=${`left:${(100 * line) / most}%`} title=${name}></b>`}</span><span class="number">${text}</span></dd></div>`)}</dl>`;
}

const made = new WeakMap(); // Tasks -> what was made of them. The page is drawn every second, and there may be a million.

function once(tasks, name, make) {
  if (!made.has(tasks)) made.set(tasks, {});
  return (made.get(tasks)[name] ??= make());
}

function find(data) {
  if (!data.loaded) return []; // They need all that is known of the job.
  const start = Date.parse(data.job.submitted_at);
  const story = (data.story ?? []).map((event) => ({ ...event, since: Date.parse(event.at) - start }));
  return once(data.tasks, "findings", () => findings({ ...data, story }));
}

// The worker that the pictures mark, or undefined.
const markedOf = (data) => find(data).find((one) => one.worker !== undefined)?.worker;

export function findingsOf(data, at) {
  const found = data.tasks?.count ? find(data) : [];
  return found.length ? html`
    <ul class="findings" aria-label="Findings">${found.map((one) => html`
      <li><strong>${one.text}</strong> ${one.advice} ${one.command ? html`<code>${one.command}</code>` : nothing}
        ${one.to ? html`<a href=${href({ ...at, from: one.from.toFixed(1), to: one.to.toFixed(1) })}>Show it</a>` : nothing}</li>`)}</ul>` : nothing;
}

export function timeline(data, at, put) {
  const { job, tasks } = data;
  if (!tasks?.count) return nothing;
  const view = at.to ? [Number(at.from ?? 0), Number(at.to)] : null;
  const onzoom = (range) => {
    const [from, to] = range ? range.map((second) => second.toFixed(3)) : [];
    go(href({ ...at, from, to }), { replace: true });
  };
  const note = html`${view ? html`<a href=${href({ ...at, from: "", to: "" })}>Show all of it</a>` : "drag to zoom, click an attempt to open it"}${recorded
    ? nothing : html`, or <a href=${`api/v1/jobs/${job.id}/trace`} download>save it</a> for Perfetto`}`;
  return section("Timeline", html`
    <job-timeline role="img" aria-label="Attempts by worker and time. The table below says the same."
      .data=${{ all: tasks, submitted: Date.parse(job.submitted_at), view, onzoom, onopen: opener(data), marked: markedOf(data) }}></job-timeline>
    <details @toggle=${(event) => put({ listed: event.target.open })}><summary>As a table</summary>
      ${data.listed ? longest(data) : nothing}</details>`, note);
}

const opener = ({ job, tasks }) => (at) => go(href({ job: job.id, attempt: name(tasks, at) }));

const name = (tasks, at) =>
  `${tasks.stages[tasks.stage[at]].name}/${tasks.task[at]}${tasks.attempt[at] < 0 ? "" : `/${tasks.attempt[at]}`}`;

function longest({ job, tasks }) {
  const took = (at) => tasks.ended[at] - tasks.began[at];
  const shown = once(tasks, "longest", () => {
    const times = tasks.ended.map((ended, at) => ended - tasks.began[at]).subarray(0, tasks.count);
    const least = times.slice().sort().at(-SHOWN_MAX) ?? 0;
    const found = [];
    times.forEach((time, at) => { if (time >= least) found.push(at); });
    return found.sort((one, other) => took(other) - took(one)).slice(0, SHOWN_MAX);
  });
  const submitted = Date.parse(job.submitted_at);
  return html`
    <table class="rows"><caption>${tasks.count > SHOWN_MAX ? `The ${SHOWN_MAX} longest of ${count(tasks.count)} attempts` : "All attempts, the longest first"}</caption>
      <thead><tr><th>Attempt</th><th>End</th><th>Worker</th><th class="number">Began</th><th class="number">Took</th><th class="number">Read</th><th class="number">Wrote</th></tr></thead>
      <tbody>${shown.map((at) => html`
        <tr data-row><td><a href=${href({ job: job.id, attempt: name(tasks, at) })}>${name(tasks, at)}</a></td>
          <td>${FATES[tasks.fate[at]]}</td><td>${tasks.worker[at]}</td><td class="number">${clock(submitted + tasks.began[at])}</td>
          <td class="number">${duration(took(at) / 1000)}</td><td class="number">${bytes(tasks.read[at])}</td>
          <td class="number">${bytes(tasks.written[at])}</td></tr>`)}</tbody></table>`;
}

export function sizes(data, at, put) {
  const { job, tasks } = data;
  if (!tasks?.count) return nothing;
  const stages = job.stages.map((stage, number) => [stage, number]).filter(([stage]) => stage.done >= DOTS_MIN);
  if (!stages.length) return nothing;
  const seen = stages.find(([stage]) => stage.name === data.sized) ?? stages[0];
  const choice = stages.length > 1 ? html`<span class="choice">${stages.map(([stage]) => html`
    <button type="button" aria-pressed=${stage === seen[0]} @click=${() => put({ sized: stage.name })}>${stage.name}</button>`)}</span>` : seen[0].name;
  return section("Time against size", html`
    <time-size role="img" aria-label="Time of each task by the bytes that it read. The table of the timeline says the same."
      .data=${{ all: tasks, stage: seen[1], submitted: Date.parse(job.submitted_at), onopen: opener(data), marked: markedOf(data) }}></time-size>`, choice);
}

export function partitions({ job }) {
  const { skew } = job;
  if (!(skew?.partitions.length > 1)) return nothing;
  const rows = skew.partitions.slice(0, BARS_MAX).map((one) => [`reduce/${one.partition}`, one.bytes, bytes(one.bytes), one.bytes >= 3 * skew.median_bytes]);
  return section("Largest partitions", html`
    ${bars(rows, { line: skew.median_bytes, name: "the median" })}
    ${skew.keys.length ? html`<h3>Keys with the most rows</h3>
      ${bars(skew.keys.slice(0, BARS_MAX).map((one) => [html`<code>${one.key}</code>`, one.rows, count(one.rows)]))}` : nothing}`,
    `line: the median, ${bytes(skew.median_bytes)}`);
}

const PHASES = ["read", "map", "combine", "sort", "write", "merge", "fetch", "reduce", "sync"]; // As they follow each other.

export function phases({ job }) {
  const rows = Object.entries(job.phases).flatMap(([kind, found]) => Object.entries(found)
    .filter(([, one]) => one.seconds >= 0.001)
    .sort(([one], [other]) => PHASES.indexOf(one) - PHASES.indexOf(other))
    .map(([phase, one]) => [`${kind}: ${phase}`, one.seconds, duration(one.seconds)]));
  return rows.length ? section("Where the time went", bars(rows), "all attempts that count") : nothing;
}

export function earlier({ job, runs }) {
  const last = lastRuns(job, runs ?? []);
  if (last.length < 2) return nothing;
  const rows = last.reverse().map(([one, took]) =>
    [recorded ? time(one.submitted_at) : html`<a href=${href({ job: one.id })}>${time(one.submitted_at)}</a>`, took, duration(took), one.id === job.id]);
  return section("Last runs", bars(rows), "of the same name");
}

export function counters({ job }) {
  const rows = Object.entries(job.counters);
  return rows.length ? section("Counters", html`<dl class="pairs">${rows.map(([name, value]) => html`
    <div><dt>${name}</dt><dd class="number">${counted(value)}</dd></div>`)}</dl>`) : nothing;
}

// JSON.parse rounds larger numbers. `jobrunner status` shows them exactly.
const counted = (value) => Number.isSafeInteger(value) ? count(value) : `about ${value.toExponential(6)}`;

export function wrong({ job, attempts: all, dropped }) {
  const attempts = all?.filter((one) => one.state !== "preempted"); // Nothing was wrong with these.
  if (!attempts?.length) return nothing;
  const total = attempts.length + (dropped ?? 0);
  const note = dropped ? `${count(attempts.length)} of ${count(total)} are kept` : count(total);
  return section("Attempts that went wrong", html`
    <table class="rows"><thead><tr><th>Why</th><th>What it said</th><th>Attempts</th><th>First one</th></tr></thead>
      <tbody>${alike(attempts).slice(0, SHOWN_MAX).map((group) => html`
        <tr data-row><td>${cause(group.state)}</td><td class="wide">${group.message}</td><td>${attemptsOn(group.attempts)}</td>
          <td><a href=${href({ job: job.id, attempt: task(group.attempts[0].attempt) })}>${task(group.attempts[0].attempt)}</a></td></tr>`)}
      </tbody></table>`, note);
}

// A button for the rows of a table that do not fit. `key` is where the data say that all are wanted.
const rest = (rows, shown, noun, show) => rows.length > shown.length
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
          <td><a href=${href({ job: job.id, attempt: attemptOf(part) })}>${attemptOf(part)}</a></td></tr>`)}</tbody></table>${rest(parts, shown, "file", () => put({ files: Infinity }))}`, job.output);
}

const STORY_MAX = 24;
const ROUTINE = new Set(["assigned", "done"]);

// Events of one kind that follow each other become one: thousands of tasks may have lost the same worker.
function grouped(events) {
  const found = [];
  for (const event of events) {
    const last = found.at(-1);
    if (event.task && last?.task && last.what === event.what && last.cause === event.cause) last.others += 1;
    else found.push({ ...event, others: 0 });
  }
  return found;
}

const named = ({ task, attempt }) => (attempt === null ? task : `${task}/${attempt}`);

export function story({ job, story: events, storyDropped, whole }, put) {
  if (!events?.length) return nothing;
  const special = events.filter((event) => !ROUTINE.has(event.what) || !event.task);
  const shown = whole ? events : special.length > STORY_MAX ? grouped(special).slice(-STORY_MAX) : special;
  return section("Story", html`
    ${rest(events, shown, "event", () => put({ whole: true }))}
    <ol class="story">${shown.map((event) => html`
      <li><span class="number">${duration(seconds(job.submitted_at, event.at))}</span>
        <span>${event.task ? html`<a href=${href({ job: job.id, attempt: named(event) })}>${named(event)}</a> ${event.others ? `and ${many(event.others, "other")} ` : nothing}` : nothing}
          <strong>${cause(event.what)}</strong> ${event.worker ? `at ${event.worker}` : ""}${event.cause ? html`<small>${event.cause}</small>` : nothing}</span></li>`)}</ol>`,
    storyDropped ? `${count(storyDropped)} events in between are no longer kept` : nothing);
}


