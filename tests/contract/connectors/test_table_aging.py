"""Compaction, and the metadata of tables after many commits. The tables' own libraries read the results."""

import json
import uuid
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import PostCommitHookProperties, write_deltalake
from pyiceberg.types import LongType

import jobrunner as jr
from jobrunner.cli.commands import outputs
from jobrunner.lakehouse.commit import compaction
from jobrunner.lakehouse.commit.loaded_files import read_loaded_files
from jobrunner.lakehouse.format import parquet_source
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.lakehouse.format.table import JobMark, JobOutcome, TableChange, TableSnapshot
from jobrunner.support.errors import CorruptData
from tests.support.formats.tables import KINDS, Lake, before_next_commit, in_order

ROWS = [{"day": day, "n": n} for n, day in enumerate("abab")]
only_delta = pytest.mark.parametrize("lake", ["delta"], indirect=True)
only_iceberg = pytest.mark.parametrize("lake", ["iceberg"], indirect=True)


@pytest.fixture(params=KINDS)
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> Lake:
    return Lake(request.param, tmp_path)


def fill(lake: Lake) -> None:
    """Write two files to each of two partitions."""
    lake.write(ROWS[:2], partition_by=["day"])
    lake.write(ROWS[2:])


def compact(lake: Lake) -> tuple[int, int, int]:
    report = jr.compact(lake.name, lake.format())
    return report.files_removed, report.files_added, report.files_kept


def latest(lake: Lake) -> TableSnapshot:
    return load_snapshot(lake.format().open_sink().address(lake.name))


def merge(lake: Lake, row: dict[str, Any]) -> None:
    jr.from_items([row]).write(lake.name, lake.format(mode="merge", on="n"), inline=True)


def set_properties(lake: Lake, properties: dict[str, str]) -> None:
    if lake.kind == "delta":
        keeps_log = PostCommitHookProperties(cleanup_expired_logs=False)
        lake.table().alter.set_table_properties(properties, post_commithook_properties=keeps_log)
    else:
        lake.table().transaction().set_properties(properties).commit_transaction()


def expire(lake: Lake) -> None:
    if lake.kind == "delta":
        set_properties(lake, {"delta.logRetentionDuration": "interval 0 seconds"})
        lake.table().vacuum(retention_hours=0, dry_run=False, enforce_retention_duration=False, full=True)
        lake.table().create_checkpoint()
        lake.table().cleanup_metadata()
    else:
        lake.table().maintenance.expire_snapshots().older_than(datetime(9999, 1, 1, tzinfo=UTC)).commit()


def test_compaction_changes_no_row(lake: Lake) -> None:
    typed = {"day": date(2026, 1, 2), "price": Decimal("1.5"), "at": datetime(9999, 1, 1, tzinfo=UTC)}
    for more in ({"s": [{"a": 1}]}, {"s": [{"a": 2, "b": "x"}, None], "new": 0.5}):
        rows = [{"text": text, **typed, **more} for text in ("a b/%ü=+", None)]
        lake.write(rows, partition_by=["text", "day"], schema_mode="merge")
    before, files, version = lake.rows(), set(lake.files()), lake.version()
    assert compact(lake) == (4, 2, 0)
    assert compact(lake) == (0, 0, 2)
    assert lake.rows() == before and lake.polars().filter(text="a b/%ü=+").collect().height == 2
    assert lake.version() == version + 1 and files < set(lake.files())
    lake.assert_clean()


def test_read_suggests_a_compaction_only_if_it_helps(
    lake: Lake, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(parquet_source, "_EXCESS_FILES_MAX", 1)
    fill(lake)
    for _ in range(2):
        assert len(jr.read(lake.name, lake.format()).filter(jr.col("n") >= 0).collect(inline=True)) == 4
        assert caplog.text.count("jobrunner compact") == 1
        compact(lake)


def test_required_fields_stay_required(lake: Lake) -> None:
    required = pa.field("n", pa.int64(), nullable=False)
    schema = pa.schema([required, ("s", pa.struct([required])), ("m", pa.map_(pa.string(), pa.int64()))])
    for inner in ({"n": 1}, None):
        lake.write(pa.table({"n": [1], "s": [inner], "m": [[("k", 1)]]}, schema), schema=schema)
    before = lake.read()
    assert compact(lake) == (2, 1, 0) and lake.read() == before


def test_sizes_of_files_and_row_groups_are_limited(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    for count in (1, 1, 1, 1_000, 1, 1):
        lake.write(pa.table({"n": range(count)}))
    size = latest(lake).scan().files[0].bytes
    monkeypatch.setattr(compaction, "_SMALL_FILE_BYTES", 2 * size)
    monkeypatch.setattr(compaction, "_TARGET_FILE_BYTES", 3 * size)
    monkeypatch.setattr(compaction, "_ROW_GROUP_BYTES", 16)
    assert compact(lake) == (5, 2, 1)
    footers = [pq.read_metadata(file.url) for file in latest(lake).scan().files]
    assert [(footer.num_rows, footer.num_row_groups) for footer in footers] == [(1_000, 1), (3, 2), (2, 1)]


@pytest.mark.parametrize(("rival", "removed"), [("append", 4), ("merge", 2), ("compact", 0), ("overwrite", 0)])
def test_compaction_keeps_a_rivals_commit(
    lake: Lake, monkeypatch: pytest.MonkeyPatch, rival: str, removed: int
) -> None:
    fill(lake)
    row = {"day": "c", "n": 0}
    actions = {"merge": lambda: merge(lake, row), "compact": lambda: compact(lake)}
    before_next_commit(lake, monkeypatch, actions.get(rival, lambda: lake.write([row], rival)))
    assert compact(lake)[0] == removed
    expected = {"append": [*ROWS, row], "merge": [*ROWS[1:], row], "compact": ROWS, "overwrite": [row]}
    assert lake.rows() == in_order(expected[rival])
    if lake.kind == "iceberg" and removed:
        assert not lake.orphaned_manifests()


def test_merge_of_compacted_files_fails(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(lake)
    before_next_commit(lake, monkeypatch, lambda: compact(lake))
    with pytest.raises(jr.JobrunnerError, match="run the job again"):
        merge(lake, {"day": "c", "n": 0})
    assert lake.rows() == in_order(ROWS)
    merge(lake, {"day": "c", "n": 0})
    assert lake.rows() == in_order([*ROWS[1:], {"day": "c", "n": 0}])


def test_compaction_survives_a_lost_response(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(lake)
    commit = type(latest(lake)).commit

    def unanswered(*arguments: Any) -> None:
        commit(*arguments)
        raise TimeoutError

    monkeypatch.setattr(type(latest(lake)), "commit", unanswered)
    assert compact(lake) == (4, 2, 0) and lake.rows() == in_order(ROWS)


def test_failed_compaction_leaves_no_file(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    # As if the file were lost after this check.
    monkeypatch.setattr(compaction, "file_problems", lambda *_: [])
    fill(lake)
    Path(latest(lake).scan().files[-1].url).unlink()
    files = lake.files()
    with pytest.raises(jr.SpecError, match="day=b"):
        compact(lake)
    assert lake.files() == files


@only_delta
def test_delta_compaction_changes_no_data_and_keeps_the_log(lake: Lake, capsys: pytest.CaptureFixture[str]) -> None:
    fill(lake)
    lake.table().alter.add_constraint({"small": "n < 9"})
    set_properties(lake, {"delta.appendOnly": "true", "delta.enableChangeDataFeed": "true"})
    set_properties(lake, {"delta.logRetentionDuration": "interval 0 seconds", "delta.checkpointInterval": "1"})
    outputs.compact(lake.name, as_json=True)
    assert json.loads(capsys.readouterr().out) == {"files_removed": 4, "files_added": 2, "files_kept": 0}
    entries = sorted(Path(lake.name, "_delta_log").glob("*.json"))
    assert len(entries) == 6 and entries[-1].read_text().count('"dataChange":false') == 6


@only_delta
def test_delta_file_that_cannot_be_removed_is_not_copied(lake: Lake, caplog: pytest.LogCaptureFixture) -> None:
    fill(lake)
    entry = Path(lake.name, "_delta_log", f"{0:020}.json")
    entry.write_text(entry.read_text().replace("day=a", "day%3Da"))
    assert compact(lake) == (2, 1, 2) and lake.rows() == in_order(ROWS) and "escapes" in caplog.text


def test_refusals_name_their_reason(tmp_path: Path) -> None:
    rows = pa.table({"n": [1], "rate": [0.5]})
    write_deltalake(tmp_path / "a", rows, configuration={"delta.columnMapping.mode": "name"})
    write_deltalake(tmp_path / "b", rows, partition_by=["rate"])
    for name, format, reason in [
        ("a", None, "column mapping"),
        ("b", None, "partitioned by rate"),
        ("b", "csv", "delta or iceberg"),
        ("b", "delta:version=0", "without a version"),
        ("c", None, "existing Delta or Iceberg"),
    ]:
        with pytest.raises(jr.SpecError, match=reason):
            jr.compact(tmp_path / name, format)


@only_iceberg
def test_iceberg_compaction_follows_schemas_and_specs(lake: Lake) -> None:
    noon = datetime(2026, 1, 2, 12)
    for _ in range(2):
        lake.write(pa.table({"n": pa.array([1], "int32"), "at": [noon], "x": [1]}), partition_by=["n"])
    lake.table().update_schema().update_column("n", LongType()).rename_column("x", "y").commit()
    lake.table().update_spec().remove_field("n").add_field("at", "day").commit()
    for n in (1, 2):
        lake.write([{"n": n, "at": noon, "y": 2}])
    before = lake.rows()
    assert compact(lake) == (4, 2, 0) and lake.rows() == before
    assert len(lake.table().scan("n = 1 and at > '2026-01-02T00:00:00'").to_arrow()) == 3
    summary = lake.table().current_snapshot().summary
    assert (summary.operation.value, summary["total-records"], summary["total-data-files"]) == ("replace", "4", "2")


@only_iceberg
def test_iceberg_manifests_are_merged_and_old_metadata_is_dropped(lake: Lake) -> None:
    lake.write([{"n": 0}])
    set_properties(lake, {"commit.manifest.min-count-to-merge": "4", "write.metadata.previous-versions-max": "10"})
    for n in range(1, 14):
        lake.write([{"n": n}])
    table = lake.table()
    new, merged = (one.fetch_manifest_entry(table.io) for one in table.current_snapshot().manifests(table.io))
    assert [entry.status.name for entry in new + merged] == ["ADDED"] + ["EXISTING"] * 13
    origins = {(entry.snapshot_id, entry.sequence_number) for entry in new + merged}
    assert origins == {(one.snapshot_id, one.sequence_number) for one in table.snapshots()}
    assert len(lake.rows()) == 14 and not lake.orphaned_manifests()
    assert sum(path.endswith(".metadata.json") for path in lake.files()) == 11
    set_properties(lake, {"write.metadata.delete-after-commit.enabled": "false"})
    files = set(lake.files())
    lake.write([{"n": 14}])
    assert files < set(lake.files())


@only_iceberg
def test_iceberg_partition_values_that_pyiceberg_rounds_are_not_rewritten(lake: Lake) -> None:
    lake.write([{"rate": 0.1}])
    lake.table().update_spec().add_identity("rate").commit()
    for _ in range(2):
        lake.table().append(pa.table({"rate": [0.1]}))
    lake.table().update_spec().remove_field("rate").commit()
    set_properties(lake, {"commit.manifest.min-count-to-merge": "2"})
    lake.write([{"rate": 0.1}])
    assert lake.table().inspect.manifests()["partition_spec_id"].to_pylist().count(1) == 2
    assert compact(lake) == (2, 1, 2)


def test_compaction_and_expiry_forget_nothing(lake: Lake, tmp_path: Path) -> None:
    def load(key: str) -> str:
        rows = jr.read_json(f"{tmp_path}/*.json", incremental=True).map(
            lambda row: {"n": 6 // row["n"]}, on_error="keep"
        )
        return rows.write(lake.name, lake.format(mode="append"), job_id=key, inline=True).report.outcome

    for n in (1, 2):
        (tmp_path / f"{n}.json").write_text(f'{{"n": {n}}}\n{{"n": 0}}\n')
        load(f"night-{n}")
    assert len(read_loaded_files(lake.format().open_sink().address(lake.name), latest(lake)).blocks) == 1
    assert compact(lake) == (2, 1, 0)
    latest(lake).commit(JobMark("j-fenced", JobOutcome.ABORTED, uuid.uuid4()), TableChange("append", []))
    expire(lake)
    assert latest(lake).outcome("j-fenced") == JobOutcome.ABORTED
    assert (load("night-1"), load("night-3")) == ("already committed", "nothing new")
    assert len(list(jr.open_output(lake.location, name="bad_records"))) == 2
    with pytest.raises(jr.SpecError, match="exists"):
        lake.submit("error")
    assert lake.rows() == [{"n": 3}, {"n": 6}]


@only_iceberg
def test_iceberg_commit_keeps_retention_of_main_branch(lake: Lake) -> None:
    lake.write([{"n": 0}])
    table = lake.table()
    retention = {"min_snapshots_to_keep": 50, "max_snapshot_age_ms": 10**10, "max_ref_age_ms": 10**11}
    table.manage_snapshots().create_branch(table.current_snapshot().snapshot_id, "main", **retention).commit()
    lake.write([{"n": 1}])
    main = lake.table().refs()["main"]
    assert {name: getattr(main, name) for name in retention} == retention
    assert len(lake.rows()) == 2


def test_damaged_file_is_not_copied(lake: Lake) -> None:
    fill(lake)
    path = Path(latest(lake).scan().files[0].url)
    path.write_bytes(path.read_bytes().replace(b"parquet-cpp", b"parquet-cpq"))
    with pytest.raises(CorruptData, match="has checksum"):
        compact(lake)
    assert len(latest(lake).scan().files) == 4


def test_no_bounds_hide_nan(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compaction, "_ROW_GROUP_BYTES", 1)
    lake.write([{"n": 0.5, "score": 1.5}])
    lake.write([{"n": 1.5, "score": 2.5}, {"n": 2.5, "score": float("nan")}])
    compact(lake)
    group = pq.read_metadata(latest(lake).scan().files[0].url).row_group(1)
    assert group.column(0).is_stats_set and not group.column(1).is_stats_set
    lake.table().delete("score < 10")
    assert [row["n"] for row in lake.rows()] == [2.5]


def test_nan_after_the_first_row_group_starts_a_file_without_bounds(lake: Lake) -> None:
    scores = pa.table({"score": [1.5] * 200_000 + [float("nan")]})
    settings = {"shuffle.buffer_bytes_max": 1 << 20}
    jr.from_arrow(scores).write(lake.name, lake.format(), inline=True, mappers=1, settings=settings)
    urls = [file.url for file in latest(lake).scan().files]
    assert sorted(pq.read_metadata(url).row_group(0).column(0).is_stats_set for url in urls) == [False, True]
    assert sum(pq.read_metadata(url).num_rows for url in urls) == len(scores)
    lake.assert_clean()
    lake.table().delete("score < 10")
    assert len(lake.rows()) == 1


@only_iceberg
def test_compression_is_kept(lake: Lake) -> None:
    lake.write(ROWS)
    lake.table().append(pa.Table.from_pylist([{"day": "a", "n": n} for n in range(1_000)]))
    compact(lake)
    assert pq.read_metadata(latest(lake).scan().files[0].url).row_group(0).column(0).compression == "ZSTD"
