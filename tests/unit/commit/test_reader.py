"""Reading, `recover`, `gc` and `verify`, on a directory and on an in-memory store opened by URL."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest

import jobrunner
from jobrunner.commit.directory.paths import part_name
from jobrunner.commit.manifest import encode_record
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.commit.open_output import open_output
from jobrunner.commit.reader import verify_output
from jobrunner.commit.recovery import RecoveryOutcome
from jobrunner.data.formats.outputs import writing
from jobrunner.data.formats.tabular.arrow_ipc import Arrow
from jobrunner.data.formats.tabular.parquet import Parquet
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.textual.text import Text, unescaped
from jobrunner.data.storage.urls import canonical_url, shown_url
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.ids import Token, job_id_from_number
from jobrunner.support.spec.plan_values import OutputPlan
from tests.support.commits.commit_fixtures import make_commit as make_directory_commit
from tests.support.commits.commit_fixtures import make_plan, open_location, prepare, run_job, set_up

URL = "memory://reader/out"


@pytest.fixture
def store() -> Iterator[None]:
    yield
    memory = fsspec.filesystem("memory")
    if memory.exists("/reader"):
        memory.rm("/reader", recursive=True)


def commit_to(url: str, number: int = 1) -> ObjectStoreCommitter:
    return ObjectStoreCommitter(make_plan(number, url, "error", "manifest", can_swap=False))


def test_reader_returns_only_manifest_contents(tmp_path: Path, store: None) -> None:
    """Stray files are ignored, and modified parts are detected."""
    run_job(make_directory_commit(tmp_path / "out"), 2)
    (tmp_path / "out" / "part-00009.txt").write_text("stray\t1\n")
    run_job(commit_to(URL), 2)
    assert jobrunner.open_output is open_output
    for url in (tmp_path / "out", str(tmp_path / "out"), f"file://{tmp_path}/out", URL):
        output = open_output(url)
        records = list(output)
        assert output.job == job_id_from_number(1) and output.counters == {"lines": 7}
        assert len(records) == 2 and all(key == output.job for key, _ in records)
        table = output.arrow().to_table()
        assert table.column_names == ["key", "value"] and table.num_rows == 2
    (tmp_path / "out" / "part-00000.txt").write_text("other\t1\n")
    with pytest.raises(CorruptData, match="bytes, not"):
        list(open_output(str(tmp_path / "out")))
    (tmp_path / "out" / "part-00001.txt").unlink()
    with pytest.raises(CorruptData, match="is missing"):
        open_output(str(tmp_path / "out")).open(output.parts[1])


def test_replacement_during_read_never_mixes_outputs(tmp_path: Path) -> None:
    """A rerun over the same keys often produces parts of the same size, so a size check is not enough."""
    run_job(make_directory_commit(tmp_path / "out", 1), 2)
    records = iter(open_output(str(tmp_path / "out")))
    next(records)
    run_job(make_directory_commit(tmp_path / "out", 2, mode="overwrite"), 2)
    with pytest.raises(CorruptData, match="has checksum"):
        list(records)


@pytest.mark.parametrize("url", ["memory://reader/none", "/nowhere/at/all"])
def test_opening_uncommitted_output_fails(url: str) -> None:
    """Files without a manifest belong to a running or failed job."""
    with pytest.raises(SpecError, match="no committed output"):
        open_output(url)


def test_text_escapes_are_decoded() -> None:
    r"""Keys may contain tabs, which must survive splitting on the first tab."""
    assert unescaped(r"a\tb\nc\\t\x41") == "a\tb\nc\\t\\x41"


def test_decided_store_output_is_recovered_without_masters(store: None) -> None:
    """All masters may be lost permanently between the commit decision and publication."""
    commit = commit_to(URL)
    winners = prepare(commit, 2)
    place = open_location(URL)
    assert [(one.outcome, one.job) for one in place.recover()] == [(RecoveryOutcome.UNDECIDED, commit.paths.job)]
    from jobrunner.commit.manifest import record_of

    commit.store.put(commit.paths.record, encode_record(record_of(commit._plan, winners)))
    assert [left.is_decided for left in place.leftovers()] == [True]
    assert [one.outcome for one in place.recover()] == [RecoveryOutcome.PUBLISHED]
    assert len(list(open_output(URL))) == 2 and place.recover() == [] and place.leftovers() == []
    assert verify_output(URL).ok


def test_leftovers_of_dead_jobs_are_found_and_deleted(tmp_path: Path, store: None) -> None:
    """A job whose masters are lost leaves staging files behind. Committed files are not leftovers."""
    run_job(commit_to(URL, 1), 2)
    dead = commit_to(URL, 2)
    prepare(dead, 1)
    prepare(make_directory_commit(tmp_path / "out", 2))
    for url in (URL, str(tmp_path / "out")):
        place = open_location(url)
        (left,) = place.leftovers()
        assert (left.job, left.is_decided) == (dead.paths.job, False) and left.files
        place.delete(left)
        assert place.leftovers() == []
    assert verify_output(URL).ok and list(tmp_path.iterdir()) == []


def test_corruption_on_store_is_reported(store: None) -> None:
    """As on disk, each corrupt part is reported individually."""
    commit = commit_to(URL)
    run_job(commit, 2)
    part = open_output(URL).parts[0]
    commit.store.put(commit.paths.part(part.path), b"other")
    problems = "\n".join(verify_output(URL).problems)
    assert "bytes, not" in problems and "has checksum" in problems
    assert not verify_output("memory://reader/none").ok


def test_manifest_with_missing_files_is_rejected_on_open(store: None) -> None:
    """On most stores, a failed job's stale publisher can still create _SUCCESS."""
    run_job(commit_to(URL), 2)
    memory = fsspec.filesystem("memory")
    found = open_output(URL).parts[0]
    memory.rm_file(f"/reader/out/{found.path}")
    with pytest.raises(CorruptData, match=r"1 of \d files that _SUCCESS lists are missing; j-\w+ failed, or"):
        open_output(URL)
    assert not verify_output(URL).ok


def test_empty_output_yields_no_records(tmp_path: Path) -> None:
    """A job with no partitions writes only a manifest."""
    commit = make_directory_commit(tmp_path / "out")
    set_up(commit)
    commit.publish(Winners([], {}))
    output = open_output(str(tmp_path / "out"))
    assert list(output) == [] and output.arrow().to_table().column_names == ["key", "value"]


@pytest.mark.parametrize(
    ("shape", "packed"),
    [*itertools.product([Text(), Csv(), JsonLines()], ["", ".gz", ".zst"]), (Parquet(), ""), (Arrow(), "")],
)
def test_empty_and_differently_typed_parts_form_one_dataset(tmp_path: Path, shape: Any, packed: str) -> None:
    """With few keys, the first part is often empty. "007" must not become 7, and no row may become a header."""
    commit = make_directory_commit(tmp_path / "out", format=shape)
    set_up(commit)
    plan = OutputPlan("", "error", shape, shape.extension + packed)
    winners = []
    for partition, pairs in enumerate([[], [("007", 1), ("7", 2)], [], [("a", 0.5)]]):
        with commit.open_attempt(partition, 0, partition + 1) as attempt:
            file = attempt.create(part_name(partition, plan.extension))
            with writing(plan, file) as writer:  # type: ignore[arg-type]
                writer.write_pairs(pairs)
            file.records = writer.records
            winners.append(Winner(partition, 0, Token(partition + 1), attempt.seal()))
    commit.publish(Winners(winners, {}))
    rows = [tuple(row.values()) for row in open_output(str(tmp_path / "out")).arrow().to_table().to_pylist()]
    assert [(key, float(value)) for key, value in rows] == [("007", 1), ("7", 2), ("a", 0.5)]
    assert verify_output(str(tmp_path / "out")).ok


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("s3://bucket/a:b@c", "s3://bucket/a:b@c"),
        ("ftp://me:secret@host/x", "ftp://me:***@host/x"),
        ("https://h/x?X-Amz-Signature=abc&part=3", "https://h/x?X-Amz-Signature=***&part=3"),
        ("cannot open sftp://u:p@h/x: no", "cannot open sftp://u:***@h/x: no"),
        ("abfs://c@account.host/x?sig=q%3D&sv=1", "abfs://c@account.host/x?sig=***&sv=1"),
    ],
)
def test_store_credentials_are_never_shown(url: str, shown: str) -> None:
    """Errors, logs and manifests may be read by users who should not have the credentials."""
    assert shown_url(url) == shown


def test_store_urls_are_canonicalized() -> None:
    """Two URLs for the same output would take different path locks."""
    assert canonical_url("s3a://b/x/") == canonical_url("S3://b/x") == "s3://b/x"
    assert canonical_url("gcs://b/x") == "gs://b/x"


def test_format_is_not_guessed_if_the_manifest_lacks_it(tmp_path: Path) -> None:
    run_job(make_directory_commit(tmp_path / "out"), 1)
    success = tmp_path / "out" / "_SUCCESS"
    success.write_text(success.read_text().replace('"formats"', '"unknown"'))
    with pytest.raises(SpecError, match=r"records no format for part-00000\.txt"):
        list(open_output(tmp_path / "out"))
    assert len(list(open_output(tmp_path / "out", format="text"))) == 1


def test_csv_is_read_with_the_delimiter_that_it_was_written_with(tmp_path: Path) -> None:
    format = Csv(delimiter=";")
    job = jobrunner.Job(map=lambda key: [(key, "x,y")], output_format=format)
    job.run(items=["a,b"], output=tmp_path / "out", inline=True)
    assert list(open_output(tmp_path / "out", format=Csv())) == [("a,b", "x,y")]
    assert "separator=';'" in format.open_sink().reading_hint("part-*", has_rows=False)
    assert "delim=';'" in format.open_sink().reading_hint("part-*", has_rows=True)
