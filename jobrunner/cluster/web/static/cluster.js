// The cluster view: workers, masters and the cluster event log.

import { html, nothing } from "./lit-html/lit-html.js";
import { repeat } from "./lit-html/directives/repeat.js";
import { get, getCluster, post, Problem } from "./api.js";
import { href } from "./address.js";
import { bytes, count, digits, many, percent } from "./format.js";
import { confirm, section, time } from "./parts.js";
import { waiting } from "./words.js";

const SHOWN_MAX = 200;

export const events = new Set(["cluster", "jobs"]);

export const title = () => "cluster";

export async function load(route, put) {
  put({ cluster: await getCluster() });
  const log = await get("cluster/history").catch((problem) => {
    if (problem instanceof Problem && problem.status === 404) return null;
    throw problem;
  });
  if (log) put({ history: log.events, dropped: log.dropped });
  put({ live: (await get(`jobs?state=queued&state=running&limit=${SHOWN_MAX}`)).jobs });
}

export const every = () => 5000; // Memory and disk usage change without events.

export function view({ cluster, history, dropped, live, shown = SHOWN_MAX }, route, { now, put, role, reload }) {
  if (!cluster) return nothing;
  const { masters, workers } = cluster;
  const { protocol, voters, commit_quorum, election_quorum } = cluster.consensus;
  const commitIndex = Math.max(...masters.map((master) => master.commit_index));
  const waitingJobs = (live ?? []).filter((job) => waiting(job, now));
  const mayOperate = role === "operate";
  const send = (path) => async (reason) => {
    await post(path, { reason });
    reload();
  };
  const act = (path, question, button, options) => () => confirm(question, button, send(path), options);
  return html`
    <h1>Cluster</h1>
    ${section("Workers", html`
      ${workers.length > 8 ? grid(workers) : nothing}
      <table class="rows">
        <thead><tr><th>Worker</th><th>State</th><th>Slots</th><th class="number">Memory</th><th class="number">Free disk</th>
          <th class="number">Load</th><th>Host</th><th>Address</th>${mayOperate ? html`<th><span class="hidden">Actions</span></th>` : nothing}</tr></thead>
        <tbody>${repeat(workers.slice(0, shown), (worker) => worker.id + worker.address, (worker) => html`
          <tr class=${worker.state} id=${`worker-${worker.id}`}><th scope="row">${worker.id}</th>
            <td><span class="state ${{ live: "", draining: "running" }[worker.state] ?? "failed"}">${worker.state}</span> ${worker.reason ? html`<small>${worker.reason}</small>` : nothing}</td>
            <td>${slots(worker)} ${worker.running} of ${worker.slots}</td>
            <td class="number">${worker.load?.memory_bytes ? bytes(worker.load.memory_bytes) : "–"}</td>
            <td class="number">${worker.load?.disk_total_bytes ? html`<span class=${worker.load.disk_free_bytes < 0.1 * worker.load.disk_total_bytes ? "bad" : ""}>
              ${bytes(worker.load.disk_free_bytes)}, ${percent(worker.load.disk_free_bytes / worker.load.disk_total_bytes)}</span>` : "–"}</td>
            <td class="number">${worker.load ? digits(worker.load.load ?? 0) : "–"}</td>
            <td>${worker.host}</td><td><code>${worker.address}</code></td>
            ${mayOperate ? html`<td>${worker.state === "draining"
              ? html`<button type="button" class="quiet" @click=${() => send(`workers/${worker.id}/resume`)()}>Resume</button>`
              : worker.state === "lost" ? nothing : html`<button type="button" class="quiet" @click=${act(`workers/${worker.id}/drain`,
                `Drain worker ${worker.id}? It will finish ${many(worker.running, "running attempt")} and receive no new ones.`, "Drain")}>Drain…</button>`}</td>` : nothing}</tr>`)}
        </tbody></table>
      ${workers.length > shown ? html`<p><button type="button" class="quiet" @click=${() => put({ shown: shown + SHOWN_MAX })}>Show more of ${count(workers.length)} workers</button></p>` : nothing}`,
      count(workers.length))}
    ${waitingJobs.length ? section("Waiting jobs", html`<ol class="history">${waitingJobs.map((job) => html`
      <li><span class="number">${time(job.submitted_at)}</span><span><a href=${href({ job: job.id })}>${job.name}</a> ${waiting(job, now)}</span></li>`)}</ol>`) : nothing}
    ${section("Masters", html`
      <table class="rows">
        <thead><tr><th>Master</th><th>Role</th><th class="number">Entries behind</th><th class="number">Disk sync, p99</th><th>Address</th>
          ${mayOperate ? html`<th><span class="hidden">Actions</span></th>` : nothing}</tr></thead>
        <tbody>${masters.map((master) => html`
          <tr><th scope="row">${master.id}</th><td><span class="state ${{ leader: "running", down: "failed" }[master.role] ?? ""}">${master.role}</span></td>
            <td class="number">${master.role === "down" ? "–" : count(Math.max(0, commitIndex - master.applied_index))}</td>
            <td class="number">${master.sync_ms ? `${digits(master.sync_ms)} ms` : "–"}</td><td><code>${master.address}</code></td>
            ${mayOperate ? html`<td>${master.role === "follower" ? html`<button type="button" class="quiet"
              @click=${act(`masters/${master.id}/lead`, `Transfer leadership to master ${master.id}? Running tasks are not affected.`, "Transfer", { reason: "none" })}>Make leader…</button>` : nothing}</td>` : nothing}</tr>`)}
        </tbody></table>`, `${protocol}, epoch ${cluster.epoch}; of ${voters} masters, ${commit_quorum} commit a write and ${election_quorum} elect a leader`)}
    ${history?.length ? section("Event log", html`<ol class="history">${[...history].reverse().slice(0, SHOWN_MAX).map((event) => html`
      <li><span class="number">${time(event.at)}</span><span>${event.who} <strong>${event.what}</strong>${event.cause ? html`<small>${event.cause}</small>` : nothing}</span></li>`)}</ol>`,
      dropped ? `${count(dropped)} older events were dropped` : nothing) : nothing}`;
}

const slots = (worker) => html`<svg class="slots" viewBox="0 0 ${Math.max(1, worker.slots)} 1" preserveAspectRatio="none" aria-hidden="true">
  <rect width=${Math.min(worker.slots, worker.running)} height="1"/></svg>`;

// One cell per worker, filled in proportion to its busy slots.
const grid = (workers) => html`<div class="grid">${workers.map((worker) => html`
  <a class=${worker.state} href="#worker-${worker.id}" title="worker ${worker.id}: ${worker.state}, ${worker.running} of ${worker.slots} slots in use">
    <i .style=${`height:${(100 * worker.running) / Math.max(1, worker.slots)}%`}></i></a>`)}</div>`;
