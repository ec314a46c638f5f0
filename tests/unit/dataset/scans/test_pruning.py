"""Filters skip directories and row groups, but never a row that matches."""

from datetime import UTC, date, datetime, timedelta, timezone
from random import Random

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner import col
from jobrunner.data.formats.read_context import ScanWork
from jobrunner.engine.planner.task_goals import SplitRequest
from jobrunner.support.settings.structs import InputSection
from tests.support.formats.scans import POOLS, check_random_filters, job_rows, random_table, run_job, scan_of, table_of

NAN = float("nan")


def kept(path, condition, format="parquet"):
    return table_of(scan_of(path, format), ["id"], [condition])["id"].to_pylist()


def write_groups(path, values, *, size=2, metadata=None, **options):
    table = pa.table({"id": range(len(values)), "x": values}, metadata=metadata)
    pq.write_table(table, path / "a.parquet", row_group_size=size, **options)


@pytest.mark.long
def test_random_filters_lose_no_row(tmp_path):
    random = Random(1)
    pq.write_table(random_table(random, POOLS, rows=40), tmp_path / "a.parquet", row_group_size=4)
    pq.write_table(random_table(random, list(POOLS)[::2], rows=8, first_id=40), tmp_path / "b.parquet")
    assert check_random_filters(random, scan_of(tmp_path), count=120) == set(POOLS)


@pytest.mark.parametrize(
    ("values", "condition", "ids"),
    [
        ([1, 2, 3, 4], col("x") > 2, [2, 3]),
        ([1, 2, 3, 4], col("x") == 2.5, []),
        ([1, 2, 3, 4], col("x").is_in(range(3, 1_000)), [2, 3]),
        ([1, 2, 3, 4], col("x") + 1 > 9, [0, 1, 2, 3]),
        ([1, 1, 3, None], col("x") != 1, [2, 3]),
        ([None, None, 3, 4], col("x").is_null(), [0, 1]),
        ([None, None, 3, 4], ~(col("x") > 9), [2, 3]),
        ([1.0, NAN, 2.0, 2.0], col("x") != 1.0, [0, 1, 2, 3]),
        ([1.0, NAN, 2.0, 2.0], ~(col("x") < 5.0), [0, 1, 2, 3]),
        ([1.0, NAN, 2.0, 2.0], col("x") > 1.5, [2, 3]),
        (["a", "ab", "b", "c"], col("x").str.starts_with("b"), [2, 3]),
        (pa.array(["a", "a", "b", "c"]).dictionary_encode(), col("x") == "a", [0, 1]),
        (pa.array([1, 2, 1 << 31, (1 << 32) - 1], pa.uint32()), col("x") > 5, [2, 3]),
        (
            pa.array([0, 1, 7_200, 7_201], pa.timestamp("s", "+05:00")),
            col("x") > datetime(1970, 1, 1, 3, tzinfo=timezone(timedelta(hours=2))),
            [2, 3],
        ),
        ([datetime(2025, 1, 1)] * 2 + [datetime(2026, 1, 1)] * 2, col("x").dt.year() == 2026, [2, 3]),
        ([{"a": None}] * 2 + [None] * 2, col("x").is_not_null(), [0, 1, 2, 3]),
    ],
    ids=lambda value: str(value)[:40],
)
def test_row_groups_are_skipped(tmp_path, values, condition, ids):
    write_groups(tmp_path, values)
    assert kept(tmp_path, condition) == ids


def test_statistics_of_other_numbers_are_ignored(tmp_path):
    write_groups(tmp_path, [datetime(2026, 1, 1), datetime(1970, 1, 1, 1)], use_deprecated_int96_timestamps=True)
    assert kept(tmp_path, col("x") == datetime(2026, 1, 1)) == [0, 1]
    write_groups(tmp_path, [date(1000, 1, 6)], metadata={"org.apache.spark.legacyDateTime": ""})
    assert kept(tmp_path, col("x") == date(1000, 1, 1)) == [0]


def test_old_writer_is_trusted_only_for_signed_integers(tmp_path):
    write_groups(tmp_path, ["a", "b", "c", "d"])
    path = tmp_path / "a.parquet"
    path.write_bytes(path.read_bytes().replace(b"parquet-cpp-arrow", b"parquet-cpp-older"))
    assert kept(tmp_path, col("x") == "a") == [0, 1, 2, 3]
    assert kept(tmp_path, col("id") == 0) == [0, 1]


def test_bounds_lose_nanoseconds_like_values(tmp_path):
    write_groups(tmp_path, pa.array([-1_999, -1_001, 1_001, 1_999], pa.timestamp("ns", "UTC")))
    scan = scan_of(tmp_path, jr.Parquet(nanoseconds="drop"))
    for row in table_of(scan).to_pylist():
        assert row["id"] in table_of(scan, ["id"], [col("x") == row["x"]])["id"].to_pylist()
    assert not len(table_of(scan, ["id"], [col("x") > datetime(1971, 1, 1, tzinfo=UTC)]))


@pytest.mark.parametrize("format", ["parquet", "csv"])
def test_any_expression_skips_directories(tmp_path, format):
    for number, value in enumerate(["0", "5", "6", "__HIVE_DEFAULT_PARTITION__"]):
        directory = tmp_path / f"n={value}"
        directory.mkdir()
        if format == "csv":
            (directory / "a.csv").write_text(f"id\n{number}\n")
        else:
            pq.write_table(pa.table({"id": [number]}), directory / "a.parquet")
    assert kept(tmp_path, col("n") % 2 == 1, format) == [1]
    assert kept(tmp_path, col("n").fill_null(6) == 6, format) == [2, 3]
    assert (
        kept(tmp_path, (col("n") == 5) | (col("id") == 2), format) == {"parquet": [1, 2], "csv": [0, 1, 2, 3]}[format]
    )
    # The job reports the division by zero.
    assert kept(tmp_path, 10 // col("n") == 2, format) == [0, 1, 2, 3]
    assert kept(tmp_path, jr.apply(bool, "n", type="bool"), format) == [0, 1, 2, 3]
    narrowed = scan_of(tmp_path, format).narrow(["id"], [col("n") > 0])
    assert (narrowed.files, narrowed.skipped_files) == (2, 2)


def test_column_in_file_overrides_its_directory(tmp_path):
    (tmp_path / "x=1").mkdir()
    write_groups(tmp_path / "x=1", [5])
    assert kept(tmp_path, col("x") == 5) == [0]


@pytest.mark.parametrize("options", [{}, {"mappers": 3}, {"settings": {"input.split_bytes": 2_000}}], ids=str)
def test_tasks_read_each_remaining_group_once(tmp_path, options):
    (tmp_path / "in").mkdir()
    write_groups(tmp_path / "in", list(range(4_000)), size=100)
    narrowed = scan_of(tmp_path / "in").narrow(["id"], [col("x").is_between(1_050, 1_250) | (col("x") == 3_500)])
    ids = [*range(1_000, 1_300), *range(3_500, 3_600)]
    assert narrowed.size.rows == len(ids)
    assert [row["id"] for row in job_rows(narrowed, tmp_path / "out", **options)] == ids
    assert len(jr.open_output(tmp_path / "out").parts) <= 4


def test_job_without_any_remaining_file_succeeds(tmp_path):
    (tmp_path / "in").mkdir()
    write_groups(tmp_path / "in", [1, 2])
    narrowed = scan_of(tmp_path / "in").narrow(["id"], [col("x") > 2])
    assert (narrowed.files, narrowed.skipped_files, narrowed.size.rows) == (0, 1, 0)
    assert list(run_job(narrowed, tmp_path / "out").results()) == []


@pytest.mark.parametrize(
    ("mebibytes", "share", "groups", "tasks"),
    [(1, 1.0, 9, 1), (20, 1.0, 9, 4), (20, 1.0, 2, 2), (300, 1.0, 99, 12), (300, 0.1, 99, 4)],
)
def test_scan_is_spread_over_slots(mebibytes, share, groups, tasks):
    request = SplitRequest(workloads=[], section=InputSection(), slots=lambda: 4)
    assert request.scan_tasks(mebibytes << 20, ScanWork(share=share, groups=groups)) == tasks
