"""The information that a real cluster retains about a finished job."""

import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from jobrunner import Job, Sum
from jobrunner.protocol.client import GetClusterEvents, GetColumns, JobState, OutputTotals
from jobrunner.protocol.status import ClusterHistory, TaskColumns
from jobrunner.support.ids import AttemptId, StageName
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until


def words(line: str) -> Iterator[tuple[str, int]]:
    if "BAD" in line:
        print("about to fail")
        raise ValueError("a bad line")
    time.sleep(0.05)
    for word in line.split():
        yield word, 1


def jobrunner(cluster: LocalCluster, *arguments: str) -> str:
    argv = [sys.executable, "-m", "jobrunner", *arguments, "--dir", str(cluster.directory)]
    return subprocess.run(argv, capture_output=True, text=True, check=True, timeout=60).stdout


def numbers(column: bytes, size: int = 4) -> list[int]:
    return [int.from_bytes(column[at : at + size], "little") for at in range(0, len(column), size)]


def test_finished_job_retains_timings_sizes_record_and_logs(tmp_path: Path) -> None:
    """These are requested after the fact, when the worker may be gone."""
    settings = {"worker.logs_url": str(tmp_path / "store"), "input.split_files_max": 1, "session.heartbeat_ms": 200}
    (tmp_path / "in").mkdir()
    for name in ("a", "b"):
        (tmp_path / "in" / name).write_text("x y\nx\n" * 20)
    (tmp_path / "bad").write_text("x\nBAD row 501\n")
    with LocalCluster(masters=1, workers=2, slots=1, settings=settings, directory=tmp_path / "cluster") as cluster:
        job = Job(map=words, reduce=Sum())
        good = cluster.client.submit(job, input=tmp_path / "in", output=tmp_path / "out", reducers=2)
        status = good.ended(60)
        assert status.state == JobState.COMMITTED
        assert status.sources == (str(tmp_path / "in"),)
        size = sum(part.stat().st_size for part in (tmp_path / "out").glob("part*"))
        assert status.written == OutputTotals(2, 2, size)
        for stage, seconds in (("map", 2), ("reduce", 0)):
            columns = good._connection.call(GetColumns(good.id, StageName(stage)), TaskColumns).columns
            assert list(columns.state) == [2, 2]
            assert all(ran >= 1000 * seconds for ran in numbers(columns.ran_ms)) and all(numbers(columns.ran_ms))
            assert all(numbers(columns.read_kib)) and all(numbers(columns.written_kib))
            assert set(numbers(columns.worker, 2)) <= {0, 1}

        bad = cluster.client.submit(job, input=tmp_path / "bad", output=tmp_path / "none")
        assert bad.ended(60).state == JobState.FAILED
        first = bad.attempts(failed_only=True)[0]
        assert first.record == "BAD row 501"
        assert first.began_ms and first.ended_ms and first.began_ms <= first.ended_ms
        copy = tmp_path / "store" / str(first.attempt) / "stdout"
        wait_until(copy.exists, what="the copied log")
        wait_until(lambda: all(worker.load for worker in cluster.status().workers), what="the load of the workers")
        load = cluster.status().workers[0].load
        assert load is not None and load.memory_bytes > 0 and 0 < load.disk_free_bytes < load.disk_total_bytes

        assert isinstance(first.attempt, AttemptId) and first.worker_id is not None
        cluster.kill_worker(first.worker_id)
        wait_until(lambda: any(worker.state == "lost" for worker in cluster.status().workers), what="the loss")
        shutil.rmtree(cluster.directory / "jobs")
        assert "about to fail" in jobrunner(cluster, "logs", str(first.attempt))
        events = bad._connection.call(GetClusterEvents(), ClusterHistory).events
        lost = next(event for event in events if event.what == "lost")
        assert lost.who.startswith(f"worker {first.worker_id} ") and lost.cause == "its process exited"
        assert [event.what for event in events].count("became leader") == 1
        assert f"{lost.who}  lost: its process exited" in jobrunner(cluster, "history", "cluster")
