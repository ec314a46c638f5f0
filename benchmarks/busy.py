"""Benchmark of a busy cluster against another source tree: queued jobs, leader failures, and short jobs under load.

    python -m benchmarks.busy queue --base TREE [--jobs 600] [--rounds 3]
    python -m benchmarks.busy pace --base TREE [--tasks 200000] [--rounds 1]
    python -m benchmarks.busy beside --base TREE [--rounds 3]

TREE is a worktree of an earlier version (`git worktree add TREE COMMIT`). Each side runs its own code in separate
processes, with three masters and one worker.

queue: one slot. This version runs all small jobs at once. The earlier version runs as many sequentially, half before
and half after. Prints the seconds, their ratio, and the worker's process and session counts.

pace: two slots. The leader is killed after a third of the tasks, and its successor after two thirds. Prints the time
until the task start rate, over half a second, is within 20% of that of the two seconds before the kill. A killed master
is restarted only after ten seconds, because its two CPU seconds of startup would slow the tasks on a two-core machine.

beside: four slots, filled by a job with 60 tasks of 2 s. Three jobs with one task of 0.1 s are submitted at once.
Prints their latencies, and those on an idle cluster.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from bisect import bisect
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from jobrunner import Count, Job, Sum, param
from jobrunner.support.settings.loader import load_settings
from jobrunner.testing.local import LocalCluster, wait_until

_LINE = 16  # Bytes that each task appends: its start time.
_SAME_PACE = 0.8
_RESTART_S = 10.0
_COMPARISONS, _SIDES = ("queue", "pace", "beside"), ("turns", "at-once", "kills", "short")


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


def tell_start(line: str) -> tuple[()]:
    """Append the current time to a file, in tens of microseconds. Leaves no process state, so slots are reused."""
    file = os.open(param("starts", default=""), os.O_WRONLY | os.O_APPEND)
    os.write(file, b"%.4f\n" % time.time())
    os.close(file)
    return ()


def nap(line: str) -> Iterator[tuple[str, int]]:
    time.sleep(float(param("seconds", default="0")))
    yield line, 1


small = Job(map=words, reduce=Sum())
naps = Job(map=nap, reduce=Sum())
short = Job(map=tell_start, reduce=Count())


# --- one side, in its own process ---


def run_jobs(jobs: int, *, at_once: bool) -> dict[str, float]:
    """Measure the seconds from the first submission until the last job is committed."""
    with tempfile.TemporaryDirectory(prefix="jobrunner-busy-") as name, LocalCluster(3, 1, 1) as cluster:
        root, (worker,) = Path(name), cluster.workers
        (root / "in").write_text("to be or not to be\n" * 20)
        peak, ended = 0, threading.Event()

        def watch() -> None:
            nonlocal peak
            while not ended.wait(0.2):
                peak = max(peak, 1 + len(psutil.Process(worker.pid).children(recursive=True)))

        def submit(number: int) -> Any:
            return cluster.client.submit(small, input=[root / "in"], output=root / f"out-{number}", reducers=1)

        for number in range(-3, 0):
            submit(number).wait()
        watching = threading.Thread(target=watch)
        watching.start()
        began = time.perf_counter()
        if at_once:
            for job in [submit(number) for number in range(jobs)]:
                job.wait()
        else:
            for number in range(jobs):
                submit(number).wait()
        seconds = time.perf_counter() - began
        ended.set()
        watching.join()
        sessions = (cluster.directory / "worker-0" / "worker.log").read_text().count(" session ")
        return {"seconds": seconds, "processes": peak, "sessions": sessions}


def run_beside() -> dict[str, list[float]]:
    """Measure the latency of short jobs on an idle cluster, and then while another job occupies all slots."""
    settings, slots = load_settings(sets=["input.split_bytes=2"]), 4
    with tempfile.TemporaryDirectory(prefix="jobrunner-busy-") as name:
        with LocalCluster(3, 1, slots, settings=settings) as cluster:
            root = Path(name)
            (root / "one").write_bytes(b"x\n")
            (root / "many").write_bytes(b"x\n" * 60)

            def submit(file: str, output: str, seconds: float) -> Any:
                params = {"seconds": str(seconds)}
                return cluster.client.submit(naps, input=[root / file], output=root / output, reducers=1, params=params)

            idle = []
            for number in range(-2, 3):
                began = time.perf_counter()
                submit("one", f"idle{number}", 0.1).wait()
                idle.append(time.perf_counter() - began)
            long = submit("many", "long", 2.0)
            wait_until(lambda: long.status().stages[0].running >= slots, timeout_s=60)
            time.sleep(1.0)  # Halfway through its tasks.
            began, jobs = time.perf_counter(), [submit("one", f"beside{number}", 0.1) for number in range(3)]
            beside: list[float] = []
            waits = [
                threading.Thread(target=lambda job=job: (job.ended(), beside.append(time.perf_counter() - began)))
                for job in jobs
            ]
            for thread in waits:
                thread.start()
            for thread in waits:
                thread.join()
            return {"idle": idle[2:], "beside": beside}


def kill_leaders(tasks: int) -> dict[str, Any]:
    """Measure the seconds until throughput recovers after each of two leader kills."""
    settings = load_settings(sets=["input.split_bytes=2"])
    with tempfile.TemporaryDirectory(prefix="jobrunner-busy-") as name:
        with LocalCluster(3, 1, 2, settings=settings) as cluster:
            root, fired = Path(name), []
            (root / "in").write_bytes(b"x\n" * tasks)
            (root / "starts").touch()
            job = cluster.client.submit(
                short, input=[root / "in"], output=root / "out", reducers=1, params={"starts": str(root / "starts")}
            )
            for third in (1, 2):
                _wait_for_size(root / "starts", third * tasks // 3 * _LINE)
                fired.append(time.time())
                cluster.kill_leader()
                if third == 1:
                    time.sleep(_RESTART_S)
                    cluster.start_missing()
            job.wait(3_600)
            begun_at = sorted(float(line) for line in (root / "starts").read_text().split())
    return {"seconds": [_pause_s(begun_at, at) for at in fired], "tasks_per_s": [_pace(begun_at, at) for at in fired]}


def _wait_for_size(file: Path, size: int) -> None:
    wait_until(lambda: file.stat().st_size >= size, timeout_s=3_600)


def _pace(begun_at: list[float], until: float, seconds: float = 2.0) -> float:
    return (bisect(begun_at, until) - bisect(begun_at, until - seconds)) / seconds


def _pause_s(begun_at: list[float], fired: float) -> float:
    before, at = _pace(begun_at, fired), fired
    while _pace(begun_at, at + 0.5, 0.5) < _SAME_PACE * before and at < begun_at[-1]:
        at += 0.01
    return at - fired


# --- both sides -------------------------------------------------------------------------------------------------------


def side(tree: Path, *words: str) -> dict[str, Any]:
    """Run this script with the code of `tree` and return its parsed output."""
    command = [sys.executable, __file__, *words]
    done = subprocess.run(command, env={**os.environ, "PYTHONPATH": str(tree)}, stdout=subprocess.PIPE, check=True)
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return result


def compare_queue(here: Path, base: Path, jobs: int, rounds: int) -> None:
    ratios = []
    for number in range(rounds):
        first = side(base, "turns", "--jobs", str(jobs // 2))
        ours = side(here, "at-once", "--jobs", str(jobs))
        second = side(base, "turns", "--jobs", str(jobs - jobs // 2))
        theirs_s = first["seconds"] + second["seconds"]
        ratios.append(ours["seconds"] / theirs_s)
        print(
            f"round {number + 1}: one after another, before {theirs_s:.1f} s; "
            f"at once, now {ours['seconds']:.1f} s; ratio {ratios[-1]:.2f}; "
            f"{ours['processes']} processes, {ours['sessions']} session(s)",
            flush=True,
        )
    print(f"median ratio {statistics.median(ratios):.2f} of {jobs} jobs")


def compare_pace(here: Path, base: Path, tasks: int, rounds: int) -> None:
    for number in range(rounds):
        for name, tree in (("before", base), ("now", here)):
            found = side(tree, "kills", "--tasks", str(tasks))
            pauses = ", ".join(f"{seconds:.2f} s" for seconds in found["seconds"])
            paces = ", ".join(f"{pace:.0f}/s" for pace in found["tasks_per_s"])
            print(f"round {number + 1}, {name}: at its former pace ({paces}) again after {pauses}", flush=True)


def compare_beside(here: Path, base: Path, rounds: int) -> None:
    for number in range(rounds):
        for name, tree in (("before", base), ("now", here)):
            found = side(tree, "short")
            beside = ", ".join(f"{seconds:.2f}" for seconds in found["beside"])
            idle = statistics.median(found["idle"])
            print(f"round {number + 1}, {name}: {beside} s beside the long job, {idle:.2f} s idle", flush=True)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("what", choices=[*_COMPARISONS, *_SIDES], help=f"{', '.join(_SIDES)}: one side")
    options.add_argument("--base", type=Path)
    options.add_argument("--jobs", type=int, default=600)
    options.add_argument("--tasks", type=int, default=200_000)
    options.add_argument("--rounds", type=int, default=1)
    asked = options.parse_args()
    here = Path(__file__).resolve().parents[1]
    if asked.what == "kills":
        print(json.dumps(kill_leaders(asked.tasks)))
    elif asked.what == "short":
        print(json.dumps(run_beside()))
    elif asked.what in ("turns", "at-once"):
        print(json.dumps(run_jobs(asked.jobs, at_once=asked.what == "at-once")))
    elif asked.base is None:
        options.error("--base: which tree to compare with")
    elif asked.what == "queue":
        compare_queue(here, asked.base.resolve(), asked.jobs, asked.rounds)
    elif asked.what == "beside":
        compare_beside(here, asked.base.resolve(), asked.rounds)
    else:
        compare_pace(here, asked.base.resolve(), asked.tasks, asked.rounds)


if __name__ == "__main__":
    main()
