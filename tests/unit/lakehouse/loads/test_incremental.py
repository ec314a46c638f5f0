"""What an incremental run refuses before it looks at a table, and how it compares files."""

from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.client.submission.requests import make_request
from jobrunner.data.storage.listing import Listing
from jobrunner.lakehouse.commit.loaded_files import FileVersion, file_key
from jobrunner.lakehouse.loads.file_changes import FileChanges
from jobrunner.lakehouse.loads.incremental import with_new_files
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import UNSIZED, InputFile

APPEND = jr.Delta(mode="append")
TWO_INPUTS = [jr.Input("a"), jr.Input("b", "csv")]


@pytest.mark.parametrize(
    ("of_job", "of_run", "message"),
    [
        ({"output_format": "parquet"}, {"input": "a"}, "needs a Delta or Iceberg table or a database as the output"),
        ({"output_format": jr.Delta()}, {"input": "a"}, "needs the mode append .*, not error"),
        ({"output_format": jr.Delta(mode="overwrite_partitions")}, {"input": "a"}, "not overwrite_partitions"),
        ({}, {"input": "a", "limit": 5}, "cannot be combined with limit"),
        ({}, {"input": "-"}, "not the pipe"),
        ({}, {"items": [1]}, "must be files, Delta or Iceberg, not Items"),
        ({"input_format": "delta:version=1"}, {"input": "a"}, "cannot have a fixed version"),
        ({"input_format": "delta"}, {"input": "a", "on_changed": "load"}, "is only for files"),
        ({"inputs": TWO_INPUTS}, {}, "ambiguous for a job with several inputs"),
        ({}, {"input": "a", "incremental": False, "on_changed": "skip"}, "on_changed= needs incremental=True"),
    ],
)
def test_run_is_refused(of_job: dict[str, Any], of_run: dict[str, Any], message: str, tmp_path: Path) -> None:
    job = jr.Job(map=lambda row: [row], **{"output_format": APPEND, **of_job})
    with pytest.raises(SpecError, match=message):
        with_new_files(make_request(job, output=tmp_path, **{"incremental": True, **of_run}), Settings())


@pytest.mark.parametrize(
    "options", [{"incremental": "yes"}, {"on_changed": "skip"}, {"incremental": True, "on_changed": "reload"}]
)
def test_invalid_option_of_source_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(SpecError, match=f"^{list(options)[-1]}= "):
        jr.read_csv("a", **options)


def test_given_input_keeps_options_of_source() -> None:
    job = jr.read_text("a", incremental=True, on_changed="skip").to_job(APPEND)
    (source,) = make_request(job, input="b", output="table").graph.sources
    assert source.urls == ("b",) and source.incremental.on_changed == "skip"


@pytest.mark.parametrize(
    ("loaded", "now", "has_changed"),
    [
        ((1, 5, "a"), (1, 6, "a"), False),
        ((1, 5, "a"), (1, 5, "b"), True),
        ((1, 5, "a"), (2, 5, "a"), True),
        ((1, 5, ""), (1, 4, ""), True),
        ((1, 5, ""), (1, 6, "a"), True),
        ((1, 5, ""), (UNSIZED, -1, ""), False),
    ],
)
def test_etag_decides_before_time(loaded: tuple[int, int, str], now: tuple[int, int, str], has_changed: bool) -> None:
    assert bool(FileVersion(*loaded).change_in(InputFile("url", *now))) == has_changed


def test_record_has_no_secrets_and_tells_their_urls_apart() -> None:
    urls = ["https://host/get?key=secret1", "https://host/get?key=secret2"]
    files = tuple(InputFile(url, 1, 1) for url in urls * 2)
    entries = FileChanges([Listing(files)], {}, header_lines={}).entries_to_record(
        files, {file_key(file.url): "" for file in files}
    )
    assert list(entries) == list(map(file_key, urls)) and len(entries) == 2
    assert "secret" not in str(entries)


def test_option_on_changed_applies_only_to_incremental_inputs() -> None:
    job = jr.Job(
        map=lambda row: [row], inputs=[jr.Input("a", incremental=True), jr.Input("b", "csv")], output_format=APPEND
    )
    new, whole = make_request(job, output="table", on_changed="skip").graph.sources
    assert new.incremental.on_changed == "skip" and whole.incremental is None
