// The attempt view: its outcome and its log, which is followed while the attempt runs.

import { html, nothing } from "./lit-html/lit-html.js";
import { get, getLog } from "./api.js";
import { href } from "./address.js";
import { bytes, duration } from "./format.js";
import { clockTime, command, facts, section, stateMark, time } from "./parts.js";
import { cause, fileName, LIVE, origin, recordPlace, seconds, task } from "./words.js";
import "./log.js";

const STREAMS = ["stdout", "stderr"];
const FIRST_BYTES = 262144; // Only the tail of a longer log is loaded.

export const events = new Set(["job", "jobs", "history"]);

export const title = (data, at) => at.attempt;

export async function load(at, put, data) {
  const path = `jobs/${at.job}`;
  const [stage, partition, number] = at.attempt.split("/");
  const [job, found] = await Promise.all([get(path), get(`${path}/attempts?task=${stage}/${partition}`)]);
  const wanted = number === undefined ? found.attempts.findLast((one) => one.state === "done") ?? found.attempts.at(-1)
    : found.attempts.find((one) => one.attempt.endsWith(`/${number}`));
  put({ job, attempts: found.attempts, own: wanted, number });
  if (!wanted) return;
  await Promise.all(STREAMS.map(async (stream) => {
    const before = data.logs?.[stream] ?? { text: "", next: -FIRST_BYTES };
    if (before.ended) return;
    const chunk = await getLog(wanted.attempt, stream, before.next).catch((problem) => ({ text: "", problem: problem.message }));
    const log = { ...before, ...chunk, text: before.text + chunk.text, ended: wanted.state !== "running" && !chunk.text };
    put({ logs: { ...data.logs, [stream]: log } });
  }));
}

// Polling interval in ms for the log of a running attempt.
export const every = (data) => (data.own?.state === "running" ? 1000 : null);

export function view(data, at, { now }) {
  const { job, own, attempts, logs } = data;
  if (!job) return nothing;
  const crumb = html`<p class="crumb"><a href=${href({ job: job.id })}>${job.name}</a></p>`;
  if (!own) return html`${crumb}<h1>${at.attempt}</h1><p class="empty">${number(at) === undefined && LIVE.has(job.state)
    ? "This task has not started." : "This attempt is no longer retained. The masters keep only winning attempts and recent failures."}</p>`;
  const code = origin(own.traceback);
  const end = own.ended_at ? Date.parse(own.ended_at) : own.state === "running" ? now : null;
  return html`
    ${crumb}
    <header class="title"><h1>${task(own.attempt)}</h1>
      <p class="now">${["running", "done"].includes(own.state) ? stateMark(own.state) : html`${stateMark("failed")} (${cause(own.state)})`}</p></header>
    ${own.message ? html`<section class="failure"><h2>${own.message}</h2>${facts([
      ["Record", own.input && html`${own.record ? html`<code class="record">${own.record}</code>` : nothing}
        <span>${recordPlace(own.input)}</span>`],
      ["Code", code && html`${code.code ? html`<code>${code.code}</code>` : nothing}<span>${fileName(code.file)} line ${code.line}</span>`],
      ["Debug", command(`jobrunner replay ${own.attempt} --pdb`)]])}</section>` : nothing}
    ${facts([
      ["Worker", html`${own.worker_id === null ? "" : `${own.worker_id} `}<small>${own.worker || "gone"}</small>`],
      ["Started", own.began_at && time(own.began_at)],
      [own.state === "running" ? "Running for" : "Duration", own.began_at && end && duration((end - Date.parse(own.began_at)) / 1000)],
    ])}
    ${section("Log", log(own, logs ?? {}), from(logs ?? {}))}
    ${attempts.length > 1 ? section("Attempts of this task", others(job, attempts, own)) : nothing}`;
}

const number = (at) => at.attempt.split("/")[2];

function log(own, logs) {
  const texts = STREAMS.map((stream) => [stream, logs[stream]?.text]);
  if (own.traceback) texts.push(["traceback", own.traceback]);
  else if (own.tail && !texts.some(([, text]) => text)) texts.push(["last lines", own.tail]);
  const text = texts.filter(([, text]) => text).map(([name, text]) => `==> ${name} <==\n${text.replace(/\n?$/, "\n")}`).join("\n");
  if (text) return html`<log-text .text=${text}></log-text>`;
  const loading = STREAMS.some((stream) => !logs[stream]);
  return html`<p class="empty">${loading ? "Loading…" : own.state === "running" ? "No output yet." : "No output."}</p>`;
}

const ORIGINS = { worker: "from the worker", store: "from the log archive", tail: "the worker is gone; showing the last lines, retained by the masters" };

function from(logs) {
  const known = STREAMS.map((stream) => logs[stream]).filter(Boolean);
  const cut = known.find((log) => log.skipped);
  return [ORIGINS[known.find((log) => log.text)?.origin], cut && `the last ${bytes(FIRST_BYTES)}`].filter(Boolean).join(", ");
}

const others = (job, attempts, own) => html`
  <table class="rows"><thead><tr><th>Attempt</th><th>Outcome</th><th>Message</th><th>Worker</th><th class="number">Started</th><th class="number">Duration</th></tr></thead>
    <tbody>${attempts.map((one) => html`
      <tr data-row class=${one === own ? "marked" : ""}><td><a href=${href({ job: job.id, attempt: task(one.attempt) })}
          aria-current=${one === own ? "page" : nothing}>${task(one.attempt)}</a></td>
        <td>${cause(one.state)}</td><td class="wide">${one.message}</td><td>${one.worker_id ?? one.worker ?? "gone"}</td>
        <td class="number">${one.began_at ? clockTime(one.began_at) : ""}</td>
        <td class="number">${one.ended_at && one.began_at ? duration(seconds(one.began_at, one.ended_at)) : ""}</td></tr>`)}</tbody></table>`;

