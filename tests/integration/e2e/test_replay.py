"""`jobrunner replay`: reproducing a failed cluster attempt locally, and verifying a fix."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from jobrunner import Job, param
from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        if word == "bad" and os.path.exists(param("poison") + "-map"):
            raise ValueError("a bad word")
        yield word, 1


def add(word: str, ones: Iterator[int]) -> Iterator[tuple[str, int]]:
    print(f"adding {word}")
    if word == "c" and os.path.exists(param("poison") + "-reduce"):
        sys.exit(7)
    yield word, sum(ones)


JOB = Job(map=words, reduce=add)
LINES = ["a b", "bad c", "c a"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    home = tmp_path_factory.mktemp("replay")
    with LocalCluster(
        masters=1, workers=1, directory=home / "cluster", settings=LONG_LEASES | {"attempt.failures_max": 1}
    ) as made:
        yield made


def fail(cluster: LocalCluster, home: Path, where: str, job: Job = JOB) -> str:
    """Run a failing job and return the failed attempt."""
    (home / "in").mkdir()
    for number, line in enumerate(LINES):
        (home / "in" / f"{number}.txt").write_text(line + "\n")
    (home / f"poison-{where}").touch()
    handle = cluster.client.submit(
        job, input=[home / "in"], output=home / "out", reducers=1, params={"poison": str(home / "poison")}
    )
    error = handle.ended(60, cleanup=True).error
    assert error is not None and error.attempt is not None
    return error.attempt


def replay(*words: object) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-m", "jobrunner", "replay", *map(str, words)]
    return subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)


def test_map_replay_fails_at_same_record_and_succeeds_after_fix(cluster: LocalCluster, tmp_path: Path) -> None:
    """The code is fetched from a worker, since the masters have deleted it and no directory is given."""
    attempt = fail(cluster, tmp_path, "map")
    where = ["--cluster", ",".join(cluster.client.addresses), "--token-file", cluster.directory / "token"]
    found = replay(attempt, *where)
    assert found.returncode == 1, found.stderr
    assert 'raise ValueError("a bad word")' in found.stderr
    assert "ValueError: a bad word" in found.stderr
    assert "1.txt at byte 0" in found.stderr
    (tmp_path / "poison-map").unlink()
    found = replay(attempt, *where)
    assert found.returncode == 0, found.stderr
    assert "map.output_records" in found.stderr
    assert not (tmp_path / "out").exists()


def test_fixed_input_is_not_reported_as_same_failure(cluster: LocalCluster, tmp_path: Path) -> None:
    """Users often fix the input before replaying."""
    attempt = fail(cluster, tmp_path, "map")
    (tmp_path / "in/1.txt").write_text("good c\n")
    found = replay(attempt, "--dir", cluster.directory)
    assert found.returncode == 2, found.stderr
    assert f"{tmp_path / 'in/1.txt'} has changed" in found.stderr


def test_reduce_replay_reads_kept_or_recomputed_map_output(cluster: LocalCluster, tmp_path: Path) -> None:
    """Replays from the cluster directory without any master, and produces the same part as the job would have."""
    attempt = fail(cluster, tmp_path, "reduce")
    where = ["--dir", cluster.directory]
    found = replay(attempt, *where)
    assert found.returncode == 1, found.stderr
    assert "adding c" in found.stdout
    assert "SystemExit: 7" in found.stderr and "reusing upstream task" in found.stderr
    shutil.rmtree(cluster.directory / "worker-0/finished")
    (tmp_path / "poison-reduce").unlink()
    found = replay(attempt, *where, "--output", tmp_path / "part")
    assert found.returncode == 0, found.stderr
    assert (tmp_path / "part" / "part-00000.txt").read_text() == "a\t2\nb\t1\nbad\t1\nc\t2\n"
    assert not (tmp_path / "out").exists()


def test_task_that_writes_bad_records_can_be_replayed(cluster: LocalCluster, tmp_path: Path) -> None:
    """Its file is in a subdirectory of the output, which once caused a traceback."""
    (tmp_path / "poison-map").touch()
    attempt = fail(cluster, tmp_path, "reduce", replace(JOB, on_error="keep"))
    last = attempt.replace("/reduce/0/", "/map.named/0/")
    found = replay(last, "--dir", cluster.directory, "--output", tmp_path / "part")
    assert found.returncode == 0, found.stderr
    assert '"record":"bad c"' in next((tmp_path / "part" / "_bad_records").iterdir()).read_text()


def test_unreplayable_attempt_gives_one_line_error(cluster: LocalCluster, tmp_path: Path) -> None:
    attempt = fail(cluster, tmp_path, "map")
    job = attempt.partition("/")[0]
    where = ["--dir", cluster.directory]
    for words, told in [
        ([job], "must look like JOB/STAGE/17/2"),
        ([f"{job}/map/99/0"], "has tasks 0 to"),
        ([f"{job}/nap/0/0"], "no stage 'nap'; its stages are map, reduce"),
        ([attempt, "--output", tmp_path], "already exists"),
        ([attempt, "--output", tmp_path / "new"], "writes no part of the output"),
        (["j-00000000000000000000000001/map/0/0"], "j-00000000000000000000000001"),
    ]:
        found = replay(*words, *where)
        assert found.returncode == 2, found.stderr
        assert told in found.stderr
        assert len(found.stderr.splitlines()) == 1, found.stderr
    assert not (tmp_path / "new").exists()
