"""A long list of files leaves the plan, and each task reads only its own split."""

from pathlib import Path

import pytest

from jobrunner import Job
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.data.storage.blobs import catalog
from jobrunner.data.storage.record_files import pack_records, read_record_part, verified_record
from jobrunner.engine.planner.build import BuiltJob
from jobrunner.engine.planner.plan import decode_plan, with_own_split, with_whole_listing
from jobrunner.support.errors import CorruptData
from jobrunner.support.settings.loader import checked_settings


def lengths(line: str) -> list[tuple[str, int]]:
    return [(line, len(line))]


def planned(directory: Path, *, files: int) -> BuiltJob:
    directory.mkdir()
    for number in range(files):
        (directory / f"{number:03}.txt").write_text("a line\n" * (number % 5))
    settings = checked_settings({"limits.plan_entries_max": 10, "input.split_bytes": 20})
    request = make_request(Job(map=lengths), input=directory, output=directory.parent / "out")
    return prepare(request, settings, slots=lambda: 1)


def read_record(path: Path, number: int) -> bytes:
    stored = b""
    more = True
    while more:
        part, more = read_record_part(str(path), number, offset=len(stored), bytes_max=7)
        stored += part
    return verified_record(stored)


def test_plan_of_workers_does_not_grow_with_the_files(tmp_path: Path) -> None:
    few = planned(tmp_path / "a", files=20)
    many = planned(tmp_path / "b", files=400)
    assert len(many.blobs[many.submit.plan]) < len(few.blobs[few.submit.plan]) + 100


def test_each_split_and_the_whole_listing_are_restored_from_uploaded_blobs(tmp_path: Path) -> None:
    built = planned(tmp_path / "in", files=20)
    plan = decode_plan(built.blobs[built.submit.plan])
    assert plan.listing is not None
    uploaded = {blob.hash: catalog.open(blob.hash).read() for blob in built.submit.large_blobs}
    (tmp_path / "splits").write_bytes(uploaded[plan.listing.splits])
    for number, ranges in enumerate(built.plan.splits):
        split = with_own_split(plan, read_record(tmp_path / "splits", number)).split(number)
        found = [(split.files[one.file], one.start, one.length) for one in split.ranges]
        assert found == [(built.plan.inputs[one.file], one.start, one.length) for one in ranges]
    with pytest.raises(IndexError):
        plan.split(0)
    whole = with_whole_listing(plan, uploaded[plan.listing.whole])
    assert (whole.inputs, whole.splits) == (built.plan.inputs, built.plan.splits)
    # File 0 is empty.
    assert plan.path_files == whole.path_files == (built.plan.inputs[1],)


def test_missing_and_damaged_records_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "records"
    content = b"".join(pack_records([b"first", b"", b"third"]))
    path.write_bytes(content.replace(b"third", b"thirt"))
    assert [read_record(path, 0), read_record(path, 1)] == [b"first", b""]
    for number in (-1, 2, 3, 1 << 70):
        with pytest.raises(CorruptData):
            read_record(path, number)
    with pytest.raises(CorruptData):
        read_record_part(str(path), 0, offset=-1, bytes_max=7)
