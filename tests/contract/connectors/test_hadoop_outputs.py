"""Avro and SequenceFile output holds exactly what the job yielded, or the job fails by name."""

import io
import pickle
from collections import Counter
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import fastavro
import pyarrow as pa
import pytest

from jobrunner import Avro, SequenceFile
from jobrunner.connectors.sequence_file import read_header
from jobrunner.data.formats.outputs import BadOutput, writing
from jobrunner.data.formats.registry import output_format
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import OutputPlan
from jobrunner.testing import check_output_format, check_row_format
from tests.support.formats.format_io import read_file, records_by_range
from tests.support.programs.spark import FILES_PYTHON, needs_spark, run_spark

AT = datetime(1500, 3, 1, 12, 0, 0, 1)


def written(format: Any, pairs: list[tuple[Any, Any]], schema: str = "") -> bytes:
    file, format = io.BytesIO(), output_format(format)
    with writing(OutputPlan("", "error", format, format.extension), file, schema) as writer:
        writer.write_pairs(pairs)
    return file.getvalue()


@pytest.mark.ci_cases("decimal", "nested")
@pytest.mark.parametrize(
    "values",
    [
        [2**53 + 1, None, -(2**63)],
        [2**64 - 1, 0],
        [-(10**37), 1],
        [Decimal("1.5"), Decimal(100), Decimal("-0.000000000000000001")],
        [(date(1, 1, 1), AT, AT.replace(tzinfo=UTC), time(23, 59, 59, 999_999), b"\xff", True, None)],
        [{"a": [{"n": 2**63}], "b": {"n": 0.5}}, None],
        [("a", "b"), ("c", None)],
    ],
    ids=["long", "unsigned", "bigint", "decimal", "times", "nested", "tuple"],
)
def test_avro_values_round_trip(values: list[Any]) -> None:
    check_output_format("avro", list(enumerate(values)), detects_truncation=False)
    # Rows do not restore tuples.
    if not isinstance(values[0], tuple):
        check_row_format("avro", [{"n": value} for value in values], detects_truncation=False)


def test_avro_rows_follow_declared_schema() -> None:
    types = {
        "n": pa.int8(),
        "size": pa.float32(),
        "counts": pa.map_(pa.string(), pa.uint64()),
        "at": pa.timestamp("ms"),
    }
    schema = pa.schema([pa.field("id", pa.dictionary(pa.int8(), pa.string()), nullable=False), *types.items()])
    row = {"id": "a", "n": -1, "size": 0.5, "counts": {"a": 2**63}, "at": datetime(9999, 12, 31)}
    check_row_format(Avro(schema=schema), [row, {"id": "b"}], detects_truncation=False)
    with pytest.raises(SpecError, match="field 'counts': Avro has no type for map<int8"):
        output_format(Avro(schema=pa.schema({"counts": pa.map_(pa.int8(), pa.int8())})))


@pytest.mark.parametrize(
    ("format", "values", "message"),
    [
        ("avro", [{"my field": 1}], "field 'value.my field': Avro names"),
        ("avro", [[timedelta(1)]], "field 'value': .*total_seconds"),
        ("avro", [1, "a"], "incompatible types"),
        ("sequence", [(1, 2)], "no Writable can hold a value of type list"),
        ("sequence", [2**63], "no Writable can hold a value of type uint64"),
        ("sequence", [1, None], "a value is None"),
        (SequenceFile(value_class="IntWritable"), [2**31], "does not fit the class IntWritable"),
        (SequenceFile(value_class="IntWritable"), [0.5], "IntWritable cannot hold .*use DoubleWritable"),
        (SequenceFile(value_class="Text"), [None], "a value is None"),
    ],
)
def test_value_without_type_is_refused(format: Any, values: list[Any], message: str) -> None:
    with pytest.raises(BadOutput, match=message):
        written(format, list(enumerate(values)))


def test_invalid_options_are_refused() -> None:
    with pytest.raises(SpecError, match=r"key_class= must be 'Text'.* not 'int'"):
        SequenceFile(key_class="int")
    with pytest.raises(SpecError, match="only for input"):
        output_format(Avro(columns=("a",)))


def test_empty_part_has_types_of_other_parts() -> None:
    """Hadoop's reader rejects a part whose classes differ, even if it is empty."""
    header = read_header(io.BytesIO(written("sequence", [], '["str","float"]')))
    assert (header.key, header.value) == ("Text", "DoubleWritable")
    schemas = [fastavro.reader(io.BytesIO(written("avro", pairs, '["str","float"]'))) for pairs in ([], [("a", 1)])]
    assert schemas[0].writer_schema == schemas[1].writer_schema


@pytest.mark.parametrize("format", ["avro", "sequence"])
def test_large_part_is_reproducible_and_splittable(tmp_path: Path, format: str) -> None:
    """Its first value is a file of the same format, whose sync markers must not be taken for boundaries."""
    pairs = [(number, b"%09d" % number * 100) for number in range(5_000)]
    pairs[0] = (0, inner := written(format, pairs))
    (tmp_path / "x").write_bytes(data := written(format, pairs))
    assert data == written(format, pairs)
    header_bytes = read_header(io.BytesIO(inner)).end if format == "sequence" else len(inner)
    assert inner[header_bytes - 16 : header_bytes] not in data[:400]
    records = read_file(format, tmp_path / "x", split_bytes=997)
    assert [tuple(one.values()) if format == "avro" else one for one in records] == pairs
    assert all(records_by_range(format, tmp_path / "x", 2))


SPARK_READER = """
import pickle

frame = spark.read.format("org.apache.spark.sql.avro.AvroFileFormat").load("x.avro")
with open("found", "wb") as file:
    pairs = spark.sparkContext.sequenceFile("*.seq", minSplits=20).collect()
    pickle.dump((pairs, frame.selectExpr("key", "cast(value as string)").rdd.map(tuple).collect()), file)
"""


@pytest.mark.extended
@needs_spark(FILES_PYTHON)
def test_spark_reads_output(tmp_path: Path) -> None:
    """Spark uses Hadoop's SequenceFile reader, here in several splits, and Avro's Java library."""
    cases: list[tuple[Any, list[tuple[Any, Any]]]] = [
        ("sequence", [(f"{number} é" * 90, -(number**5)) for number in range(6_000)]),
        ("sequence", []),
        ("sequence", [(b"\x00\xff", None)]),
        ("sequence", [(True, 0.1)]),
        (SequenceFile(key_class="IntWritable", value_class="FloatWritable"), [(-1, 1.5)]),
        (SequenceFile(key_class="ShortWritable"), [(-2, "")]),
    ]
    for number, (format, pairs) in enumerate(cases):
        (tmp_path / f"{number}.seq").write_bytes(written(format, pairs))
    value = (date(1, 1, 1), AT, AT.replace(tzinfo=UTC), [1, None], 2**64 - 1, Decimal("-1.5"), {"a": "b"})
    (tmp_path / "x.avro").write_bytes(written("avro", [("é", value)]))
    run_spark(FILES_PYTHON, SPARK_READER, tmp_path, {"spark.sql.session.timeZone": "UTC"})
    found, records = pickle.loads((tmp_path / "found").read_bytes())
    found = [(bytes(key) if isinstance(key, bytearray) else key, value) for key, value in found]
    assert Counter(found) == Counter(pair for _, pairs in cases for pair in pairs)
    assert records == [("é", f"{{0001-01-01, {AT}, {AT}, [1, null], {2**64 - 1}, {Decimal('-1.5'):.18f}, {{b}}}}")]
