"""Record functions, batch functions, run_inline and later steps all see the same values, however a file is split.

Values are compared together with their types: 1, 1.0 and True are three different keys.
"""

import csv
import io
import itertools
import json
import pickle
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import Csv, Job, JsonLines, Parquet, Step, batch
from jobrunner.data.columns.arrow import python_values
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan
from jobrunner.testing import run_inline
from tests.support.formats.format_io import record_batches, record_lists

NAMES = ("a", "b", "ç")
borders = st.lists(st.integers(0, 999), max_size=4)
texts = st.text(st.sampled_from('a1,;"\\\t\r\n é中\x00\udcff'), max_size=5) | st.sampled_from(["2024-05-01", "007"])
numbers = st.sampled_from([0, 1, (1 << 53) + 1, (1 << 63) - 1, 1 << 63, (1 << 64) - 1]) | st.integers(-9, 9)
floats = st.sampled_from([0.0, 1.0, 1.5, 1e300]) | st.floats(allow_nan=False, allow_infinity=False)
json_values = (
    st.none() | st.booleans() | numbers | floats | texts
    | st.lists(st.integers(-9, 9), max_size=3) | st.dictionaries(st.sampled_from("xy"), st.booleans(), max_size=2)
)  # fmt: skip
moments = st.datetimes(datetime(1, 1, 2), datetime(9999, 12, 30))
near = st.datetimes(datetime(1700, 1, 1), datetime(2200, 1, 1))
COLUMNS: dict[Any, Any] = {
    pa.string(): st.text(max_size=3),
    pa.int64(): numbers.filter(lambda number: number < 1 << 63),
    pa.uint64(): numbers.filter(lambda number: number >= 0),
    pa.float64(): floats,
    pa.binary(): st.binary(max_size=4),
    pa.date32(): st.dates(),
    pa.timestamp("us"): moments,
    pa.timestamp("ns"): near,
    pa.timestamp("us", "Etc/GMT-2"): moments.map(lambda moment: moment.replace(tzinfo=UTC)),
    pa.decimal128(38, 18): st.decimals(-9, 9, places=18),
    pa.list_(pa.timestamp("ns")): st.lists(near, max_size=2),
}


def exactly(value: Any) -> Any:
    """Tag a value with its type, dropping None entries, since a column has null where a dict lacks a key."""
    if isinstance(value, dict):
        return {name: exactly(item) for name, item in value.items() if item is not None}
    if isinstance(value, list | tuple):
        return list(map(exactly, value))
    if isinstance(value, datetime) and value.tzinfo:
        return value.replace(tzinfo=None), value.utcoffset()
    return type(value).__name__, str(value) if isinstance(value, Decimal) else value


def rows_of(batches: Iterator[Any]) -> list[Any]:
    """Return the rows of batches as the shuffle interprets them."""
    found: list[Any] = []
    for some in batches:
        names = some.schema.names
        found += [{} for _ in range(len(some)) if not names]
        found += [dict(zip(names, row, strict=True)) for row in zip(*map(python_values, some.columns), strict=True)]
    return found


def read_in_splits(path: Path, shape: InputFormat, cuts: list[int]) -> list[Any]:
    """Return the records of a split file, asserting that its batches have the same values."""
    found = path.stat()
    files = [InputFile(str(path), found.st_size, found.st_mtime_ns)]
    ends = sorted({0, found.st_size, *(cut % (found.st_size + 1) for cut in cuts)})
    ranges = [FileRange(0, start, end - start) for start, end in itertools.pairwise(ends)]
    words = InputPlan(shape, errors="surrogateescape", line_bytes_max=1 << 20)
    records = [
        record for file_range in ranges for some in record_lists(words, files, [file_range], {}) for record in some
    ]
    batches = (some for file_range in ranges for some in record_batches(words, files, [file_range], {}))
    assert exactly(rows_of(batches)) == exactly(records)
    return records


def same_in_all_ways(path: Path, shape: InputFormat, cuts: list[int]) -> list[Any]:
    """Return the records of a split file, asserting that functions and later steps see the same values."""
    records = read_in_splits(path, shape, cuts)
    expected = exactly(records)

    def report(values: Iterable[Any]) -> pa.Table:
        pickled = [pickle.dumps(exactly(value)) for value in values]
        return pa.table({"key": pa.array([0] * len(pickled), pa.int64()), "value": pa.array(pickled, pa.binary())})

    def one(record: Any) -> Iterator[Any]:
        yield 0, record

    def later(pair: Any) -> Iterator[Any]:
        yield 0, pickle.dumps(exactly(pair[1]))

    @batch
    def many(some: pa.RecordBatch) -> pa.Table:
        return report(rows_of(iter([some])))

    @batch
    def many_later(some: pa.RecordBatch) -> pa.Table:
        return report(row["value"] for row in rows_of(iter([some])))

    ways: list[tuple[Callable[..., Any], ...]] = [(many,), (one, later), (one, many_later)]
    for way in ways:
        pairs = run_inline(Job(steps=[Step(map=function) for function in way]), records, mappers=1)
        assert [pickle.loads(data) for _, data in pairs] == expected, way
    return records


@settings(max_examples=30)
@given(st.lists(st.dictionaries(st.sampled_from(NAMES), json_values, max_size=3), max_size=8), borders)
def test_json_lines_readers_agree(
    tmp_path_factory: pytest.TempPathFactory, rows: list[dict[str, Any]], cuts: list[int]
) -> None:
    """The type of a date or an id must not depend on its neighbors in the same split."""
    path = tmp_path_factory.getbasetemp() / "alike.jsonl"
    text = "".join(json.dumps(row, ensure_ascii=number % 2 == 0) + "\n" for number, row in enumerate(rows))
    path.write_bytes(text.encode("utf-8", "surrogateescape"))
    assert exactly(same_in_all_ways(path, JsonLines(), cuts)) == exactly(rows)


@settings(max_examples=30)
@given(st.data(), borders)
def test_parquet_readers_agree(tmp_path_factory: pytest.TempPathFactory, data: st.DataObject, cuts: list[int]) -> None:
    """Covers types that Python lacks, or has only with pandas."""
    path = tmp_path_factory.getbasetemp() / "alike.parquet"
    kinds = data.draw(st.lists(st.sampled_from(list(COLUMNS)), min_size=1, max_size=3))
    count = data.draw(st.integers(0, 5))
    columns = [data.draw(st.lists(st.none() | COLUMNS[kind], min_size=count, max_size=count)) for kind in kinds]
    table = pa.table({name: pa.array(column, kind) for name, column, kind in zip(NAMES, columns, kinds, strict=False)})
    # INT96 has no time zones.
    int96 = data.draw(st.booleans()) and not any(getattr(kind, "tz", None) for kind in kinds)
    # Older versions miswrite times before 1970.
    int96 &= int(pa.__version__.partition(".")[0]) >= 23
    pa.parquet.write_table(table, path, row_group_size=2, use_deprecated_int96_timestamps=int96)
    records = same_in_all_ways(path, Parquet(), cuts)
    assert [[record[name] for record in records] for name in table.schema.names] == columns


@settings(max_examples=200)
@given(
    st.integers(1, 3).flatmap(lambda width: st.lists(st.lists(texts, min_size=width, max_size=width), max_size=8)),
    borders,
    st.sampled_from([
        (Csv(), {}),
        (Csv(delimiter=";", quote="'"), {"delimiter": ";", "quotechar": "'"}),
        (Csv(escape="\\"), {"escapechar": "\\", "doublequote": False, "quoting": csv.QUOTE_ALL}),
    ]),
    st.sampled_from(["\n", "\r\n", "\r"]),
)  # fmt: skip
def test_csv_readers_agree(
    tmp_path_factory: pytest.TempPathFactory, rows: list[list[str]], cuts: list[int], dialect: Any, end: str
) -> None:
    """Fields are read intact, or the file is rejected if a split boundary falls inside a quoted field."""
    path = tmp_path_factory.getbasetemp() / "alike.csv"
    shape, words = dialect
    names = NAMES[: len(rows[0])] if rows else NAMES
    lines = []
    # csv quotes only the newline characters that are in its line terminator.
    for row in (names, *rows):
        line = io.StringIO()
        csv.writer(line, lineterminator="\r\n", **words).writerow(row)
        lines.append(line.getvalue().removesuffix("\r\n") + end)
    path.write_bytes("".join(lines).encode("utf-8", "surrogateescape"))
    expected = [dict(zip(names, row, strict=True)) for row in rows]
    assert read_in_splits(path, shape, []) == expected
    try:
        assert read_in_splits(path, shape, cuts) == expected
    except BadInput:
        assert any(character in text for row in rows for text in row for character in "\r\n")
