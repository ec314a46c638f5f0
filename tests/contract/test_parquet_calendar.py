"""Old dates in Parquet files from Spark are read as they were written, or fail by name."""

from datetime import UTC, date, datetime, time
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from jobrunner import Parquet
from jobrunner.data.formats.tabular.parquet_calendar import ParquetCalendar
from jobrunner.support.errors import BadInput
from tests.support.formats.format_io import read_file

SPARK = Path(__file__).parents[1] / "data/spark_files"
DAYS = ["0001-01-01", "1500-02-28", "1500-03-01", "1582-10-04", "1582-10-15", "1969-07-20", "9999-12-31"]
VERSION = "org.apache.spark.version"


def old_rows() -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for day in map(date.fromisoformat, DAYS):
        local = datetime.combine(day, time(20, 17, 40, 500_000))
        at = local.replace(tzinfo=UTC)
        rows.append({"day": day, "at": at, "nested": [{"day": day}], "local": local, "times": {day: {"at": at}}})
    return [*rows, dict.fromkeys(rows[0]) | {"nested": [None]}]


@pytest.mark.parametrize(
    "name", ["old", "old-legacy-dates", "old-legacy-int96", "old-legacy-millis", "old-legacy-micros"]
)
def test_old_dates_are_those_that_spark_was_given(name: str) -> None:
    path, expected = SPARK / f"{name}.parquet", old_rows()
    assert read_file("parquet", path) == expected
    assert read_file(Parquet(columns=("times", "local")), path) == [
        {"times": row["times"], "local": row["local"]} for row in expected
    ]
    (batch,) = read_file("parquet", path, batches=True)
    assert batch.to_pylist(maps_as_pydicts="strict") == expected
    assert not any(b"legacy" in key for key in batch.schema.metadata or ())


def test_slices_are_converted() -> None:
    source = pq.ParquetFile(SPARK / "old-legacy-micros.parquet")
    (batch,) = source.iter_batches()
    assert ParquetCalendar(source).restore(batch.slice(1)).to_pylist(maps_as_pydicts="strict") == old_rows()[1:]


def test_only_timestamps_before_1900_need_the_time_zone() -> None:
    assert read_file("parquet", SPARK / "new-york.parquet")[0]["at"] == datetime(2024, 7, 1, 12, tzinfo=UTC)
    with pytest.raises(BadInput, match=r"1800\.parquet: column at: .* before 1900.*America/New_York"):
        read_file("parquet", SPARK / "new-york-1800.parquet")
    assert read_file(Parquet(columns=("id",)), SPARK / "new-york-1800.parquet") == [{"id": 1}]


@pytest.mark.parametrize(
    ("metadata", "day", "refuses_int96"),
    [
        ({}, 19, False),
        ({VERSION: "2.4.8"}, 10, True),
        ({VERSION: "3.0.3"}, 19, True),
        ({VERSION: "3.1.0"}, 19, False),
        ({"writer.date.proleptic": "false"}, 10, False),
    ],
)
def test_footer_tells_the_calendar(metadata: dict[str, str], day: int, refuses_int96: bool, tmp_path: Path) -> None:
    """Java calls 10 January 1500 what Python calls 19 January, and older versions of Spark record no time zone."""
    path, stored = tmp_path / "x.parquet", {"day": [date(1500, 1, 19)], "at": [datetime(1800, 1, 1)]}
    pq.write_table(pa.table(stored, metadata=metadata), path, use_deprecated_int96_timestamps=True)
    assert read_file(Parquet(columns=("day",)), path) == [{"day": date(1500, 1, day)}]
    if refuses_int96:
        with pytest.raises(BadInput, match="before 1900"):
            read_file("parquet", path)
    else:
        assert read_file("parquet", path)[0]["at"] == stored["at"][0]
