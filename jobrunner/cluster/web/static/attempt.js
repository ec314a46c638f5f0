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

export const title = (data, route) => route.attempt;

export async function load(route, put, data) {
  const path = `jobs/${route.job}`;
  const [stage, partition, number] = route.attempt.split("/");
  const [job, page] = await Promise.all([get(path), get(`${path}/attempts?task=${stage}/${partition}`)]);
  const selected = number === undefined ? page.attempts.findLast((attempt) => attempt.state === "done") ?? page.attempts.at(-1)
    : page.attempts.find((attempt) => attempt.attempt.endsWith(`/${number}`));
  put({ job, attempts: page.attempts, selected, number });
  if (!selected) return;
  await Promise.all(STREAMS.map(async (stream) => {
    const loaded = data.logs?.[stream] ?? { text: "", next: -FIRST_BYTES };
    if (loaded.ended) return;
    const chunk = await getLog(selected.attempt, stream, loaded.next).catch((problem) => ({ text: "", problem: problem.message }));
    const log = { ...loaded, ...chunk, text: loaded.text + chunk.text, ended: selected.state !== "running" && !chunk.text };
    put({ logs: { ...data.logs, [stream]: log } });
  }));
}

// Polling interval in ms for the log of a running attempt.
export const every = (data) => (data.selected?.state === "running" ? 1000 : null);

export function view(data, route, { now }) {
  const { job, selected, attempts, logs } = data;
  if (!job) return nothing;
  const crumb = html`<p class="crumb"><a href=${href({ job: job.id })}>${job.name}</a></p>`;
  if (!selected) return html`${crumb}<h1>${route.attempt}</h1><p class="empty">${number(route) === undefined && LIVE.has(job.state)
    ? "This task has not started." : "This attempt is no longer retained. The masters keep only winning attempts and recent failures."}</p>`;
  const code = origin(selected.traceback);
  const end = selected.ended_at ? Date.parse(selected.ended_at) : selected.state === "running" ? now : null;
  return html`
    ${crumb}
    <header class="title"><h1>${task(selected.attempt)}</h1>
      <p class="now">${["running", "done"].includes(selected.state) ? stateMark(selected.state) : html`${stateMark("failed")} (${cause(selected.state)})`}</p></header>
    ${selected.message ? html`<section class="failure"><h2>${selected.message}</h2>${facts([
      ["Record", selected.input && html`${selected.record ? html`<code class="record">${selected.record}</code>` : nothing}
        <span>${recordPlace(selected.input)}</span>`],
      ["Code", code && html`${code.code ? html`<code>${code.code}</code>` : nothing}<span>${fileName(code.file)} line ${code.line}</span>`],
      ["Debug", command(`jobrunner replay ${selected.attempt} --pdb`)]])}</section>` : nothing}
    ${facts([
      ["Worker", html`${selected.worker_id === null ? "" : `${selected.worker_id} `}<small>${selected.worker || "gone"}</small>`],
      ["Started", selected.began_at && time(selected.began_at)],
      [selected.state === "running" ? "Running for" : "Duration", selected.began_at && end && duration((end - Date.parse(selected.began_at)) / 1000)],
    ])}
    ${section("Log", log(selected, logs ?? {}), logOrigin(logs ?? {}))}
    ${attempts.length > 1 ? section("Attempts of this task", others(job, attempts, selected)) : nothing}`;
}

const number = (route) => route.attempt.split("/")[2];

function log(selected, logs) {
  const texts = STREAMS.map((stream) => [stream, logs[stream]?.text]);
  if (selected.traceback) texts.push(["traceback", selected.traceback]);
  else if (selected.tail && !texts.some(([, text]) => text)) texts.push(["last lines", selected.tail]);
  const text = texts.filter(([, text]) => text).map(([name, text]) => `==> ${name} <==\n${text.replace(/\n?$/, "\n")}`).join("\n");
  if (text) return html`<log-text .text=${text}></log-text>`;
  const loading = STREAMS.some((stream) => !logs[stream]);
  return html`<p class="empty">${loading ? "Loading…" : selected.state === "running" ? "No output yet." : "No output."}</p>`;
}

const ORIGINS = { worker: "from the worker", store: "from the log archive", tail: "the worker is gone; showing the last lines, retained by the masters" };

function logOrigin(logs) {
  const known = STREAMS.map((stream) => logs[stream]).filter(Boolean);
  const truncated = known.find((log) => log.skipped);
  return [ORIGINS[known.find((log) => log.text)?.origin], truncated && `the last ${bytes(FIRST_BYTES)}`].filter(Boolean).join(", ");
}

const others = (job, attempts, selected) => html`
  <table class="rows"><thead><tr><th>Attempt</th><th>Outcome</th><th>Message</th><th>Worker</th><th class="number">Started</th><th class="number">Duration</th></tr></thead>
    <tbody>${attempts.map((attempt) => html`
      <tr data-row class=${attempt === selected ? "marked" : ""}><td><a href=${href({ job: job.id, attempt: task(attempt.attempt) })}
          aria-current=${attempt === selected ? "page" : nothing}>${task(attempt.attempt)}</a></td>
        <td>${cause(attempt.state)}</td><td class="wide">${attempt.message}</td><td>${attempt.worker_id ?? attempt.worker ?? "gone"}</td>
        <td class="number">${attempt.began_at ? clockTime(attempt.began_at) : ""}</td>
        <td class="number">${attempt.ended_at && attempt.began_at ? duration(seconds(attempt.began_at, attempt.ended_at)) : ""}</td></tr>`)}</tbody></table>`;
