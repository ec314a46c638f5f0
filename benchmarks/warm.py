"""Workloads on a running cluster, with the same command line as the other frameworks' scripts.

    python -m benchmarks.warm w5warm --input DATA --output OUT [--repeat 20] [--parts 4] [--workers 2]
    python -m benchmarks.warm w6 [--tasks 10000] [--workers 2]

w5warm repeats a word count of a tiny input on one cluster with three masters, and keeps the last output. w6 runs no-op
tasks, with every state change synced by a majority; it takes no --input. The last line of output is JSON with the
cluster's startup time and the job times, each from submission until wait() returns.
"""

import argparse
import json
import shutil
import statistics
import tempfile
import time
from pathlib import Path

from benchmarks.noop import job as noop
from benchmarks.wordcount_python import gen
from jobrunner import Job
from jobrunner.support.settings.loader import load_settings
from jobrunner.testing.local import LocalCluster


def job_seconds(cluster: LocalCluster, job: Job, source: Path, output: Path, reducers: int) -> float:
    began = time.perf_counter()
    cluster.client.submit(job, input=[source], output=output, reducers=reducers).wait()
    return time.perf_counter() - began


def count_again(cluster: LocalCluster, source: Path, output: Path, *, parts: int, repeat: int) -> dict[str, float]:
    """Time repeated jobs, each with its own output. The last is renamed to `output` after the measurement."""
    outputs = [output.with_name(f"{output.name}-{number}") for number in range(repeat)]
    for old in (*outputs, output):
        shutil.rmtree(old, ignore_errors=True)
    first, *warm = [job_seconds(cluster, gen, source, each, parts) for each in outputs]
    outputs.pop().rename(output)
    for done in outputs:
        shutil.rmtree(done)
    return {
        "first_job_s": first,
        "warm_job_median_s": statistics.median(warm),
        "warm_job_min_s": min(warm),
        "warm_job_max_s": max(warm),
    }


def run_noops(cluster: LocalCluster, root: Path, tasks: int) -> dict[str, float]:
    for count in (100, tasks):  # The first job warms up connections and lazy imports.
        (root / "in").write_bytes(b"x\n" * count)
        seconds = job_seconds(cluster, noop, root / "in", root / f"out-{count}", 1)
    return {"tasks": tasks, "tasks_s": seconds, "tasks_per_s": tasks / seconds}


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("workload", choices=["w5warm", "w6"])
    words.add_argument("--input", type=Path)
    words.add_argument("--output", type=Path)
    words.add_argument("--parts", type=int, default=4, help="reducers of w5warm")
    words.add_argument("--workers", type=int, default=2, help="slots")
    words.add_argument("--repeat", type=int, default=20)
    words.add_argument("--tasks", type=int, default=10_000)
    asked = words.parse_args()
    if asked.workload == "w5warm" and (asked.input is None or asked.output is None or asked.repeat < 2):
        words.error("w5warm wants --input and --output, and --repeat of 2 or more")
    began = time.perf_counter()
    settings = load_settings(sets=["input.split_bytes=2"] if asked.workload == "w6" else [])
    with tempfile.TemporaryDirectory(prefix="jobrunner-warm-") as name:
        with LocalCluster(3, 1, asked.workers, settings=settings) as cluster:
            started = time.perf_counter()
            if asked.workload == "w6":
                measured = run_noops(cluster, Path(name), asked.tasks)
            else:
                measured = count_again(cluster, asked.input, asked.output, parts=asked.parts, repeat=asked.repeat)
            ended = time.perf_counter()
    print(json.dumps({"startup_s": started - began, "job_s": ended - started, **measured}))


if __name__ == "__main__":
    main()
