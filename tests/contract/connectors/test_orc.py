"""ORC input gives the values that Spark, pyorc and pyarrow were given, or fails by name."""

import shutil
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.orc
import pyorc
import pytest

from jobrunner import Orc
from jobrunner.data.formats.read_context import ByteRange, ReadContext
from jobrunner.data.formats.readers import open_range
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.testing import check_input_format
from tests.support.formats.format_io import read_file, records_by_range

SPARK = Path(__file__).parents[2] / "data/spark_files"
DAYS = ["0001-01-01", "1500-02-28", "1500-03-01", "1582-10-04", "1582-10-15", "1969-07-20", "9999-12-31"]
NOON = datetime(2024, 7, 1, 12)


def by_pyorc(path: Path, schema: str, rows: list[tuple[Any, ...]], **options: Any) -> Path:
    with path.open("wb") as file, pyorc.Writer(file, f"struct<{schema}>", **options) as writer:
        writer.writerows(rows)
    return path


def by_pyarrow(path: Path, **columns: Any) -> Path:
    pyarrow.orc.write_table(pa.table(columns), path)
    return path


def test_stripes_are_split() -> None:
    assert read_file("orc", SPARK / "stripes.orc", split_bytes=7) == [{"id": number} for number in range(3000)]
    assert [count for count in records_by_range("orc", SPARK / "stripes.orc", 50) if count] == [1024, 1024, 952]


def test_contract() -> None:
    check_input_format(Orc(columns=("day",)), SPARK / "old.orc")


def test_spark_types() -> None:
    first, second = read_file("orc", SPARK / "types.orc")
    assert first == {
        "id": 1, "text": "é", "price": Decimal("1.50"), "data": b"\0\xff", "counts": {"a": 1},
        "at": NOON.replace(tzinfo=UTC), "local": NOON, "locals": [NOON, None], "wait": timedelta(hours=26), "age": 14,
    }  # fmt: skip
    assert second == dict.fromkeys(first) | {"id": 2}
    assert read_file("orc", SPARK / "time.orc") == [{"at": time(12, 30, 0, 500_000)}]


def test_sparks_wall_clock_time_with_nanoseconds_is_no_instant() -> None:
    """Spark stores both in the same type of ORC."""
    path, noon = SPARK / "new-york-nanos.orc", datetime(2024, 7, 1, 12)
    assert read_file(Orc(columns=("at", "local")), path) == [{"at": noon.replace(tzinfo=UTC), "local": noon}]
    with pytest.raises(BadInput, match=r"column both: .* timestamp_ntz with nanoseconds"):
        read_file("orc", path)


@pytest.mark.parametrize("name", ["old.orc", "old-proleptic.orc"])
def test_old_and_far_dates_from_spark(name: str) -> None:
    expected = [
        {"day": day, "at": datetime.combine(day, time(20, 17, 40, 500_000), UTC), "nested": [{"day": day}]}
        for day in map(date.fromisoformat, DAYS)
    ]
    assert read_file("orc", SPARK / name) == expected
    (batch,) = read_file("orc", SPARK / name, batches=True)
    assert batch.to_pylist() == expected and batch.schema.field("at").type == pa.timestamp("us", "UTC")


def test_old_dates_from_other_writers_are_not_converted(tmp_path: Path) -> None:
    days, landing = list(map(date.fromisoformat, DAYS)), datetime(1969, 7, 20, 20, 17, 40, 500_000)
    expected = [{"day": day, "at": landing} for day in days]
    assert read_file("orc", by_pyarrow(tmp_path / "a", day=days, at=[landing] * len(days))) == expected
    rows = [(day, landing.replace(tzinfo=UTC)) for day in days]
    assert read_file("orc", by_pyorc(tmp_path / "b", "day:date,at:timestamp", rows)) == expected


def test_spark_timestamps_in_another_zone_keep_their_instant() -> None:
    """The second and third have the same wall-clock time."""
    texts = ["2024-07-01 12:00Z", "2024-11-03 05:30Z", "2024-11-03 06:30Z", "9999-12-31 00:00Z"]
    expected = [{"at": at, "nested": {"at": at}} for at in map(datetime.fromisoformat, texts)]
    assert read_file("orc", SPARK / "new-york.orc") == expected


@pytest.mark.parametrize("year", [2024, 9999])
def test_other_writers_keep_wall_clock_times_and_instants(tmp_path: Path, year: int) -> None:
    at = NOON.replace(year=year, tzinfo=ZoneInfo("America/New_York"))
    schema = "wall:timestamp,n:int,instant:timestamp with local time zone"
    path = by_pyorc(tmp_path / "x", schema, [(at, 1, at), (None, 2, None)] * 1500, timezone=at.tzinfo)
    rows = [{"wall": at.replace(tzinfo=None), "n": 1, "instant": at}, {"wall": None, "n": 2, "instant": None}]
    assert read_file("orc", path) == rows * 1500


@pytest.mark.parametrize(
    ("name", "message", "stored"),
    [
        ("last-second-of-1969.orc", "last second of 1969", "1970-01-01 00:00:00.5Z"),
        ("new-york-1800.orc", "before 1900.*America/New_York", "1800-01-01 12:03:58Z"),
    ],
)
def test_uncertain_timestamp_is_refused(name: str, message: str, stored: str) -> None:
    with pytest.raises(BadInput, match=f"{name}: column at: .*{message}.*uncertain_times"):
        read_file("orc", SPARK / name)
    assert read_file(Orc(uncertain_times="read"), SPARK / name)[0]["at"] == datetime.fromisoformat(stored)


def test_uncertain_second_follows_time_zone(tmp_path: Path) -> None:
    zone = ZoneInfo("Asia/Tokyo")
    path = by_pyorc(tmp_path / "x", "at:timestamp", [(datetime.fromtimestamp(-0.5, zone),)], timezone=zone)
    with pytest.raises(BadInput, match="last second of 1969"):
        read_file("orc", path)


@pytest.mark.parametrize("seconds", [1_700_000_000, 9_223_372_000])
def test_nanoseconds_are_refused_or_dropped(tmp_path: Path, seconds: int) -> None:
    path = by_pyarrow(tmp_path / "x", at=pa.array([seconds * 10**9 + 1_999], pa.timestamp("ns")))
    with pytest.raises(BadInput, match=r"column at: .*nanoseconds='drop'"):
        read_file("orc", path)
    assert read_file(Orc(nanoseconds="drop"), path) == [{"at": datetime(1970, 1, 1) + timedelta(0, seconds, 1)}]


def test_char_padding(tmp_path: Path) -> None:
    """Spark stores CHAR as a padded string, and reads it back that way."""
    path = by_pyorc(tmp_path / "x", "code:char(5),name:varchar(5),all:array<char(3)>", [("ab", "ab ", [" a", None])])
    assert read_file("orc", path) == [{"code": "ab", "name": "ab ", "all": [" a", None]}]
    assert read_file("orc", SPARK / "chars.orc") == [{"code": "ab   ", "name": "ab "}]


def test_union(tmp_path: Path) -> None:
    path = by_pyorc(tmp_path / "x", "u:uniontype<int,char(3)>", [(1,), ("a",), (None,)])
    assert read_file("orc", path) == [{"u": 1}, {"u": "a"}, {"u": None}]


@pytest.mark.parametrize(("kind", "bits"), [("int", 31), ("smallint", 15)])
def test_integer_beyond_its_type_is_refused(tmp_path: Path, kind: str, bits: int) -> None:
    limits = [-(2**bits), 2**bits - 1]
    assert read_file("orc", by_pyorc(tmp_path / "x", f"n:{kind}", [(n,) for n in limits])) == [{"n": n} for n in limits]
    with pytest.raises(BadInput, match=r"column n: .*do not fit"):
        read_file("orc", by_pyorc(tmp_path / "x", f"n:{kind}", [(2**bits,)]))


def test_columns_and_partition_columns(tmp_path: Path) -> None:
    (tmp_path / "day=1/shop=a").mkdir(parents=True)
    path = Path(shutil.copy(SPARK / "new-york-1800.orc", tmp_path / "day=1/shop=a"))
    assert read_file(Orc(columns=("id", "day")), path) == [{"id": 1, "day": "1"}]
    assert read_file(Orc(columns=("shop",)), path) == [{"shop": "a"}]
    assert read_file(Orc(columns=("local", "id")), SPARK / "types.orc", batches=True)[0].schema.names == ["local", "id"]
    assert read_file(Orc(columns=("a.b",)), by_pyarrow(tmp_path / "x", **{"a.b": [1], "c": [2]})) == [{"a.b": 1}]
    with pytest.raises(SpecError, match=r"has no column nope \(it has id, at\)"):
        read_file(Orc(columns=("nope",)), path)


def test_file_without_rows(tmp_path: Path) -> None:
    assert read_file("orc", by_pyorc(tmp_path / "x", "at:timestamp", [])) == []


def test_unreadable_files_are_named(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match=r"lzo\.orc: .*LZO"):
        read_file("orc", SPARK / "lzo.orc")
    with pytest.raises(SpecError, match='is an Avro file: input_format = "avro"'):
        read_file("orc", SPARK / "types.avro")
    data = (SPARK / "types.orc").read_bytes()
    for size in range(3, len(data), 13):
        (tmp_path / "x").write_bytes(data[:size])
        # As a task reads it, without the submitter's check.
        with pytest.raises(BadInput, match="invalid Orc data"):
            list(open_range(Orc(), ByteRange(stat_input(str(tmp_path / "x")), 0, size, ReadContext())))


@pytest.mark.parametrize("options", [{"columns": "id"}, {"nanoseconds": "round"}, {"uncertain_times": True}])
def test_invalid_option_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(SpecError, match=f"{next(iter(options))}= must be"):
        Orc(**options)
