"""Publication of so many files that they are handled concurrently."""

import errno
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from jobrunner.commit.directory.attempt import finishing_in_background
from jobrunner.commit.directory.disk import PosixDisk
from jobrunner.data.storage.concurrency import SERIAL_MAX, map_concurrently
from jobrunner.data.storage.object_store import Kind
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import CommitRefused, CorruptData
from jobrunner.support.ids import Token
from jobrunner.testing.local import wait_until
from tests.support.commits.commit_fixtures import AnyCommit, FaultyDisk, beside, make_commit, set_up
from tests.support.stores import jobs
from tests.support.stores.fakes import FakeStore

FILES = SERIAL_MAX + 6
NAMES = sorted(f"day={number}/hour={number % 2}/part-00000.txt" for number in range(FILES))


class Meeting:
    """The first two callers of `attend` wait for each other, which fails unless they run concurrently."""

    def __init__(self) -> None:
        self._seats = threading.Semaphore(2)
        self._barrier = threading.Barrier(2, timeout=30)
        self.took_place = False

    def attend(self) -> None:
        if self._seats.acquire(blocking=False):
            self._barrier.wait()
            self.took_place = True


def write_partitions(commit: AnyCommit) -> Winners:
    set_up(commit)
    with commit.open_attempt(0, 0, 100) as output:
        for name in NAMES:
            output.create(name).write(name.encode(), records=1)
        return Winners([Winner(0, 0, Token(100), output.seal())], {})


def parts_in(directory: Path) -> list[str]:
    return sorted(path.read_text() for path in directory.rglob("part-*"))


def test_each_step_is_concurrent_and_is_finished_after_errors(tmp_path: Path) -> None:
    meetings = {"mkdir": Meeting(), "sync_directory": Meeting(), "rename": Meeting()}
    failing = {name for name in NAMES if "hour=1" in name}

    def fault(call: str, path: str) -> OSError | None:
        name = path.partition("/final/")[2]
        if call == "mkdir" or (call == "sync_directory" and name) or (call == "rename" and name in NAMES):
            meetings[call].attend()
        if call == "rename" and name in failing:
            assert not (tmp_path / "out").exists()
            failing.remove(name)
            return OSError(errno.EAGAIN, "busy")
        return None

    winners = write_partitions(make_commit(tmp_path / "out"))
    make_commit(tmp_path / "out", disk=FaultyDisk(fault)).publish(winners)
    assert parts_in(tmp_path / "out") == NAMES
    assert not failing
    assert all(meeting.took_place for meeting in meetings.values())


def test_failed_sync_is_not_hidden_by_a_transient_error_of_another_directory(tmp_path: Path) -> None:
    errors = {"day=0/hour=0": OSError(errno.EAGAIN, "busy"), "day=9/hour=1": OSError(errno.EIO, "lost")}

    def fault(call: str, path: str) -> OSError | None:
        if call != "sync_directory":
            return None
        return errors.pop(path.partition("/final/")[2], None)

    winners = write_partitions(make_commit(tmp_path / "out"))
    with pytest.raises(CommitRefused, match="lost"):
        make_commit(tmp_path / "out", disk=FaultyDisk(fault)).publish(winners)
    assert not (tmp_path / "out").exists()


def test_two_publishers_replace_an_output_together_and_hide_its_files(tmp_path: Path) -> None:
    old = make_commit(tmp_path / "out")
    old.publish(write_partitions(old))
    old.clean_up()
    commits = [make_commit(tmp_path / "out", 2, mode="overwrite", disk=PosixDisk()) for _ in range(2)]
    winners = write_partitions(commits[0])
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda commit: commit.publish(winners), commits))
    assert parts_in(tmp_path) == parts_in(tmp_path / "out") == NAMES
    commits[0].clean_up()
    assert beside(tmp_path / "out") == []


def test_one_lost_file_among_many_publishes_nothing(tmp_path: Path) -> None:
    commit = make_commit(tmp_path / "out")
    winners = write_partitions(commit)
    next(path for path in tmp_path.rglob("*part-*") if path.read_text() == NAMES[-1]).unlink()
    with pytest.raises(CorruptData, match=NAMES[-1]):
        commit.publish(winners)
    assert parts_in(tmp_path) == []


def test_object_store_is_cleaned_up_concurrently_after_its_marker_is_gone() -> None:
    store = FakeStore()
    commit = jobs.make_commit(store, 1)
    write_partitions(commit)
    meeting = Meeting()

    def gate(request: str, path: str) -> None:
        if request == "withdraw" and "part-" in path:
            meeting.attend()
        if request == "delete" and path.startswith(commit.paths.attempts):
            assert commit.paths.marker not in store.objects
            assert not store.pending

    store.gate = gate
    commit.clean_up()
    assert meeting.took_place
    assert not store.objects


def test_uploads_that_begin_together_share_a_note_that_precedes_their_data() -> None:
    store = FakeStore()
    commit = jobs.make_commit(store, 1)
    set_up(commit)
    attempt = commit.open_attempt(0, 0, 100)

    def notes() -> list[bytes]:
        return [data for path, (data, _, _) in dict(store.objects).items() if path.endswith(".begun")]

    def gate(request: str, path: str) -> None:
        if path.endswith(".begun"):
            wait_until(lambda: len(attempt._begun) == 10, what="the start of all uploads")
        if request == "fill":
            assert path.encode() in b"".join(notes())

    store.gate = gate
    with finishing_in_background() as finish:
        for name in NAMES[:10]:
            finish(attempt.create(name))
    assert len(notes()) <= 2


def test_writer_waits_when_background_uploads_exceed_their_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.commit.directory.attempt._UPLOAD_BYTES_MAX", 25)
    store = FakeStore()
    commit = jobs.make_commit(store, 1)
    set_up(commit)
    attempt = commit.open_attempt(0, 0, 100)
    store.gate = lambda request, path: time.sleep(0.005)
    files = [attempt.create(name) for name in NAMES[:6]]
    with finishing_in_background() as finish:
        for count, file in enumerate(files, 1):
            file.write(bytes(10))
            finish(file)
            assert sum(not one.closed for one in files[:count]) <= 2


@pytest.mark.parametrize("kind", ["move", "manifest"])
def test_one_truncated_object_among_many_publishes_nothing(kind: Kind) -> None:
    store = FakeStore(kind)
    commit = jobs.make_commit(store, 1)
    winners = write_partitions(commit)
    path = next(path for path in store.objects if "/data/" in path)
    _, version, metadata = store.objects[path]
    store.objects[path] = (b"day", version, metadata)
    with pytest.raises(CorruptData, match="has 3 bytes"):
        commit.publish(winners)
    assert jobs.seen_by_readers(store) is None


def test_results_keep_their_order_and_an_outage_does_not_try_every_item() -> None:
    assert map_concurrently(str, range(500)) == list(map(str, range(500)))
    tried = []

    def fail(number: int) -> None:
        tried.append(number)
        raise OSError(errno.EAGAIN, f"item {number}.")

    with pytest.raises(OSError, match=r"item 0\."):
        map_concurrently(fail, range(1_000_000))
    assert len(tried) < 2_000
