// Renders the view for the current URL and keeps it up to date.
//
//       URL ──► view.load ──► data ──► view.view ──► DOM
//                  ▲ on events, or by polling if there is no event stream

import { html, nothing, render } from "./lit-html/lit-html.js";
import { adopt, follow, get, getCluster, identify, isTrusted, login, logout, Problem, sessionSecret } from "./api.js";
import { go, href, read } from "./address.js";
import { setUtc } from "./format.js";
import { head, outage } from "./head.js";
import { listen } from "./keys.js";
import { identityAt } from "./proof.js";
import * as attempt from "./attempt.js";
import * as cluster from "./cluster.js";
import * as job from "./job.js";
import * as jobs from "./jobs.js";
import * as locks from "./locks.js";

const REFRESH_MS_MIN = 1000; // Minimum interval between refreshes.
const BACKOFF = 10; // The interval as a multiple of the last response time, so that a busy master is polled less.
const POLL_MS = 5000; // Polling interval of the header, and of views without an event stream.
const HEAD_MS = 2000; // Minimum interval between reloads of the header.
const FAILOVER_MS = 60_000; // How long to look for another master. Later on, their ports may belong to other programs.
const SHORT_ID = /^j-\w{1,25}$/i;
const RUN_USER = "run"; // Whoever has signed in with the link of a plain `jobrunner run`.
const RUN_ENDED = "This run has ended, and its temporary cluster with it. Its terminal shows the outcome.";
const CACHED_MAX = 20; // Views cached for the browser's back button.

const cache = new Map(); // URL -> data.
let route, view, data, problem, nextRefreshAt = 0, isLoading = false, refreshAgain = false, timer, streaming = false, loginError = "", frame = null;
let headAt = 0, headTimer = null, isHeadLoading = false, reloadsHead = false, headProblem = null, actionProblem = null;
let heardAt = Date.now(); // When the server last responded.
let failoverDeadline = null, isMoving = false;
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
  [problem, actionProblem, isLoading] = [null, null, false];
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
  let respondedAt = null;
  const put = (change) => {
    heardAt = Date.now();
    respondedAt ??= heardAt;
    updaterOf(target)(change);
  };
  loadHead();
  try {
    await (SHORT_ID.test(route.job) ? completeId(route) : view.load(route, put, target));
    if (target === data) problem = null;
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    if (!error.status) failOver();
    if (target === data) problem = error;
  } finally {
    if (target === data) {
      isLoading = false;
      nextRefreshAt = Date.now() + Math.min(POLL_MS, Math.max(REFRESH_MS_MIN, BACKOFF * ((respondedAt ?? Date.now()) - began)));
      draw();
      const wait = refreshAgain || problem?.status === 0 ? nextRefreshAt - Date.now() : view.every?.(data) ?? (streaming && !problem ? null : POLL_MS);
      if (wait) timer = setTimeout(() => (document.hidden ? null : refresh()), wait);
    }
  }
}

// Go to the only job whose id starts with `short.job`, or else to the list of such jobs.
async function completeId(short) {
  const { jobs } = await get(`jobs?search=${short.job}&limit=2`);
  if (route === short) go(href(jobs.length === 1 ? { ...short, job: jobs[0].id } : { find: short.job }), { replace: true });
}

// Load the header's data, throttled. It is also polled, because a master that hangs does not end the event stream.
function loadHead() {
  reloadsHead = isHeadLoading; // An event that arrives during a request may be newer than the response.
  if (isHeadLoading) return;
  clearTimeout(headTimer);
  headTimer = setTimeout(async () => {
    [isHeadLoading, headAt] = [true, Date.now() + HEAD_MS];
    try {
      const [cluster, identity] = await Promise.all([getCluster(), identify()]);
      [session, headProblem, failoverDeadline] = [{ ...identity, cluster }, null, null];
    } catch (error) {
      headProblem = error;
      if (!error.status) failOver();
    }
    isHeadLoading = false;
    draw();
    if (reloadsHead) loadHead();
    else headTimer = setTimeout(() => (document.hidden ? null : loadHead()), POLL_MS);
  }, Math.max(0, headAt - Date.now()));
}

// Move to another master of this host, for which the cookie is valid too. `jobrunner ui` and proxies do their own failover.
async function failOver() {
  const masters = session.cluster?.masters ?? [];
  if (!masters.some((master) => master.address === location.host) || await identityAt(document.baseURI) === "ours") return;
  failoverDeadline ??= Date.now() + FAILOVER_MS;
  if (Date.now() > failoverDeadline) return;

  const others = masters.filter(({ address }) => address !== location.host && address.startsWith(`${location.hostname}:`));
  const up = others.filter(({ role }) => role !== "down");
  const candidates = up.length ? up : others; // After a stall of this host, the last status may wrongly list all as down.
  const identities = await Promise.all(candidates.map(({ address }) => identityAt(`http://${address}/`)));
  const next = candidates[identities.indexOf("ours")];
  if (!next || isMoving) return;

  isMoving = true; // Otherwise each further try would abort a slow page load, and start it again.
  location.replace(`http://${next.address}/${location.search}#s=${sessionSecret()}`);
}

// Coalesce redraws into one per animation frame.
function draw() {
  frame ??= requestAnimationFrame(() => { frame = null; paint(); });
}

function paint() {
  // Without a server, the page cannot know what has happened since, so its clocks stop.
  const isLost = problem?.status === 0;
  const now = isLost ? heardAt : Date.now();
  const name = view.title(data, route);
  document.title = `${name} · jobrunner`;
  const failed = actionProblem ?? problem ?? headProblem;
  const hasRunEnded = failed?.status === 0 && session.user === RUN_USER;
  const message = hasRunEnded ? RUN_ENDED : failed?.message ?? outage(session.cluster);
  const body = (problem ?? headProblem)?.status === 401 ? signIn() : html`
    ${message ? html`<p class="problem" role="alert">${message}</p>` : nothing}
    ${view.view(data, route, { now, isLost, put: updaterOf(data), reload: refresh, ...session })}`;
  render(html`${head(route, headProblem ? {} : session, signOut)}<main id="main" tabindex="-1">${body}</main>`, document.body);
}

const signIn = () => html`
  <form class="login" @submit=${async (event) => {
    event.preventDefault();
    await signInWith(login({ token: event.target.token.value.trim() }));
  }}>
    <h1>Sign in</h1>
    <p>Run <code>jobrunner ui</code> on a machine that has the cluster's token, or enter an access token from
      <code>jobrunner token create</code>.</p>
    ${loginError ? html`<p class="bad" role="alert">${loginError}</p>` : nothing}
    <label>Token <input name="token" type="password" autocomplete="current-password" required></label>
    <button>Sign in</button>
  </form>`;

async function signInWith(request) {
  try {
    await request;
    [loginError, problem, headProblem, headAt] = ["", null, null, 0];
  } catch (error) {
    loginError = error.message; // An earlier session may still be valid.
  }
  if (route) refresh();
}

async function signOut() {
  await logout();
  location.reload(); // It also drops the cached views, and the event stream.
}

// The URL's fragment may hold a ticket (t), or the secret of a session at another master (s).
async function signInFromLink() {
  const [, kind, value] = /^#([ts])=(.+)/.exec(location.hash) ?? [];
  if (!kind) return;
  if (!isTrusted()) return location.reload(); // The link is for the server that has the address now.
  history.replaceState(null, "", location.pathname + location.search);
  await signInWith(kind === "t" ? login({ ticket: value }) : adopt(value));
}

// Show the error of a button's request, until the next click.
function onUnhandled(event) {
  if (!(event.reason instanceof Problem)) return;
  event.preventDefault();
  actionProblem = event.reason;
  draw();
}

function onEvent(kind, data) {
  if (kind !== "lost") loadHead();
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
  await signInFromLink();
  addEventListener("hashchange", signInFromLink);
  addEventListener("unhandledrejection", onUnhandled);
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
  actionProblem = null;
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
