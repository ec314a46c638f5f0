// One-line descriptions of jobs and attempts. Pure functions.

import { about, bytes, count, duration, many } from "./format.js";

export const LIVE = new Set(["queued", "running", "committing"]);

// An attempt is slow after SLOW_FACTOR times its stage's median, like a straggler. The minimums avoid noise.
const SLOW_FACTOR = 2;
const SLOW_S_MIN = 10;
const UNCOMPARED_S_MIN = 30; // For a stage without a finished task.

// The innermost user frame of a traceback: {file, line, name, code}, or null.
export function origin(traceback) {
  const frames = [...(traceback ?? "").matchAll(/^ *File "(.+)", line (\d+)(?:, in (.+))?\n(?: {4}(.+))?/gm)]
    .map(([, file, line, name, code]) => ({ file, line, name, code: code?.trim() }));
  return frames.findLast(({ file }) => !/site-packages|\/lib\/python3|^<frozen/.test(file)) ?? frames.at(-1) ?? null;
}

export const fileName = (path) => path.replace(/\/+$/, "").split("/").at(-1) || path;

const inFile = ({ offset, row }) => (row ? `row ${row}` : offset < 0 ? "" : `byte ${offset}`);

// "words.py line 7, a.txt byte 4000"
export function place(error) {
  const code = origin(error.traceback);
  const parts = code ? [`${fileName(code.file)} line ${code.line}`] : [];
  if (error.input) parts.push(`${fileName(error.input.url)} ${inFile(error.input)}`.trim());
  return parts.join(", ");
}

export const seconds = (from, to) => (Date.parse(to) - Date.parse(from)) / 1000;

export function progress(job) {
  const sum = (key) => job.stages.reduce((total, stage) => total + stage[key], 0);
  return { done: sum("done"), tasks: sum("tasks"), running: sum("running") };
}

// The phrases below are those of the terminal. A master of an earlier release sends no `progress`.
export function rowsDone({ progress }) {
  if (!progress?.rows_total && !progress?.rows_done) return "";
  const rows = progress.rows_total ? `${count(progress.rows_done)} of ${many(progress.rows_total, "row")}` : many(progress.rows_done, "row");
  return `${rows} done${progress.step ? ` in ${progress.step}` : ""}`;
}

export function timeLeft(job) {
  const { left_s: left = null, left_step: step } = job.progress ?? {};
  if (left === null) return "";
  const scope = rowsDone(job) && step === job.progress.step ? "this step" : step;
  return `${about(left)} left${step ? ` in ${scope}` : ""}`;
}

export const failedRows = ({ progress }) => (progress?.failed_rows ? `${many(progress.failed_rows, "row")} failed` : "");

export const reason = ({ rows, text, is_example: isExample }) => `${many(rows, "row")}${isExample ? ", such as" : ""}: ${text}`;

export const reused = ({ progress }) =>
  (progress?.reused_tasks ? `${count(progress.reused_tasks)} of ${many(progress.reused_of, "task")} reused` : "");

export const cached = ({ progress }) => (progress?.cache_hits || progress?.cache_calls
  ? `${count(progress.cache_hits)} from the cache, ${count(progress.cache_calls)} called` : "");

// A job's wait reason and duration, and what blocks it. "" while it is making progress.
export function waiting(job, now) {
  if (!job.waiting_for || job.stages.some((stage) => job.waiting_for.startsWith(`${stage.name}:`))) return "";
  const since = job.waiting_since ? ` ${duration((now - Date.parse(job.waiting_since)) / 1000)}` : "";
  return `waiting${since} for ${job.waiting_for}${job.waiting_behind ? `: ${job.waiting_behind}` : ""}`;
}

export const excluded = ({ worker, host, path, reason }) =>
  `worker ${worker} on ${host} ${path ? `cannot access ${path}: ${reason}` : reason}`;

export function written(job) {
  const { files = 0, records = 0, bytes: size = 0 } = job.written ?? {};
  return files ? `${many(records, "record")}, ${bytes(size)} in ${many(files, "file")}` : "";
}

// One line for the list of jobs: [text, detail].
export function summary(job, now) {
  if (job.error) return [job.error.message, place(job.error)];
  const saved = [reused(job), cached(job)].filter(Boolean).join("; ");
  if (job.state === "committed") return [[written(job), job.output].filter(Boolean).join(" in "), saved];
  return [waiting(job, now) || rowsDone(job) || job.waiting_for || job.output, saved];
}

export const CAUSES = {
  done: "done", running: "running", exception: "exception", fatal: "fatal error", signal: "killed by a signal",
  exited: "process exited", memory: "out of memory", timeout: "no progress", storage: "storage error",
  input_changed: "input changed", lost_worker: "worker lost", lost_input: "map output lost",
  preempted: "preempted", superseded: "superseded by a faster attempt", operator: "stopped",
  no_access: "no access to a path", outcome_unknown: "outcome unknown",
};

// The ends of an attempt that are not its own failure.
export const LOST_ENDS = new Set(["lost_worker", "lost_input", "no_access", "preempted", "superseded", "operator"]);

export const cause = (state) => CAUSES[state] ?? state;

// Group attempts by outcome: [{message, state, attempts}], most frequent first.
export function byOutcome(attempts) {
  const groups = new Map();
  for (const attempt of attempts) {
    const key = JSON.stringify([attempt.state, attempt.message]);
    if (!groups.has(key)) groups.set(key, { message: attempt.message, state: attempt.state, attempts: [] });
    groups.get(key).attempts.push(attempt);
  }
  return [...groups.values()].sort((a, b) => b.attempts.length - a.attempts.length);
}

export const attemptsOn = (attempts) => {
  const workers = new Set(attempts.map((attempt) => attempt.worker_id ?? attempt.worker));
  return `${many(attempts.length, "attempt")} on ${many(workers.size, "worker")}`;
};

export const task = (attempt) => attempt.split("/").slice(1).join("/");

// The id of an attempt's task, such as "map/3".
export const taskOf = (attempt) => attempt.split("/").slice(-3, -1).join("/");

// The first attempt of each slow task: [{attempt, finding, detail}]. `running` is ordered by start time.
export function slowAttempts(job, running, now) {
  const medians = new Map(job.stages.map((stage) => [stage.name, stage.run_s?.p50]));
  const byTask = new Map();
  for (const view of running) byTask.set(taskOf(view.attempt), [...byTask.get(taskOf(view.attempt)) ?? [], view]);

  return [...byTask].flatMap(([name, [first, speculative]]) => {
    const ran = (now - Date.parse(first.began_at)) / 1000;
    const median = medians.get(name.split("/")[0]);
    const limit = median === undefined ? UNCOMPARED_S_MIN : Math.max(SLOW_S_MIN, SLOW_FACTOR * median);
    if (!speculative && ran < limit) return [];
    const usual = median === undefined ? "no task of its stage has finished" : `the median is under ${duration(median)}`;
    const second = speculative ? ` A speculative attempt runs on worker ${speculative.worker_id}.` : "";
    const finding = median === undefined && !speculative ? `Task ${name} is still running.` : `Task ${name} is slow.`;
    return [{ attempt: first.attempt, finding, detail: `It has run for ${duration(ran)} on worker ${first.worker_id}; ${usual}.${second}` }];
  });
}

// Where a record starts. The offset is negative if the input format does not report offsets.
export const recordPlace = (position) => (inFile(position) ? `${inFile(position)} of ${position.url}` : position.url);
