"""Benchmark of no-op map task throughput and per-process CPU time, on a running local cluster with fsync enabled.

    python -m benchmarks.noop [--tasks 10000] [--rounds 3] [--masters 3] [--workers 1] [--slots 2]
                                    [--set section.key=value]... [--profile DIR]

Each task reads one two-byte line and emits nothing, so it writes no file; one reduce task follows. A round is timed
from submission to commit. `us` is user and system time in microseconds per task, which is much less sensitive to
machine load than throughput is. `--profile DIR` profiles each process with py-spy, which must be installed.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from jobrunner import Count, Job
from jobrunner.cluster.directory import Daemon
from jobrunner.support.settings.loader import load_settings
from jobrunner.support.system.portability import descendants
from jobrunner.testing.local import LocalCluster

_TICKS = os.sysconf("SC_CLK_TCK")


def nothing(line: str) -> Iterator[str]:
    yield from ()


job = Job(map=nothing, reduce=Count())


def cpu_s(pids: list[int]) -> float:
    """Return the user and system time of the running processes and their reaped children."""
    total = 0.0
    for pid in pids:
        try:
            words = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except (FileNotFoundError, ProcessLookupError):
            continue
        total += sum(map(int, words[11:15])) / _TICKS
    return total


class LockHarness:
    def __init__(self, cluster: LocalCluster, root: Path) -> None:
        self._cluster = cluster
        self._root = root
        self._jobs = 0

    def run(self, tasks: int) -> tuple[float, int, dict[str, float]]:
        """Run one job. Return its duration, its number of log entries, and the CPU seconds per process role."""
        self._jobs += 1
        source = self._root / f"in-{tasks}"
        if not source.exists():
            source.write_bytes(b"x\n" * tasks)
        entries = self._commit_index()
        before = {name: cpu_s(pids) for name, pids in self.processes().items()}
        began = time.perf_counter()
        self._cluster.client.submit(job, input=[source], output=self._root / f"out-{self._jobs}", reducers=1).wait()
        seconds = time.perf_counter() - began
        after = {name: cpu_s(pids) for name, pids in self.processes().items()}
        used = {name: after[name] - before.get(name, 0.0) for name in after}
        return seconds, self._commit_index() - entries, used

    def _commit_index(self) -> int:
        return max(master.commit_index for master in self._cluster.status().masters)

    def processes(self) -> dict[str, list[int]]:
        """Return the pids by role."""
        leader = self._cluster.leader().id
        kinds: dict[str, list[int]] = {"client": [os.getpid()]}
        for master in self._cluster.masters:
            kinds.setdefault("leader" if master.id == leader else "followers", []).append(master.pid)
        for worker in self._cluster.workers:
            kinds.setdefault("agents", []).append(worker.pid)
            kinds.setdefault("slots and templates", []).extend(descendants(worker.pid))
        return kinds


def record(directory: Path, daemons: list[Daemon], seconds: int) -> list[subprocess.Popen[bytes]]:
    """Start py-spy on each daemon, including the workers' child processes."""
    directory.mkdir(parents=True, exist_ok=True)
    pids = {f"daemon-{one.address.rpartition(':')[2]}-{one.pid}": one.pid for one in daemons}
    for one in daemons:
        pids |= {f"child-{pid}": pid for pid in descendants(one.pid)}
    spy = str(Path(sys.executable).parent / "py-spy")
    return [
        subprocess.Popen(
            [spy, "record", "-r", "500", "-d", str(seconds), "-f", "raw", "-o", str(directory / name), "-p", str(pid)],
            stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )
        for name, pid in pids.items()
    ]  # fmt: skip


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("--tasks", type=int, default=10_000)
    words.add_argument("--rounds", type=int, default=3)
    words.add_argument("--masters", type=int, default=3)
    words.add_argument("--workers", type=int, default=1)
    words.add_argument("--slots", type=int, default=2)
    words.add_argument("--set", action="append", default=[], dest="sets")
    words.add_argument("--profile", type=Path)
    asked = words.parse_args()
    settings = load_settings(sets=["input.split_bytes=2", *asked.sets])
    with tempfile.TemporaryDirectory(prefix="jobrunner-noop-") as name:
        with LocalCluster(asked.masters, asked.workers, asked.slots, settings=settings) as cluster:
            bench = LockHarness(cluster, Path(name))
            bench.run(100)  # Warm up connections and lazy imports.
            spies = record(asked.profile, [*cluster.masters, *cluster.workers], 20) if asked.profile else []
            rates = []
            for number in range(asked.rounds):
                seconds, entries, used = bench.run(asked.tasks)
                rates.append(asked.tasks / seconds)
                each = "  ".join(f"{name} {1e6 * spent / asked.tasks:.0f}" for name, spent in used.items())
                whole = 1e6 * sum(used.values()) / asked.tasks
                print(f"round {number + 1}: {rates[-1]:7.0f} tasks/s   us: {each}  in all {whole:.0f}   "
                      f"{asked.tasks / entries:.0f} tasks an entry", flush=True)  # fmt: skip
            for spy in spies:
                spy.wait()
    print(f"median {statistics.median(rates):.0f} tasks/s of {asked.tasks} tasks, {asked.masters} masters")


if __name__ == "__main__":
    main()
