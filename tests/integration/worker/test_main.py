"""A worker in its own process: termination, kills, suspension and leftover processes."""

import asyncio
import os
import signal
import socket
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

import jobrunner.worker.process.slot  # noqa: F401 - imported before the fork, so that fork servers start quickly
from jobrunner.cluster.daemons import load_worker_web
from jobrunner.engine.functions.context import param, task
from jobrunner.engine.functions.reducers import Sum
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.protocol.rpc.server import bind
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import MapResult
from jobrunner.worker.daemon.agent import run_worker_process
from jobrunner.worker.process.forkserver import start_fork_server
from tests.support.fakes.scripted_master import FakeJob, FakeMaster, agent_config, alive, until


class Worker:
    """A forked worker process for which the test acts as the master."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.socket: socket.socket = bind("127.0.0.1", 0)
        host, port = self.socket.getsockname()
        fork_server = start_fork_server()
        self.fork_server = fork_server.pid
        self.pid = os.fork()
        if self.pid == 0:
            self.socket.close()
            try:
                os._exit(run_worker_process(agent_config(root, (f"{host}:{port}",)), fork_server, load_worker_web))
            finally:
                os._exit(99)
        fork_server.close()

    def run(self, test: Callable[[FakeMaster], Coroutine[Any, Any, None]]) -> None:
        async def main() -> None:
            master = FakeMaster()
            await master.start(self.socket)
            try:
                await until(lambda: master.beats, "the first heartbeat")
                await test(master)
            finally:
                await master.server.stop()

        try:
            asyncio.run(main())
        finally:
            if alive(self.pid):
                os.kill(self.pid, signal.SIGKILL)
                os.waitpid(self.pid, 0)
            # It detects the agent's exit, and exits after all its descendants.
            os.waitpid(self.fork_server, 0)

    async def end(self) -> int:
        """Wait for the worker to exit and return its status."""
        pid, status = 0, 0

        def ended() -> bool:
            nonlocal pid, status
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            return bool(pid)

        await until(ended, "the worker to exit")
        return os.waitstatus_to_exitcode(status)


@pytest.fixture
def worker(tmp_path: Path) -> Worker:
    return Worker(tmp_path)


def endless(line: str) -> Any:
    """Write the pids of this slot, its fork server and a child, then run forever."""
    import subprocess

    child = subprocess.Popen(["sleep", "600"])
    stray = subprocess.Popen(["sleep", "600"], start_new_session=True)
    Path(param("pids") + ".tmp").write_text(f"{os.getpid()} {os.getppid()} {child.pid} {stray.pid}")
    Path(param("pids") + ".tmp").rename(param("pids"))
    while True:
        task().progress()
        time.sleep(0.01)


async def start_endless(master: FakeMaster, root: Path, *, maps: int = 1) -> list[int]:
    """Start an endless map and return its pids. With more than one map, the job gets a fork server."""
    job = master.add(FakeJob(root, StageFunctions(endless, Sum()), ["a\n"] * maps, params={"pids": str(root / "pids")}))
    master.instruct(job.start(master.token(), TaskKind.MAP))
    await until((root / "pids").exists, "the slot's pids")
    return [int(word) for word in (root / "pids").read_text().split()]


def test_agent_death_kills_all_worker_processes(worker: Worker) -> None:
    """An orphaned slot would keep writing for a worker that is presumed dead."""

    async def test(master: FakeMaster) -> None:
        pids = await start_endless(master, worker.root)
        assert all(alive(pid) for pid in pids)
        os.kill(worker.pid, signal.SIGKILL)
        assert await worker.end() == -signal.SIGKILL
        await until(lambda: not any(alive(pid) for pid in (*pids, worker.fork_server)), "all processes to exit")

    worker.run(test)


@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT])
def test_second_signal_ends_the_drain_and_leaves_no_processes(worker: Worker, second: signal.Signals) -> None:
    """systemd and Kubernetes check the exit status."""

    async def test(master: FakeMaster) -> None:
        pids = await start_endless(master, worker.root)
        os.kill(worker.pid, signal.SIGTERM)
        await until(lambda: master.drain_requests > 1, "the drain")
        assert all(alive(pid) for pid in pids)
        os.kill(worker.pid, second)
        assert await worker.end() == 0
        await until(lambda: master.has_left, "the worker's farewell")
        await until(lambda: not any(alive(pid) for pid in (*pids, worker.fork_server)), "all processes to exit")

    worker.run(test)


def test_idle_worker_stops_without_asking(worker: Worker) -> None:
    async def test(master: FakeMaster) -> None:
        os.kill(worker.pid, signal.SIGTERM)
        assert await worker.end() == 0
        assert master.drain_requests == 0 and master.has_left

    worker.run(test)


def test_worker_without_a_leader_does_not_wait_for_its_grace_period(worker: Worker) -> None:
    async def test(master: FakeMaster) -> None:
        await start_endless(master, worker.root)
        master.mute = True
        os.kill(worker.pid, signal.SIGTERM)
        assert await worker.end() == 0

    worker.run(test)


def terminates_children(line: str) -> Any:
    """Check that a program and forks die of a SIGTERM that they get right after their start."""
    import multiprocessing
    import subprocess
    import time

    program = subprocess.Popen(["sleep", "600"])
    program.terminate()
    assert program.wait() == -signal.SIGTERM
    for _ in range(5):
        fork = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
        fork.start()
        fork.terminate()
        fork.join()
        assert fork.exitcode == -signal.SIGTERM
    yield line, 1


def test_task_can_terminate_its_own_processes(worker: Worker) -> None:
    """A slot survives SIGTERM. If its children did too, leaving a multiprocessing pool would hang."""

    async def test(master: FakeMaster) -> None:
        job = master.add(FakeJob(worker.root, StageFunctions(terminates_children, Sum()), ["a\n"]))
        report = await master.do(job, TaskKind.MAP)
        assert isinstance(report, MapResult), report

    worker.run(test)


def test_worker_exits_when_base_fork_server_dies(worker: Worker) -> None:
    """It can no longer run anything, so its supervisor must restart it."""

    async def test(master: FakeMaster) -> None:
        pids = await start_endless(master, worker.root)
        os.kill(worker.fork_server, signal.SIGKILL)
        assert await worker.end() == 1
        slot, fork_server, child, stray = pids
        await until(lambda: not any(alive(pid) for pid in (slot, fork_server)), "the slots to exit")
        for pid in (child, stray):
            if alive(pid):
                os.kill(pid, signal.SIGKILL)

    worker.run(test)


def test_resumed_worker_learns_that_session_expired(worker: Worker) -> None:
    """A paused worker must not finish attempts that have since been reassigned."""

    async def test(master: FakeMaster) -> None:
        pids = await start_endless(master, worker.root)
        os.kill(worker.pid, signal.SIGSTOP)
        master.session_over = True
        os.kill(worker.pid, signal.SIGCONT)
        await until(lambda: len(master.registered) == 2, "a new registration")
        slot, _, child, stray = pids
        await until(lambda: not any(alive(pid) for pid in (slot, child, stray)), "the attempt's processes to exit")
        job = master.add(FakeJob(worker.root, StageFunctions(lambda line: [(line, 1)], Sum()), ["a\n"]))
        assert isinstance(await master.do(job, TaskKind.MAP), MapResult)

    worker.run(test)


def test_job_fork_server_death_fails_attempts_and_is_recovered(worker: Worker) -> None:
    """The OOM killer may pick any process."""

    async def test(master: FakeMaster) -> None:
        slot, fork_server, child, stray = await start_endless(master, worker.root, maps=2)
        os.kill(fork_server, signal.SIGKILL)
        await until(lambda: master.ended, "the attempt to finish")
        await until(lambda: not any(alive(pid) for pid in (slot, child, stray)), "its children to exit")
        job = master.add(FakeJob(worker.root, StageFunctions(lambda line: [(line, 1)], Sum()), ["a\n"]))
        assert isinstance(await master.do(job, TaskKind.MAP), MapResult)

    worker.run(test)


def children(pid: int) -> list[int]:
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_spare_fork_server_is_kept_for_next_job(worker: Worker) -> None:
    """Jobs should not wait for a fork, and a dead spare must not be assigned a job."""

    async def test(master: FakeMaster) -> None:
        waiting = await until(lambda: children(worker.fork_server), "a fork server before there is a job")
        _, fork_server, *_ = await start_endless(master, worker.root, maps=2)
        assert fork_server == waiting[0]
        waiting = await until(lambda: list(set(children(worker.fork_server)) - {fork_server}), "the next spare")
        for pid in waiting:
            os.kill(pid, signal.SIGKILL)
        await until(lambda: not any(map(alive, waiting)), "the killed processes to exit")
        job = master.add(FakeJob(worker.root, StageFunctions(lambda line: [(line, 1)], Sum()), ["a\n"] * 2))
        # The import may fail if the agent has not noticed yet.
        await master.do(job, TaskKind.MAP)
        assert isinstance(await master.do(job, TaskKind.MAP, 1), MapResult)

    worker.run(test)
