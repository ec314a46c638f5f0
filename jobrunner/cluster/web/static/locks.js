// The locks view: holders, waiters and forced releases.

import { html, nothing } from "./lit-html/lit-html.js";
import { repeat } from "./lit-html/directives/repeat.js";
import { get, post } from "./api.js";
import { href } from "./address.js";
import { count, duration } from "./format.js";
import { confirm, section, time } from "./parts.js";

const SHOWN_MAX = 200;

export const events = new Set(["jobs", "cluster"]);

export const title = () => "locks";

export const every = () => 2000; // Locks have no events.

export async function load(route, put) {
  const page = await get(`locks?limit=${SHOWN_MAX}${route.find ? `&prefix=${encodeURIComponent(route.find)}` : ""}`);
  put({ locks: page.locks, forced: page.forced, next: page.next });
}

export function view({ locks, forced, next }, route, { role, reload }) {
  if (!locks) return nothing;
  const release = (lock, holder) => () => confirm(
    `Force ${holder.owner} to release ${lock.name}? Its fencing token will become invalid.`, "Release",
    (reason) => post("locks/release", { name: lock.name, token: holder.token, reason }).then(() => { reload(); }), { reason: "required" });
  const owners = (lock) => lock.holders.length ? lock.holders : lock.delayed_by;
  return html`
    <h1>Locks</h1>
    ${locks.length ? html`
      <div class="scroll"><table class="rows">
        <thead><tr><th>Lock</th><th>Mode</th><th>Held by</th><th class="number">Age</th><th class="number">Token</th><th class="number">Waiting</th>
          ${role === "operate" ? html`<th><span class="hidden">Actions</span></th>` : nothing}</tr></thead>
        <tbody>${repeat(locks, (lock) => lock.name, (lock) => html`
          <tr><th scope="row" class="wide"><code>${lock.name}</code></th><td>${lock.mode}</td>
            <td class="wide">${lock.job ? html`job <a href=${href({ job: lock.job })}>${lock.job}</a>` : owners(lock).map((holder) => html`<div>${holder.owner}</div>`)}
              ${lock.waiters.length ? html`<small>then ${lock.waiters.map((waiter) => waiter.owner).join(", ")}</small>` : nothing}</td>
            <td class="number">${owners(lock).map((holder) => html`<div>${duration(holder.age_s)}</div>`)}</td>
            <td class="number">${owners(lock).map((holder) => html`<div>${holder.token}</div>`)}</td>
            <td class="number">${count(lock.waiting)}</td>
            ${role === "operate" ? html`<td>${lock.holders.map((holder) => html`<button type="button" class="quiet" @click=${release(lock, holder)}>Force release…</button>`)}</td>` : nothing}</tr>`)}
        </tbody></table></div>` : html`<p class="empty">No locks are held. <code>jobrunner lock NAME -- COMMAND</code> runs a command under a lock.</p>`}
    ${next ? html`<p class="empty">The list is truncated. <code>jobrunner locks</code> shows all locks.</p>` : nothing}
    ${forced.length ? section("Forced releases", html`<ol class="history">${[...forced].reverse().map((event) => html`
      <li><span class="number">${time(event.at)}</span><span><strong>${event.name}</strong> from ${event.owner}<small>${event.reason}</small></span></li>`)}</ol>`) : nothing}`;
}
