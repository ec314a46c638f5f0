"""An agent with real fork servers and slots, driven by a scripted master from job setup to output."""

import asyncio
import os
import pkgutil
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import jobrunner.worker.process.slot  # noqa: F401 - imported before the fork, so that fork servers start quickly
from jobrunner.commit.directory.paths import staging_paths
from jobrunner.engine.functions.context import counter, param, task
from jobrunner.engine.functions.reducers import Count, Sum
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    BlockOwner,
    CommitTaskResult,
    Ended,
    Forget,
    LossKind,
    MapResult,
    OutputResult,
    Stop,
    Verdict,
)
from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.ids import SessionId
from jobrunner.worker.daemon import agent
from jobrunner.worker.logs.capture import TAIL_BYTES
from jobrunner.worker.process import pool
from jobrunner.worker.process.forkserver import ForkServerHandle
from tests.support.fakes.scripted_master import Cluster, FakeJob, alive, failed, sealed_text, until


def words(line: str) -> Any:
    for word in line.split():
        yield word, 1


def test_word_count_from_setup_to_output(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """Covers registration, code loading, maps, shuffle, reduces and commit."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            job = cluster.job(StageFunctions(words, Sum()), ["b a\na\n", "c a b\n"], reducers=2)
            set_up = await master.do(job, TaskKind.SETUP)
            assert isinstance(set_up, CommitTaskResult) and set_up.outcome == "done"

            maps = await asyncio.gather(master.do(job, TaskKind.MAP, 0), master.do(job, TaskKind.MAP, 1))
            assert all(isinstance(done, MapResult) for done in maps)
            counted = maps[0].counters if isinstance(maps[0], MapResult) else {}
            assert counted == {"input.records": 2, "input.bytes": 6, "map.output_records": 3}

            reduces = [await master.do(job, TaskKind.REDUCE, number, version=1) for number in (0, 1)]
            text = "".join(sealed_text(job, done) for done in reduces)
            assert sorted(text.splitlines()) == ["a\t3", "b\t2", "c\t1"]
            digests = sum(done.digest for done in maps if isinstance(done, MapResult)) % (1 << 64)
            assert {done.input_digest for done in reduces if isinstance(done, OutputResult)} == {digests}

            assert isinstance(await master.do(job, TaskKind.PUBLISH), CommitTaskResult)
            assert sorted(path.name for path in job.output.iterdir()) == [
                "_SUCCESS",
                "part-00000.txt",
                "part-00001.txt",
            ]
            assert isinstance(await master.do(job, TaskKind.CLEANUP), CommitTaskResult)
            assert [path for path in tmp_path.iterdir() if path.name.startswith(".")] == []
        assert cluster.status == 0

    asyncio.run(main())


def exits(line: str) -> Any:
    import os

    os._exit(7)


def exits_well(line: str) -> Any:
    import os

    os._exit(0)


def raises(line: str) -> Any:
    if line == "bad":
        raise ValueError("this line is bad")
    yield line, 1


def quits(line: str) -> Any:
    raise SystemExit(0)


def gives_up(line: str) -> Any:
    from jobrunner.support.errors import NonRetryableError

    raise NonRetryableError("no use")


def segfaults(line: str) -> Any:
    import ctypes

    ctypes.string_at(0)


def hangs(line: str) -> Any:
    while True:
        pass


def no_memory(line: str) -> Any:
    raise MemoryError


def bad_key(line: str) -> Any:
    yield {"a": 1}.keys(), 1


def opens_nothing(line: str) -> Any:
    with open("/nowhere/at/all") as file:
        yield file.read(), 1


@pytest.mark.parametrize(
    ("function", "cause", "words"),
    [
        (exits, EndCause.EXITED, "status 7"),
        (exits_well, EndCause.EXITED, "status 0"),
        (raises, EndCause.EXCEPTION, "ValueError: this line is bad"),
        (quits, EndCause.EXCEPTION, "SystemExit: 0"),
        (gives_up, EndCause.FATAL, "no use"),
        (segfaults, EndCause.SIGNAL, "SIGSEGV"),
        (hangs, EndCause.TIMEOUT, "no progress"),
        (no_memory, EndCause.MEMORY, "MemoryError"),
        (bad_key, EndCause.EXCEPTION, "map function bad_key"),
        (opens_nothing, EndCause.EXCEPTION, "FileNotFoundError"),
    ],
)
@pytest.mark.ci_cases("raises-*", "quits-*", "exits_well-*", "segfaults-*", "no_memory-*")
def test_user_code_failure_is_reported_with_its_cause(
    tmp_path: Path, fork_server: ForkServerHandle, function: Any, cause: EndCause, words: str
) -> None:
    """Retry budgets are per cause, users must see what happened, and the worker must survive."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server, slots=1) as cluster:
            options = {"timeout_ms": 300} if function is hangs else {}
            job = cluster.job(StageFunctions(function, Sum()), ["good\nbad\n"], **options)
            report = failed(await cluster.master.do(job, TaskKind.MAP))
            assert report.cause is cause, report
            assert words in report.message
            if function is raises:
                assert report.position is not None and report.position.offset == 5
                assert "raise ValueError" in report.traceback and "map_task.py" not in report.traceback
                assert cluster.log(report, "traceback").decode() == report.traceback
            if function is segfaults:
                assert "Segmentation fault" in report.tail
            good = cluster.job(StageFunctions(raises, Sum()), ["fine\n"])
            assert isinstance(await cluster.master.do(good, TaskKind.MAP), MapResult)

    asyncio.run(main())


def shouts(line: str) -> Any:
    print("x" * 10_000_000)
    print("the end")
    raise ValueError("after much ado")


def test_large_output_is_truncated_and_tail_is_reported(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """An unbounded log would fill the worker's disk, and the last lines matter most."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(shouts, Sum()), ["a\n"], log_bytes_max=5_000)
            report = failed(await cluster.master.do(job, TaskKind.MAP))
            assert report.tail.endswith("xxx\nthe end\n") and len(report.tail) == TAIL_BYTES
            await until(lambda: b"more bytes dropped" in cluster.log(report), "the last line of the log")
            log = cluster.log(report)
            assert log.startswith(b"x" * 5_000) and b"[9995009 more bytes dropped" in log and len(log) < 5_100

    asyncio.run(main())


def test_logs_are_served(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """`jobrunner logs` queries the worker that ran the attempt."""

    def prints(line: str) -> Any:
        print("hello", line)
        return [(line, 1)]

    async def main() -> None:
        from jobrunner.protocol.rpc.dialer import ClusterSession

        async with Cluster(tmp_path, fork_server) as cluster:
            done = await cluster.master.do(cluster.job(StageFunctions(prints, Sum()), ["a\nb\n"]), TaskKind.MAP)
            session, stranger = ClusterSession("secret"), ClusterSession("wrong")
            try:
                address = cluster.agent.address
                url = session.url(address, f"/logs/{done.attempt}")
                async with session.client.get(f"{url}?stream=stdout&offset=6") as response:
                    assert await response.read() == b"a\nhello b\n"
                async with session.client.get(f"{url}?stream=passwd") as response:
                    assert response.status == 400
                async with stranger.client.get(f"{url}?stream=stdout") as response:
                    assert response.status == 401
            finally:
                await session.close()
                await stranger.close()

    asyncio.run(main())


def test_job_with_state_params_and_counters(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """Covers the whole user API: a class with setup and close, task(), param(), counter() and scratch files."""

    class Longest:
        def setup(self) -> None:
            self.longest = ""
            self.least = param("least", default=0)

        def __call__(self, line: str) -> Any:
            counter("lines").add()
            if len(line) > max(len(self.longest), self.least):
                self.longest = line

        def close(self) -> Any:
            current = task()
            Path(current.scratch_directory, "note").write_text("x")
            assert current.split is not None and current.split.path.endswith(".txt")
            yield self.longest, current.partition

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(Longest), ["aa\nb\ncccc\n", "d\n"], reducers=0, params={"least": "1"})
            await cluster.master.do(job, TaskKind.SETUP)
            ends = [await cluster.master.do(job, TaskKind.MAP, number) for number in (0, 1)]
            assert [sealed_text(job, end) for end in ends] == ["cccc\t0\n", "\t1\n"]
            assert isinstance(ends[0], OutputResult) and ends[0].counters["lines"] == 3
            assert not any((tmp_path / "worker-1" / "scratch" / job.id).glob("*/*"))

    asyncio.run(main())


def test_count_accepts_bare_keys_and_pairs(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """Covers a bare word, a pair, and a 3-tuple, which can only be a key."""

    def keys(line: str) -> Any:
        return [line, (line, 1), (1, 2, 3)]

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(keys, Count()), ["a\na\n"])
            await cluster.master.do(job, TaskKind.SETUP)
            await cluster.master.do(job, TaskKind.MAP)
            done = await cluster.master.do(job, TaskKind.REDUCE, version=1)
            assert sorted(sealed_text(job, done).splitlines()) == ["[1, 2, 3]\t2", "a\t4"]

    asyncio.run(main())


def test_import_error_fails_attempt(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """The report includes the user's traceback."""
    (tmp_path / "broken_jobs.py").write_text("import no_such_module_anywhere\n")

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(_step_of("broken_jobs"), ["a\n"], sys_path=[str(tmp_path)])
            report = failed(await cluster.master.do(job, TaskKind.MAP))
            assert report.cause is EndCause.EXCEPTION and "no_such_module_anywhere" in report.message
            assert "broken_jobs.py" in report.traceback

    asyncio.run(main())


def test_hanging_import_times_out(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """A module that waits for a server at import must not block its job forever."""
    (tmp_path / "slow_jobs.py").write_text("while True:\n    pass\n")

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(_step_of("slow_jobs"), ["a\n"], sys_path=[str(tmp_path)], import_timeout_ms=1_000)
            report = failed(await cluster.master.do(job, TaskKind.MAP))
            assert report.cause is EndCause.TIMEOUT and "import_timeout_ms" in report.message
            assert "slow_jobs.py" in report.traceback

    asyncio.run(main())


def test_modules_that_start_threads_are_imported_by_each_slot(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """A fork copies only one thread, so locks held by the others are never released in the child."""
    text = "import threading, time\nthreading.Thread(target=lambda: time.sleep(60), daemon=True).start()\n"
    text += "def words(line):\n    return [(threading.active_count(), 1)]\n"
    (tmp_path / "threaded_jobs.py").write_text(text)

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(_step_of("threaded_jobs"), ["a\n"], reducers=0, sys_path=[str(tmp_path)])
            await cluster.master.do(job, TaskKind.SETUP)
            assert sealed_text(job, await cluster.master.do(job, TaskKind.MAP)) == "2\t1\n"

    asyncio.run(main())


def children(pid: int) -> list[int]:
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_job_gets_more_slots_on_demand(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """The modules are imported once, with their output in the import log."""
    (tmp_path / "loud_jobs.py").write_text("print('loaded')\ndef words(line):\n    return [(line, 1)]\n")

    def meet(key: str, values: Any) -> Any:
        (tmp_path / f"met-{key}").touch()
        while len(list(tmp_path.glob("met-*"))) < 2:
            task().progress()
        yield key, os.getpid()

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            step = StageFunctions(ByName("loud_jobs"), meet)
            job = cluster.job(step, ["a\nb\n"], reducers=2, sys_path=[str(tmp_path)])
            await cluster.master.do(job, TaskKind.SETUP)
            await cluster.master.do(job, TaskKind.MAP)
            both = [cluster.master.do(job, TaskKind.REDUCE, number, version=1) for number in range(2)]
            lines = "".join(sealed_text(job, done) for done in await asyncio.gather(*both)).splitlines()
            pids = {int(line.partition("\t")[2]) for line in lines}
            assert len(pids) == 2
            log = tmp_path / "jobs" / job.id / "logs" / "import" / "worker-1" / "stdout"
            assert log.read_text() == "loaded\n"

    asyncio.run(main())


def test_setup_of_many_jobs_starts_few_processes(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """A leader may assign the setup tasks of a whole queue. Not every job may hold processes and pipes."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            jobs = [cluster.job(StageFunctions(words, Sum()), ["a\n"]) for _ in range(12)]
            await asyncio.gather(*(cluster.master.do(job, TaskKind.SETUP) for job in jobs))
            assert isinstance(await cluster.master.do(jobs[-1], TaskKind.MAP), MapResult)
            steps, waiting = 2, 1
            assert len(children(fork_server.pid)) <= steps + waiting + agent._IDLE_JOBS_MAX + 1

    asyncio.run(main())


def test_import_runs_once_for_all_slots(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """Later slots of a job with a large library must not each pay for its import."""
    text = "import os\nopen(f'{os.path.dirname(__file__)}/by-{os.getpid()}', 'w').close()\n"
    (tmp_path / "large_jobs.py").write_text(text + "def words(line):\n    raise ValueError(line)\n")

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(_step_of("large_jobs"), ["a\n"], sys_path=[str(tmp_path)])
            # Each needs a fresh slot.
            for attempt in range(3):
                assert failed(await cluster.master.do(job, TaskKind.MAP, attempt=attempt)).cause is EndCause.EXCEPTION
            assert len(list(tmp_path.glob("by-*"))) == 1

    asyncio.run(main())


def _step_of(module: str) -> StageFunctions:
    """Return a step whose map refers to a module's `words` by name, without importing the module."""
    return StageFunctions(ByName(module), Sum())


class ByName:
    """A map that pickles as `module.words`."""

    def __init__(self, module: str) -> None:
        self._module = module

    def __call__(self, line: str) -> Any:
        raise AssertionError("must not be called")

    def __reduce__(self) -> Any:
        return pkgutil.resolve_name, (f"{self._module}:words",)


def leaves_a_child(line: str) -> Any:
    """Write the pids of this process and a grandchild, then run forever."""
    import os

    child = subprocess.Popen(["sleep", "600"])
    Path(param("pids") + ".tmp").write_text(f"{os.getpid()} {child.pid}")
    Path(param("pids") + ".tmp").rename(param("pids"))
    while True:
        task().progress()


async def _pids(path: Path) -> list[int]:
    await until(path.exists, "the child's pids")
    return [int(word) for word in path.read_text().split()]


def test_stopped_attempt_is_killed_with_its_children(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """Processes started by user code would otherwise keep consuming resources and writing files."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            params = {"pids": str(tmp_path / "pids")}
            job = cluster.job(StageFunctions(leaves_a_child, Sum()), ["a\n"], params=params)
            start = job.start(cluster.master.token(), TaskKind.MAP)
            cluster.master.instruct(start)
            pids = await _pids(tmp_path / "pids")
            assert all(alive(pid) for pid in pids)
            cluster.master.instruct(Stop(start.token, EndCause.SUPERSEDED))
            await until(lambda: not any(alive(pid) for pid in pids), "the slot and its child to exit")
            await until(lambda: cluster.master.beats[-1].held == [], "a heartbeat without the attempt")
            assert cluster.master.ended == []

    asyncio.run(main())


def hangs_in_reduce(key: Any, values: Any) -> Any:
    yield key, sum(values)
    Path(param("reading")).touch()
    while True:
        task().progress()


def test_requested_heartbeat_is_sent_immediately(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """The leader needs it to learn whether a reclaimed attempt has started."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            reading = tmp_path / "reading"
            job = cluster.job(StageFunctions(words, hangs_in_reduce), ["a\n"], params={"reading": str(reading)})
            await master.do(job, TaskKind.SETUP)
            await master.do(job, TaskKind.MAP)
            master.heartbeat_ms = 60_000
            beats = len(master.beats)
            await until(lambda: len(master.beats) > beats, "the last regular heartbeat")
            start = job.start(master.token(), TaskKind.REDUCE, 0, version=1)
            master.instruct(start)
            await until(reading.exists, "a reduce that has all its input")
            master.instruct(wants_heartbeat=True)

            def running() -> list[int]:
                return [held.token for held in master.beats[-1].held if held.running]

            # The last regular heartbeat may have left before the map's report, and then lists the map as running.
            await until(lambda: start.token in running(), "a heartbeat with the reduce")
            assert running() == [start.token]

    asyncio.run(main())


def test_paginated_responses_are_joined(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """The response for 30,000 maps exceeds a frame, so such a job could neither reduce nor publish without paging."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            master.page_rows = 1
            job = cluster.job(StageFunctions(words, Sum()), ["a\n", "b\n", "a c\n"], reducers=2)
            await master.do(job, TaskKind.SETUP)
            for number in range(3):
                await master.do(job, TaskKind.MAP, number)
            reduces = [await master.do(job, TaskKind.REDUCE, number, version=1) for number in (0, 1)]
            assert sorted("".join(sealed_text(job, done) for done in reduces).split()) == ["1", "1", "2", "a", "b", "c"]
            await master.do(job, TaskKind.PUBLISH)
            assert len(list(job.output.glob("part-*"))) == 2

    asyncio.run(main())


def test_each_artifact_is_fetched_once(tmp_path: Path, fork_server: ForkServerHandle) -> None:

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            job = cluster.job(StageFunctions(words, Sum()), ["b a\na\n"])
            await master.do(job, TaskKind.SETUP)
            await master.do(job, TaskKind.MAP)
            assert sealed_text(job, await master.do(job, TaskKind.REDUCE, version=1)) == "a\t2\nb\t1\n"
            assert isinstance(await master.do(job, TaskKind.PUBLISH), CommitTaskResult)
            assert (job.output / "part-00000.txt").read_text() == "a\t2\nb\t1\n"
            assert master.asked == ["blob", "blob", "GetMapOutputs", "GetWinners"]

    asyncio.run(main())


def test_preparation_error_fails_attempt(
    tmp_path: Path, fork_server: ForkServerHandle, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unexpected error must not leave the attempt and its job waiting forever."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master

            def refuses(asked: object) -> Any:
                raise SpecError("does not fit a frame")

            monkeypatch.setattr(master, "_map_outputs", refuses)
            job = cluster.job(StageFunctions(words, Sum()), ["a\n"])
            ended = await master.do(job, TaskKind.REDUCE, version=1)
            assert isinstance(ended, AttemptFailure)
            assert (ended.cause, ended.message) == (EndCause.STORAGE, "does not fit a frame")

    asyncio.run(main())


def test_blocks_are_offered_before_first_heartbeat(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """A heartbeat advertises capacity, so maps that have not been offered yet would be rerun."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            await master.do(cluster.job(StageFunctions(words, Sum()), ["a\n"]), TaskKind.MAP)
            master.session_over = True
            await until(lambda: master.offered, "an offer")
            assert not [beat for beat in master.beats_at_offer if beat.session == master.session]

    asyncio.run(main())


@pytest.mark.parametrize("keep", [True, False])
def test_job_that_finished_while_worker_was_lost_is_forgotten(
    tmp_path: Path, fork_server: ForkServerHandle, keep: bool
) -> None:
    """No master remembers that this worker had the job, so its fork server and files would leak."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            job = cluster.job(StageFunctions(words, Sum()), ["a\n"])
            await master.do(job, TaskKind.MAP)
            master.keep, master.session_over = keep, True
            beats = len(master.beats)
            await until(lambda: master.offered and len(master.beats) > beats, "a heartbeat of the new session")
            assert (tmp_path / "worker-1" / "blocks" / job.id).exists() is keep
            assert (job.id in cluster.agent._pool.jobs()) is keep

    asyncio.run(main())


def test_blobs_of_setup_only_job_are_deleted_after_session_expiry(
    tmp_path: Path, fork_server: ForkServerHandle
) -> None:
    """The job has no other files here, and no master remembers that this worker had its plan and code."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master, blobs = cluster.master, tmp_path / "worker-1" / "blobs"
            await master.do(cluster.job(StageFunctions(words, Sum()), ["a\n"]), TaskKind.SETUP)
            await until(lambda: len(list(blobs.iterdir())) == 2, "its plan and code")
            master.session_over = True
            await until(lambda: not list(blobs.iterdir()), "its blobs to be deleted")

    asyncio.run(main())


def test_results_are_kept_while_there_is_no_leader(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """An election must not discard finished work."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(words, Sum()), ["a b\n"])
            start = job.start(cluster.master.token(), TaskKind.MAP)
            cluster.master.instruct(start)
            cluster.master.mute = True
            await until(lambda: cluster.agent._core.reports(1), "the attempt to finish")
            assert cluster.master.ended == []
            cluster.master.mute = False
            assert isinstance(await cluster.master.end_of(start), MapResult)

    asyncio.run(main())


def test_session_expiry_kills_attempts_reregisters_and_offers_blocks(
    tmp_path: Path, fork_server: ForkServerHandle
) -> None:
    """The running attempts have been reassigned, but existing blocks may still be useful."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master, params = cluster.master, {"pids": str(tmp_path / "pids")}
            done = await master.do(cluster.job(StageFunctions(words, Sum()), ["a b\n"]), TaskKind.MAP)
            endless = cluster.job(StageFunctions(leaves_a_child, Sum()), ["a\n"], params=params)
            master.instruct(endless.start(master.token(), TaskKind.MAP))
            pids = await _pids(tmp_path / "pids")
            master.session_over = True
            await until(lambda: len(master.registered) == 2, "a second registration")
            assert not any(alive(pid) for pid in pids)
            assert master.registered[0].process == master.registered[1].process
            await until(lambda: master.offered, "an offer")
            assert isinstance(done, MapResult) and done.counters["input.records"] == 1
            found = [(block.token, block.counters) for block in master.offered[0].blocks]
            assert found == [(done.token, done.counters)]
            again = cluster.job(StageFunctions(words, Sum()), ["c\n"])
            assert isinstance(await master.do(again, TaskKind.MAP), MapResult)

    asyncio.run(main())


def test_loser_files_are_deleted_and_winner_files_kept(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """The loser's files waste space, while the winner's are the output."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            job = cluster.job(StageFunctions(words), ["a b\n"], reducers=0)
            await master.do(job, TaskKind.SETUP)
            master.verdict = lambda _: Verdict.WON
            winner = await master.do(job, TaskKind.MAP)
            master.verdict = lambda _: Verdict.LOST
            loser = await master.do(job, TaskKind.MAP, attempt=1)
            folder = job.output.parent / f".{job.output.name}.jr-{job.id}" / "attempts"
            await until(lambda: not (folder / f"0-1-{loser.token}").exists(), "the loser's files to be deleted")
            assert sealed_text(job, winner) == "a\t1\nb\t1\n"

    asyncio.run(main())


def test_forgotten_job_leaves_nothing_on_worker(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """Blocks and blobs of past jobs would fill the disk."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(words, Sum()), ["a b\n"])
            await cluster.master.do(job, TaskKind.MAP)
            root = tmp_path / "worker-1"
            assert any((root / "blocks" / job.id).rglob("*.jrb")) and any((root / "blobs").iterdir())
            cluster.master.instruct(Forget(job.id))
            left = ("blocks", "blobs", "scratch", "responses", "trash")
            await until(lambda: not any(any((root / name).iterdir()) for name in left), "an empty directory")
            assert isinstance(await cluster.master.do(job, TaskKind.MAP), MapResult)

    asyncio.run(main())


def test_reducer_reports_unreachable_output_and_waits_for_it(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """It asks for the locations again, and finishes in the same attempt."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            job = cluster.job(StageFunctions(words, Sum()), ["a\n"])
            await master.do(job, TaskKind.SETUP)
            done = await master.do(job, TaskKind.MAP)
            master.lost_owner = BlockOwner(SessionId(1), "f" * 32, "127.0.0.1:1")
            reducing = asyncio.create_task(master.do(job, TaskKind.REDUCE, version=1))
            await until(lambda: master.lost, "a report of lost output")
            master.lost_owner = None
            report = await reducing
            assert isinstance(report, OutputResult)
            lost = master.lost[0]
            assert (lost.reader, lost.lost, lost.kind) == (report.attempt, [done.attempt], LossKind.UNREACHABLE)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("method", "error"),
    [
        ("keep_latest", OSError(28, "no space")),
        ("map_outputs", ClusterUnavailable("bug")),
        ("load_outputs", ClusterUnavailable("bug")),
    ],
)
def test_reducer_fails_if_it_cannot_get_locations(
    tmp_path: Path, fork_server: ForkServerHandle, monkeypatch: pytest.MonkeyPatch, method: str, error: Exception
) -> None:
    """An attempt has no timeout while it is prepared or waits."""

    def fail(*arguments: object) -> None:
        raise error

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(words, Sum()), ["a\n"])
            await cluster.master.do(job, TaskKind.SETUP)
            await cluster.master.do(job, TaskKind.MAP)
            cluster.master.lost_owner = BlockOwner(SessionId(1), "f" * 32, "127.0.0.1:1")
            monkeypatch.setattr(f"jobrunner.worker.daemon.artifact_cache.ArtifactCache.{method}", fail)
            monkeypatch.setattr("jobrunner.worker.daemon.master_session._UNAVAILABLE_S_MAX", 0)
            report = await cluster.master.do(job, TaskKind.REDUCE, version=1)
            assert (
                isinstance(report, AttemptFailure) and report.cause is EndCause.STORAGE and str(error) in report.message
            )

    asyncio.run(main())


def test_refused_commit_task_is_reported_as_refused(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    """A foreign output is a permanent refusal, not a retryable failure."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(words), ["a\n"], reducers=0)
            await cluster.master.do(job, TaskKind.SETUP)
            job.output.write_text("in the way")
            report = await cluster.master.do(job, TaskKind.PUBLISH)
            assert isinstance(report, CommitTaskResult) and report.outcome == "refused" and report.detail

    asyncio.run(main())


@pytest.mark.parametrize(("cleaned_up", "stays"), [(True, False), (False, True)])
def test_late_setup_leaves_no_staging_directory(
    tmp_path: Path, fork_server: ForkServerHandle, cleaned_up: bool, stays: bool
) -> None:
    """It would leak next to the output. The staging directory of a running job must not be deleted, however."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(words), ["a\n"], reducers=0)
            cluster.master.verdict, cluster.master.cleaned_up = (lambda _: Verdict.GONE), cleaned_up
            await cluster.master.do(job, TaskKind.SETUP)
            stage = job.output.parent / f".{job.output.name}.jr-{job.id}"
            await until(lambda: cluster.master.asked_jobs, "a request for the job")
            await until(lambda: stage.exists() is stays, "cleanup of the staging directory")

    asyncio.run(main())


def test_late_setup_leaves_no_staging_directory_if_its_job_is_forgotten_first(
    tmp_path: Path, fork_server: ForkServerHandle
) -> None:
    """The instruction to forget the job overtakes the verdict on its setup."""

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(words), ["a\n"], reducers=0)

            def forget_first(report: Ended) -> Verdict:
                cluster.master.instruct(Forget(job.id))
                return Verdict.GONE

            cluster.master.verdict = forget_first
            cluster.master.cleaned_up = True
            await cluster.master.do(job, TaskKind.SETUP)
            await until(lambda: not Path(staging_paths(str(job.output), job.id).staging).exists(), "the cleanup")

    asyncio.run(main())


def test_setup_that_is_killed_late_leaves_no_staging_directory(
    tmp_path: Path, fork_server: ForkServerHandle, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fork server is slow to kill the slot, which meanwhile creates the directory."""
    kill_slot = pool.Pool.kill_slot

    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            job = cluster.job(StageFunctions(words), ["a\n"], reducers=0)
            staging = Path(staging_paths(str(job.output), job.id).staging)
            start = job.start(cluster.master.token(), TaskKind.SETUP)
            killed = []

            def kill_late(slots: pool.Pool, number: int) -> None:
                staging.mkdir(exist_ok=True)
                kill_slot(slots, number)
                killed.append(number)

            loop = asyncio.get_running_loop()
            monkeypatch.setattr(pool.Pool, "kill_slot", lambda *slot: loop.call_later(0.3, kill_late, *slot))
            # The slot never receives the attempt, so it seems to be paused in it.
            monkeypatch.setattr(agent.Agent, "_run", lambda *_: cluster.master.instruct(Forget(job.id)))
            cluster.master.cleaned_up = True
            cluster.master.instruct(start)
            await until(lambda: killed and not staging.exists(), "the cleanup")
            monkeypatch.undo()

    asyncio.run(main())


def test_failure_omits_the_record_on_request(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            for show_record, shown in ((True, "bad"), (False, "")):
                job = cluster.job(StageFunctions(raises, Sum()), ["bad\n"], show_record=show_record)
                assert failed(await cluster.master.do(job, TaskKind.MAP)).record == shown

    asyncio.run(main())


def test_map_is_refused_without_access_to_the_output(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            shared = tmp_path / "shared"
            shared.mkdir()
            job = cluster.master.add(FakeJob(shared, StageFunctions(words, Sum()), ["a\n"]))
            shutil.rmtree(shared)
            start = replace(job.start(cluster.master.token(), TaskKind.MAP), check=1)
            cluster.master.instruct(start)
            assert failed(await cluster.master.end_of(start)).cause is EndCause.NO_ACCESS

    asyncio.run(main())


def test_instruction_that_overtakes_the_registration_is_applied(tmp_path: Path, fork_server: ForkServerHandle) -> None:
    async def main() -> None:
        async with Cluster(tmp_path, fork_server) as cluster:
            master = cluster.master
            start = cluster.job(StageFunctions(words, Sum()), ["a\n"]).start(master.token(), TaskKind.MAP)
            master.session += 1  # That of the next registration.
            master.instruct(start)
            master.session -= 1
            master.session_over = True
            assert isinstance(await master.end_of(start), MapResult)

    asyncio.run(main())
