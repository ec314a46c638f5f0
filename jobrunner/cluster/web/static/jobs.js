// The job list, with unfinished jobs first. Each row shows the job's error or wait reason.

import { html, nothing, svg } from "./lit-html/lit-html.js";
import { repeat } from "./lit-html/directives/repeat.js";
import { get } from "./api.js";
import { go, href } from "./address.js";
import { count, duration, percent } from "./format.js";
import { bar, stateMark, time } from "./parts.js";
import { failedRows, LIVE, progress, reason, seconds, summary, timeLeft } from "./words.js";

const PAGE = 200;
export const RUNS_MAX = 8; // Runs per sparkline.
const STATES = ["queued", "running", "failed", "committed", "killed"];

export const events = new Set(["jobs", "cluster"]);

export const title = () => "jobs";

export async function load(route, put, data) {
  const shown = Math.max(PAGE, data.jobs?.length ?? 0);
  put(await page(route, Math.min(1000, shown)));
}

async function page(route, limit, after) {
  const query = new URLSearchParams({ limit });
  if (route.state) for (const state of route.state === "running" ? ["running", "committing"] : [route.state]) query.append("state", state);
  if (route.find) query.set("search", route.find);
  if (after) query.set("after", after);
  return get(`jobs?${query}`);
}

export function view(data, route, { now, put }) {
  const jobs = data.jobs ?? [];
  const live = jobs.filter((job) => LIVE.has(job.state));
  const ended = jobs.filter((job) => !LIVE.has(job.state));
  const more = async () => {
    const next = await page(route, PAGE, data.next);
    put({ jobs: [...jobs, ...next.jobs], next: next.next });
  };
  return html`
    <h1 class="hidden">Jobs</h1>
    <div class="filters">
      <nav aria-label="States">
        ${[undefined, ...STATES].map((state) => html`
          <a href=${href({ ...route, state })} aria-current=${route.state === state ? "true" : nothing}>${state ?? "all"}</a>`)}
      </nav>
      <input type="search" id="find" placeholder="Name, id or user:etl" aria-label="Find jobs by name or user" .value=${route.find ?? ""}
        @change=${(event) => go(href({ ...route, find: event.target.value }), { replace: true })}>
    </div>
    ${data.jobs && !jobs.length ? empty(route) : nothing}
    ${jobs.length ? html`
      <table class="jobs rows">
        <thead><tr>
          <th>State</th><th>Job</th><th>Status</th><th>Tasks</th><th class="number">Time</th><th>Last runs</th>
          <th class="number">Submitted</th>
        </tr></thead>
        <tbody>${repeat([...live, ...ended], (job) => job.id, (job) => row(job, jobs, now))}</tbody>
      </table>` : nothing}
    ${data.next ? html`<p><button type="button" class="quiet" @click=${more}>Show older jobs</button></p>` : nothing}`;
}

const empty = (route) => route.find || route.state
  ? html`<p class="empty">No matching jobs. <a href=${href({})}>Show all jobs</a></p>`
  : html`<p class="empty">No jobs yet. To submit one: <code>jobrunner submit wordcount.py books/ --output counts</code></p>`;

function row(job, jobs, now) {
  const { done, tasks, running } = progress(job);
  const [text, detail] = summary(job, now);
  const failures = [failedRows(job), ...job.progress?.reasons.map(reason) ?? []].join("; ");
  return html`
    <tr data-row>
      <td>${stateMark(job.state)}</td>
      <td class="name"><a href=${href({ job: job.id })}>${job.name}</a> ${job.user ? html`<small>${job.user}</small>` : nothing}</td>
      <td class="why"><span class=${job.state === "failed" ? "bad" : nothing} title=${text}>${text}</span>
        ${detail ? html`<small>${detail}</small>` : nothing}
        ${failures ? html`<small class="bad" title=${failures}>${failures}</small>` : nothing}</td>
      <td>${done === tasks ? count(tasks) : tasks < 10000 ? `${count(done)} of ${count(tasks)}` : percent(Math.floor((100 * done) / tasks) / 100)}
        ${LIVE.has(job.state) ? bar(done, tasks, running) : nothing}</td>
      <td class="number">${took(job, now)}</td>
      <td class="runs">${runs(job, jobs)}</td>
      <td class="number">${time(job.submitted_at)}</td>
    </tr>`;
}

function took(job, now) {
  if (job.finished_at) return duration(seconds(job.submitted_at, job.finished_at));
  if (timeLeft(job)) return html`<span class="left">${timeLeft(job)}</span>`;
  return duration((now - Date.parse(job.submitted_at)) / 1000);
}

// The latest committed jobs with the same name, up to this one: [job, seconds], oldest first.
export function lastRuns(job, jobs) {
  return jobs.filter((run) => run.name === job.name && run.state === "committed" && run.submitted_at <= job.submitted_at)
    .slice(0, RUNS_MAX).reverse().map((run) => [run, seconds(run.submitted_at, run.finished_at)]);
}

function runs(job, jobs) {
  const last = job.state === "committed" ? lastRuns(job, jobs) : [];
  if (last.length < 2) return nothing;
  const longest = Math.max(...last.map(([, time]) => time));
  const label = `last runs: ${last.map(([, time]) => duration(time)).join(", ")}`;
  return html`<svg class="spark" viewBox="0 0 ${RUNS_MAX * 6} 16" role="img" aria-label=${label}><title>${label}</title>
    ${last.map(([run, time], index) => spark((RUNS_MAX - last.length + index) * 6, Math.max(1, (time / longest) * 16), run === job))}</svg>`;
}

const spark = (x, height, isCurrent) => svg`<rect class=${isCurrent ? "own" : ""} x=${x} y=${16 - height} width="4" height=${height}/>`;
