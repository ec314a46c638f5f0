// The REST client and the event stream.

import { identityAt } from "./proof.js";

let lastEventId = ""; // Lets the master serve a cached response that is at least this recent.

// An API error with a user-facing message. `status` is 0 if there was no response.
export class Problem extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

// A request fails if its response stalls for this long.
const READ_TIMEOUT_MS = 10_000;
const WRITE_TIMEOUT_MS = 30_000; // A write may have to wait for an election.
const STREAM_TIMEOUT_MS = 35_000; // An idle stream has a comment every 15 s.

const PREFIX = new URL(".", document.baseURI).pathname; // A proxy may serve several clusters from one origin.

// The cookie reaches all ports of this host, so it counts only with a secret that stays in this origin's storage.
const SECRET_KEY = `jobrunner-session ${PREFIX}`;
let unstoredSecret = null; // Browsers may block storage.

export function sessionSecret() {
  try { return unstoredSecret ?? localStorage.getItem(SECRET_KEY) ?? ""; } catch { return ""; }
}

function keepSecret(secret) {
  try { localStorage.setItem(SECRET_KEY, secret); } catch { unstoredSecret = secret; }
}

// After a lost connection, another program may have the port. It must get neither the cookie nor the secret.
let lossCount = 0, provenAt = 0; // The server is trusted while these are equal.

export const isTrusted = () => provenAt === lossCount;

async function checkServer() {
  while (!isTrusted()) {
    const losses = lossCount;
    const identity = await identityAt(document.baseURI);
    if (identity === "other") throw new Problem(0, "another program responds at this address; open the web UI again with `jobrunner ui`");
    if (identity === "none") throw notResponding(STOPPED_ADVICE);
    provenAt = Math.max(provenAt, losses);
  }
}

const STOPPED_ADVICE = "if the cluster is stopped, start it with `jobrunner cluster up`";
const notResponding = (advice) => new Problem(0, `the server of this page is not responding; ${advice}`);

// Send a request, and return the response's {headers, blob}. With `onText`, pass the body to it as it arrives instead.
async function request(path, { method = "POST", body, headers, onText, timeoutMs = body ? WRITE_TIMEOUT_MS : READ_TIMEOUT_MS } = {}) {
  await checkServer();
  const controller = new AbortController();
  let timer, response;
  const extendTimeout = () => {
    clearTimeout(timer);
    timer = setTimeout(() => controller.abort(), timeoutMs);
  };
  const [chunks, decoder] = [[], new TextDecoder()];
  try {
    extendTimeout();
    response = await fetch(path, {
      signal: controller.signal,
      ...body && { method, body: JSON.stringify(body) },
      headers: { "jobrunner-session": sessionSecret(), ...lastEventId && { "jobrunner-index": lastEventId },
                 ...body && { "Content-Type": "application/json" }, ...headers },
    });
    const reader = response.body.getReader();
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      extendTimeout();
      if (onText && response.ok) onText(decoder.decode(chunk.value, { stream: true }));
      else chunks.push(chunk.value);
    }
  } catch {
    lossCount += 1;
    throw notResponding(body ? "check whether the action took effect before you repeat it" : STOPPED_ADVICE);
  } finally {
    clearTimeout(timer);
    controller.abort();
  }
  const answer = { headers: response.headers, blob: new Blob(chunks) };
  if (response.ok) return answer;
  const problem = await json(answer).catch(() => ({}));
  throw new Problem(response.status, problem.detail ?? `${response.status} ${response.statusText}`);
}

async function json({ blob }) {
  try {
    return JSON.parse(await blob.text());
  } catch { // Such as the sign-in page of a proxy.
    throw new Problem(502, "the response is not from jobrunner; reload the page");
  }
}

// `path` is relative to /api/v1. URLs are relative, so the UI works under any proxy prefix.
export const get = (path) => request(`api/v1/${path}`).then(json);

export const post = (path, body = {}) => request(`api/v1/${path}`, { body }).then(json);

// Fetch a log from `offset` to its end: {blob, from, origin}. A negative offset counts from the end.
export async function getLog(attempt, stream, offset) {
  const [job, ...rest] = attempt.split("/");
  const { headers, blob } = await request(`api/v1/jobs/${job}/attempts/${rest.join("/")}/log?stream=${stream}&offset=${offset}`);
  const [from, size, origin] = ["offset", "size", "from"].map((name) => headers.get(`jobrunner-log-${name}`));
  const next = Number(from) + blob.size;
  const more = blob.size && next < Number(size) ? [(await getLog(attempt, stream, next)).blob] : [];
  return { blob: new Blob([blob, ...more]), from: Number(from), origin };
}

// Return the current identity: {role, user}.
export const identify = () => request("login").then(json);

// Sign in with a {ticket} or a {token}.
export async function login(proof) {
  keepSecret((await request("login", { body: proof }).then(json)).secret);
}

// Continue the session of another master's page, unless its secret is wrong. A master without a leader cannot tell.
export async function adopt(secret) {
  const identity = await request("login", { headers: { "jobrunner-session": secret } }).then(json).catch(() => ({}));
  if (identity.role !== "none") keepSecret(secret);
}

export async function logout() {
  await request("login", { method: "DELETE", body: {} });
  keepSecret("");
}

// Browsers limit the connections per host, so one tab reads the events and broadcasts them to the others. When it
// closes, another one takes over.

const NAME = `jobrunner-events ${PREFIX}`;
const RECONNECT_MS = 2000;

// Call `listener(kind, data)` for every event. The kinds "open" and "lost" report the state of the stream.
export function follow(listener) {
  const channel = new BroadcastChannel(NAME);
  let state = null; // Set only in the tab that reads the stream.
  const broadcast = (kind, data, id) => {
    if (kind === "open" || kind === "lost") state = kind;
    channel.postMessage([kind, data, id]);
    dispatch(kind, data, id);
  };
  const dispatch = (kind, data, id = "") => {
    lastEventId = id;
    if (kind === "lost") lossCount += 1; // A server that stops in an orderly way ends the stream without an error.
    listener(kind, data);
  };
  channel.onmessage = ({ data: [kind, data, id] }) => {
    if (kind !== "hello") dispatch(kind, data, id);
    else if (state) channel.postMessage([state]);
  };
  channel.postMessage(["hello"]);
  const streamForever = () => stream(broadcast);
  if (navigator.locks) navigator.locks.request(NAME, streamForever);
  else streamForever(); // The Web Locks API requires TLS or localhost.
}

// An EventSource can neither send the session's secret nor time out.
async function stream(broadcast) {
  for (;;) {
    let unparsed = null;
    const onText = (text) => {
      if (unparsed === null) broadcast("open");
      const events = ((unparsed ?? "") + text).split("\n\n");
      unparsed = events.pop();
      for (const event of events) {
        const fields = Object.fromEntries(event.split("\n").map((line) => /^(\w*):? ?(.*)/s.exec(line).slice(1)));
        if (fields.event) broadcast(fields.event, JSON.parse(fields.data), fields.id ?? lastEventId);
      }
    };
    await request("api/v1/events", { onText, headers: { Accept: "text/event-stream" }, timeoutMs: STREAM_TIMEOUT_MS }).catch(() => {});
    broadcast("lost"); // The page then polls, and shows the errors of those requests.
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}

// The cluster's status, with the workers of all pages.
export async function getCluster() {
  const cluster = await get("cluster");
  let { workers, next } = cluster;
  while (next !== null) {
    const page = await get(`cluster?after=${next}`);
    workers = workers.concat(page.workers);
    next = page.next;
  }
  return { ...cluster, workers };
}
