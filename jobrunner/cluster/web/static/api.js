// The REST client and the event stream.

let lastEventId = ""; // Lets the master serve a cached response that is at least this recent.

// An API error with a user-facing message. `status` is 0 if there was no response.
export class Problem extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

async function request(method, path, body) {
  const options = { method, headers: { Accept: "application/json", ...lastEventId && { "jobrunner-index": lastEventId } } };
  if (body) {
    options.headers["Content-Type"] = "application/json";
    options.body = JSON.stringify(body);
  }
  let response;
  try {
    response = await fetch(path, options);
  } catch {
    throw new Problem(0, "the master that serves this page is not responding");
  }
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  throw new Problem(response.status, problem.detail ?? `${response.status} ${response.statusText}`);
}

// `path` is relative to /api/v1. URLs are relative, so the UI works under any proxy prefix.
export const get = async (path) => (await request("GET", `api/v1/${path}`)).json();

// Fetch a log starting at `offset`: {text, next, skipped, origin}. A negative offset counts from the end.
export async function getLog(attempt, stream, offset) {
  const [job, ...rest] = attempt.split("/");
  const path = `jobs/${job}/attempts/${rest.join("/")}/log?stream=${stream}`;
  const response = await request("GET", `api/v1/${path}&offset=${offset}`);
  const bytes = await response.arrayBuffer();
  const from = Number(response.headers.get("jobrunner-log-offset") ?? Math.max(0, offset));
  return { text: new TextDecoder().decode(bytes), next: from + bytes.byteLength, skipped: from > 0 && offset < 0,
           origin: response.headers.get("jobrunner-log-from") };
}

export const post = async (path, body = {}) => (await request("POST", `api/v1/${path}`, body)).json();

// Return the current identity: {role, user}. With a ticket or a token, sign in first.
export const login = async (proof) => (await request(proof ? "POST" : "GET", "login", proof)).json();

// Browsers limit the connections per host, so one tab reads the events and broadcasts them to the others. When it
// closes, another one takes over.

const NAME = `jobrunner-events ${new URL(".", document.baseURI).pathname}`;
const KINDS = ["jobs", "job", "history", "cluster", "reset"];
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
    listener(kind, data);
  };
  channel.onmessage = ({ data: [kind, data, id] }) => {
    if (kind !== "hello") dispatch(kind, data, id);
    else if (state) channel.postMessage([state]);
  };
  channel.postMessage(["hello"]);
  const streamForever = () => new Promise(() => stream(broadcast));
  if (navigator.locks) navigator.locks.request(NAME, streamForever);
  else streamForever(); // The Web Locks API requires TLS or localhost.
}

function stream(broadcast) {
  const source = new EventSource("api/v1/events");
  source.onopen = () => broadcast("open");
  source.onerror = () => {
    broadcast("lost");
    if (source.readyState === EventSource.CLOSED) setTimeout(() => stream(broadcast), RECONNECT_MS);
  };
  for (const kind of KINDS) source.addEventListener(kind, (event) => broadcast(kind, JSON.parse(event.data), event.lastEventId));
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
