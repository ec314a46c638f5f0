// The page header: navigation, the leader, cluster utilization, and the time zone and theme toggles.

import { html, nothing } from "./lit-html/lit-html.js";
import { go, href } from "./address.js";
import { count, many } from "./format.js";
import { help } from "./keys.js";

const BEHIND_MAX = 1000; // Warn about stale data if a master lags by more entries than this.
const VIEWS = [[undefined, "Jobs"], ["cluster", "Cluster"], ["locks", "Locks"]];

// The theme follows the system unless the user has overridden it.
const storedTheme = () => { try { return localStorage.getItem("theme"); } catch { return null; } }; // Browsers may block storage.

function applyTheme(theme) {
  if (theme) document.documentElement.dataset.theme = theme;
  dispatchEvent(new Event("theme"));
}

applyTheme(storedTheme());
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => applyTheme(storedTheme()));

export const isDark = () => getComputedStyle(document.documentElement).colorScheme === "dark" ||
  (!document.documentElement.dataset.theme && matchMedia("(prefers-color-scheme: dark)").matches);

function switchTheme() {
  const theme = isDark() ? "light" : "dark";
  try { localStorage.setItem("theme", theme); } catch { /* As above. */ }
  applyTheme(theme);
}

export const switchZone = (route) => go(href({ ...route, tz: route.tz === "utc" ? "" : "utc" }), { replace: true });

export function head(route, { cluster }, signOut) {
  return html`
    <a class="skip" href="#main">Skip to content</a>
    <header class="head">
      <a class="brand" href=${href({})}>jobrunner</a>
      <nav aria-label="Views">${VIEWS.map(([view, name]) => html`
        <a href=${href({ view })} aria-current=${!route.job && route.view === view ? "page" : nothing}>${name}</a>`)}</nav>
      <span class="health">${cluster ? health(cluster) : nothing}</span>
      <span class="switches">
        <button type="button" class="quiet" title="Local time or UTC (t)" @click=${() => switchZone(route)}>${route.tz === "utc" ? "UTC" : "Local time"}</button>
        <button type="button" class="quiet" @click=${switchTheme}>${isDark() ? "Light" : "Dark"}</button>
        <button type="button" class="quiet" aria-label="Keyboard shortcuts" title="Keyboard shortcuts (?)" @click=${help}>?</button>
        ${cluster ? html`<button type="button" class="quiet" @click=${signOut}>Sign out</button>` : nothing}
      </span>
    </header>`;
}

// A warning if too few masters are left to run jobs, or "".
export function outage(cluster) {
  if (!cluster) return "";
  const { voters, commit_quorum, election_quorum } = cluster.consensus;
  const up = cluster.masters.filter((master) => !["down", "learner"].includes(master.role)).length;
  if (up >= (cluster.leader === null ? election_quorum : commit_quorum)) return "";
  const share = 2 * up <= voters ? "A majority is down" : "Too many masters are down";
  return `${share}: ${up} of ${voters} masters responded, so jobs wait. Restart the others; for local masters, run \`jobrunner cluster up\`.`;
}

function health(cluster) {
  const live = cluster.workers.filter((worker) => worker.state !== "lost");
  const slots = live.reduce((sum, worker) => sum + worker.slots, 0);
  // A worker runs further attempts in the slots of those that wait for input.
  const busy = live.reduce((sum, worker) => sum + Math.min(worker.running, worker.slots), 0);
  const leader = cluster.leader === null ? html`<strong class="bad">no leader</strong>` : `leader: master ${cluster.leader}`;
  const server = cluster.masters.find((master) => master.address === location.host);
  const behind = server ? Math.max(...cluster.masters.map((master) => master.commit_index)) - server.applied_index : 0;
  const servedBy = server && server.id !== cluster.leader
    ? ` (served by master ${server.id}${behind > BEHIND_MAX ? `, ${count(behind)} entries behind` : ""})` : "";
  return html`${leader}${servedBy}, ${many(live.length, "worker")}, ${busy} of ${many(slots, "slot")} busy`;
}
