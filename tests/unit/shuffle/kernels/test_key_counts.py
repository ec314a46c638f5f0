"""Keys counted as sorted integers: what grouping gives, whatever the keys are."""

from collections import Counter
from typing import Any
from unittest.mock import patch

import pyarrow as pa
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from jobrunner.functions.keys import encode_key, encode_keys
from jobrunner.functions.reducers import Count, Sum
from jobrunner.shuffle.kernels import key_counts
from jobrunner.shuffle.kernels.columns import make_rows, value_column, values_list
from jobrunner.shuffle.kernels.fold import fold_rows
from jobrunner.shuffle.kernels.key_counts import count_rows
from jobrunner.shuffle.map_side.batch_rows import CountedKeys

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
    with patch.object(key_counts, "_CHUNK_ROWS", 3), patch.object(key_counts, "_FEW_ROWS", 0):
        return count_rows(keys)


@settings(deadline=None)
@given(lists | mixed)
def test_keys_are_counted_exactly(keys: list[Any]) -> None:
    """A key cut at 8 bytes, or padded with a zero that it does not have, is another key."""
    column = encode_keys(keys)
    assert counted(small(column)) == Counter(column.to_pylist())


@settings(deadline=None)
@given(st.lists(plain.map(str.encode)), st.integers(0, 5), st.integers(0, 5))
@example([b"", b"", b"", b"a", b""], 4, 0)  # Empty keys only, behind text that is not theirs.
def test_raw_text_and_parts_of_columns_are_counted_exactly(keys: list[bytes], start: int, end: int) -> None:
    """Tables are counted before their text becomes keys: it has no tag, and may be empty."""
    column = pa.array(keys, pa.binary()).slice(start, max(0, len(keys) - start - end))
    assert counted(small(column)) == Counter(column.to_pylist())


@settings(deadline=None)
@given(st.lists(st.lists(texts) | st.lists(plain) | st.lists(texts.map(str.encode)) | st.lists(st.integers(0, 3))))
def test_keys_of_many_tables_are_counted_exactly(tables: list[list[Any]]) -> None:
    """They are counted over several tables, given out in parts, and a short text may be among longer ones."""
    counted_keys, found, expected = CountedKeys(4), Counter[bytes](), Counter[bytes]()
    with patch.object(key_counts, "_LONG_BYTES_MAX", 32):
        for keys in filter(None, tables):
            expected.update(map(encode_key, keys))
            for rows in counted_keys.add(pa.array(keys)):
                found.update(counted(rows))
        for rows in counted_keys.take():
            found.update(counted(rows))
        assert found == expected and not list(counted_keys.take())


@pytest.mark.parametrize("spelling", ["key {}", "{:016}", "user-{:x}"])
def test_keys_that_count_up_are_counted_in_time(spelling: str) -> None:
    """Their integers are alike, which Arrow's hash did not bear: 500,000 of them took longer than anyone waited."""
    keys = [spelling.format(number) for number in range(1_000_000, 1_100_000)]
    assert counted(count_rows(encode_keys(keys))) == dict.fromkeys(map(encode_key, keys), 1)


@pytest.mark.parametrize("keys", [["ab"] * 5, ["a" * 20] * 5, [""] * 3, ["x", "x", ""], ["", "abcdefghij", "b", "b"]])
def test_keys_that_are_all_alike_are_counted(keys: list[str]) -> None:
    assert counted(small(pa.array([key.encode() for key in keys], pa.binary()))) == Counter(map(str.encode, keys))
    assert counted(small(encode_keys(keys))) == Counter(encode_keys(keys).to_pylist())


@settings(deadline=None)
@given(st.lists(plain, min_size=1), st.sampled_from([1, 0, -3, 255, 1 << 40, 1 << 61, (1 << 63) - 1, -(1 << 63)]))
def test_a_sum_of_the_same_number_is_that_number_times_the_count(keys: list[str], number: int) -> None:
    """It would wrap beyond 64 bits."""
    rows = make_rows(encode_keys(keys), value_column([number] * len(keys)))
    totals = counted(fold_rows(rows, Sum()))
    assert totals == {key: number * count for key, count in Counter(rows.column("key").to_pylist()).items()}
    assert all(type(total) is int for total in totals.values())
    if number >= 0:
        assert counted(fold_rows(rows, Count())) == totals  # Of partial results, a count is their sum.


@pytest.mark.parametrize("values", [[1.0, 1.0], [True, True], [1, 1.0], [0.1, 0.1, 0.1]])
def test_what_is_no_int_is_added_as_python_does(values: list[Any]) -> None:
    """Three times 0.1 is not 0.1 three times added."""
    (total,) = counted(fold_rows(make_rows(encode_keys(["k"] * len(values)), value_column(values)), Sum())).values()
    assert total == sum(values) and type(total) is type(sum(values))
