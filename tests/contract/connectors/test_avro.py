"""Avro input gives the values that Spark and fastavro were given, or fails by name."""

import struct
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import fastavro
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import Avro
from jobrunner.data.formats.read_context import BadRecord
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.testing import check_input_format
from tests.support.formats.format_io import read_file, records_by_range

SPARK = Path(__file__).parents[2] / "data/spark_files"
DAYS = ["0001-01-01", "1500-02-28", "1500-03-01", "1582-10-04", "1582-10-15", "1969-07-20", "9999-12-31"]
NOON = datetime(2024, 7, 1, 12)
DATE = {"type": "int", "logicalType": "date"}


def write(path: Path, types: dict[str, Any], rows: list[dict[str, Any]], **options: Any) -> Path:
    fields = [{"name": name, "type": kind} for name, kind in types.items()]
    with path.open("wb") as file:
        fastavro.writer(file, {"type": "record", "name": "Row", "namespace": "a.b", "fields": fields}, rows, **options)
    return path


@pytest.mark.parametrize(("codec", "count", "block_bytes"), [("deflate", 12, 4), ("null", 150, 100)])
def test_contract(tmp_path: Path, codec: str, count: int, block_bytes: int) -> None:
    """The second case has blocks whose record count takes two bytes."""
    rows = [{"n": number % 50} for number in range(count)]
    path = write(tmp_path / "x", {"n": "long"}, rows, codec=codec, sync_interval=block_bytes)
    check_input_format("avro", path, expected=rows)


def test_blocks_are_split(tmp_path: Path) -> None:
    path = write(tmp_path / "x", {"text": "string"}, [{"text": "x" * 999}] * 400)
    assert all(80 <= count <= 120 for count in records_by_range("avro", path, 4))


@pytest.mark.parametrize("codec", ["uncompressed", "deflate", "bzip2", "xz", "zstandard"])
def test_codecs_from_spark(codec: str) -> None:
    assert read_file("avro", SPARK / f"ids-{codec}.avro") == [{"id": number} for number in range(20)]


def test_spark_types() -> None:
    first, second = read_file("avro", SPARK / "types.avro")
    assert first == {
        "id": 1, "text": "é", "price": Decimal("1.50"), "data": b"\0\xff", "counts": {"a": 1},
        "at": NOON.replace(tzinfo=UTC), "local": NOON, "locals": [NOON, None], "wait": timedelta(hours=26), "age": 14,
    }  # fmt: skip
    assert second == dict.fromkeys(first) | {"id": 2}
    assert read_file("avro", SPARK / "types.avro", batches=True)[0].to_pylist()[0] == first


@pytest.mark.parametrize("name", ["old.avro", "old-legacy.avro"])
def test_old_and_far_dates_from_spark(name: str) -> None:
    assert read_file("avro", SPARK / name) == [
        {"day": day, "at": datetime.combine(day, time(20, 17, 40, 500_000), UTC), "nested": [{"day": day}]}
        for day in map(date.fromisoformat, DAYS)
    ]


def test_legacy_timestamp_in_another_zone_is_bad_record() -> None:
    with pytest.raises(BadRecord, match=r"before 1900.*America/New_York"):
        read_file("avro", SPARK / "new-york-1800.avro")
    assert read_file(Avro(columns=("id",)), SPARK / "new-york-1800.avro") == [{"id": 1}]


def test_logical_types_that_fastavro_lacks_or_alters(tmp_path: Path) -> None:
    types = {
        "at": {"type": "long", "logicalType": "timestamp-nanos"},
        "local": ["null", {"type": "long", "logicalType": "local-timestamp-nanos"}],
        "wait": {"type": "fixed", "name": "Wait", "size": 12, "logicalType": "duration"},
        "again": "Wait",
        "id": {"type": "string", "logicalType": "uuid"},
    }
    wait, name = struct.pack("<3I", 1, 2, 3), str(UUID(int=7))
    path = write(tmp_path / "x", types, [{"at": 2_000, "local": 2_001, "wait": wait, "again": wait, "id": name}])
    with pytest.raises(BadRecord, match="nanoseconds='drop'"):
        read_file("avro", path)
    at, parts = datetime(1970, 1, 1, microsecond=2), {"months": 1, "days": 2, "milliseconds": 3}
    expected = {"at": at.replace(tzinfo=UTC), "local": at, "wait": parts, "again": parts, "id": name}
    assert read_file(Avro(nanoseconds="drop"), path) == [expected]
    assert read_file(Avro(columns=("again",)), path) == [{"again": parts}]


def test_bad_record_is_skipped_without_its_block(tmp_path: Path) -> None:
    rows = [{"day": 0, "text": "a"}, {"day": 2**31 - 1, "text": "b"}, {"day": 1, "text": "BAD"}, {"day": 2, "text": ""}]
    path = write(tmp_path / "x", {"day": DATE, "text": "string"}, rows)
    path.write_bytes(path.read_bytes().replace(b"BAD", b"B\xffD"))
    skipped: list[str] = []
    found = read_file("avro", path, skip_record=lambda position, text, reason: skipped.append(text))
    assert found == [{"day": date(1970, 1, 1), "text": "a"}, {"day": date(1970, 1, 3), "text": ""}]
    assert len(skipped) == 2 and "2147483647" in skipped[0]
    assert read_file(Avro(columns=("text",)), path, errors="replace")[2] == {"text": "B\ufffdD"}


def test_recursive_schema_and_partition_columns(tmp_path: Path) -> None:
    (tmp_path / "day=1").mkdir()
    row = {"n": 1, "next": {"n": 2, "next": None}}
    path = write(tmp_path / "day=1/x", {"n": "int", "next": ["null", "Row"]}, [row])
    assert read_file("avro", path) == [row | {"day": "1"}]
    assert read_file(Avro(columns=("day", "n")), path) == [{"day": "1", "n": 1}]
    with pytest.raises(SpecError, match="has no column m"):
        read_file(Avro(columns=("m",)), path)


def test_schema_that_is_no_record(tmp_path: Path) -> None:
    with (tmp_path / "x").open("wb") as file:
        fastavro.writer(file, ["string", "null"], ["a", None])
    assert read_file("avro", tmp_path / "x") == ["a", None]


def test_snappy_checksum_is_verified(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes((SPARK / "types.avro").read_bytes().replace("é".encode(), b"ee"))
    with pytest.raises(BadInput, match="checksum"):
        read_file("avro", tmp_path / "x")


def test_sync_marker_in_record_is_no_boundary(tmp_path: Path) -> None:
    """Writers that want reproducible files use a constant marker."""
    inner = write(tmp_path / "inner", {"data": "bytes"}, [{"data": b"inner"}], sync_marker=b"m" * 16).read_bytes()
    path = write(tmp_path / "x", {"data": "bytes"}, [{"data": inner}], sync_marker=b"m" * 16)
    assert read_file("avro", path) == [{"data": inner}]
    with pytest.raises(BadInput, match="sync marker"):
        read_file("avro", path, split_bytes=200)


def test_other_format_is_named() -> None:
    with pytest.raises(SpecError, match='is an ORC file: input_format = "orc"'):
        read_file("avro", SPARK / "types.orc")


def test_dataset_has_the_declared_complex_types(tmp_path: Path) -> None:
    types = {
        "e": {"type": "enum", "name": "E", "symbols": ["A"]},
        "f": {"type": "fixed", "name": "F", "size": 2},
        "a": {"type": "array", "items": {"type": "int"}},
    }
    rows = [{"e": "A", "f": b"ab", "a": [1]}]
    table = jr.read(write(tmp_path / "a.avro", types, rows), format="avro").to_arrow(inline=True)
    assert table.schema.types == [pa.string(), pa.binary(2), pa.list_(pa.int32())]
    assert table.to_pylist() == rows
