"""Staging paths, and the output files of a single attempt."""

import os
import zlib
from pathlib import Path

import pytest

from jobrunner.commit.directory.attempt import OutputWriter
from jobrunner.commit.directory.disk import BACKGROUND_SYNC_BYTES, FileSink, PosixDisk
from jobrunner.commit.directory.paths import StagingPaths, parse_staging_path, part_name, staging_paths
from jobrunner.protocol.values import OutputFile
from jobrunner.support.errors import RequestRefused, SpecError, StagingGone
from jobrunner.support.ids import job_id_from_number
from tests.support.commits.commit_fixtures import make_commit, run_attempt, set_up

JOB = job_id_from_number(7)


def test_attempt_paths_include_job_and_token() -> None:
    """Attempts that shared a path could overwrite each other's files."""
    names = staging_paths("/data/out", JOB)
    path = names.attempt(partition=3, attempt=1, token=99)
    assert path == f"/data/.out.jr-{JOB}/attempts/3-1-99"
    assert names.trash == f"/data/.out.jr-{JOB}-trash"
    assert staging_paths("file:///data/out/", JOB) == names
    assert part_name(7, ".txt") == "part-00007.txt"


@pytest.mark.parametrize("url", ["s3://bucket/out", "out", "/", "", "/" + "x" * 230])
def test_invalid_output_is_rejected_with_one_line_error(url: str) -> None:
    """A relative path would resolve differently on each worker."""
    with pytest.raises(SpecError, match="output:") as caught:
        staging_paths(url, JOB)
    assert "\n" not in str(caught.value)


def test_staging_directory_is_distinguished_from_other_hidden_names() -> None:
    """`recover` identifies staging directories by name."""
    for output in ("/data/a.jr-b", "/data/a\nb"):
        names = StagingPaths(output, JOB)
        assert parse_staging_path(names.staging) == names
        assert parse_staging_path(names.trash) == names
    for name in (".a.jr-", f"a.jr-{JOB}", f".a.jr-{JOB}x", ".a.jr-j-" + "z" * 26, f".jr-{JOB}"):
        assert parse_staging_path(f"/data/{name}") is None


def test_sealed_files_report_size_records_and_checksum(tmp_path: Path) -> None:
    """The manifest is built from these values without rereading the files."""
    commit = make_commit(tmp_path / "out")
    set_up(commit)
    chunks = [b"a\n", b"", b"x" * (1 << 20) + b"\n", bytearray(b"b\nc\n"), memoryview(b"d\n"), b"y" * 999_999 + b"\n"]
    with commit.open_attempt(0, 2, 5) as attempt:
        writer = attempt.create("part-00000.txt")
        for chunk in chunks:
            writer.write(chunk, records=bytes(chunk).count(b"\n"))
        side = attempt.create("bad-00000.txt", output="bad")
        assert writer.tell() == sum(map(len, chunks)) and writer.writable() and not writer.closed
        files = attempt.seal()
    data = b"".join(map(bytes, chunks))
    assert files == [
        OutputFile("bad", "bad-00000.txt", 0, 0, "crc32:00000000"),
        OutputFile("main", "part-00000.txt", 6, len(data), f"crc32:{zlib.crc32(data):08x}"),
    ]
    assert (Path(attempt.path) / "_part-00000_txt.jr").read_bytes() == data
    assert writer.closed and side.closed


def test_attempt_never_runs_twice_in_same_directory(tmp_path: Path) -> None:
    """The first run may be paused with its files still open."""
    commit = make_commit(tmp_path / "out")
    set_up(commit)
    run_attempt(commit, 0, token=5)
    with pytest.raises(RequestRefused, match="has run before"):
        commit.open_attempt(0, 0, 5)


def test_file_is_created_only_once(tmp_path: Path) -> None:
    """Reopening it for writing could truncate a sealed file."""
    commit = make_commit(tmp_path / "out")
    set_up(commit)
    with commit.open_attempt(0, 0, 5) as attempt:
        attempt.create("part-00000.txt")
        with pytest.raises(FileExistsError):
            attempt.create("part-00000.txt")


def test_failed_attempt_leaves_no_files(tmp_path: Path) -> None:
    """Failed attempts must not fill the disk while the job is running."""
    commit = make_commit(tmp_path / "out")
    set_up(commit)

    def fail() -> None:
        with commit.open_attempt(0, 0, 5) as attempt:
            attempt.create("part-00000.txt").write(b"x")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    run_attempt(commit, 0, attempt=1, token=6)
    commit.discard_attempt(0, 1, 6)
    commit.discard_attempt(0, 1, 6)
    assert os.listdir(commit.paths.attempts) == []


@pytest.mark.parametrize("moment", ["create", "seal"])
def test_attempt_of_finished_job_raises_staging_gone(tmp_path: Path, moment: str) -> None:
    """This must not count as a task failure."""
    commit = make_commit(tmp_path / "out")
    set_up(commit)
    attempt = commit.open_attempt(0, 0, 5)
    if moment == "create":
        commit.clean_up()
        with pytest.raises(StagingGone):
            attempt.create("part-00000.txt")
    else:
        attempt.create("part-00000.txt").write(b"x")
        commit.clean_up()
        with pytest.raises(StagingGone):
            attempt.seal()
    attempt.discard()
    assert os.listdir(tmp_path) == []


def test_disk_full_error_names_file() -> None:
    """A pending buffer must not cause a BufferError during discard, which would leave the part filling the disk."""
    writer = OutputWriter(FileSink(os.open("/dev/full", os.O_WRONLY), "/data/out/part-00000.txt"), "part-00000.txt")
    writer.write(b"x")
    with pytest.raises(OSError, match=r"No space left on device: '/data/out/part-00000.txt'") as caught:
        writer.flush()
    # The frames still reference the buffer during handling.
    assert caught.value.__traceback__ is not None
    writer.abandon()


def test_background_sync_error_is_raised_by_every_later_sync() -> None:
    """The kernel reports it only once, so the final sync could otherwise seal data that never reached the disk."""
    sink = FileSink(os.open("/dev/null", os.O_WRONLY))  # Accepts all writes, but fsync fails.
    sink.write(memoryview(bytes(BACKGROUND_SYNC_BYTES)))
    for _ in range(2):
        with pytest.raises(OSError, match="Invalid argument"):
            sink.sync()
    with pytest.raises(OSError, match="Invalid argument"):
        sink.write(memoryview(bytes(BACKGROUND_SYNC_BYTES)))
    sink.close()
    sink.close()


def test_large_file_is_intact_after_background_syncs(tmp_path: Path) -> None:
    """The sync thread must neither block nor lose concurrent writes."""
    sink = PosixDisk().open_new(str(tmp_path / "file"))
    chunk = bytes(range(256)) * (BACKGROUND_SYNC_BYTES >> 10)
    for _ in range(9):
        sink.write(memoryview(chunk))
    sink.sync()
    sink.close()
    assert (tmp_path / "file").read_bytes() == chunk * 9


def test_setup_does_not_list_all_siblings_of_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each job would slow down as earlier outputs accumulate."""
    for number in range(10):
        (tmp_path / f"day-{number}").mkdir()
    with monkeypatch.context() as patch:
        patch.delattr(os, "listdir")
        PosixDisk().make_parents(str(tmp_path / "new"))
    assert (tmp_path / "new").is_dir() and len(PosixDisk().list_up_to_two(str(tmp_path))) == 2
