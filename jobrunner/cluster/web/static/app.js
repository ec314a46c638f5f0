// Renders the view for the current URL and keeps it up to date.
//
//       URL ──► view.load ──► data ──► view.view ──► DOM
//                  ▲ on events, or by polling if there is no event stream

import { html, nothing, render } from "./lit-html/lit-html.js";
import { follow, getCluster, login, Problem } from "./api.js";
import { go, href, read } from "./address.js";
import { setUtc } from "./format.js";
import { head } from "./head.js";
import { listen } from "./keys.js";
import * as attempt from "./attempt.js";
import * as cluster from "./cluster.js";
import * as job from "./job.js";
import * as jobs from "./jobs.js";
import * as locks from "./locks.js";

const REFRESH_MS_MIN = 1000; // Minimum interval between refreshes.
const BACKOFF = 10; // The interval as a multiple of the last load time, so that a busy master is polled less.
const POLL_MS = 5000; // Polling interval without an event stream.
const HEAD_MS = 2000; // Minimum interval between reloads of the header.
const FAILURES_MAX = 2; // Consecutive requests without a response before failing over to another master.
const CACHED_MAX = 20; // Views cached for the browser's back button.

const cache = new Map(); // URL -> data.
let route, view, data, problem, nextRefreshAt = 0, isLoading = false, refreshAgain = false, timer, streaming = false, loginError = "", failures = 0, headAt = 0, headTimer = null, frame = null;
let session = { cluster: null, role: "view", user: "" };

// Return a function that updates a view's data, and redraws only if that view is still shown.
const updaterOf = (target) => (change) => {
  Object.assign(target, change);
  if (target === data) draw();
};

function open() {
  const previousAddress = route && href({ ...route, from: "", to: "", tz: "" });
  route = read();
  setUtc(route.tz === "utc");
  const address = href({ ...route, from: "", to: "", tz: "" });
  if (address === previousAddress) return draw(); // Only the timeline or the time zone has changed.
  view = route.attempt ? attempt : route.job ? job : { cluster, locks }[route.view] ?? jobs;
  data = cache.get(address) ?? {};
  cache.delete(address);
  cache.set(address, data);
  if (cache.size > CACHED_MAX) cache.delete(cache.keys().next().value);
  [problem, isLoading] = [null, false];
  if (previousAddress) scrollTo(0, 0);
  draw();
  return refresh();
}

async function refresh() {
  if (isLoading) { refreshAgain = true; return; }
  [isLoading, refreshAgain] = [true, false];
  clearTimeout(timer);
  const target = data;
  const began = Date.now();
  loadHead();
  try {
    await view.load(route, updaterOf(target), target);
    failures = 0;
    if (target === data) problem = null;
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    failures = error.status ? 0 : failures + 1;
    if (failures >= FAILURES_MAX) failOver();
    if (target === data) problem = error;
  } finally {
    if (target === data) {
      isLoading = false;
      nextRefreshAt = Date.now() + Math.min(POLL_MS, Math.max(REFRESH_MS_MIN, BACKOFF * (Date.now() - began)));
      draw();
      const wait = refreshAgain || failures ? nextRefreshAt - Date.now() : view.every?.(data) ?? (streaming && !problem ? null : POLL_MS);
      if (wait) timer = setTimeout(() => (document.hidden ? null : refresh()), wait);
    }
  }
}

// Load the header's data, throttled. Retry while there is no leader.
function loadHead() {
  if (headTimer) return;
  headTimer = setTimeout(async () => {
    headAt = Date.now() + HEAD_MS;
    headTimer = null; // An event that arrives from now on is newer than the response.
    const cluster = await getCluster().catch((problem) => problem);
    const failed = cluster instanceof Problem;
    if (!failed) session = { ...session, cluster };
    if (!failed) draw();
    if (!document.hidden && (failed ? cluster.status !== 401 : cluster.leader === null)) loadHead();
  }, Math.max(0, headAt - Date.now()));
}

// Every master serves the same UI. `jobrunner ui` and proxies do their own failover.
function failOver() {
  const masters = session.cluster?.masters ?? [];
  const others = masters.filter((master) => master.address !== location.host && master.role !== "down");
  const next = others.find((master) => master.role === "leader") ?? others[0];
  if (next && others.length < masters.length) location.replace(`http://${next.address}${location.pathname}${location.search}`);
}

// Coalesce redraws into one per animation frame.
function draw() {
  frame ??= requestAnimationFrame(() => { frame = null; paint(); });
}

function paint() {
  const now = Date.now();
  const name = view.title(data, route);
  document.title = `${name} · jobrunner`;
  const body = problem?.status === 401 ? signIn() : html`
    ${problem ? html`<p class="problem" role="alert">${problem.message}</p>` : nothing}
    ${view.view(data, route, { now, put: updaterOf(data), reload: refresh, ...session })}`;
  render(html`${head(route, session)}<main id="main" tabindex="-1">${body}</main>`, document.body);
}

const signIn = () => html`
  <form class="login" @submit=${async (event) => {
    event.preventDefault();
    await submitLogin({ token: event.target.token.value.trim() });
  }}>
    <h1>Sign in</h1>
    <p>Run <code>jobrunner ui</code> on a machine that has the cluster's token, or enter an access token from
      <code>jobrunner token create</code>.</p>
    ${loginError ? html`<p class="bad" role="alert">${loginError}</p>` : nothing}
    <label>Token <input name="token" type="password" autocomplete="current-password" required></label>
    <button>Sign in</button>
  </form>`;

async function submitLogin(body) {
  try {
    session = { ...session, ...(await login(body)) };
    problem = null;
    await refresh();
  } catch (error) {
    loginError = error.message;
    draw();
  }
}

function onEvent(kind, data) {
  loadHead();
  if (kind === "open" || kind === "lost") {
    const lost = streaming && kind === "lost";
    streaming = kind === "open";
    if (lost || streaming) refresh(); // Events may have been missed.
  } else if (kind === "reset" || (view.events.has(kind) && !(route.job && data.jobs?.every((job) => job.id !== route.job)))) {
    clearTimeout(timer);
    timer = setTimeout(refresh, Math.max(0, nextRefreshAt - Date.now()));
  }
}

async function start() {
  const ticket = location.hash.startsWith("#t=") && location.hash.slice(3);
  if (ticket) {
    history.replaceState(null, "", location.pathname + location.search);
    await login({ ticket }).catch((problem) => { loginError = problem.message; }); // An earlier cookie may still be valid.
  }
  login().then((identity) => { session = { ...session, ...identity }; draw(); }, () => {});
  addEventListener("popstate", open);
  document.addEventListener("click", click);
  document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
  listen({ go, href, read });
  open();
  follow(onEvent);
  setInterval(() => { if (!document.hidden) draw(); }, 1000); // Update elapsed times.
}

// Follow links without a page load. Clicking a row follows its link.
function click(event) {
  if (event.defaultPrevented || event.button || event.metaKey || event.ctrlKey || event.shiftKey) return;
  const row = event.target.closest("a, button, input, summary") ? null : event.target.closest("[data-row]");
  const link = event.target.closest("a[href]") ?? (getSelection().isCollapsed ? row?.querySelector("a[href]") : null);
  if (!link || !link.getAttribute("href").startsWith("?")) {
    if (row && link) link.click();
    return;
  }
  event.preventDefault();
  go(link.getAttribute("href"));
}

start();
