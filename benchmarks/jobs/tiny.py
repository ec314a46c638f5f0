"""Benchmark of a 10 kB word count and of lock writes against earlier trees and other programs.

    python -m benchmarks.tiny warm INPUT --base TREE [--peers PEERS --python PYTHON] [--rounds 5]
    python -m benchmarks.tiny cold INPUT --base TREE [--rounds 15]
    python -m benchmarks.tiny locks --base TREE [--rounds 5]

INPUT is a directory with a text file. TREE is a worktree of an earlier version; there may be several. PEERS is the
directory of the other programs' scripts, and PYTHON an interpreter with Ray and Dask.

warm: 40 consecutive jobs with four parts, on three masters and two slots. Time is the median from submission until
wait() returns. CPU time is the total of all processes, per job.

cold: `jobrunner run`, compared with a process that only imports the libraries that a run needs.

locks: one client that acquires and releases a lock, and then 32 clients with a lock each, on three masters. Time and
CPU time are per 1,000 writes.

Runs are interleaved, and the output of each job is verified. Prints the medians of the rounds, and the median
per-round ratio of this tree to each other side.
"""

import argparse
import asyncio
import contextlib
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

import psutil

from benchmarks.warm import count_again
from jobrunner import AsyncClient
from jobrunner.testing.local import LocalCluster

HERE = Path(__file__).resolve().parents[1]
_JOBS = 40
_LOCK_PAIRS = {1: 400, 32: 60}  # Number of clients -> acquire and release pairs of each.
_LIBRARIES = """
import gc, os
gc.disable()
os.environ["OPENBLAS_NUM_THREADS"] = "1"
import aiohttp.web, cloudpickle, msgspec, numpy, pyarrow.compute, typer, uvloop
os._exit(0)
"""

Figures = dict[str, float]  # In seconds.


def cpu_s(cluster: LocalCluster) -> float:
    """Return the CPU time of this process and the cluster's processes, including those that have exited."""
    seconds = time.process_time()
    for daemon in (psutil.Process(one.pid) for one in (*cluster.masters, *cluster.workers)):
        for process in (daemon, *daemon.children(recursive=True)):  # Earlier trees have no `jobrunner.support.system`.
            with contextlib.suppress(psutil.NoSuchProcess):
                seconds += sum(process.cpu_times()[:4])
    return seconds


def run_warm_jobs(source: Path, output: Path) -> Figures:
    """Measure the version that this process has imported."""
    with LocalCluster(3, 1, 2) as cluster:
        count_again(cluster, source, output.with_name("first"), parts=4, repeat=2)
        before_s = cpu_s(cluster)
        median_s = count_again(cluster, source, output, parts=4, repeat=_JOBS)["warm_job_median_s"]
        return {"time": median_s, "cpu": (cpu_s(cluster) - before_s) / _JOBS}


def run_lock_writes(settings: dict[str, str]) -> Figures:
    """Measure the version that this process has imported. `memory` is the masters' resident size in bytes."""

    async def lock_repeatedly(client: AsyncClient, name: str, pairs: int) -> None:
        lock = client.lock(name, ttl=60)
        for _ in range(pairs):
            async with lock:
                pass

    async def measure(cluster: LocalCluster) -> Figures:
        figures = {}
        async with AsyncClient.of(cluster.client) as client:
            await lock_repeatedly(client, "warm-up", 50)
            for clients, pairs in _LOCK_PAIRS.items():
                before_s, began = cpu_s(cluster), time.perf_counter()
                await asyncio.gather(*(lock_repeatedly(client, f"lock-{n}", pairs) for n in range(clients)))
                thousands = 2 * clients * pairs / 1000
                figures[f"time/{clients}"] = (time.perf_counter() - began) / thousands
                figures[f"CPU/{clients}"] = (cpu_s(cluster) - before_s) / thousands
        return figures | {"memory": sum(psutil.Process(one.pid).memory_info().rss for one in cluster.masters)}

    with LocalCluster(3, 0, settings=settings) as cluster:
        return asyncio.run(measure(cluster))


def run(tree: Path, *command: object) -> str:
    """Run a command with the code in `tree`. Return its last line."""
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}
    done = subprocess.run(list(map(str, command)), cwd=tree, env=environment, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode().strip().rpartition("\n")[2]


def timed(tree: Path, *arguments: object) -> Figures:
    used_s, began = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]), time.perf_counter()
    run(tree, sys.executable, *arguments)
    time_s = time.perf_counter() - began
    return {"time": time_s, "cpu": sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - used_s}


def cold(tree: Path, source: Path, output: Path) -> Figures:
    return timed(tree, "-m", "jobrunner", "run", "examples/wordcount.py", source, "--output", output)


def warm(tree: Path, source: Path, output: Path) -> Figures:
    return json.loads(run(tree, sys.executable, "-P", __file__, "side", source, "--output", output))


def locks(tree: Path) -> Figures:
    figures: Figures = json.loads(run(tree, sys.executable, "-P", __file__, "lock-side"))
    return {what: seconds for what, seconds in figures.items() if what != "memory"}


def peer(command: list[object], source: Path, output: Path) -> Figures:
    line = run(output.parent, *command, "--input", source, "--output", output, "--repeat", _JOBS)
    return {"time": json.loads(line)["warm_job_median_s"]}


def checked(side: Callable[[Path, Path], Figures], source: Path) -> Figures:
    counts = Counter(word for file in source.iterdir() for word in file.read_text().split())
    with tempfile.TemporaryDirectory(prefix="jobrunner-tiny-") as name:
        figures = side(source, Path(name, "out"))
        lines = [line for part in Path(name, "out").glob("[!_.]*") for line in part.read_text().splitlines()]
    assert sorted(lines) == sorted(f"{word}\t{count}" for word, count in counts.items()), side
    return figures


def compare(sides: dict[str, Callable[[], Figures]], rounds: int) -> None:
    """Run and compare all sides. The first round compiles modules and is not counted."""
    _, *results = [{name: side() for name, side in sides.items()} for _ in range(1 + rounds)]
    for name in sides:
        print(f"{name:16}", end="")
        for what in results[0][name]:
            seconds = [one[name][what] for one in results]
            ratio = statistics.median(one["this tree"][what] / one[name][what] for one in results)
            spread = f"[{1000 * min(seconds):.0f}..{1000 * max(seconds):.0f}]"
            print(f"  {what} {1000 * statistics.median(seconds):6.1f} ms {spread:12} ours {ratio:.2f} x", end="")
        print()


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("what", choices=["warm", "cold", "locks", "side", "lock-side"])
    words.add_argument("input", type=Path, nargs="?")
    words.add_argument("--base", type=Path, action="append", default=[])
    words.add_argument("--peers", type=Path)
    words.add_argument("--python", default=sys.executable)
    words.add_argument("--rounds", type=int, default=5)
    words.add_argument("--output", type=Path, help=argparse.SUPPRESS)
    words.add_argument("--set", action="append", default=[], help=argparse.SUPPRESS)
    asked = words.parse_args()
    trees = {"this tree": HERE} | {tree.name: tree.resolve() for tree in asked.base}
    if asked.what == "lock-side":
        print(json.dumps(run_lock_writes(dict(text.split("=") for text in asked.set))))
        return
    if asked.what == "locks":
        compare({name: partial(locks, tree) for name, tree in trees.items()}, asked.rounds)
        return
    if asked.input is None:
        words.error(f"{asked.what} needs INPUT")
    source = asked.input.resolve()
    if asked.what == "side":
        print(json.dumps(run_warm_jobs(source, asked.output)))
        return
    ours = warm if asked.what == "warm" else cold
    sides = {name: partial(checked, partial(ours, tree), source) for name, tree in trees.items()}
    if asked.what == "cold":
        sides["only imports"] = partial(timed, HERE, "-c", _LIBRARIES)
    elif asked.peers:
        for name, script, work in (("Ray tasks", "peer_ray.py", "w5corewarm"), ("Dask bag", "peer_dask.py", "w5warm")):
            command = [asked.python, asked.peers.resolve() / script, work]
            sides[name] = partial(checked, partial(peer, command), source)
    compare(sides, asked.rounds)


if __name__ == "__main__":
    main()
