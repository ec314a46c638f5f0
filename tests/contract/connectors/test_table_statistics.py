"""The statistics of the files that jobs write to tables, and other readers of those files and of outputs."""

import json
import math
import operator
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from deltalake import DeltaTable, QueryBuilder
from pyiceberg.expressions import EqualTo

import jobrunner as jr
from tests.support.formats.tables import Lake
from tests.support.inline.local_jobs import write_batches

LONG = "x" * 32
POINT = pa.struct([("all", pa.list_(pa.int8())), ("y", pa.int32())])
# The values of each column in three files.
COLUMNS: dict[str, tuple[pa.DataType, list[list[Any]]]] = {
    "n": (pa.int64(), [[-(2**63), 1], [2**63 - 1, None], [None, None]]),
    "x": (pa.float64(), [[1.0, math.nan], [-math.inf, 0.5], [math.nan, None]]),
    "narrow": (pa.float32(), [[0.1, -0.0], [math.inf, 2.0], [0.0, None]]),
    "text": (pa.string(), [["a", LONG + "é"], [LONG + "\U0010ffff!", None], ["z" * 5_000, None]]),
    "price": (pa.decimal128(9, 2), [[Decimal("-0.01"), 0], [5, None], [7, 8]]),
    "wide": (pa.decimal128(38, 18), [[Decimal("-1E-18"), 0], [Decimal("1.000000000000000001"), None], [7, 8]]),
    "day": (pa.date32(), [[date.min, date(2026, 1, 2)], [date.max, None], [0, 1]]),
    "at": (pa.timestamp("us", "UTC"), [[-1_500, 2_500], [datetime.max.replace(tzinfo=UTC), None], [3_000, 3_000]]),
    "local": (pa.timestamp("us"), [[1_500, 2_500], [10**15, None], [3_000, 3_000]]),
    "flag": (pa.bool_(), [[True, True], [False, None], [True, False]]),
    "data": (pa.binary(), [[b"a", b"\xff"], [b"b", None], [None, None]]),
    "tags": (pa.map_(pa.string(), pa.int8()), [[{"a": 1}, {}], [None, {}], [None, None]]),
    "point": (POINT, [[{"y": 1}, None], [{"y": 5}, {}], [{}, {}]]),
}  # fmt: skip
FILES = [pa.record_batch({name: pa.array(some[at], kind) for name, (kind, some) in COLUMNS.items()}) for at in range(3)]
COMPARISONS = {"=": operator.eq, "<>": operator.ne, "<": operator.lt, ">=": operator.ge, ">": operator.gt}


@pytest.fixture(scope="module")
def delta(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return Path(
        write_batches(tmp_path_factory.mktemp("delta"), [[one] for one in FILES], FILES[0].schema, jr.Delta()).url
    )


def test_delta_bounds_are_rounded_outwards_or_omitted(delta: Path) -> None:
    entries = [json.loads(line) for log in delta.glob("_delta_log/*.json") for line in log.read_text().splitlines()]
    added = sorted((entry["add"]["path"], entry["add"]["stats"]) for entry in entries if "add" in entry)
    first, second, third = (json.loads(stats, parse_float=Decimal) for _, stats in added)
    assert first["minValues"] == {
        "n": -(2**63), "narrow": 0, "text": "a", "price": Decimal("-0.01"), "wide": Decimal("-1E-18"),
        "day": "0001-01-01", "at": "1969-12-31T23:59:59.998Z", "local": "1970-01-01T00:00:00.001", "point": {"y": 1},
    }  # fmt: skip
    assert first["maxValues"]["text"] == LONG + "\U0010ffff"
    assert first["maxValues"]["at"] == "1970-01-01T00:00:00.003Z"
    assert first["nullCount"] == {name: 0 for name in list(COLUMNS)[:-2] if name != "x"} | {"point": {"y": 1}}
    assert second["minValues"].keys() - second["maxValues"].keys() == {"narrow", "text", "at"}
    assert second["maxValues"]["x"] == 0.5 and "x" not in second["minValues"]
    assert third["nullCount"]["n"] == 2 and third["maxValues"].keys().isdisjoint({"n", "x", "text", "point"})


@pytest.mark.parametrize("name", list(COLUMNS)[:-2])
def test_deltalake_and_polars_skip_no_matching_row(delta: Path, name: str) -> None:
    dataset = DeltaTable(delta).to_pyarrow_dataset()
    rows = pa.Table.from_batches(FILES)
    column = pc.field(name)
    conditions = [column.is_null(), column.is_valid()]
    for value in rows[name].drop_null():
        if value.as_py() == value.as_py():
            for compare in COMPARISONS.values():
                # Arrow's own pruning of row groups loses NaN for !=.
                if name != "x" or compare is not operator.ne:
                    conditions.append(compare(column, value))
            same = pl.col(name) == pl.lit(value.as_py(), pl.from_arrow(rows[name]).dtype)
            assert len(pl.scan_delta(str(delta)).filter(same).collect()) == len(rows.filter(column == value))
    for condition in conditions:
        assert len(dataset.to_table(filter=condition)) == len(rows.filter(condition)), condition


@pytest.mark.parametrize(
    ("condition", "count"),
    [
        ("x < 0", 1),
        ("isnan(x)", 2),
        ("narrow > 1e38", 1),
        ("text > 'y'", 1),
        ("wide > 1", 3),
        ("point.y is null", 4),
        ("n is null", 3),
    ],
)
def test_queries_of_deltalake_skip_no_matching_row(delta: Path, condition: str, count: int) -> None:
    query = QueryBuilder().register("t", DeltaTable(delta)).execute(f"select n from t where {condition}")
    assert len(pa.table(query.read_all())) == count


def test_deltalake_skips_files(delta: Path) -> None:
    assert len(list(DeltaTable(delta).to_pyarrow_dataset().get_fragments(pc.field("price") > Decimal(6)))) <= 2


def test_iceberg_skips_files(tmp_path: Path) -> None:
    lake = Lake("iceberg", tmp_path)
    schema = pa.schema(
        [("n", "int32"), ("price", pa.decimal128(9, 2)), ("total", pa.decimal128(15, 2)), ("text", "string")]
    )
    for n in (-1, 2, 3):
        lake.write([{"n": n, "price": Decimal(n) / 4, "total": Decimal(n) / 4, "text": str(n)}], schema=schema)
    for name, value in (("n", -1), ("price", Decimal("-0.25")), ("total", Decimal("0.50")), ("text", "3")):
        scan = lake.table().scan(EqualTo(name, value))
        assert len(list(scan.plan_files())) == len(scan.to_arrow()) == 1


@pytest.mark.parametrize("format", [jr.Parquet(partition_by="n", compression="zstd"), jr.Csv(), jr.Delta()], ids=repr)
def test_libraries_read_the_stream_of_an_output(tmp_path: Path, format: Any) -> None:
    batch = pa.record_batch({"n": pa.array([1, 2], pa.int32()), "price": FILES[0]["price"]})
    output = write_batches(tmp_path, [[batch]], batch.schema, format)
    assert duckdb.from_arrow(output).fetchall() == [(1, Decimal("-0.01")), (2, 0)]
    assert duckdb.sql("select sum(n) from output").fetchall() == [(3,)]
    assert pl.DataFrame(output).to_dicts() == batch.to_pylist()
    assert pd.DataFrame.from_arrow(output).to_dict("records") == batch.to_pylist()


@pytest.mark.parametrize("codec", ["snappy", "zstd", "gzip", "lz4", "brotli", "none"])
def test_libraries_read_parquet_files(tmp_path: Path, codec: Any) -> None:
    batch = FILES[0].select(["price", "wide"])
    output = write_batches(tmp_path, [[batch]], batch.schema, jr.Parquet(compression=codec))
    path = output.path(output.parts[0])
    assert duckdb.read_parquet(path).fetchall() == [tuple(row.values()) for row in batch.to_pylist()]
    assert pl.read_parquet(path).to_dicts() == pd.read_parquet(path).to_dict("records") == batch.to_pylist()
