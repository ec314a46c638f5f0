"""Types that a file declares but its library does not decode are restored, or refused if the job reads them."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import duckdb
import fastavro
import pyarrow as pa
import pyarrow.parquet as pq
import pyorc
import pytest

from jobrunner import Arrow, Avro, Orc, Parquet
from jobrunner.support.errors import BadInput, SpecError
from tests.support.formats.format_io import read_file

SPARK = Path(__file__).parents[1] / "data/spark_files"
ENCODED = {"metadata": b"\x01\x00\x00", "value": b"\x0c\x07"}  # The number 7 as a VARIANT.
WAIT = timedelta(days=1, hours=2)


def write_as_spark(path: Path, table: pa.Table, types: dict[str, object]) -> None:
    fields = [{"name": name, "type": kind, "nullable": True, "metadata": {}} for name, kind in types.items()]
    schema = json.dumps({"type": "struct", "fields": fields})
    with pq.ParquetWriter(path, table.schema, store_schema=False) as writer:
        writer.write_table(table)
        writer.add_key_value_metadata({"org.apache.spark.sql.parquet.row.metadata": schema})


def assert_refused(format: type[Parquet | Orc | Avro | Arrow], path: Path, columns: list[str], type_name: str) -> None:
    """Check that each of `columns` is refused, and that the column `id` can still be read."""
    with pytest.raises(BadInput, match=rf"column {columns[0]} has the type {type_name}.*omit it with columns="):
        read_file(format(), path)
    for column in columns:
        with pytest.raises((BadInput, SpecError), match=f"column {column} has the type {type_name}"):
            read_file(format(columns=("id", column)), path)
    assert read_file(format(columns=("id",)), path) == [{"id": 1}]


def test_sparks_parquet_has_the_values_of_its_orc() -> None:
    rows = read_file("parquet", SPARK / "types.parquet")
    (batch,) = read_file("parquet", SPARK / "types.parquet", batches=True)
    assert batch.to_pylist(maps_as_pydicts="strict") == rows
    assert [row.pop("nested") for row in rows] == [{"waits": {WAIT: [WAIT, None]}}, None]
    assert rows == read_file("orc", SPARK / "types.orc")
    assert rows[0]["at"] == datetime(2024, 7, 1, 12, tzinfo=UTC) and rows[0]["wait"] == WAIT


def test_nested_intervals_are_restored_in_every_batch(tmp_path: Path) -> None:
    """There are several batches of dicts, and a required field is null wherever its struct is."""
    kind = pa.list_(pa.struct([pa.field("wait", pa.int64(), nullable=False)]))
    table = pa.table({"waits": pa.array([[{"wait": number}, None] for number in range(3_000)], kind)})
    element = {"type": "struct", "fields": [{"name": "wait", "type": "interval hour"}]}
    write_as_spark(tmp_path / "x", table, {"waits": {"type": "array", "elementType": element}})
    expected = [{"waits": [{"wait": timedelta(microseconds=number)}, None]} for number in range(3_000)]
    assert read_file("parquet", tmp_path / "x") == expected


def test_sparks_schema_counts_only_where_it_fits(tmp_path: Path) -> None:
    """pyarrow and pandas copy it to files whose columns they have changed."""
    table = pa.table({"wait": [1.5], "v": ["7"], "items": [3], "added": [4]})
    types = {"wait": "interval day", "v": "variant", "items": {"type": "array", "elementType": "interval day"}}
    write_as_spark(tmp_path / "x", table, types)
    assert read_file("parquet", tmp_path / "x") == table.to_pylist()


def test_variant_of_spark_is_refused() -> None:
    assert_refused(Parquet, SPARK / "variant.parquet", ["v", "nested"], "VARIANT")


def test_variant_that_only_sparks_schema_declares_is_refused(tmp_path: Path) -> None:
    """Spark 4.0 does not annotate the group. A struct with the same fields is no VARIANT."""
    table = pa.table({"id": [1], "v": [ENCODED], "nested": [[ENCODED]], "plain": [ENCODED]})
    write_as_spark(tmp_path / "x", table, {"v": "variant", "nested": {"type": "array", "elementType": "variant"}})
    assert_refused(Parquet, tmp_path / "x", ["v", "nested"], "VARIANT")
    assert read_file(Parquet(columns=("plain",)), tmp_path / "x") == [{"plain": ENCODED}]


@pytest.mark.parametrize(
    ("value", "type_name"),
    [("{'a': 7}::variant", "VARIANT"), ("interval 1 day", "INTERVAL"), ("[{'a': interval 1 day}]", "INTERVAL")],
)
def test_annotated_type_of_duckdb_is_refused(value: str, type_name: str, tmp_path: Path) -> None:
    duckdb.sql(f"copy (select {{'x': [1]}} before, {value} v, 1 id) to '{tmp_path}/x.parquet'")
    assert_refused(Parquet, tmp_path / "x.parquet", ["v"], type_name)


def test_variant_in_orc_is_refused(tmp_path: Path) -> None:
    variant = pyorc.Struct(metadata=pyorc.Binary(), value=pyorc.Binary())
    variant.set_attributes({"iceberg.struct-type": "VARIANT"})
    schema = pyorc.Struct(id=pyorc.Int(), v=variant, nested=pyorc.Array(variant))
    with open(tmp_path / "x", "wb") as file, pyorc.Writer(file, schema, struct_repr=pyorc.StructRepr.DICT) as writer:
        writer.write({"id": 1, "v": ENCODED, "nested": [ENCODED]})
    assert_refused(Orc, tmp_path / "x", ["v", "nested"], "VARIANT")


def test_variant_in_avro_is_refused(tmp_path: Path) -> None:
    """The second column refers to the type by its name."""
    parts = [{"name": name, "type": "bytes"} for name in ENCODED]
    variant = {"type": "record", "name": "encoded", "logicalType": "variant", "fields": parts}
    types = {"id": "int", "v": ["null", variant], "nested": {"type": "map", "values": "shop.encoded"}}
    schema = {"type": "record", "name": "shop.row", "fields": [{"name": name, "type": types[name]} for name in types]}
    with open(tmp_path / "x", "wb") as file:
        fastavro.writer(file, schema, [{"id": 1, "v": ENCODED, "nested": {"k": ENCODED}}])
    assert_refused(Avro, tmp_path / "x", ["v", "nested"], "VARIANT")


def test_variant_in_arrow_is_refused(tmp_path: Path) -> None:
    """The first column has Arrow's extension type, and the second the annotation of Spark's `toArrow`."""
    storage = pa.struct([pa.field(name, pa.binary(), nullable=False) for name in ENCODED])
    extension = pa.field("v", storage, metadata={"ARROW:extension:name": "arrow.parquet.variant"})
    annotated = pa.struct([storage.field("value"), storage.field("metadata").with_metadata({"variant": "true"})])
    schema = pa.schema([("id", pa.int64()), extension, ("nested", pa.list_(annotated))])
    with pa.ipc.new_file(tmp_path / "x", schema) as writer:
        writer.write_table(pa.table({"id": [1], "v": [ENCODED], "nested": [[ENCODED]]}, schema))
    assert_refused(Arrow, tmp_path / "x", ["v", "nested"], "VARIANT")
