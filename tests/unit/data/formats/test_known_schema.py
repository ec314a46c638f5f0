"""Outputs whose schema is known before the job starts, and the conversion of rows to a declared schema."""

import dataclasses
import io
from collections.abc import Iterator
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from jobrunner.commit.reader import verify_output
from jobrunner.data.columns.arrow import text_column
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.rows import encode_arrow_schema
from jobrunner.data.columns.types import ColumnTypeError, wider_type
from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.tabular.parquet_footers import Footer
from jobrunner.data.formats.values.batches import batch_of_rows, batches_of
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.data.formats.values.spool import TableSpool
from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.errors import SpecError, TaskError
from tests.support.formats.arrow_columns import COLUMNS, batch_of
from tests.support.inline.local_jobs import run_locally, write_batches

KEPT = (
    "int32", "uint64", "float32", "decimal", "large_string", "zoned_ns", "map", "vector", "struct", "tensor", "uuid",
)  # fmt: skip


@pytest.mark.parametrize("name", [name for name in COLUMNS if name != "repeated_keys"])
def test_rows_of_a_batch_convert_back_to_it(name: str) -> None:
    batch = batch_of(name)
    if name == "dictionary":
        with pytest.raises(ColumnTypeError, match="ordered categorical"):
            batch_of_rows(rows_of(batch), batch.schema)
        batch = batch.cast(pa.schema({name: pa.dictionary(pa.int8(), pa.string())}))
    assert batch_of_rows(rows_of(batch), batch.schema).equals(batch)
    assert batch_of_rows([], batch.schema).schema == batch.schema
    assert rows_of(batch_of_rows([{}], batch.schema)) == [{name: None}]


def test_rows_may_be_objects_with_numpy_values() -> None:
    @dataclasses.dataclass
    class Row:
        n: Any

    schema = pa.schema([("n", "int8")])
    assert batch_of_rows([Row(np.int64(1)), {"n": 2.0}], schema).to_pydict() == {"n": [1, 2]}
    assert len(batch_of_rows([{}, {}], pa.schema([]))) == 2


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"n": 128}, "field 'n'"),
        ({"n": 1.5}, "field 'n'"),
        ({"n": "1"}, "field 'n'"),
        ({"price": Decimal("0.001")}, "field 'price'"),
        ({"price": Decimal("100000000")}, "field 'price'"),
        ({"price": Decimal(2**126)}, "field 'price'"),
        ({"price": Decimal("NaN")}, "field 'price'"),
        ({"price": Decimal("1E+999999999")}, "field 'price'"),
        ({"other": None}, "field 'other': the schema has no such field"),
        (5, "expected a row, got 5"),
    ],
)
def test_the_first_row_that_does_not_fit_is_named(row: Any, message: str) -> None:
    schema = pa.schema([("n", "int8"), ("price", pa.decimal128(10, 2))])
    with pytest.raises(ColumnTypeError, match=message) as caught:
        batch_of_rows([{"n": 1}] * 5 + [row, {"last": 1}], schema)
    assert caught.value.row == 5


@pytest.mark.parametrize("format", ["parquet", "arrow"])
@pytest.mark.parametrize("rows", [0, 3])
def test_columns_keep_their_types(tmp_path: Path, format: str, rows: int) -> None:
    batch = batch_of(*KEPT)
    output = write_batches(tmp_path, [[], [batch] * (rows // 3)], batch.schema, format)
    assert output.arrow().to_table().equals(pa.table(batch.slice(0, rows)))
    assert output.columns == batch.schema.names


@pytest.mark.parametrize("format", [jr.Csv, jr.JsonLines, jr.Avro, jr.Arrow, jr.Parquet])
def test_the_stream_of_an_output_has_its_types(tmp_path: Path, format: Any) -> None:
    if format is jr.Avro:
        pytest.importorskip("fastavro")
    names = (*KEPT[1:-2], "uuid", "int8", "date", "repeated_hour", "large_binary", "bool", "string")
    batch = batch_of(*names)
    output = write_batches(tmp_path, [[batch], [], [batch]], batch.schema, format(partition_by="int8"))
    expected = pa.table(batch).take([1, 0, 2] * 2)  # In the order of the directories.
    assert pa.table(output).equals(expected)


@pytest.mark.parametrize("format", [jr.Csv, jr.JsonLines, jr.Avro, jr.Parquet])
@pytest.mark.parametrize("partition_by", [(), ("int32",)])
def test_an_output_without_rows_has_the_schema(tmp_path: Path, format: Any, partition_by: Any) -> None:
    if format is jr.Avro:
        pytest.importorskip("fastavro")
    batch = batch_of("string", "int32", "decimal", "date", "uuid")
    empty = write_batches(tmp_path, [[]], batch.schema, format(partition_by=partition_by), "empty")
    assert (empty.columns, list(empty)) == (batch.schema.names, [])
    if format is not jr.Avro:
        assert empty.arrow().schema == batch.schema
    full = write_batches(tmp_path, [[], [batch]], batch.schema, format(partition_by=partition_by))
    assert full.columns == batch.schema.names
    assert [row["decimal"] for row in full] == COLUMNS["decimal"].to_pylist()
    if format is jr.Csv and not partition_by:
        assert list(empty.lines()) == [",".join(batch.schema.names)] == list(full.lines())[:1]


@pytest.mark.parametrize(
    ("format", "name", "message"),
    [
        (jr.Parquet(), "interval", "Parquet has no type for one of the columns 'interval'"),
        (jr.Parquet(), "hundreds", "Parquet has no type for one of the columns 'hundreds'"),
        (jr.Csv(), "duration", "CSV has no type for a timedelta"),
        (jr.JsonLines(), "duration", "JSON has no type for a timedelta"),
        (jr.Csv(partition_by="day"), "date", "there is no column 'day', only int8, date"),
        (jr.Arrow(partition_by="float32"), "float32", "field 'float32' has values of type float32"),
        (jr.Parquet(partition_by=["int8", "date"]), "date", "no fields besides partition_by"),
        (jr.Parquet(schema=pa.schema([("int8", "int64")])), "date", "field 'date': the schema has no such field"),
        ("text", "date", "Text writes only"),
    ],
)
def test_what_cannot_be_written_is_refused_at_once(tmp_path: Path, format: Any, name: str, message: str) -> None:
    with pytest.raises(SpecError, match=message):
        write_batches(tmp_path, [[]], batch_of("int8", name).schema, format)


@pytest.mark.parametrize("format", [jr.Csv(), jr.Csv(partition_by="int8"), jr.JsonLines(partition_by="dictionary")])
def test_a_batch_has_the_same_text_as_its_rows(tmp_path: Path, format: Any) -> None:
    batch = batch_of(*(name for name in COLUMNS if name not in ("duration", "repeated_keys")))
    direct = write_batches(tmp_path, [[batch]], batch.schema, format)
    rows = [row | {"float32": row["float32"] and np.float32(row["float32"])} for row in rows_of(batch)]
    converted = run_locally(jr.Job(map=lambda _: rows, output_format=format), tmp_path, ["line"], "rows")
    assert list(direct.lines()) == list(converted.lines())
    assert list(direct) == list(converted)


def test_the_schema_of_the_format_wins(tmp_path: Path) -> None:
    own = pa.schema([("more", "string"), ("int8", "int64")])
    output = write_batches(tmp_path, [[batch_of("int8")]], batch_of("int8").schema, jr.Parquet(schema=own))
    assert output.arrow().schema == own


def test_undecodable_text_is_not_written_to_a_table(tmp_path: Path) -> None:
    batch = pa.record_batch({"text": text_column(["\udcff"])})
    with pytest.raises(TaskError, match="field 'text': it contains a lone surrogate"):
        write_batches(tmp_path, [[batch]], batch.schema, "parquet")


@pytest.mark.parametrize("format", [jr.Parquet(), jr.Parquet(partition_by="day"), jr.Arrow()])
def test_dictionaries_may_outgrow_their_indices_together(tmp_path: Path, format: Any) -> None:
    kind = pa.dictionary(pa.int8(), pa.string())
    words = [[f"{batch}-{row}" for row in range(100)] for batch in range(3)]
    batches = [pa.record_batch({"word": pa.array(some, kind), "day": [1] * 100}) for some in words]
    output = write_batches(tmp_path, [batches], batches[0].schema, format)
    assert [row["word"] for row in output] == [word for some in words for word in some]
    assert (output.arrow().schema.field("word").type == kind) == isinstance(format, jr.Parquet)


def test_small_batches_stream_into_large_row_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(TableSpool, "add")
    monkeypatch.setattr("jobrunner.data.formats.values.row_buffer._ARRAYS_MAX", 64)
    batch = pa.record_batch({"n": range(16)})
    pulled = 0

    def batches() -> Iterator[pa.RecordBatch]:
        nonlocal pulled
        for _ in range(2_000):
            pulled += len(batch)
            yield batch

    buffer = RowBuffer(jr.Parquet(), planned=encode_arrow_schema(batch.schema), bytes_max=1 << 17)
    buffer.add_tables(batches())
    ((_, groups),) = buffer.parts()
    sizes = []
    for group in groups:
        sizes.append(len(group))
        assert sum(sizes) == pulled
    assert buffer.records == 32_000
    assert all(4_000 <= size <= 8_200 for size in sizes[:-1]) and len(sizes) > 3


@pytest.mark.parametrize("format", ["parquet", "arrow", "csv"])
def test_a_dataset_without_rows_or_a_schema_has_no_columns(tmp_path: Path, format: str) -> None:
    jr.from_items([1, 2]).flat_map(lambda _: []).write(tmp_path / "out", format, inline=True)
    output = jr.open_output(tmp_path / "out")
    assert (output.parts, list(output), output.arrow().schema.names) == ([], [], [])
    assert verify_output(str(tmp_path / "out")).ok


def test_a_new_delta_table_gets_the_schema_without_rows(tmp_path: Path) -> None:
    deltalake = pytest.importorskip("deltalake")
    batch = batch_of("int32", "float32", "decimal", "map")
    write_batches(tmp_path, [[]], batch.schema, jr.Delta())
    write_batches(tmp_path, [[batch]], batch.schema, jr.Delta(mode="append"))
    (file,) = deltalake.DeltaTable(tmp_path / "out").file_uris()
    assert pq.read_table(file).equals(pa.table(batch))
    with pytest.raises(SpecError, match="Delta has no type for column 'duration'"):
        write_batches(tmp_path, [[]], batch_of("duration").schema, jr.Delta(), "other")
    with pytest.raises(SpecError, match="field 'date': the schema has no such field"):
        write_batches(tmp_path, [[]], batch_of("date").schema, jr.Delta(mode="append"))


def test_batches_of_records_keep_each_named_time_zone() -> None:
    zones = {"Europe/Oslo": ZoneInfo("Europe/Oslo"), "UTC": timezone(timedelta(hours=-3.5))}
    rows = [{"at": datetime(2026, 1, 2, tzinfo=zone)} for zone in zones.values()]
    batches = list(batches_of(rows))
    assert [batch["at"].type.tz for batch in batches] == list(zones)
    assert [row for batch in batches for row in rows_of(batch)] == rows


@pytest.mark.parametrize(
    ("narrow", "wide", "value"),
    [
        (pa.binary(1), pa.binary(), b"a"),
        (pa.binary(), pa.large_binary(), b"a"),
        (pa.dictionary(pa.int32(), pa.string()), pa.string(), "a"),
        (pa.date32(), pa.date64(), date(2026, 1, 2)),
        (pa.duration("s"), pa.duration("ms"), 1),
        (pa.list_(pa.int8()), pa.list_(pa.int64()), [1]),
        (pa.map_(pa.string(), pa.int8()), pa.map_(pa.string(), pa.int64()), [("a", 1)]),
    ],
)
def test_widening_keeps_the_values(narrow: Any, wide: Any, value: Any) -> None:
    assert wider_type(narrow, wide) == wider_type(wide, narrow) == wide
    column = pa.array([value, None, value], narrow)[1:]
    assert conform(column, wide).to_pylist() == column.to_pylist()


def test_long_footer_is_read_from_a_blob() -> None:
    data = io.BytesIO()
    pq.write_table(pa.table({"n": range(2_000)}), data, row_group_size=1)
    spools = BlobSpools(1 << 30)
    spool = spools.create("<parquet>")
    spool.append([data.getvalue()])
    file = stat_input(spool.finish().name)
    assert len(Footer(file).groups) == 2_000
    assert jr.Parquet().table_schema([file], jr.ReadContext()) == pa.schema({"n": "int64"})
