"""Memory limits: attempts are warned, then killed, and the failure names the record or key."""

import asyncio
import mmap
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import jobrunner.worker.process.slot  # noqa: F401 - imported before the fork, so that fork servers start quickly
from jobrunner import param
from jobrunner.engine.functions.reducers import Sum
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import AttemptFailure, MapResult
from jobrunner.support.ids import Token
from jobrunner.support.system.portability.machine_info import machine_bytes
from jobrunner.worker import resources
from jobrunner.worker.process.forkserver import ForkServerHandle
from jobrunner.worker.resources import GRACE_S, MemoryWatch, WatchedAttempt
from tests.support.fakes.scripted_master import Cluster, FakeJob, failed

# Memory shared with the parent (this process) counts too, and hundreds of earlier tests have grown it.
LIMIT = 256 << 20

linux = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def hoards(line: str) -> Any:
    """Allocate until interrupted. The releasable memory is less than one tick's allocation."""
    held = [b"x" * 500_000 for _ in range(40)][::2]
    while line == "bad":
        held.append(b"x" * (1 << 20))
        time.sleep(0.004)
    yield line, 1


def hoards_stubbornly(line: str) -> Any:
    """Allocate without limit, ignoring MemoryError."""
    held: list[bytes] = []
    while line:
        try:
            held.append(b"x" * (1 << 20))
            time.sleep(0.004)
        except MemoryError:
            continue
    yield line, 1


def hoards_in_a_child(line: str) -> Any:
    """Allocate the whole limit in a child process, on top of the slot's own memory."""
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
    """Use at most 160 MiB at a time, while malloc retains another 150 MiB of freed memory."""
    ranges = [b"x" * (1 << 20) for _ in range(150)]
    # The resulting gaps are too small for the next allocations.
    kept = ranges[::20]
    del ranges
    large = [b"x" * (38 << 20) for _ in range(4)]
    time.sleep(0.5)
    yield line, len(kept) + len(large)


async def _end(cluster: Cluster, job: FakeJob, kind: TaskKind = TaskKind.MAP) -> AttemptFailure:
    return failed(await cluster.master.do(job, kind))


@linux
def test_memory_limit_fails_attempt_at_its_record_and_worker_survives(
    tmp_path: Path, fork_server: ForkServerHandle
) -> None:
    """The kernel's OOM killer could pick any process and would give no explanation."""

    limit = LIMIT + resources.private_bytes(fork_server.pid)

    async def main() -> None:
        async with Cluster(tmp_path, fork_server, slots=1) as cluster:
            job = cluster.job(StageFunctions(hoards, Sum()), ["good\nbad\n"], memory_bytes=limit)
            report = await _end(cluster, job)
            assert report.cause is EndCause.MEMORY, report
            assert f"{limit >> 20:,} MiB (attempt.memory_bytes" in report.message
            assert report.position is not None and report.position.offset == 5
            assert "in hoards" in report.traceback
            child = cluster.job(
                StageFunctions(hoards_in_a_child, Sum()), ["line\n"], memory_bytes=limit, params={"limit": str(limit)}
            )
            assert (await _end(cluster, child)).cause is EndCause.MEMORY
            stubborn = cluster.job(StageFunctions(hoards_stubbornly, Sum()), ["line\n"], memory_bytes=limit)
            report = await _end(cluster, stubborn)
            assert report.cause is EndCause.MEMORY and "attempt.memory_bytes" in report.message, report
            good = cluster.job(StageFunctions(many, Sum()), ["fine\n"], memory_bytes=limit)
            assert isinstance(await cluster.master.do(good, TaskKind.MAP), MapResult)

    asyncio.run(main())


@linux
def test_freed_memory_does_not_count_toward_limit(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """Memory that malloc retains for reuse must not fail a map."""
    limit = LIMIT + resources.private_bytes(fork_server.pid)

    async def main() -> None:
        async with Cluster(tmp_path, fork_server, slots=1) as cluster:
            job = cluster.job(StageFunctions(frees, Sum()), ["line\n"], memory_bytes=limit)
            assert isinstance(await cluster.master.do(job, TaskKind.MAP), MapResult)

    asyncio.run(main())


@linux
def test_memory_error_in_reduce_names_key(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """The user needs to identify the hot key."""

    limit = LIMIT + resources.private_bytes(fork_server.pid)

    async def main() -> None:
        async with Cluster(tmp_path, fork_server, slots=1) as cluster:
            job = cluster.job(StageFunctions(many, hoards_values), ["a\n"], memory_bytes=limit)
            await cluster.master.do(job, TaskKind.SETUP)
            assert isinstance(await cluster.master.do(job, TaskKind.MAP), MapResult)
            report = await _end(cluster, job, TaskKind.REDUCE)
            assert report.cause is EndCause.MEMORY and report.message.endswith("; at key 'heavy'"), report

    asyncio.run(main())


def watched(limit: int = 100, token: int = 7) -> WatchedAttempt:
    return WatchedAttempt(1, Token(token), 5, limit)


@pytest.fixture
def size(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Fake the memory size of every process."""
    sizes = [0]
    monkeypatch.setattr(resources, "attempt_bytes", lambda pid, limit: sizes[0])
    return sizes


def test_kill_follows_warning_after_grace_period(size: list[int]) -> None:
    """Code that catches MemoryError must be killed eventually, but other code needs time to report the error."""
    watch = MemoryWatch(1_000)
    size[0] = 100
    assert list(watch.check([watched()], 0.0)) == []
    size[0] = 101
    assert list(watch.check([watched()], 1.0)) == [(watched(), None)]
    assert list(watch.check([watched()], 1.0 + GRACE_S / 2)) == [(watched(), None)]
    assert list(watch.check([watched()], 1.0 + GRACE_S)) == [(watched(), 101)]
    # Each attempt has its own grace period.
    assert list(watch.check([watched(token=8)], 3.0)) == [(watched(token=8), None)]


def test_grace_period_resets_when_usage_drops(size: list[int]) -> None:
    """An attempt that released retained memory must not be killed immediately the next time."""
    watch = MemoryWatch(1_000)
    for now in (0.0, 10.0):
        size[0] = 101
        assert list(watch.check([watched()], now)) == [(watched(), None)]
        size[0] = 99
        assert list(watch.check([watched()], now + 1)) == []


def test_twice_the_limit_is_killed_immediately(size: list[int]) -> None:
    """One second is enough to exhaust a small machine's memory."""
    size[0] = 200
    assert list(MemoryWatch(1_000).check([watched()], 0.0)) == [(watched(), 200)]


def test_attempt_that_endangers_the_machine_is_killed_immediately(
    size: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twice its limit is more than the machine has."""
    monkeypatch.setattr(resources, "machine_bytes", lambda: 1_000)
    watch = MemoryWatch(750)
    for size[0], verdict in [(790, None), (810, 810)]:
        assert watch.check([watched(750)], 0.0) == [(watched(750), verdict)]


def test_attempt_without_limit_or_pid_is_ignored(size: list[int]) -> None:
    """0 means unknown."""
    size[0] = 1 << 40
    assert list(MemoryWatch(1_000).check([watched(limit=0), WatchedAttempt(1, Token(7), 0, 100)], 0.0)) == []


def test_slots_divide_worker_or_machine_memory() -> None:
    """With default settings, a job must not exhaust the machine's memory."""
    assert resources.memory_share(1_000, slots=4) == 250
    assert resources.memory_share(0, slots=1) == machine_bytes() * 3 // 4
    assert resources.memory_share(0, slots=2, workers=3) == machine_bytes() * 3 // 4 // 6


@linux
@pytest.mark.parametrize(("protection", "counted_mib"), [(mmap.PROT_READ | mmap.PROT_WRITE, 64), (mmap.PROT_READ, 0)])
def test_shared_memory_counts_unless_it_is_only_read(protection: int, counted_mib: int) -> None:
    """Map output in a tmpfs is shared memory too."""

    def shared_mib() -> int:
        return (resources.attempt_bytes(child.pid, limit=1) - resources.private_bytes(child.pid)) >> 20

    code = f"import mmap; held = mmap.mmap(-1, 64 << 20, prot={protection}); held[::4096]; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        assert shared_mib() == pytest.approx(counted_mib, abs=1)
        child.kill()


@linux
def test_child_process_memory_is_counted() -> None:
    """User code must not evade the limit by starting a subprocess."""
    code = "held = b'x' * (64 << 20); print('.', flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdin is not None
        child.stdout.readline()
        assert resources.process_tree_bytes(os.getpid()) - resources.private_bytes(os.getpid()) >= 64 << 20
        child.stdin.close()


@linux
def test_pages_that_forks_share_count_once() -> None:
    code = "import os; held = b'x' * (100 << 20); os.fork(); os.fork(); os.write(1, b'.'); os.read(0, 1)"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout.read(4) == b"...."
        assert 100 << 20 < resources.attempt_bytes(child.pid, limit=200 << 20) < 200 << 20
