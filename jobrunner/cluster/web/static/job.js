// The job view. A failure comes first: its cause, the offending record, and how to rerun the job.

import { html, nothing } from "./lit-html/lit-html.js";
import { get, post, Problem } from "./api.js";
import { href } from "./address.js";
import { bytes, count, duration, many } from "./format.js";
import { advice, counters, earlier, functions, output, partitions, phases, running, sizes, history, timeline, traffic, unsuccessful } from "./details.js";
import { RUNS_MAX } from "./jobs.js";
import { bar, command, confirm, copyable, facts, failedRecord, replayCommand, stateMark, time } from "./parts.js";
import { collect, decode } from "./tasks.js";
import { whenReady } from "./timeline.js";
import { attemptsOn, byOutcome, cached, excluded, failedRows, fileName, LIVE, origin, reason, reused, rowsDone, slowAttempts, task, timeLeft, waiting, written } from "./words.js";

const TASKS_MAX = 65536; // The timeline of a larger job is loaded on demand.
const SLOW_SHOWN_MAX = 3;
const TASK_BYTES = 25; // Response size per task.
const REDRAW_AFTER_PAGES = new Set([1, 8]); // Draw a large job's partial timeline after this many pages.
const DETAILS_MS = 2000; // Minimum interval between reloads of a running job's details.
const DETAILS_MS_MAX = 8000;
const BACKOFF = 20; // The interval as a multiple of the last load time.

export const events = new Set(["job", "jobs", "history"]);

export const title = (data) => data.job?.name ?? "job";

export async function load(route, put, data) {
  const path = `jobs/${route.job}`;
  // Unlike the details, the running attempts are loaded each time. Otherwise finished ones would stay, and seem slow.
  const [job, attempts] = await Promise.all([get(path), data.job?.finished_at ? [] : getRunning(path)]);
  put({ job, running: job.finished_at ? [] : attempts, listedAt: Date.now() });
  const isLive = LIVE.has(job.state);
  if (data.loaded === job.version) return isLive ? data.show?.() : undefined; // Bars of running attempts grow.
  if (isLive && Date.now() < data.loadAt) return;
  const began = Date.now();
  const fetchInto = (path, change) => get(path).then((page) => put(change(page)), ignoreMissing);
  const tasks = job.stages.reduce((sum, stage) => sum + stage.tasks, 0);
  const failed = fetchInto(`${path}/attempts?failed=true`, (page) => ({ attempts: page.attempts, dropped: page.dropped }));
  const rerun = job.error && fetchInto(`${path}/rerun`, (rerun) => ({ rerun }));
  const wanted = tasks <= TASKS_MAX || data.wanted;
  const drawn = wanted ? loadTasks(route, put, data, job, failed) : null; // Users look at the timeline first.
  whenReady(() => {}); // Load uPlot while the requests are in flight.
  await Promise.all([failed, rerun, drawn]);
  await Promise.all([
    fetchInto(`${path}/history`, (page) => ({ history: page.events, historyDropped: page.dropped })),
    data.runs || fetchInto(`jobs?${earlierRunsQuery(job)}`, (page) => ({ runs: page.jobs })),
    job.report?.outcome !== "committed" || data.parts || fetchInto(`${path}/parts`, (page) => ({ parts: page.parts })),
  ]);
  if (data.wanted && !wanted) return; // The timeline was requested in the meantime; the next refresh loads it.
  put({ loaded: job.version, loadAt: Date.now() + Math.min(DETAILS_MS_MAX, Math.max(DETAILS_MS, BACKOFF * (Date.now() - began))) });
}

// The name is a glob, in which brackets make a character literal.
const earlierRunsQuery = (job) =>
  new URLSearchParams({ name: job.name.replace(/[[*?]/g, "[$&]"), state: "committed", after: job.id, limit: RUNS_MAX });

export const every = ({ job }) => (LIVE.has(job?.state) ? DETAILS_MS : null);

function ignoreMissing(problem) {
  if (!(problem instanceof Problem) || problem.status !== 404) throw problem;
}

// Attempts that are only queued on a worker have not begun.
async function getRunning(path) {
  const attempts = [];
  for (let after = ""; after !== null; ) {
    const page = await get(`${path}/attempts?running=true&after=${encodeURIComponent(after)}`);
    attempts.push(...page.attempts.filter((attempt) => attempt.began_at));
    after = page.next ?? null;
  }
  return attempts.sort((a, b) => Date.parse(a.began_at) - Date.parse(b.began_at));
}

// `data.show` redraws the tasks with the attempts known at that time.
async function loadTasks(route, put, data, job, listed) {
  const submitted = Date.parse(job.submitted_at);
  const pages = [];
  const show = () => {
    const now = job.finished_at ? Date.parse(job.finished_at) : Date.now();
    put({ tasks: collect(job.stages, pages, [...data.attempts ?? [], ...data.running ?? []], { submitted, now }) });
  };
  await Promise.all(job.stages.filter((stage) => stage.attempts.started).map(async (stage) => {
    for (let from = 0, tasks = 1; from < tasks; ) {
      const page = decode(await get(`jobs/${route.job}/stages/${stage.name}/columns?from=${from}`));
      pages.push(page);
      tasks = page.state.length ? page.tasks : 0;
      from += page.state.length;
      if (data.wanted && REDRAW_AFTER_PAGES.has(pages.length)) show(); // Draw progressively.
    }
  }));
  await listed;
  show();
  put({ show });
}

export function view(data, route, { now, put, reload, role, user, isLost }) {
  const { job } = data;
  if (!job) return nothing;
  const total = job.stages.reduce((sum, stage) => sum + stage.tasks, 0);
  const load = () => { put({ wanted: true, loaded: null, loadAt: 0 }); reload(); };
  return html`
    ${heading(data, now, isLost, role === "operate" || (role === "submit" && user === job.user))}
    ${job.error ? failure(job, data) : nothing}
    ${progress(job)}
    ${flow(job, now)}
    ${slow(data)}
    ${stages(job)}
    ${advice(data, route)}
    ${total > TASKS_MAX && !data.wanted ? html`<p><button type="button" @click=${load}>
      Load the timeline of ${many(total, "task")}, ${bytes(total * TASK_BYTES)}</button></p>` : timeline(data, route, put)}
    ${running(data, put)}
    <div class="columns">${functions(data)}${sizes(data, route, put)}${partitions(data)}${phases(data)}${traffic(data)}${earlier(data)}${counters(data)}</div>
    ${unsuccessful(data)}${output(data, put)}${history(data, put)}`;
}

function heading({ job, running: attempts }, now, isLost, mayKill) {
  const took = (job.finished_at ? Date.parse(job.finished_at) : now) - Date.parse(job.submitted_at);
  const kill = () => confirm(`Kill ${job.name}? This stops ${many(attempts.length, "attempt")} and discards the job's output.`,
    "Kill the job", async (reason) => {
      const { state } = await post(`jobs/${job.id}/kill`, { reason });
      if (state === "committed" || state === "failed") throw new Problem(409, `The job had already ${state}, so nothing was killed.`);
    });
  const isStale = isLost && !job.finished_at;
  return html`
    <header class="title">
      <h1>${job.name}</h1>
      <p class="now">${isStale ? `last seen after ${duration(took / 1000)}` : html`${stateMark(job.state)} ${job.finished_at ? "after" : "for"} ${
        duration(took / 1000)}${timeLeft(job) ? html`, <strong>${timeLeft(job)}</strong>` : nothing}`}</p>
      <p class="meta">${job.user ? html`by ${job.user}, ` : nothing}${time(job.submitted_at)} <code>${job.id}</code> ${copyable(job.id, "Copy id")}
        ${copyable(location.href, "Copy link")}
        ${LIVE.has(job.state) && mayKill && !isLost
          ? html`<button type="button" class="danger" @click=${kill}>Kill…</button>` : nothing}</p>
    </header>`;
}

function failure(job, { attempts = [], rerun }) {
  const { error } = job;
  const failed = attempts.find((attempt) => attempt.attempt === error.attempt);
  const group = failed && byOutcome(attempts).find((group) => group.attempts.includes(failed));
  const code = origin(error.traceback);
  const replay = replayCommand(job, error.attempt, rerun);
  return html`
    <section class="failure" aria-labelledby="cause">
      <h2 id="cause" tabindex="0">${error.message}</h2>
      ${facts([
        ["Record", failedRecord(error)],
        ["Code", code && html`${code.code ? html`<code>${code.code}</code>` : nothing}
          <span>${fileName(code.file)} line ${code.line}${code.name ? `, in ${code.name}` : ""}</span>`],
        ["Debug", replay && html`${replay}
          <span>replays this attempt locally with the submitted code, and stops in the debugger at the failure</span>`],
        ["Run again", rerun && runAgain(rerun)],
        ["Attempts", group && html`<span>${attemptsOn(group.attempts)} failed with this error</span>`],
      ])}
      ${error.traceback ? html`<details><summary>Traceback</summary><pre>${error.traceback}</pre></details>` : nothing}
      ${error.attempt ? html`<p><a data-failure href=${href({ job: job.id, attempt: task(error.attempt) })}>Log of ${task(error.attempt)}</a></p>` : nothing}
    </section>`;
}

function runAgain({ command: text, resume_option: option, obstacle }) {
  const resuming = option ? html`, and add <code>${option}</code> to reuse its finished tasks` : nothing;
  if (text && !text.startsWith("jobrunner ")) return html`${command(text)}<span>in the environment that the job was submitted from${resuming}</span>`;
  if (text) return html`${command(text)}
    <span>in the directory and environment that the job was submitted from${option ? ". It reuses finished tasks that are still valid" : ""}</span>`;
  return html`<span>as you submitted it${obstacle ? ` (${obstacle})` : ""}${resuming}</span>`;
}

function slow({ job, running: attempts, listedAt }) {
  const found = slowAttempts(job, attempts, listedAt);
  if (!found.length) return nothing;
  return html`<ul class="advice" aria-label="Slow tasks">${found.slice(0, SLOW_SHOWN_MAX).map(({ attempt, finding, detail }) => html`
    <li><strong>${finding}</strong> ${detail} <a href=${href({ job: job.id, attempt: task(attempt) })}>Log of ${task(attempt)}</a></li>`)}</ul>`;
}

const progress = (job) => html`<div class="progress">${facts([
  ["Rows", rowsDone(job)],
  ["Failed", failedRows(job) && html`<strong class="bad">${failedRows(job)}</strong>
    <ul>${job.progress.reasons.map((each) => html`<li>${reason(each)}</li>`)}</ul>`],
  ["Saved", [reused(job), cached(job)].filter(Boolean).join("; ")],
])}</div>`;

const flow = (job, now) => facts([
  ["Waiting", waiting(job, now).replace(/^waiting /, "")],
  ["Job ID", job.job_id],
  ["Outcome", job.report && job.report.outcome !== "committed" ? `${job.report.outcome}: this run changed nothing` : ""],
  ["Input", job.sources?.join(", ")],
  ["Output", html`${job.output} <small>${written(job) || (job.error ? "nothing was written" : "")}</small>`],
  ["Excluded", (job.excluded ?? []).map(excluded).join("; ")],
  ["Warnings", job.warnings.join("; ")],
]);

// Whether each stage reads only the one before it, so that the order of the rows shows the edges.
function isChain(job) {
  const reads = ({ edges }, before) => edges.length === 1 && edges[0].source === before.name && edges[0].kind !== "broadcast";
  return job.stages.slice(1).every((stage, index) => reads(stage, job.stages[index]));
}

// A stage's edges and output.
function links(stage) {
  const sources = stage.edges.map((edge) => (["broadcast", "headers"].includes(edge.kind) ? `${edge.source} (${edge.kind})` : edge.source));
  const text = [sources.length && `reads ${sources.join(", ")}`, stage.output && `writes ${stage.output}`].filter(Boolean).join("; ");
  return text ? html` <small>${text}</small>` : "";
}

const volume = (rows, size) => html`${many(rows, "row")}${size ? html` <small>${bytes(size)}</small>` : nothing}`;

const stages = (job) => html`
  <div class="scroll"><table class="stages">
    <thead><tr><th>Stage</th><th>Progress</th><th class="number">Done</th><th class="number">Running</th>
      <th class="number">Failed attempts</th><th class="number">Lost</th><th class="number">Median</th>
      <th class="number">Input</th><th class="number">Wrote</th></tr></thead>
    <tbody>${job.stages.map((stage) => html`
      <tr><th scope="row"><i class="swatch ${stage.kind}"></i>${stage.name}${isChain(job) ? nothing : links(stage)}
          ${stage.label ? html`<small class="functions">${stage.label}</small>` : nothing}</th>
        <td>${bar(stage.done, stage.tasks, stage.running)}</td>
        <td class="number">${count(stage.done)} of ${count(stage.tasks)}</td>
        <td class="number">${count(stage.running)}</td>
        <td class="number ${stage.attempts.failed ? "bad" : ""}">${count(stage.attempts.failed)}</td>
        <td class="number">${count(stage.attempts.lost)}</td>
        <td class="number">${stage.run_s ? `under ${duration(stage.run_s.p50)}` : "–"}</td>
        <td class="number">${stage.input_rows ? volume(stage.input_rows, stage.input_bytes) : "–"}</td>
        <td class="number">${stage.label && stage.done ? volume(stage.rows, stage.bytes) : "–"}</td></tr>`)}
    </tbody>
  </table></div>`;
