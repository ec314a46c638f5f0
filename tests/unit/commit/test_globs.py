"""Recursive globs descend into staging directories, but match parts there only around the publishing rename."""

import errno
import itertools
import os
from collections.abc import Iterable, Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import fsspec
import pytest

from jobrunner.client.submission.input_check import check_directories
from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.maintenance import recover
from jobrunner.commit.directory.paths import hidden_name, part_name
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.commit.object_store.maintenance import StoreLocation
from jobrunner.commit.reader import open_output
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.data.formats.outputs import writing
from jobrunner.data.formats.textual.text import Text
from jobrunner.data.storage.listing import list_sources
from jobrunner.data.storage.object_store import Kind
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import CommitRefused, StorageFailed
from jobrunner.support.failpoints import arm
from jobrunner.support.ids import Token
from jobrunner.support.spec.plan_values import FileRange, InputPlan, OutputPlan
from tests.support.commits.commit_fixtures import (
    FaultyDisk,
    beside,
    contents,
    make_commit,
    make_plan,
    open_location,
    prepare,
    run_attempt,
    run_job,
    set_up,
)
from tests.support.formats.format_io import record_lists
from tests.support.stores import jobs
from tests.support.stores.fakes import FakeStore

EXTENSIONS = [".txt", ".bin", ".csv", ".jsonl", ".parquet", ".arrow", ".avro"]
GLOBS = ["part-*", "*.gz", "*.zst", *(f"*{extension}*" for extension in EXTENSIONS)]
KINDS: list[Kind] = ["multipart", "move", "manifest"]


@pytest.fixture(autouse=True)
def disarmed() -> Iterator[None]:
    yield
    arm("")


def matching(paths: Iterable[str]) -> list[str]:
    return sorted(path for path in paths if any(fnmatch(os.path.basename(path), glob) for glob in GLOBS))


def strays(lake: Path) -> list[str]:
    """Return the files outside the output that a glob matches."""
    return matching(str(path) for path in lake.rglob("*") if not path.is_relative_to(lake / "out"))


def with_bad_records(commit: DirectoryCommitter | ObjectStoreCommitter) -> Winners:
    set_up(commit)
    run_attempt(commit, 0, attempt=1, token=7)  # A losing attempt.
    return Winners([run_attempt(commit, partition, bad="{}\n") for partition in range(2)], {})


def test_hidden_names_are_distinct_and_match_no_glob() -> None:
    parts = itertools.product(["", "_bad_records/"], EXTENSIONS, ["", ".gz", ".zst"])
    names = [directory + part_name(1, extension + packed) for directory, extension, packed in parts]
    hidden = set(map(hidden_name, names))
    assert matching(names) == sorted(names)
    assert matching(hidden) == [] and len(hidden) == len(names)


def test_only_renames_and_syncs_happen_while_staged_parts_match_globs(tmp_path: Path) -> None:
    first = make_commit(tmp_path / "out")
    first.publish(with_bad_records(first))
    first.clean_up()
    exposed: list[str] = []
    disk = FaultyDisk(lambda call, path: exposed.append(call) if strays(tmp_path) else None)
    commit = make_commit(tmp_path / "out", 2, mode="overwrite", disk=disk)
    winners = with_bad_records(commit)
    assert exposed == [] and strays(tmp_path) == []
    commit.publish(winners)
    assert strays(tmp_path) == []
    commit.clean_up()
    # The first of four files has moved; _SUCCESS is last.
    fill = ["rename"] * 4 + ["sync_directory"] * 2
    assert exposed == [*fill, "rename", "rename", "sync_directory", *["rename"] * 4]


def test_old_output_keeps_its_names_until_new_output_is_durable(tmp_path: Path) -> None:
    """A power failure may undo the publishing rename, so the old output must remain restorable."""
    run_job(make_commit(tmp_path / "out"))
    disk = FaultyDisk(lambda call, path: None)
    commit = make_commit(tmp_path / "out", 2, mode="overwrite", disk=disk)
    winners = prepare(commit)
    disk.fault = lambda call, path: OSError(errno.EIO, "") if path == str(tmp_path) else None
    with pytest.raises(CommitRefused):
        commit.publish(winners)
    assert len(strays(tmp_path)) == 2
    disk.fault = lambda call, path: None
    commit.publish(winners)
    assert strays(tmp_path) == []


def test_failure_to_hide_old_output_does_not_fail_job(tmp_path: Path) -> None:
    run_job(make_commit(tmp_path / "out"), 3)
    disk = FaultyDisk(lambda call, path: OSError(errno.EACCES, "") if "/old/output/" in path else None)
    run_job(make_commit(tmp_path / "out", 2, mode="overwrite", disk=disk), 1)
    assert list(contents(tmp_path / "out")) == ["_SUCCESS", "part-00000.txt"] and beside(tmp_path / "out") == []


def test_retraction_restores_old_parts_and_hides_new_ones(tmp_path: Path) -> None:
    run_job(make_commit(tmp_path / "out"))
    before = contents(tmp_path / "out")
    commit = make_commit(tmp_path / "out", 2, mode="overwrite")
    arm("commit.publish.before=error")
    with pytest.raises(StorageFailed):
        commit.publish(with_bad_records(commit))
    assert commit.retract() == "withdrawn"
    assert contents(tmp_path / "out") == before and strays(tmp_path) == []


@pytest.mark.parametrize("point", ["commit.record.after", "commit.move.one", "commit.publish.after"])
def test_files_with_hidden_names_are_recovered(tmp_path: Path, point: str) -> None:
    run_job(make_commit(tmp_path / "out"), 3)
    commit = DirectoryCommitter(make_plan(2, str(tmp_path / "out"), "overwrite"))
    winners = prepare(commit)
    assert os.listdir(commit.paths.attempt(partition=1, attempt=0, token=101)) == [hidden_name("part-00001.txt")]
    arm(f"{point}=error")
    with pytest.raises(StorageFailed):
        commit.publish(winners)
    assert [found.outcome for found in recover(str(tmp_path / "out"))] == [RecoveryOutcome.PUBLISHED]
    assert len(list(open_output(tmp_path / "out").lines())) == 2 and beside(tmp_path / "out") == []


@pytest.mark.parametrize("kind", KINDS)
def test_staged_objects_never_match_a_glob(kind: Kind) -> None:
    store, found = FakeStore(kind), set()
    store.after = lambda request, path: found.update(
        name for name in matching(list(store.objects)) if "_jobrunner" in name
    )
    for number in (1, 2):
        commit = jobs.make_commit(store, number)
        commit.publish(with_bad_records(commit))
        commit.clean_up()
        assert jobs.seen_by_readers(store) == jobs.expected(commit)
    assert found == set()


@pytest.mark.parametrize("kind", KINDS)
def test_objects_with_hidden_names_are_recovered(kind: Kind) -> None:
    store, url = FakeStore(kind), f"s3://{jobs.OUTPUT}"
    plan = make_plan(1, url, "overwrite", kind)
    commit = ObjectStoreCommitter(plan, store=store)
    arm("commit.record.after=error")
    with pytest.raises(StorageFailed):
        commit.publish(prepare(commit))
    assert not matching(store.objects)
    assert [found.outcome for found in StoreLocation(url, jobs.OUTPUT, store).recover()] == [RecoveryOutcome.PUBLISHED]
    assert jobs.seen_by_readers(store) == jobs.expected(commit)


@pytest.mark.parametrize("extension", [".txt", ".txt.gz", ".txt.zst"])
def test_kept_parts_are_read_without_their_extension(extension: str) -> None:
    url = "memory:///globs/out"
    commit = ObjectStoreCommitter(make_plan(1, url, commit="manifest", can_withdraw=False))
    try:
        set_up(commit)
        with commit.open_attempt(0, 0, 1) as attempt:
            file: Any = attempt.create(part_name(0, extension))
            with writing(OutputPlan("", "error", Text(), extension), file) as writer:
                writer.write_pairs([("a", "b")])
            file.records = writer.records
            file.types = writer.stats.types
            file.schema = writer.stats.schema
            commit.publish(Winners([Winner(0, 0, Token(1), attempt.seal())], {}))
        commit.clean_up()

        output = open_output(url)
        assert list(output) == [("a", "b")] and open_location(url).leftovers() == []
        assert output.arrow().to_table().to_pylist() == [{"key": "a", "value": "b"}]

        files = check_directories(list_sources([(url,)]), refuses=True).files
        reader = record_lists(
            InputPlan(Text(), errors="strict", line_bytes_max=100), files, [FileRange(0, 0, files[0].bytes)], {}
        )
        assert list(reader) == [["a\tb"]]
    finally:
        fsspec.filesystem("memory").rm("/globs", recursive=True)
