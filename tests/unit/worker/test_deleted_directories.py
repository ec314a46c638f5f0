"""A worker's processes run briefly after `rm -rf` of the cluster directory, and must not recreate it."""

from collections.abc import Callable
from pathlib import Path

import pytest

from jobrunner.engine.functions.context import Task
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.engine.runtime.ipc import OUTPUTS_BYTES_MAX, EncodedOutputs
from jobrunner.support.ids import AttemptId, JobId, StageName
from jobrunner.support.system.files import make_directories
from jobrunner.worker.directory import Directory, delete_leftovers, encode_outputs, store_blob
from jobrunner.worker.logs.capture import AttemptLog, log_directory
from jobrunner.worker.logs.replay_files import keep_for_replay

ATTEMPT = AttemptId(JobId("j-1"), StageName("map"), 0, 0)


def worker_of(home: str) -> Directory:
    return Directory(f"{home}/worker-0", "", -1)


def log_in(home: str) -> AttemptLog:
    return AttemptLog(home, log_directory(home, ATTEMPT), bytes_max=10, tail_bytes_max=10)


WRITERS: dict[str, Callable[[str], object]] = {
    "start": lambda home: delete_leftovers(worker_of(home)),
    "blob": lambda home: store_blob(worker_of(home), blob_hash(b"plan"), b"plan"),
    "answer": lambda home: encode_outputs(
        worker_of(home), ATTEMPT.job, "map", EncodedOutputs(data=bytes(OUTPUTS_BYTES_MAX))
    ),
    "scratch": lambda home: Task(ATTEMPT, {}, f"{home}/worker-0/scratch/j-1/slot-1/user").scratch_directory,
    "print": lambda home: log_in(home).stdout.write(b"text"),
    "traceback": lambda home: log_in(home).traceback("text"),
    "replay": lambda home: keep_for_replay(home, ATTEMPT.job, plan=__file__, code=__file__),
}


@pytest.mark.parametrize("name", WRITERS)
def test_writers_do_not_recreate_cluster_directory(tmp_path: Path, name: str) -> None:
    with pytest.raises(FileNotFoundError):
        WRITERS[name](str(tmp_path / "cluster"))
    assert not list(tmp_path.iterdir())


def test_blob_is_stored_after_its_empty_directory_was_removed(tmp_path: Path) -> None:
    (tmp_path / "worker-0").mkdir()
    path = store_blob(worker_of(str(tmp_path)), blob_hash(b"plan"), b"plan")
    assert Path(path).read_bytes() == b"plan"


def test_only_trailing_levels_are_created_and_are_private(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        make_directories(tmp_path / "a/b/c", levels=2)
    assert not list(tmp_path.iterdir())
    for _ in range(2):
        make_directories(tmp_path / "a/b/c", levels=3)
    assert [path.stat().st_mode & 0o777 for path in tmp_path.rglob("*")] == [0o700] * 3
