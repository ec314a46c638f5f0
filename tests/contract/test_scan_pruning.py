"""Filters on files and tables that other programs wrote lose no row, whatever their statistics omit or round."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from random import Random

import duckdb
import polars
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyiceberg.transforms import DayTransform

import jobrunner as jr
from jobrunner import col
from jobrunner.dataset.lowering.compiler import compile_plan
from jobrunner.support.errors import JobrunnerError
from tests.contract.connectors.test_table_reading import append, column, delta_by_hand
from tests.support.formats.scans import POOLS, check_random_filters, job_rows, random_table, scan_of, table_of
from tests.support.formats.tables import KINDS, Lake

IN_TABLES = [name for name in POOLS if name != "unsigned"]


def kept(lake, condition):
    return sorted(table_of(scan_of(lake.name, lake.format()), ["id"], [condition])["id"].to_pylist())


@pytest.mark.parametrize("writer", ["pyarrow", "duckdb", "polars"])
@pytest.mark.ci_cases("pyarrow")
def test_parquet_filters_lose_no_row(tmp_path, writer):
    random = Random(writer)
    for number in range(12):
        table = random_table(random, POOLS, rows=6, first_id=6 * number)
        path = tmp_path / f"{number:02}.parquet"
        if writer == "duckdb":
            duckdb.from_arrow(table).write_parquet(str(path))
        elif writer == "polars":
            polars.from_arrow(table).write_parquet(path, row_group_size=3)
        else:
            pq.write_table(table, path, row_group_size=3, store_decimal_as_integer=True)
    assert check_random_filters(random, scan_of(tmp_path), count=200) == set(POOLS)


@pytest.mark.parametrize("partition_by", [(), ("flag", "small")])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.ci_cases("delta-partition_by1", "iceberg-partition_by1")
def test_table_filters_lose_no_row(tmp_path, kind, partition_by):
    random = Random(kind)
    lake = Lake(kind, tmp_path)
    for number in range(12):
        append(lake, random_table(random, IN_TABLES, rows=3, first_id=3 * number), partition_by)
        # The table keeps its partitioning.
        if kind == "iceberg":
            partition_by = ()
    assert check_random_filters(random, scan_of(lake.name, lake.format()), count=200) == set(IN_TABLES)


@pytest.mark.parametrize("kind", KINDS)
def test_table_skips_files_without_opening_them(tmp_path, kind):
    lake = Lake(kind, tmp_path)
    append(lake, pa.table({"id": [1, 2], "text": ["a", "b"]}))
    for path in tmp_path.rglob("*.parquet"):
        path.unlink()
    append(lake, pa.table({"id": [3, 4], "text": ["c", "d"]}))
    assert kept(lake, col("id") > 2) == kept(lake, col("text") >= "c") == [3, 4]
    narrowed = scan_of(lake.name, lake.format()).narrow([], [col("id") > 2])
    assert (narrowed.files, narrowed.skipped_files, narrowed.size.rows) == (1, 1, 2)


@pytest.mark.parametrize("kind", KINDS)
def test_job_reads_version_that_is_current_at_submission(tmp_path, kind):
    lake = Lake(kind, tmp_path)
    append(lake, pa.table({"id": [1, 2]}))
    job = jr.read(lake.name, lake.format()).filter(col("id") > 2).to_job("jsonl")
    assert list(job.run(output=tmp_path / "empty", inline=True).results()) == []
    append(lake, pa.table({"id": [3]}))
    assert list(job.run(output=tmp_path / "later", inline=True).results()) == ['{"id": 3}']


@pytest.mark.parametrize("options", [{"mode": "overwrite"}, {"mode": "merge", "on": "id"}], ids=["overwrite", "merge"])
@pytest.mark.parametrize("kind", KINDS)
def test_rewrite_of_own_input_notices_commit_during_planning(tmp_path, monkeypatch, kind, options):
    lake = Lake(kind, tmp_path)
    append(lake, pa.table({"id": [1], "x": [1]}))

    def append_then_compile(*arguments, **keywords):
        append(lake, pa.table({"id": [1], "x": [2]}))
        return compile_plan(*arguments, **keywords)

    monkeypatch.setattr("jobrunner.dataset.loads.deferred.compile_plan", append_then_compile)
    with pytest.raises(JobrunnerError, match=r"changed after the job read it|another writer added"):
        jr.read(lake.name, lake.format()).write(lake.name, lake.format(**options), inline=True)
    assert len(lake.rows()) == 2


def by_hand(tmp_path, table, fields, statistics, features=(), **metadata):
    lake = Lake("delta", tmp_path)
    Path(lake.name).mkdir(parents=True)
    pq.write_table(table, Path(lake.name, "a.parquet"), row_group_size=2, write_statistics=not statistics)
    action = {"stats": json.dumps({"numRecords": len(table), **statistics})}
    delta_by_hand(lake, fields, {"a.parquet": action}, list(features), **metadata)
    return lake


def test_rounded_delta_statistics_are_widened(tmp_path):
    values = {
        "time": datetime(2026, 1, 1, 0, 0, 0, 999, UTC),
        "exact": Decimal("12345678901234567.89"),
        "text": "a" * 32 + "\U0001f600",
    }
    table = pa.table({"id": [1]} | {name: [value] for name, value in values.items()})
    fields = [
        column("id", "long"),
        column("time", "timestamp"),
        column("exact", "decimal(19,2)"),
        column("text", "string"),
    ]
    low = {"time": "2026-01-01T01:00:00.000+01:00", "exact": 12345678901234568, "text": "a" * 32}
    lake = by_hand(tmp_path, table, fields, {"minValues": low, "maxValues": low | {"text": "a" * 32 + "\ufffd"}})
    for name, value in values.items():
        assert kept(lake, col(name) == value) == [1], name
    assert kept(lake, col("time") > datetime(2026, 1, 1, 0, 0, 1, tzinfo=UTC)) == kept(lake, col("text") > "b") == []


@pytest.mark.parametrize(
    "statistics", [{}, {"minValues": {"col-1": 1, "col-2": 10}, "maxValues": {"col-1": 4, "col-2": 40}}]
)
def test_statistics_follow_column_mapping(tmp_path, statistics):
    table = pa.table({"col-1": [1, 2, 3, 4], "col-2": [10, 20, 30, 40]})
    fields = [column("id", "long", 1), column("col-1", "long", 2)]
    configuration = {"delta.columnMapping.mode": "name", "delta.columnMapping.maxColumnId": "2"}
    lake = by_hand(tmp_path, table, fields, statistics, ["columnMapping"], configuration=configuration)
    assert kept(lake, col("col-1") == 40) == ([1, 2, 3, 4] if statistics else [3, 4])
    assert kept(lake, col("col-1") == 4) == []


@pytest.mark.parametrize("mappers", [None, 3])
def test_tasks_divide_remaining_groups_of_table(tmp_path, mappers):
    lake = by_hand(tmp_path, pa.table({"id": range(20)}), [column("id", "long")], {})
    narrowed = scan_of(lake.name, "delta").narrow(["id"], [col("id").is_in([3, 16])])
    assert [row["id"] for row in job_rows(narrowed, tmp_path / "out", mappers=mappers)] == [2, 3, 16, 17]


def test_iceberg_skips_days_without_metrics(tmp_path):
    lake = Lake("iceberg", tmp_path)
    times = [datetime(1969, 12, 31, 5), datetime(2026, 1, 1, 23, 59, 59, 999_999), datetime(2026, 1, 2)]
    rows = pa.table({"id": [0, 1, 2], "time": times})
    catalog = lake.open_catalog()
    catalog.create_namespace("shop")
    table = catalog.create_table(lake.name, rows.schema, properties={"write.metadata.metrics.default": "none"})
    table.update_spec().add_field("time", DayTransform()).commit()
    output_format = jr.Iceberg(catalog=lake.format().catalog, mode="append")
    jr.Job(map=lambda row: [row], output_format=output_format).run(
        items=rows.to_pylist(), output=lake.name, inline=True
    )
    # Only the partitions remain to judge by.
    for path in tmp_path.rglob("*.parquet"):
        path.unlink()
    scan = scan_of(lake.name, lake.format())
    assert [scan.narrow([], [col("time") == time]).files for time in times] == [1, 2, 2]


def test_sources_read_tables(tmp_path):
    delta = Lake("delta", tmp_path)
    iceberg = Lake("iceberg", tmp_path)
    for lake in (delta, iceberg):
        append(lake, pa.table({"id": [1]}))
    snapshot = iceberg.table().current_snapshot().snapshot_id
    for lake in (delta, iceberg):
        append(lake, pa.table({"id": [2]}))
    assert jr.read_delta(delta.name).count(inline=True) == 2
    assert jr.read_delta(delta.name, version=0).collect(inline=True) == [{"id": 1}]
    first = jr.read_iceberg(iceberg.name, catalog=iceberg.format().catalog, snapshot=snapshot)
    assert first.collect(inline=True) == [{"id": 1}]
