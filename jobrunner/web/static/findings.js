// Explains why a job is slow. Each rule is a pure function that returns a finding or null. Its argument has:
//
//   job       the REST job view                    tasks   the result of collect() in tasks.js
//   cluster   the REST cluster view, or null       history   the job's events from REST
//
// A finding has `text`, `advice`, optionally a `command` and a `worker` to highlight in charts, and `weight`: the
// estimated share of the job's time that the problem costs, from 0 to 1.

import { bytes, count, duration, many, percent } from "./format.js";
import { DONE, quantile } from "./tasks.js";

const SHOWN_MAX = 3;
const JOB_MS_MIN = 5000; // Shorter jobs get no advice.
const WEIGHT_MIN = 0.05; // Fixing a smaller problem would not be noticeable.
const MIB = 1048576;

export function findings(known) {
  if (known.tasks.ended.every((ended) => ended < JOB_MS_MIN)) return [];
  const found = [skewedPartition, slowWorker, idleSlots, tinyTasks, repeated, nothingRan, slowFetch].map((find) => find(known));
  return found.filter((one) => one?.weight >= WEIGHT_MIN).sort((one, other) => other.weight - one.weight).slice(0, SHOWN_MAX);
}

function indexes(tasks, wanted) {
  const found = [];
  for (let at = 0; at < tasks.count; at += 1) if (wanted(at)) found.push(at);
  return found;
}

const took = (tasks, at) => (tasks.ended[at] - tasks.began[at]) / 1000;
const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

// Only jobs with a combiner or a built-in reducer have this phase.
const combines = (job) => Boolean(job.phases.map?.combine);

export function skewedPartition({ job, tasks }) {
  const largest = job.skew?.partitions[0];
  if (!largest || largest.bytes < 3 * Math.max(1, job.skew.median_bytes)) return null;
  const done = indexes(tasks, (at) => tasks.fate[at] === DONE);
  const all = sum(done.map((at) => took(tasks, at)));
  const reduces = done.filter((at) => job.stages[tasks.stage[at]].kind === "reduce");
  const seconds = sum(reduces.map((at) => took(tasks, at)));
  if (seconds < 0.2 * all) return null;
  const total = Math.max(sum(reduces.map((at) => tasks.read[at])), sum(job.skew.partitions.map((one) => one.bytes)));
  const key = job.skew.keys[0];
  const heavy = key ? ` The key ${key.key} alone has about ${many(key.rows, "row")}.` : "";
  return {
    text: `Partition ${largest.partition} has ${percent(largest.bytes / total)} of the bytes: ${bytes(largest.bytes)}, ` +
          `while the median has ${bytes(job.skew.median_bytes)}.${heavy}`,
    advice: combines(job) ? "Use a finer key." : "Add a combiner, or use a finer key.",
    weight: (seconds / all) * (largest.bytes / total),
  };
}

export function slowWorker({ job, tasks }) {
  let best = null;
  for (const number of job.stages.keys()) {
    const paces = new Map(); // Worker -> seconds per MiB read, for each task.
    for (const at of indexes(tasks, (at) => tasks.fate[at] === DONE && tasks.stage[at] === number)) {
      if (!paces.has(tasks.worker[at])) paces.set(tasks.worker[at], []);
      paces.get(tasks.worker[at]).push(took(tasks, at) / Math.max(tasks.read[at] / MIB, 0.001));
    }
    const known = [...paces].filter(([, pace]) => pace.length >= 5).map(([worker, pace]) => [worker, quantile(pace, 0.5)]);
    for (const [worker, own] of known) {
      const usual = quantile(known.filter(([other]) => other !== worker).map(([, pace]) => pace), 0.5);
      if (usual && own >= 2 * usual && own / usual > (best?.factor ?? 0)) {
        best = { worker, factor: own / usual, part: paces.get(worker).length / sum([...paces.values()].map((pace) => pace.length)) };
      }
    }
  }
  return best && {
    text: `Worker ${best.worker} takes ${best.factor.toFixed(1)} × as long per MB as the others.`,
    advice: "Check its host. To drain it:",
    command: `jobrunner workers drain ${best.worker}`,
    weight: best.part * (1 - 1 / best.factor),
    worker: best.worker,
  };
}

export function idleSlots({ job, cluster, tasks }) {
  const slots = sum((cluster?.workers ?? []).filter((worker) => worker.state === "live").map((worker) => worker.slots));
  const maps = job.stages.find((stage) => stage.kind === "map");
  if (!maps || maps.tasks >= slots) return null;
  const times = indexes(tasks, (at) => tasks.fate[at] === DONE && job.stages[tasks.stage[at]] === maps).map((at) => took(tasks, at));
  if (quantile(times, 0.5) < 5) return null; // Splitting short tasks would only add startup overhead.
  return {
    text: `${slots - maps.tasks} of ${slots} slots were idle: the input yields only ${many(maps.tasks, "map task")}.`,
    advice: "For more tasks, lower the setting input.split_bytes.",
    weight: 0.5 * (1 - maps.tasks / slots),
  };
}

export function tinyTasks({ tasks }) {
  if (tasks.count <= 1000) return null;
  const times = indexes(tasks, (at) => tasks.fate[at] === DONE).map((at) => took(tasks, at));
  const median = quantile(times, 0.5);
  return median >= 0.1 ? null : {
    text: `Half of all tasks take under ${duration(Math.max(median, 0.001))}. Scheduling overhead dominates.`,
    advice: "For fewer and larger tasks, raise the setting input.split_bytes.",
    weight: 0.4,
  };
}

export function repeated({ job, history, attempts = [] }) {
  const ends = (name) => sum(job.stages.map((stage) => stage.attempts[name] ?? 0));
  const again = sum(job.stages.map((stage) => Math.max(0, stage.attempts.started - stage.running - stage.done)))
    - ends("failed") - ends("superseded") - ends("no_access") - attempts.filter((one) => one.state === "preempted").length;
  const part = again / Math.max(1, ends("started"));
  if (again < 1 || part <= 0.05) return null;
  const loss = history.find((event) => event.what === "worker lost");
  const why = loss ? `: ${loss.worker} was lost${loss.cause ? ` (${loss.cause})` : ""}` : "";
  return {
    text: `${count(again)} of ${many(ends("started"), "attempt")} had to be rerun${why}.`,
    advice: "See the event log on the cluster page.",
    weight: part,
  };
}

const GAP_MS = 5000;

export function nothingRan({ tasks, history }) {
  const [began, ended] = [tasks.began, tasks.ended].map((times) => new Float64Array(times).subarray(0, tasks.count).sort());
  let [longest, from] = [0, 0];
  for (let at = 0; at + 1 < tasks.count; at += 1) { // A gap: the next attempt started after all earlier ones ended.
    if (began[at + 1] - ended[at] > longest) [longest, from] = [began[at + 1] - ended[at], ended[at]];
  }
  if (longest <= GAP_MS) return null;
  const cause = history.find((event) => event.since >= from - 1000 && event.since <= from + longest && event.what === "worker lost");
  return {
    text: `Nothing ran for ${duration(longest / 1000)}${cause ? `: ${cause.worker} was lost` : ""}.`,
    advice: "The history below shows what the job waited for.",
    weight: longest / Math.max(1, ended.at(-1)),
    from: from / 1000,
    to: (from + longest) / 1000,
  };
}

export function slowFetch({ job }) {
  const all = sum(Object.values(job.phases).flatMap((phases) => Object.values(phases).map((phase) => phase.seconds)));
  const share = (job.phases.reduce?.fetch?.seconds ?? 0) / (all || 1);
  const slowHost = "Compare the workers on the timeline: one may serve its map output slowly.";
  return share <= 0.15 ? null : {
    text: `Reduce tasks waited for map output during ${percent(share)} of all task time.`,
    advice: combines(job) ? slowHost : `A combiner would make the map output smaller. ${slowHost}`,
    weight: share,
  };
}
