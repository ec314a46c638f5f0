"""Interoperability: pandas, pyarrow, DuckDB, Polars and jobrunner read the same values from a job's output.

Each output has an empty part, a part with only None, and two parts whose values would infer different column types.
"""

import datetime as dt
import itertools
import json
from collections.abc import Callable, Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.dataset
import pytest

from jobrunner.commit.directory.paths import part_name
from jobrunner.commit.reader import open_output
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.outputs import BadOutput, writing
from jobrunner.data.formats.tabular.arrow_ipc import Arrow
from jobrunner.data.formats.tabular.parquet import Parquet
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.textual.text import Text
from jobrunner.engine.functions.keys import UnsupportedKey, encode_key
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import Token
from jobrunner.support.spec.column_types import merge_schemas
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan, OutputPlan
from tests.support.commits.commit_fixtures import make_commit, set_up
from tests.support.formats.format_io import record_lists

NOON = dt.datetime(2020, 1, 2, 12, 0, 0, 6)
INDIA = dt.timezone(dt.timedelta(hours=5, minutes=30))
VALUES: dict[str, tuple[list[Any], list[Any]]] = {
    "bool": ([True], [False]),
    "int": ([1, -5], [2**62 + 1]),
    "int of any size": ([-1], [2**63, 10**37]),
    "int and float": ([1], [2.5]),
    "str": (["a", "2020-01-01", "x,y"], ["é", 'say "hi"', "two\r\nlines\t\\"]),
    "bytes": ([b"\x00\xff\\x41"], [b"a"]),
    "date": ([dt.date(2020, 1, 2)], [dt.date(9999, 12, 31)]),
    "datetime": ([NOON], [dt.datetime(1, 1, 1)]),
    "zoned datetime": ([NOON.replace(tzinfo=ZoneInfo("Europe/Berlin"))], [NOON.replace(tzinfo=INDIA)]),
    "time": ([dt.time(1, 2, 3)], [dt.time(23, 59, 59, 999999)]),
    "decimal": ([Decimal("1.5")], [Decimal("1.55"), Decimal("12345678901.123456789012345678")]),
    "small decimal": ([Decimal("1.5")], [Decimal("1E-30")]),
    "tuple": ([("a", 1)], [("b", None)]),
    "tuple of dates": ([("a", dt.date(2020, 1, 2), Decimal("1.5"))], [("b", None, Decimal(2))]),
    "list": ([[1, 2]], [[2.5], []]),
    "dict": ([{"a": 1, "b": None}], [{"a": 2, "b": "x"}]),
}  # fmt: skip
WITHOUT_NONE = [name for name, (one, two) in VALUES.items() if not isinstance(one[0], tuple | list | dict)]


def write_output(directory: Path, shape: Any, parts: list[list[Any]]) -> Path:
    """Commit a (value, value) pair per value as a cluster would, rewriting parts until they share one schema."""
    plan, schema, before = OutputPlan("", "error", shape, shape.extension), "", None
    commit = make_commit(directory, format=shape)
    set_up(commit)
    winners: list[Winner] = []
    tokens = itertools.count(1)

    while schema != before:
        before = schema
        winners.clear()
        for partition, values in enumerate(parts):
            token = next(tokens)
            with commit.open_attempt(partition, token, token) as attempt:
                file = attempt.create(part_name(partition, plan.extension))
                with writing(plan, file, schema) as writer:  # type: ignore[arg-type]
                    writer.write_pairs([(value, value) for value in values])
                file.records = writer.records
                file.types = writer.stats.types
                file.schema = writer.stats.schema
                schema = merge_schemas(schema, file.schema) or ""
                winners.append(Winner(partition, token, Token(token), attempt.seal()))

    commit.publish(Winners(winners, {}))
    return directory


def pandas_table(table: Any) -> list[Any]:
    return pa.Table.from_pandas(table, preserve_index=False).to_pylist()


def read_again(directory: Path, shape: InputFormat) -> list[Any]:
    """Return the records that a map function receives when this output is its input."""
    paths = sorted(directory.glob("part-*"))
    files = [InputFile(str(path), path.stat().st_size, path.stat().st_mtime_ns) for path in paths]
    ranges = [FileRange(number, 0, file.bytes) for number, file in enumerate(files)]
    return [
        row
        for some in record_lists(InputPlan(shape, errors="strict", line_bytes_max=1 << 20), files, ranges, {})
        for row in some
    ]


def read_rows(directory: Path, kind: str) -> Iterator[tuple[str, Callable[[], list[Any]]]]:
    """Yield (library name, function that reads all output rows with that library)."""
    parts = f"{directory}/part-*"
    if kind == "parquet":
        yield "jobrunner", lambda: read_again(directory, Parquet())
        yield "pandas", lambda: pandas_table(pd.read_parquet(directory, dtype_backend="pyarrow"))
        yield "pyarrow", lambda: pa.parquet.read_table(directory).to_pylist()
        yield "polars", lambda: pl.read_parquet(parts).rows(named=True)
        yield "duckdb", lambda: duckdb.sql(f"from read_parquet('{parts}')").to_arrow_table().to_pylist()
    else:
        yield "pyarrow", lambda: pa.dataset.dataset(directory, format="ipc").to_table().to_pylist()
        yield "polars", lambda: pl.read_ipc(parts).rows(named=True)


def plain(value: Any) -> Any:
    """Convert a tuple to its table representation, with positional field names."""
    if isinstance(value, dict) and "f0" in value:
        return [plain(item) for item in value.values()]
    return list(value) if isinstance(value, tuple) else value


@pytest.mark.parametrize("kind", VALUES)
@pytest.mark.parametrize("shape", [Parquet(), Arrow()])
def test_tables_round_trip_through_other_libraries(tmp_path: Path, shape: Any, kind: str) -> None:
    """Readers use the first part's schema, so other parts could fail to load or be silently rounded."""
    one, two = VALUES[kind]
    directory = write_output(tmp_path / "out", shape, [[], [None], one, two])
    expected = [None, *one, *two]
    for reader, rows in read_rows(directory, "parquet" if isinstance(shape, Parquet) else "arrow"):
        found = rows()
        for column in ("key", "value"):
            assert [plain(row[column]) for row in found] == list(map(plain, expected)), reader
    schemas = {str(open_output(str(directory)).arrow(schema=None).schema)}
    schemas |= {str(pa.dataset.dataset(part, format=_arrow_name(shape)).schema) for part in directory.glob("part-*")}
    assert len(schemas) == 1


def _arrow_name(shape: Any) -> str:
    return "parquet" if isinstance(shape, Parquet) else "ipc"


@pytest.mark.parametrize("kind", WITHOUT_NONE)
def test_json_lines_round_trip_through_other_libraries(tmp_path: Path, kind: str) -> None:
    """Types that JSON lacks are written as ISO 8601 or decimal strings."""
    # Polars and Arrow infer types from the first part.
    two, one = VALUES[kind]
    directory = write_output(tmp_path / "out", JsonLines(), [one, [], two, [None]])
    expected = [value if isinstance(value, bool | int | float) else text_of(value) for value in [*one, *two]]
    texts = [line for part in sorted(directory.glob("part-*")) for line in part.read_text().split("\n") if line]
    assert [json.loads(line)["value"] for line in texts] == [*expected, None]
    assert [row["value"] for row in read_again(directory, JsonLines())] == [*expected, None]
    parts = f"{directory}/part-*"
    columns = "{key: 'JSON', value: 'JSON'}"
    found = duckdb.sql(f"select value from read_json('{parts}', columns={columns})").fetchall()
    assert [json.loads(value) if value else None for (value,) in found] == [*expected, None]
    assert pl.read_ndjson(parts)["value"].to_list() == [*expected, None]
    # pandas rejects these, and Arrow converts them to floats.
    if kind != "int of any size":
        frames = [pd.read_json(part, lines=True, dtype=False) for part in sorted(directory.glob("part-*"))]
        values = [value for frame in frames if len(frame) for value in frame["value"].tolist()]
        assert values[:-1] == expected


def text_of(value: Any) -> str:
    """Return a value's string representation in JSON and CSV."""
    if isinstance(value, bytes):
        return "".join(chr(byte) if 32 <= byte < 127 and byte != 92 else "\\\\" if byte == 92 else f"\\x{byte:02x}"
                       for byte in value)  # fmt: skip
    if isinstance(value, bool):
        return str(value).lower()
    return value.isoformat() if isinstance(value, dt.date | dt.time) else str(value)


@pytest.mark.parametrize("kind", WITHOUT_NONE)
def test_csv_round_trips_through_other_libraries(tmp_path: Path, kind: str) -> None:
    """Covers nested quotes, newlines in fields, and empty strings that could be read as None."""
    one, two = VALUES[kind]
    empty = [""] if kind == "str" else []
    directory = write_output(tmp_path / "out", Csv(), [one, [], two, [None], empty])
    expected = [*map(text_of, [*one, *two]), None, *empty]
    parts = f"{directory}/part-*"
    as_text = "header=false, all_varchar=true, allow_quoted_nulls=false, quote='\"', escape='\"', delim=','"
    assert [row[1] for row in duckdb.sql(f"from read_csv('{parts}', {as_text})").fetchall()] == expected
    assert pl.read_csv(parts, has_header=False, infer_schema=False).to_series(1).to_list() == expected
    frames = [pd.read_csv(part, header=None, dtype=str, keep_default_na=False)
              for part in sorted(directory.glob("part-*")) if part.stat().st_size]  # fmt: skip
    assert [value for frame in frames for value in frame[1].tolist()] == [value or "" for value in expected]
    rows = read_again(directory, Csv(header=False))
    assert [row["f1"] for row in rows] == [value or "" for value in expected]
    assert open_output(str(directory)).arrow().to_table().column("f1").to_pylist() == [
        value or "" for value in expected
    ]


@pytest.mark.parametrize("kind", VALUES)
@pytest.mark.parametrize("shape", [Text(), Csv(), Csv(delimiter=";"), JsonLines(), Parquet(), Arrow()])
def test_output_iteration_preserves_types(tmp_path: Path, shape: Any, kind: str) -> None:
    """Regression test: `for word, count in output` yielded strings, or raw bytes for Parquet."""
    one, two = VALUES[kind]
    parts = [[], one, two]
    # Each element is a field, and rows must be equally long.
    if isinstance(shape, Csv) and kind == "list":
        parts = [one, [[2.5, 1]]]
    elif not (isinstance(shape, Csv) and isinstance(one[0], tuple)):
        parts.append([None])
    found = list(open_output(str(write_output(tmp_path / "out", shape, parts))))
    expected = [value for part in parts for value in part]
    assert found == [(value, value) for value in expected]
    kinds = [type(value) for value, _ in found]
    assert kinds == [type(value) for value in expected] or kind == "int and float"


@pytest.mark.parametrize(
    ("shape", "values"), [(Text(), [1, "1"]), (Text(), ["", None]), (Csv(), ["a", b"a"]), (JsonLines(), [b"a", "a"])]
)
def test_ambiguous_pairs_are_rejected(tmp_path: Path, shape: Any, values: list[Any]) -> None:
    """Guessing could silently return wrong values."""
    output = open_output(str(write_output(tmp_path / "out", shape, [values])))
    with pytest.raises(SpecError, match=r"its keys are of several types.* read lines\(\) or arrow\(\)"):
        list(output)
    assert len(list(output.lines())) == 2


@pytest.mark.parametrize("shape", [Parquet(), Arrow()])
@pytest.mark.parametrize("value", ["M\udcfcller", [{"name": ["M\udcfcller"]}], {"M\udcfcller": 1}])
def test_non_text_bytes_error_names_key_and_remedy(tmp_path: Path, shape: Any, value: Any) -> None:
    """The key is needed to find one bad value among millions."""
    plan = OutputPlan("", "error", shape, shape.extension)
    empty = type(value)()
    with (
        pytest.raises(BadOutput, match=r"shop 7.*'M.*contains a lone surrogate.*repair it"),
        (tmp_path / "part").open("wb") as file,
        writing(plan, file, "") as writer,
    ):
        writer.write_pairs([("shop 6", empty), ("shop 7", value)])


@pytest.mark.parametrize(
    ("shape", "values", "said"),
    [
        (Parquet(), [1, "a"], r"incompatible types: 'a' \(str\), 1 \(int\)"),
        (Parquet(), [dt.date(2020, 1, 1), NOON], "incompatible types"),
        (Parquet(), [Decimal("NaN")], r"Decimal\('NaN'\) is not a value of type decimal"),
        (Parquet(), [10**38], "is not a value of type bigint"),
        (Parquet(), [2.5, 2**53 + 1], "9007199254740993 is not a value of type float"),
        (Parquet(), ["\udcff"], "a lone surrogate"),
        (Parquet(), [pd.Timestamp("2020-01-01 00:00:00.000000001")], "has nanoseconds"),
        (Csv(), ["a", ("a", "b")], "produces a row of 4 fields, expected 2"),
        (JsonLines(), [dt.timedelta(1)], "cannot be written as JSON"),
    ],
)
def test_error_names_value_unsupported_by_format(tmp_path: Path, shape: Any, values: list[Any], said: str) -> None:
    """Otherwise the value would be silently altered."""
    with pytest.raises(BadOutput, match=said):
        write_output(tmp_path / "out", shape, [values])


def test_pandas_timestamp_is_treated_as_datetime() -> None:
    """Arrow returns these for nanosecond timestamps if pandas is installed, which must not break a working job."""
    moment = pd.Timestamp("2023-11-14 22:13:20")
    assert encode_key(moment) == encode_key(dt.datetime(2023, 11, 14, 22, 13, 20))
    with pytest.raises(UnsupportedKey):
        encode_key(moment + pd.Timedelta(1, "ns"))
