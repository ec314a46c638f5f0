"""Counting keys as sorted integers matches plain grouping for any keys."""

from collections import Counter
from typing import Any
from unittest.mock import patch

import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from jobrunner.engine.functions.keys import encode_key, encode_keys
from jobrunner.engine.functions.reducers import Count, Sum
from jobrunner.engine.shuffle.kernels import key_counts
from jobrunner.engine.shuffle.kernels.columns import make_rows, value_column, values_list
from jobrunner.engine.shuffle.kernels.fold import fold_rows
from jobrunner.engine.shuffle.kernels.key_counts import TextCounter, count_rows
from jobrunner.engine.shuffle.map_side.batch_rows import CountedKeys

texts = (
    st.sampled_from(
        ["", "a", "a\x00", "\x00", "\x00a", "abcdefg", "abcdefgh", "abcdefghi", "abcdefgh\x00", "日本é", "日本éa"]
    )
    | st.text(max_size=3)
    | st.text(st.sampled_from("ab"), max_size=10)
    | st.sampled_from(
        ["a" * 15, "a" * 16, "a" * 17, "a" * 8 + "b", "a" * 9, "a" * 8 + "é", "a" * 15 + "\x00", "a" * 30]
    )
)
plain = st.text(st.sampled_from("ab\x06é"), max_size=10) | st.text(st.sampled_from("ab"), min_size=7, max_size=18)
lists = st.lists(plain) | st.lists(texts) | st.lists(texts.map(lambda text: text.encode("utf-8", "replace")))
mixed = st.lists(texts | st.sampled_from([1, True, 1.0, None, b"a", b"", ("a", 1)]))


def counted(rows: Any) -> dict[bytes, Any]:
    found = dict(zip(rows.column("key").to_pylist(), values_list(rows.column("value")), strict=True))
    assert len(found) == len(rows) and rows.column("key").type == pa.binary()
    return found


def small(keys: Any) -> Any:
    with patch.object(key_counts, "_CHUNK_ROWS", 3), patch.object(key_counts, "_HASHED_ROWS_MAX", 0):
        return count_rows(keys)


@given(lists | mixed)
def test_keys_are_counted_exactly(keys: list[Any]) -> None:
    """Truncating a key at 8 bytes, or confusing padding with a real zero byte, would change it."""
    column = encode_keys(keys)
    assert counted(small(column)) == Counter(column.to_pylist())


@given(st.lists(plain.map(str.encode)), st.integers(0, 5), st.integers(0, 5))
@example([b"", b"", b"", b"a", b""], 4, 0)  # Only empty keys, in a slice after unrelated data.
def test_raw_strings_and_column_slices_are_counted_exactly(keys: list[bytes], start: int, end: int) -> None:
    """Table columns are counted before key encoding, so strings have no tag and may be empty."""
    column = pa.array(keys, pa.binary()).slice(start, max(0, len(keys) - start - end))
    assert counted(small(column)) == Counter(column.to_pylist())


@given(st.lists(st.lists(texts) | st.lists(plain) | st.lists(texts.map(str.encode)) | st.lists(st.integers(0, 3))))
def test_keys_across_tables_are_counted_exactly(tables: list[list[Any]]) -> None:
    """Counts accumulate across tables and are emitted in parts, and short strings may be mixed with long ones."""
    counted_keys, found, expected = CountedKeys(4), Counter[bytes](), Counter[bytes]()
    with patch.object(key_counts, "_LONG_BYTES_MAX", 32):
        for keys in filter(None, tables):
            expected.update(map(encode_key, keys))
            for rows in counted_keys.add(pa.array(keys)):
                found.update(counted(rows))
        for rows in counted_keys.take():
            found.update(counted(rows))
        assert found == expected and not list(counted_keys.take())


@pytest.mark.parametrize("keys", [["ab"] * 5, ["a" * 20] * 5, [""] * 3, ["x", "x", ""], ["", "abcdefghij", "b", "b"]])
def test_identical_keys_are_counted(keys: list[str]) -> None:
    assert counted(small(pa.array([key.encode() for key in keys], pa.binary()))) == Counter(map(str.encode, keys))
    assert counted(small(encode_keys(keys))) == Counter(encode_keys(keys).to_pylist())


@given(st.lists(plain, min_size=1), st.sampled_from([1, 0, -3, 255, 1 << 40, 1 << 61, (1 << 63) - 1, -(1 << 63)]))
def test_sum_of_constant_equals_constant_times_count(keys: list[str], number: int) -> None:
    """The product must not overflow 64 bits."""
    rows = make_rows(encode_keys(keys), value_column([number] * len(keys)))
    totals = counted(fold_rows(rows, Sum()))
    assert totals == {key: number * count for key, count in Counter(rows.column("key").to_pylist()).items()}
    assert all(type(total) is int for total in totals.values())
    if number >= 0:
        # Partial counts are summed.
        assert counted(fold_rows(rows, Count())) == totals


@pytest.mark.parametrize("values", [[1.0, 1.0], [True, True], [1, 1.0], [0.1, 0.1, 0.1]])
def test_non_int_values_are_added_as_in_python(values: list[Any]) -> None:
    """Multiplying a float by the count can differ from repeated addition."""
    (total,) = counted(fold_rows(make_rows(encode_keys(["k"] * len(values)), value_column(values)), Sum())).values()
    assert total == sum(values) and type(total) is type(sum(values))


def test_counts_of_long_strings_add_up_across_columns() -> None:
    counter = TextCounter(100)
    for _ in range(3):
        counter.add(pa.array([b"x" * 30] * 2))
    assert counter.take().to_pylist() == [{"key": b"x" * 30, "value": 6}]
