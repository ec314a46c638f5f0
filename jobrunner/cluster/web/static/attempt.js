// The attempt view: its outcome and its log, which is followed while the attempt runs.

import { html, nothing } from "./lit-html/lit-html.js";
import { get, getLog } from "./api.js";
import { href } from "./address.js";
import { bytes, duration } from "./format.js";
import { clockTime, facts, failedRecord, replayCommand, section, stateMark, time } from "./parts.js";
import { cause, fileName, LIVE, LOST_ENDS, origin, seconds, task } from "./words.js";
import "./log.js";

const STREAMS = ["stdout", "stderr"];
const COMMIT_TASKS = ["setup", "publish", "retract", "cleanup"];
const FIRST_BYTES = 262144; // The start of a longer log is loaded on demand.

export const events = new Set(["job", "jobs", "history"]);

export const title = (data, route) => route.attempt;

export async function load(route, put, data) {
  const path = `jobs/${route.job}`;
  const [stage, partition, number] = route.attempt.split("/");
  const [job, page] = await Promise.all([get(path), get(`${path}/attempts?task=${stage}/${partition}`)]);
  const selected = number === undefined ? page.attempts.findLast((attempt) => attempt.state === "done") ?? page.attempts.at(-1)
    : page.attempts.find((attempt) => attempt.attempt.endsWith(`/${number}`));
  put({ job, attempts: page.attempts, selected, number });
  if (selected?.message && !data.rerun) put({ rerun: await get(`${path}/rerun`) });
  if (selected) await loadLogs(selected, put, data, { isWhole: false });
}

// `data.logs` has an entry for each attempt and stream: {blob, from, text, origin, ended}.
const logKey = (attempt, stream) => `${attempt.attempt} ${stream}`;
const logsOf = (attempt, data) => STREAMS.map((stream) => data.logs?.[logKey(attempt, stream)]);

// Load what an attempt's logs have gained. With `isWhole`, also load their start.
const loadLogs = (attempt, put, data, { isWhole }) => Promise.all(STREAMS.map(async (stream) => {
  const key = logKey(attempt, stream);
  const known = data.logs?.[key];
  if (known?.ended && !(isWhole && known.from)) return;
  // The last lines that the masters keep have offsets of their own, so they are never joined with a log.
  const isContinued = known && known.origin !== "tail" && !(isWhole && known.from);
  let log = await getLog(attempt.attempt, stream, isContinued ? known.from + known.blob.size : isWhole ? 0 : -FIRST_BYTES);
  if (log.origin === "tail" && known?.text && known.origin !== "tail") log = known;
  else if (isContinued && log.origin !== "tail") log = { ...known, blob: new Blob([known.blob, log.blob]) };
  const text = await log.blob.text();
  const isOvertaken = data.logs?.[key] !== known && !isWhole;
  if (!isOvertaken) put({ logs: { ...data.logs, [key]: { ...log, text, ended: attempt.state !== "running" && text === known?.text } } });
}));

// Polling interval in ms for the log of a running attempt.
export const every = (data) => (data.selected?.state === "running" ? 1000 : null);

export function view(data, route, { now, put }) {
  const { job, selected, attempts } = data;
  if (!job) return nothing;
  const crumb = html`<p class="crumb"><a href=${href({ job: job.id })}>${job.name}</a></p>`;
  if (!selected) return html`${crumb}<h1>${route.attempt}</h1><p class="empty">${whyMissing(job, route, attempts)}</p>`;
  const isLost = LOST_ENDS.has(selected.state);
  const code = origin(selected.traceback);
  const end = selected.ended_at ? Date.parse(selected.ended_at) : selected.state === "running" ? now : null;
  return html`
    ${crumb}
    <header class="title"><h1>${task(selected.attempt)}</h1>
      <p class="now">${outcome(selected)}</p></header>
    ${selected.message && !isLost ? html`<section class="failure"><h2 tabindex="0">${selected.message}</h2>${facts([
      ["Record", failedRecord(selected)],
      ["Code", code && html`${code.code ? html`<code>${code.code}</code>` : nothing}<span>${fileName(code.file)} line ${code.line}</span>`],
      ["Debug", replayCommand(job, selected.attempt, data.rerun)]])}</section>` : nothing}
    ${facts([
      ["Cause", isLost && selected.message],
      ["Worker", html`${selected.worker_id === null ? "" : `${selected.worker_id} `}<small>${selected.worker || "gone"}</small>`],
      ["Started", selected.began_at && time(selected.began_at)],
      [selected.state === "running" ? "Running for" : "Duration", selected.began_at && end && duration((end - Date.parse(selected.began_at)) / 1000)],
    ])}
    ${section("Log", log(selected, put, data), logOrigin(logsOf(selected, data)))}
    ${attempts.length > 1 ? section("Attempts of this task", others(job, attempts, selected)) : nothing}`;
}

function whyMissing(job, route, attempts) {
  const [name, partition, number] = route.attempt.split("/");
  const tasks = job.stages.find((stage) => stage.name === name)?.tasks ?? (COMMIT_TASKS.includes(name) ? 1 : 0);
  if (Number(partition) >= tasks) return "This job has no such task.";
  if (number === undefined) return LIVE.has(job.state) ? "This task has not started." : "This task has no retained attempt.";
  const isLater = attempts.length && attempts.every((each) => Number(each.attempt.split("/").at(-1)) < Number(number));
  return isLater ? "This task has no such attempt." : "This attempt is no longer retained. The masters keep only winning attempts and recent failures.";
}

function outcome({ state }) {
  if (state === "running" || state === "done") return stateMark(state);
  return LOST_ENDS.has(state) ? stateMark(cause(state)) : html`${stateMark("failed")} (${cause(state)})`;
}

function logText(selected, logs) {
  const texts = STREAMS.map((stream, index) => [stream, logs[index]?.text]);
  if (selected.traceback) texts.push(["traceback", selected.traceback]);
  else if (selected.tail && !texts.some(([, text]) => text)) texts.push(["last lines", selected.tail]);
  return texts.filter(([, text]) => text).map(([name, text]) => `==> ${name} <==\n${text.replace(/\n?$/, "\n")}`).join("\n");
}

function log(selected, put, data) {
  const logs = logsOf(selected, data);
  const text = logText(selected, logs);
  const loadWhole = async () => {
    await loadLogs(selected, put, data, { isWhole: true });
    return logText(selected, logsOf(selected, data));
  };
  if (text) return html`<log-text .text=${text} .loadWhole=${loadWhole}></log-text>`;
  if (logs.includes(undefined)) return html`<p class="empty">Loading…</p>`;
  if (logs[0].origin === "tail") return html`<p class="empty">The log is unavailable: its worker is gone, or has deleted it.</p>`;
  return html`<p class="empty">${selected.state === "running" ? "No output yet." : "No output."}</p>`;
}

const ORIGINS = { worker: "from the worker", store: "from the log archive", tail: "the worker is gone; showing the last lines, retained by the masters" };

function logOrigin(logs) {
  const known = logs.filter(Boolean);
  const truncated = known.some((log) => log.from);
  return [ORIGINS[known.find((log) => log.text)?.origin], truncated && `the last ${bytes(FIRST_BYTES)}; a search loads the rest`].filter(Boolean).join(", ");
}

const others = (job, attempts, selected) => html`
  <table class="rows"><thead><tr><th>Attempt</th><th>Outcome</th><th>Message</th><th>Worker</th><th class="number">Started</th><th class="number">Duration</th></tr></thead>
    <tbody>${attempts.map((attempt) => html`
      <tr data-row class=${attempt === selected ? "marked" : ""}><td><a href=${href({ job: job.id, attempt: task(attempt.attempt) })}
          aria-current=${attempt === selected ? "page" : nothing}>${task(attempt.attempt)}</a></td>
        <td>${cause(attempt.state)}</td><td class="wide"><div class="long">${attempt.message}</div></td><td>${attempt.worker_id ?? attempt.worker ?? "gone"}</td>
        <td class="number">${attempt.began_at ? clockTime(attempt.began_at) : ""}</td>
        <td class="number">${attempt.ended_at && attempt.began_at ? duration(seconds(attempt.began_at, attempt.ended_at)) : ""}</td></tr>`)}</tbody></table>`;
