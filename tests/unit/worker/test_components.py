"""Small worker components: logs, files, frames, the task context and the interface to user code."""

import asyncio
import errno
import io
import itertools
import os
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pyarrow
import pytest

from jobrunner.data.formats.read_context import BadRecord
from jobrunner.data.storage.filesystem import InputChanged
from jobrunner.engine.functions.context import COUNTERS_MAX, OutsideTask, Task, counter, param, running, task
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.engine.functions.user_function import prepare_function
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.engine.runtime import ipc, progress, user_code
from jobrunner.engine.runtime import ipc as wire
from jobrunner.engine.shuffle.map_side.buffer import take_chunk
from jobrunner.protocol.values import EndCause, LogChunk
from jobrunner.support.errors import BadInput, CorruptData, NonRetryableError, SpecError, StorageFailed
from jobrunner.support.ids import AttemptId, JobId, RecordPosition, StageName
from jobrunner.support.system.files import write_atomically
from jobrunner.worker import directory as files
from jobrunner.worker.logs.capture import AttemptLog, log_directory, read_log
from jobrunner.worker.logs.pruning import prune_logs
from jobrunner.worker.process.child_io import ChildLink

JOB = JobId("j-" + "0" * 26)
ATTEMPT = AttemptId(JOB, StageName("map"), 3, 1)


def a_task(**params: str) -> Task:
    return Task(ATTEMPT, params, "/nowhere")


# --- logs ------------------------------------------------------------------------------------------------------------


def test_log_keeps_first_bytes_and_counts_dropped_ones(tmp_path: Path) -> None:
    """The cause of a failure is often at the start, and the amount dropped is useful to know."""
    log = AttemptLog(str(tmp_path), str(tmp_path / "log"), bytes_max=10, tail_bytes_max=8)
    log.stdout.write(b"0123456")
    log.stdout.write(b"789abc")
    log.stderr.write(b"XY")
    log.close()
    assert (tmp_path / "log" / "stdout").read_bytes() == b"0123456789\n[3 more bytes dropped: attempt.log_bytes_max]\n"
    assert (tmp_path / "log" / "stderr").read_bytes() == b"XY"
    assert log.tail.text() == "789abcXY"


def test_attempt_without_output_creates_no_file(tmp_path: Path) -> None:
    """A million tasks would leave two million empty files."""
    AttemptLog(str(tmp_path), str(tmp_path / "log"), bytes_max=10, tail_bytes_max=8).close()
    assert not (tmp_path / "log").exists()


def test_log_is_read_in_chunks(tmp_path: Path) -> None:
    """Following a log resumes from the last offset."""
    log = AttemptLog(str(tmp_path), log_directory(str(tmp_path), ATTEMPT), bytes_max=100, tail_bytes_max=8)
    log.stdout.write(b"abcdef")
    assert read_log(str(tmp_path), ATTEMPT, stream="stdout", offset=2, bytes_max=3) == LogChunk(b"cde", 2, 6)
    assert read_log(str(tmp_path), ATTEMPT, stream="stdout", offset=-2, bytes_max=3) == LogChunk(b"ef", 4, 6)
    assert read_log(str(tmp_path), ATTEMPT, stream="stderr", offset=0, bytes_max=3) == LogChunk(b"", 0, 0)
    log.close()


# --- files -----------------------------------------------------------------------------------------------------------


def jobs_after_pruning(cluster_dir: Path, jobs_max: int, *, here: str = "", elsewhere: str = "") -> str:
    """Each letter is a job. Some run on the pruning worker, and some on others."""

    async def has_ended(job: JobId) -> bool:
        assert job not in here
        return job not in elsewhere

    asyncio.run(prune_logs(str(cluster_dir), jobs_max, set(map(JobId, here)), has_ended))
    return "".join(sorted(os.listdir(cluster_dir / "jobs")))


def test_logs_are_pruned_in_the_order_in_which_their_jobs_were_last_seen_running(tmp_path: Path) -> None:
    """Nothing else deletes them, so they would fill the disk."""
    for began, job in enumerate("abcde"):
        (tmp_path / "jobs" / job / "logs").mkdir(parents=True)
        os.utime(tmp_path / "jobs" / job, (began, began))
    assert jobs_after_pruning(tmp_path, 3, here="a", elsewhere="b") == "abde"
    assert jobs_after_pruning(tmp_path, 3) == "abe"


def test_leftovers_of_previous_agent_are_deleted_at_startup(tmp_path: Path) -> None:
    """A blob whose plan this process has not read would never be evicted."""
    directory = files.open_directory(str(tmp_path / "w"), "c")
    data = b"plan of a job that is over"
    files.store_blob(directory, blob_hash(data), data)
    files.delete_leftovers(directory)
    assert list((tmp_path / "w" / "blobs").iterdir()) == []
    os.close(directory.lock)


def test_job_is_deleted_in_place_if_rename_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    directory, blob = files.open_directory(str(tmp_path), "c"), blob_hash(b"code")
    files.store_blob(directory, blob, b"code")
    for name in ("blocks/j-1/map", "scratch/j-1/slot-0", f"blobs/{blob}.files", f"blobs/{blob}.files-unfinished"):
        (tmp_path / name / "read-only").mkdir(parents=True)
        (tmp_path / name).chmod(0o500)
    monkeypatch.setattr(os, "rename", refuse)
    assert all(files.remove_tree(path) for path in files.drop_job(directory, JobId("j-1"), [blob]))
    assert list(tmp_path.glob("*/*")) == []
    os.close(directory.lock)


def test_directory_keeps_its_uuid_and_is_locked_exclusively(tmp_path: Path) -> None:
    """Two agents on one directory would offer each other's blocks and delete them."""
    path = str(tmp_path / "worker-1")
    first = files.open_directory(path, "c1")
    with pytest.raises(SpecError, match="in use"):
        files.open_directory(path, "c1")
    files.os.close(first.lock)
    second = files.open_directory(path, "c1")
    assert second.uuid == first.uuid
    files.os.close(second.lock)
    with pytest.raises(SpecError, match="belongs to cluster c1"):
        files.open_directory(path, "c2")


def test_corrupt_identity_file_is_rejected(tmp_path: Path) -> None:
    """A new uuid would orphan the masters' records for this directory."""
    (tmp_path / "directory.json").write_text("{")
    with pytest.raises(CorruptData, match=r"directory\.json"):
        files.open_directory(str(tmp_path), "c1")


def test_blob_is_verified_against_its_hash(tmp_path: Path) -> None:
    """A plan with a flipped bit would run a different job."""
    directory = files.open_directory(str(tmp_path), "c1")
    name = blob_hash(b"plan")
    with pytest.raises(CorruptData):
        files.store_blob(directory, name, b"other")
    path = files.store_blob(directory, name, b"plan")
    assert Path(path).read_bytes() == b"plan"
    with pytest.raises(CorruptData, match="invalid blob name"):
        files.blob_file(directory, name.__class__("../token"))
    files.os.close(directory.lock)


# --- frames ----------------------------------------------------------------------------------------------------------


def test_frames_are_decoded_across_arbitrary_read_boundaries() -> None:
    """A stream socket does not preserve message boundaries."""
    said = [wire.ModulesImported(1), wire.ChildExited(3, 7, 0), wire.ModulesImported(2)]
    data = b"".join(map(wire.frame, said))
    for size in (1, 2, 5, len(data)):
        frames: wire.FrameDecoder[Any] = wire.FrameDecoder(wire.FromForkServer)
        ranges = [data[start : start + size] for start in range(0, len(data), size)]
        assert [message for file_range in ranges for message in frames.feed(file_range)] == said


def test_descriptors_stay_with_their_frame() -> None:
    """A slot that received another slot's pipe would write to the wrong log."""
    ours, theirs = socket.socketpair()
    with ours, theirs, open("/dev/null") as first, open("/dev/zero") as second:
        socket.send_fds(ours, [wire.frame(wire.ForkSlot(1))], [first.fileno()])
        socket.send_fds(ours, [wire.frame(wire.ForkSlot(2))], [second.fileno()])
        pipe: wire.MessageSocket[Any] = wire.MessageSocket(theirs, wire.ToForkServer)
        for child, file in ((1, first), (2, second)):
            assert pipe.receive_one() == wire.ForkSlot(child)
            (fd,) = pipe.take_fds(1)
            assert files.os.fstat(fd).st_rdev == files.os.fstat(file.fileno()).st_rdev
            files.os.close(fd)
        ours.close()
        assert pipe.receive_one() is None


# --- context ---------------------------------------------------------------------------------------------------------


def test_context_raises_outside_task() -> None:
    with pytest.raises(OutsideTask, match="a map or reduce function"):
        task()
    with pytest.raises(SpecError, match="a map or reduce function"):
        param("a")


def test_params_are_converted_to_type_of_default() -> None:
    """All parameters are strings on the command line."""
    with running(a_task(number="3", flag="no", ratio="0.5", name="x")):
        assert param("number", 1) == 3 and param("flag", True) is False and param("ratio", 1.0) == 0.5
        assert param("name") == "x" and param("other", None) is None
        with pytest.raises(SpecError, match="not set and has no default"):
            param("other")
        with pytest.raises(SpecError, match="not a int"):
            param("name", 1)


def test_counters_accumulate_and_are_limited() -> None:
    """Reports have a size limit, so one counter per key would block the report forever."""
    with running(a_task()) as current:
        counter("bad").add(2)
        counter("bad").add()
        counter("none").add(0)
        assert current.counter_values() == {"bad": 3}
        for number in range(COUNTERS_MAX - 2):
            counter(f"c{number}").add()
        with pytest.raises(SpecError, match="counters"):
            counter("one too many")


def test_progress_is_rate_limited() -> None:
    """A message per record would cost more than processing the record."""
    now, told = itertools.count(0, 0.05), []
    current = Task(ATTEMPT, {}, "/nowhere", on_progress=lambda: told.append(1), clock=lambda: next(now))
    for _ in range(100):
        current.progress()
    assert 20 <= len(told) <= 26


# --- interface to user code ------------------------------------------------------------------------------------------


def test_progress_meter_forwards_every_item() -> None:
    reports: list[int] = []
    watch = partial(progress.with_progress, progress=lambda: reports.append(1))
    assert list(watch(range(10_000))) == list(range(10_000)) and reports
    assert list(watch("abc")) == ["a", "b", "c"] and list(watch(())) == []


def test_each_slow_item_reports_progress() -> None:
    """Otherwise a batch of slow records would be mistaken for a hang."""
    assert progress.next_step(4, 0.0001) == 8 and progress.next_step(4096, 0.0) == 4096
    assert progress.next_step(64, 0.01) == 64 and progress.next_step(4096, 1.0) == 1


class Stateful:
    seen = 0

    def __call__(self, line: str) -> Iterator[Any]:
        self.seen += 1
        yield line, self.seen


def test_callable_object_is_copied_for_each_attempt() -> None:
    """A retry in a reused process must behave like the first run."""
    given = Stateful()
    for _ in range(2):
        made = prepare_function(given, "map")
        assert made.is_plain_generator and list(made.call("a")) == [("a", 1)]
    assert given.seen == 0
    assert list(prepare_function(Stateful, "map").call("b")) == [("b", 1)]


def raised(error: BaseException) -> BaseException:
    try:
        raise error
    except BaseException as caught:
        return caught


def raised_by_us() -> BaseException:
    try:
        write_atomically("/nowhere/at/all", b"")
    except OSError as error:
        own = error.__traceback__
        assert own is not None
        return error.with_traceback(own.tb_next)
    raise AssertionError


def raised_by_arrow() -> BaseException:
    """Return an error raised inside pyarrow, whose frames have relative file names."""

    class Full(io.RawIOBase):
        def writable(self) -> bool:
            return True

        def write(self, data: Any) -> int:
            raise OSError(28, "full")

    batch = pyarrow.record_batch({"a": [1]})
    try:
        with pyarrow.ipc.new_stream(Full(), batch.schema) as stream:
            stream.write_batch(batch)
    except OSError as error:
        own = error.__traceback__
        assert own is not None
        return error.with_traceback(own.tb_next)
    raise AssertionError


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (raised(ValueError("x")), EndCause.EXCEPTION),
        (raised(KeyboardInterrupt()), EndCause.EXCEPTION),
        (raised(NonRetryableError("x")), EndCause.FATAL),
        (raised(MemoryError()), EndCause.MEMORY),
        # This frame counts as user code.
        (raised(OSError(28, "full")), EndCause.EXCEPTION),
        (raised_by_us(), EndCause.STORAGE),
        (raised_by_arrow(), EndCause.STORAGE),
        (StorageFailed("x"), EndCause.STORAGE),
        (InputChanged("x"), EndCause.INPUT_CHANGED),
        (BadValue("x"), EndCause.EXCEPTION),
    ],
)
def test_cause_distinguishes_user_errors_from_storage_errors(error: BaseException, cause: EndCause) -> None:
    """A full worker disk is not a bug in user code, and vice versa."""
    assert user_code.describe_failure(error).cause is cause


def test_storage_error_has_a_traceback_only_if_user_code_raised_it() -> None:
    assert user_code.describe_failure(raised_by_arrow()).traceback == ""
    assert "raise error" in user_code.describe_failure(raised(OSError(28, "full"))).traceback


def test_failure_has_position_and_user_frames() -> None:
    """`status` prints these, and jobrunner's own frames are of no use to the user."""
    place = RecordPosition("/in.txt", 17)
    failure = user_code.describe_failure(user_code.UserCodeError(raised(ValueError("bad")), place))
    assert (failure.message, failure.position) == ("ValueError: bad", place)
    assert "raise error" in failure.traceback
    failure = user_code.describe_failure(BadInput("long", url="/in.txt", offset=3))
    assert failure.position == RecordPosition("/in.txt", 3)
    assert "input.bad_records=skip" in user_code.describe_failure(BadRecord("short", url="/in.txt", offset=3)).message


def test_failure_with_unencodable_message_is_still_reported() -> None:
    """Neither a message with invalid UTF-8 nor a failing str() may hide the original error."""

    class Mute(Exception):
        def __str__(self) -> str:
            raise RuntimeError("no words")

    place = RecordPosition("/in.txt", 0)
    named = user_code.describe_failure(user_code.UserCodeError(raised(ValueError("no file '\udcff'")), place))
    assert named.message == r"ValueError: no file '\udcff'"
    msgspec.msgpack.encode([named.message, named.traceback])
    mute = user_code.describe_failure(user_code.UserCodeError(raised(Mute()), place))
    assert "Mute: <exception str() failed>" in mute.message and "raise error" in mute.traceback


def test_traceback_ends_at_last_user_frame() -> None:
    """The last line shown is the one to fix."""
    with pytest.raises(SpecError) as caught:
        param("nosuch")
    shown = user_code.describe_failure(caught.value).traceback.splitlines()
    assert len([line for line in shown if line.startswith("  File ")]) == 1 and 'param("nosuch")' in shown[2]


def test_failure_without_user_frames_has_no_traceback() -> None:
    """When `map=int` fails, all frames are jobrunner's and must not be shown as the user's."""
    with pytest.raises(ValueError, match="invalid literal") as caught:
        take_chunk(map(int, ["a"]), 1)
    caught.value.__traceback__ = caught.value.__traceback__ and caught.value.__traceback__.tb_next
    assert user_code.describe_failure(caught.value).traceback == ""


def test_error_with_failing_str_is_still_described() -> None:
    """Its __str__ is user code too."""

    class Nasty(Exception):
        def __str__(self) -> str:
            raise RuntimeError

    assert "Nasty" in user_code.describe_failure(raised(Nasty())).message


def test_result_error_names_function() -> None:
    """The value alone does not identify the function that returned it."""
    with (
        pytest.raises(BadValue, match="map function f: cannot") as caught,
        user_code.name_function_in_errors("map function f", BadValue),
    ):
        raise BadValue("cannot", reducer="Sum", key="1")
    assert caught.value.fields == {"reducer": "Sum", "key": "1"}


@pytest.mark.parametrize(
    ("free", "kept"), [({"f_favail": 2}, "ad"), ({"f_favail": 9}, "abcd"), ({"f_bavail": 0}, "ad")]
)
def test_full_disk_costs_the_oldest_logs_of_finished_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: dict[str, int], kept: str
) -> None:
    for job in "abcd":
        (tmp_path / "jobs" / job).mkdir(parents=True)
        for stream in ("stdout", "stderr"):
            (tmp_path / "jobs" / job / stream).write_bytes(os.urandom(8_192))
    disk = {"f_frsize": 4_096, "f_blocks": 100, "f_bavail": 100, "f_files": 100, "f_favail": 100} | free
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(**disk))
    assert jobs_after_pruning(tmp_path, 10, here="a") == kept


def test_message_larger_than_the_socket_buffer_arrives_whole() -> None:
    message = ipc.InputLocated(ipc.EncodedOutputs(data=os.urandom(2 << 20)))

    async def exchange() -> object:
        ours, theirs = socket.socketpair()
        with theirs:
            link = ChildLink(ours, ipc.AttemptEvent, lambda message: None, lambda: None)
            link.send(message)
            received = await asyncio.to_thread(ipc.MessageSocket(theirs, ipc.SlotResponse).receive_one)
            link.close()
        return received

    assert asyncio.run(exchange()) == message
