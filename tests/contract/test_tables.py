"""Batch functions: tables produce the same rows as equivalent pairs, and line batches match record input."""

import os
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import Collect, Count, CountDistinct, First, Job, Max, Mean, Min, Sum, TopK, batch
from jobrunner.data.formats.textual.text import Text
from jobrunner.engine.functions.aggregate import is_fold
from jobrunner.engine.functions.keys import encode_key, encode_keys
from jobrunner.engine.functions.reducers import BuiltinReducer
from jobrunner.engine.functions.traits import is_batch
from jobrunner.engine.shuffle.map_side.batch_rows import (
    column_keys,
)
from jobrunner.engine.shuffle.map_side.buffer import BadPair
from jobrunner.support.errors import BadInput
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan
from jobrunner.testing import run_inline
from tests.support.formats.format_io import record_batches, record_lists
from tests.support.inline.shuffle_pipeline import collect, run, small, write

columns = st.sampled_from(
    [
        (pa.string(), st.text(st.characters(exclude_categories=["Cs"]), max_size=3)),
        (pa.large_string(), st.text("ab\x00", max_size=2)),
        (pa.binary(), st.binary(max_size=2)),
        (pa.binary(2), st.binary(min_size=2, max_size=2)),
        (pa.int64(), st.integers(-(1 << 63), (1 << 63) - 1)),
        (pa.int8(), st.integers(-4, 4)),
        (pa.uint64(), st.integers(0, (1 << 64) - 1)),
        (pa.float64(), st.floats(allow_nan=False, width=16)),
        (pa.float32(), st.floats(-4, 4, width=16)),
        (pa.bool_(), st.booleans()),
        (pa.dictionary(pa.int32(), pa.string()), st.text("ab", max_size=1)),
        (pa.date32(), st.dates(date(1970, 1, 1), date(1970, 1, 4))),
        (pa.string(), st.none() | st.text("ab", max_size=1)),
    ]
)
numeric = st.sampled_from(
    [
        (pa.int64(), st.integers(-(1 << 63), (1 << 63) - 1)),
        (pa.int32(), st.integers(-9, 9)),
        (pa.uint64(), st.integers(0, (1 << 64) - 1)),
        (pa.float64(), st.integers(-99, 99).map(lambda number: number / 2)),
        (pa.bool_(), st.booleans()),
    ]
)


@st.composite
def tables(draw: Any, values: Any) -> list[pa.Table]:
    (key_type, some_keys), (value_type, some_values) = draw(columns), draw(values)
    made = []
    for _ in range(draw(st.integers(1, 3))):
        count = draw(st.integers(0, 20))
        keys = draw(st.lists(some_keys, min_size=count, max_size=count))
        column = draw(st.lists(some_values, min_size=count, max_size=count))
        made.append(pa.table({"key": pa.array(keys, key_type), "value": pa.array(column, value_type)}))
    return made


def pairs_of(table: pa.Table) -> list[tuple[Any, Any]]:
    return list(zip(table["key"].to_pylist(), table["value"].to_pylist(), strict=True))


def both(made: list[pa.Table], reduce: Any, **how: Any) -> None:
    """Check that the data produces the same output as tables and as pairs."""
    combine = reduce if is_fold(reduce) else None
    slow, _ = run([pairs_of(table) for table in made], 2, reduce, combine, **how)
    fast, _ = run(made, 2, reduce, combine, table=True, **how)
    assert repr(fast) == repr(slow)


@settings(max_examples=60)
@given(made=tables(numeric), reducer=st.sampled_from([Sum(), Count(), Min(), Max(), Mean(), First(), TopK(2)]))
def check_numbers(made: list[pa.Table], reducer: BuiltinReducer) -> None:
    both(made, reducer)


@settings(max_examples=30)
@given(made=tables(columns), sort_values=st.booleans())
def check_anything(made: list[pa.Table], sort_values: bool) -> None:
    both(made, Collect(), sort_values=sort_values)
    both(made, CountDistinct())


@small
def test_tables_and_pairs_produce_same_output() -> None:
    """Overflowing sums, keys that only Arrow considers equal, or lost nulls would be silently wrong."""
    check_numbers()
    check_anything()


@settings(max_examples=80)
@given(made=tables(numeric))
def test_column_encoding_matches_value_encoding(made: list[pa.Table]) -> None:
    for file_range in made[0].select(["key"]).to_batches():
        keys = file_range.column(0)
        if not pa.types.is_dictionary(keys.type) and not pa.types.is_large_string(keys.type):
            assert column_keys(keys).encoded.to_pylist() == encode_keys(keys.to_pylist()).to_pylist()


def test_fixed_width_rows_are_captured_from_reused_memory() -> None:
    memory = np.zeros(2, np.uint8)

    def tables() -> Iterator[pa.Table]:
        for letter in b"abc":
            memory[:] = letter
            column = pa.Array.from_buffers(pa.binary(2), 1, [None, pa.py_buffer(memory)])
            yield pa.table({"key": column, "value": column})

    assert run([tables()], 1, collect, tables=True)[0] == [[(key, [key]) for key in (b"aa", b"bb", b"cc")]]


def test_several_tables_form_one_map_output(tmp_path: Path) -> None:
    table = pa.table({"key": ["a"], "value": [1]})
    _, summary = write(tmp_path, [table, table], tables=True, combine=Sum())
    assert summary.rows == 1


@pytest.mark.parametrize(
    ("given_", "line"),
    [
        ([("a", 1)], "expected a pa.RecordBatch or pa.Table"),
        (pa.table({"key": ["a"]}), "columns key and value, got columns key"),
        (pa.table({"word": ["a"], "value": [1]}), "got columns word, value"),
        (pa.table({}), "got columns none"),
    ],
)
def test_invalid_table_is_rejected(given_: Any, line: str) -> None:
    with pytest.raises(BadPair, match=line):
        run([given_], 1, Sum(), Sum(), table=True)


# --- lines -----------------------------------------------------------------------------------------------------------


def readers(path: Path, ranges: list[FileRange], errors: str = "replace") -> tuple[Any, Any]:
    found = os.stat(path)
    files = [InputFile(path.as_uri(), found.st_size, found.st_mtime_ns)]
    plan = InputPlan(Text(), errors=errors, line_bytes_max=1_024)
    return record_lists(plan, files, ranges, {}), record_batches(plan, files, ranges, {})


@settings(max_examples=60)
@given(
    data=(st.binary(max_size=60) | st.text("ab\n\r é", max_size=60).map(str.encode)).map(b"--".__add__),
    cut=st.integers(0, 60),
)
def test_batch_reader_matches_line_reader(data: bytes, cut: int) -> None:
    """A batch function must see the same input as a record function."""
    with TemporaryDirectory() as name:
        path = Path(name, "in.txt")
        path.write_bytes(data)
        cut = min(cut, len(data))
        lines, batches = readers(path, [FileRange(0, 0, cut), FileRange(0, cut, len(data) - cut)])
        got = [line for some in batches for line in some.column("line").to_pylist()]
        assert got == [line for some in lines for line in some]


def test_undecodable_bytes_error_reports_position(tmp_path: Path) -> None:
    path = tmp_path / "in.txt"
    path.write_bytes(b"good\nb\xffd\n")
    with pytest.raises(BadInput, match="line 2 at byte 5: byte 0xff"):
        list(readers(path, [FileRange(0, 0, 9)], "strict")[1])


def test_undecodable_bytes_produce_same_keys_in_batches(tmp_path: Path) -> None:
    """Otherwise one name would become two keys, depending on which kind of function read it."""
    path = tmp_path / "in.txt"
    path.write_bytes(b"good\nb\xffd\n")
    lines, batches = readers(path, [FileRange(0, 0, 9)], "surrogateescape")
    (batch,) = batches
    assert column_keys(batch.column("line")).encoded.to_pylist() == [
        encode_key(line) for some in lines for line in some
    ]


# --- jobs ------------------------------------------------------------------------------------------------------------


@batch
def words(lines: pa.RecordBatch) -> pa.RecordBatch:
    found = pc.list_flatten(pc.utf8_split_whitespace(lines.column("line")))
    return pa.record_batch({"key": found.filter(pc.not_equal(found, ""))})


@batch
class Lengths:
    def __call__(self, lines: pa.RecordBatch) -> pa.Table | None:
        column = lines.column("line")
        return pa.table({"key": pc.utf8_slice_codeunits(column, 0, 1), "value": pc.utf8_length(column)})

    def close(self) -> pa.Table:
        return pa.table({"key": ["end"], "value": [1.5]})


@pytest.mark.parametrize("kind", [np.int64, np.float64])
def test_numpy_array_may_be_reused(kind: type) -> None:
    """pa.array() does not copy, so every buffered batch would end up with the last one's values."""

    def tables() -> Iterator[pa.RecordBatch]:
        values = np.zeros(2, kind)
        for i in range(3):
            values[:] = i
            yield pa.record_batch({"key": ["a", "b"], "value": pa.array(values)})

    (pairs,), _ = run([tables()], 1, collect, tables=True)
    assert pairs == [("a", [0, 1, 2]), ("b", [0, 1, 2])]


def test_inline_jobs_run_batch_functions() -> None:
    lines = ["a b", "b  c ", "", "b"]
    assert run_inline(Job(map=words, reduce=Count()), lines) == [("a", 1), ("b", 3), ("c", 1)]
    assert run_inline(Job(map=Lengths, reduce=Mean()), ["ab", "abc", "b"]) == [("a", 2.5), ("b", 1.0), ("end", 1.5)]
    assert run_inline(Job(map=Lengths), ["ab"]) == [("a", 2), ("end", 1.5), ("end", 1.5)]
    assert is_batch(words) and is_batch(Lengths()) and not is_batch(len)


def test_batch_function_without_values_requires_count() -> None:
    with pytest.raises(BadPair, match="columns key and value, got columns key"):
        run_inline(Job(map=words, reduce=Sum()), ["a"])
