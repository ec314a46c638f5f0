"""Attempts that take more memory than they may have: warned, then killed, and told where they were."""

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import jobrunner.worker.process.slot  # noqa: F401 - imported before the fork, so that each template starts at once
from jobrunner import param
from jobrunner.functions.reducers import Sum
from jobrunner.ids import Token
from jobrunner.planner.code_bundle import StepCode
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import Failed, MapDone
from jobrunner.system import machine_bytes
from jobrunner.worker import resources
from jobrunner.worker.process.forkserver import ForkServerHandle
from jobrunner.worker.resources import GRACE_S, MemoryWatch, Watched
from tests.support.worker_fakes import Cluster, FakeJob, failed

# What a slot shares with the process that it was forked from, this one, counts too: hundreds of tests have grown it.
LIMIT = 256 << 20

linux = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def hoards(line: str) -> Any:
    """Takes more and more, until it is told. There is a little that can be given back, less than it takes in a tick."""
    held = [b"x" * 500_000 for _ in range(40)][::2]
    while line == "bad":
        held.append(b"x" * (1 << 20))
        time.sleep(0.004)
    yield line, 1


def hoards_stubbornly(line: str) -> Any:
    """The same, and will not hear of it."""
    held: list[bytes] = []
    while line:
        try:
            held.append(b"x" * (1 << 20))
            time.sleep(0.004)
        except MemoryError:
            continue
    yield line, 1


def hoards_in_a_child(line: str) -> Any:
    """The child has the memory: as much as it may, beside what the slot has."""
    code = f"import time; held = b'x' * {int(param('limit')) + (100 << 20)}; time.sleep(60)"
    subprocess.run([sys.executable, "-c", code], check=True)
    yield line, 1


def many(line: str) -> Any:
    for number in range(1_000):
        yield "heavy", number


def hoards_values(key: str, values: Any) -> Any:
    list(hoards("bad"))
    yield key, sum(values)


def frees(line: str) -> Any:
    """Never has more than 160 MiB at once; malloc keeps 150 more of what was freed."""
    pieces = [b"x" * (1 << 20) for _ in range(150)]
    kept = pieces[::20]  # What is between them is too small for what follows.
    del pieces
    large = [b"x" * (38 << 20) for _ in range(4)]
    time.sleep(0.5)
    yield line, len(kept) + len(large)


async def _end(cluster: Cluster, job: FakeJob, kind: TaskKind = TaskKind.MAP) -> Failed:
    return failed(await cluster.master.do(job, kind))


@linux
def test_too_much_memory_ends_the_attempt_at_its_record_and_the_worker_goes_on(
    tmp_path: Path, template: ForkServerHandle
) -> None:
    """The kernel's killer would take any process of the machine, and tell nobody why."""

    limit = LIMIT + resources.private_bytes(template.pid)

    async def main() -> None:
        async with Cluster(tmp_path, template, slots=1) as cluster:
            job = cluster.job(StepCode(hoards, Sum()), ["good\nbad\n"], memory_bytes=limit)
            report = await _end(cluster, job)
            assert report.cause is EndCause.MEMORY, report
            assert f"more than its limit of {limit} bytes (attempt.memory_bytes" in report.message
            assert report.place is not None and report.place.offset == 5
            assert "in hoards" in report.traceback
            child = cluster.job(
                StepCode(hoards_in_a_child, Sum()), ["line\n"], memory_bytes=limit, params={"limit": str(limit)}
            )
            assert (await _end(cluster, child)).cause is EndCause.MEMORY
            stubborn = cluster.job(StepCode(hoards_stubbornly, Sum()), ["line\n"], memory_bytes=limit)
            report = await _end(cluster, stubborn)
            assert report.cause is EndCause.MEMORY and "attempt.memory_bytes" in report.message, report
            good = cluster.job(StepCode(many, Sum()), ["fine\n"], memory_bytes=limit)
            assert isinstance(await cluster.master.do(good, TaskKind.MAP), MapDone)

    asyncio.run(main())


@linux
def test_freed_memory_costs_no_attempt(tmp_path: Path, template: ForkServerHandle) -> None:
    """malloc keeps it for what comes next; a map failed for what it no longer had."""
    limit = LIMIT + resources.private_bytes(template.pid)

    async def main() -> None:
        async with Cluster(tmp_path, template, slots=1) as cluster:
            job = cluster.job(StepCode(frees, Sum()), ["line\n"], memory_bytes=limit)
            assert isinstance(await cluster.master.do(job, TaskKind.MAP), MapDone)

    asyncio.run(main())


@linux
def test_too_much_memory_in_a_reduce_names_the_key(tmp_path: Path, template: ForkServerHandle) -> None:
    """The one key that has all the values is what a user must find."""

    limit = LIMIT + resources.private_bytes(template.pid)

    async def main() -> None:
        async with Cluster(tmp_path, template, slots=1) as cluster:
            job = cluster.job(StepCode(many, hoards_values), ["a\n"], memory_bytes=limit)
            await cluster.master.do(job, TaskKind.SETUP)
            assert isinstance(await cluster.master.do(job, TaskKind.MAP), MapDone)
            report = await _end(cluster, job, TaskKind.REDUCE)
            assert report.cause is EndCause.MEMORY and report.message.endswith("; at key 'heavy'"), report

    asyncio.run(main())


def watched(limit: int = 100, token: int = 7) -> Watched:
    return Watched(1, Token(token), 5, limit)


@pytest.fixture
def size(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """What every process has."""
    sizes = [0]
    monkeypatch.setattr(resources, "tree_bytes", lambda pid: sizes[0])
    return sizes


def test_warnings_come_first_and_a_kill_after_their_grace(size: list[int]) -> None:
    """Code that catches MemoryError would go on for ever; one that ends at once would be killed in its last words."""
    watch = MemoryWatch()
    size[0] = 100
    assert list(watch.check([watched()], 0.0)) == []
    size[0] = 101
    assert list(watch.check([watched()], 1.0)) == [(watched(), None)]
    assert list(watch.check([watched()], 1.0 + GRACE_S / 2)) == [(watched(), None)]
    assert list(watch.check([watched()], 1.0 + GRACE_S)) == [(watched(), 101)]
    assert list(watch.check([watched(token=8)], 3.0)) == [(watched(token=8), None)]  # The next attempt is another.


def test_who_gives_back_what_is_too_much_is_warned_anew(size: list[int]) -> None:
    """One that had kept freed memory, and gave it back, was killed when it next did."""
    watch = MemoryWatch()
    for now in (0.0, 10.0):
        size[0] = 101
        assert list(watch.check([watched()], now)) == [(watched(), None)]
        size[0] = 99
        assert list(watch.check([watched()], now + 1)) == []


def test_twice_the_limit_is_not_waited_for(size: list[int]) -> None:
    """A second is enough to fill a small machine."""
    size[0] = 200
    assert list(MemoryWatch().check([watched()], 0.0)) == [(watched(), 200)]


def test_without_a_limit_or_a_pid_nobody_is_judged(size: list[int]) -> None:
    """0 means: not known."""
    size[0] = 1 << 40
    assert list(MemoryWatch().check([watched(limit=0), Watched(1, Token(7), 0, 100)], 0.0)) == []


def test_slots_share_the_workers_memory_or_the_machines() -> None:
    """Without a word in the settings a job must not take the machine down."""
    assert resources.memory_share(1_000, slots=4) == 250
    assert 0 < resources.memory_share(0, slots=4) * 4 <= machine_bytes() * 3 // 4


@linux
def test_memory_of_children_counts() -> None:
    """User code that starts a process has not made its memory vanish."""
    code = "held = b'x' * (64 << 20); print('.', flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdin is not None
        child.stdout.readline()
        assert resources.tree_bytes(os.getpid()) - resources.private_bytes(os.getpid()) >= 64 << 20
        child.stdin.close()
