"""Encoded keys are sorted stably, in bytewise order."""

import random
from collections.abc import Iterator
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.engine.functions.keys import encode_ints
from jobrunner.engine.shuffle.kernels import sorting
from jobrunner.engine.shuffle.kernels.columns import make_rows
from jobrunner.engine.shuffle.kernels.sorting import sort_groups, sort_order, sort_rows, sorted_chunks

# Keys that share a prefix, end in zeros, or are prefixes of each other.
parts = st.sampled_from([b"", b"\x00", b"\x06", b"a", b"ab\x00", b"abcdefgh", b"\xff", b"\x06abcdefg"])
keys = st.lists(parts, max_size=4).map(b"".join) | st.binary(max_size=3)


@pytest.fixture(
    autouse=True, scope="module", params=[0, sorting._ARROW_SORT_ROWS_MAX], ids=["by words", "few by Arrow"]
)
def few_rows(request: pytest.FixtureRequest) -> Iterator[None]:
    with patch.object(sorting, "_ARROW_SORT_ROWS_MAX", request.param):
        yield


def expected(column: list[bytes]) -> list[int]:
    return sorted(range(len(column)), key=lambda row: column[row])


@settings(max_examples=200)
@given(st.lists(keys, max_size=40), st.integers(0, 5))
def test_keys_are_sorted_bytewise(column: list[bytes], skipped: int) -> None:
    """A reducer that encounters a key twice emits two results for it."""
    sliced = pa.array([b"x"] * skipped + column, pa.binary()).slice(skipped)
    assert sort_order(sliced).tolist() == expected(column)


@settings(max_examples=50)
@given(st.lists(st.binary(min_size=9, max_size=19), min_size=12, max_size=40, unique=True), st.data())
def test_few_ties_among_many_keys_are_resolved(column: list[bytes], data: st.DataObject) -> None:
    """Ties in the first eight bytes are rare in real data, so this path needs its own test."""
    twin = data.draw(st.sampled_from(column))
    column = [b"\x06" + key for key in [*column, twin[:8] + data.draw(keys), twin, twin[:8], twin + b"\x00"]]
    assert sort_order(pa.array(column, pa.binary())).tolist() == expected(column)


@settings(max_examples=150)
@given(
    st.lists(st.lists(parts, min_size=2, max_size=8).map(b"".join), min_size=2, max_size=30),
    st.sampled_from([1, 8, 1 << 40]),
    st.sampled_from([0, 1, 12]),
    st.booleans(),
)
def test_long_repeated_keys_are_sorted(column: list[bytes], few: int, rounds: int, ranked: bool) -> None:
    """The strategy is chosen only for thousands of rows; all strategies must produce the same order."""
    column = [b"\x06common beginning " + key for key in [*column, *column[::2]]]
    with patch.multiple(
        sorting, _SPARSE_RATIO=few, _ROUNDS_MAX=rounds, _REPEAT_CHECK_ROWS_MIN=2 if ranked else 1 << 40
    ):
        assert sort_order(pa.array(column, pa.binary())).tolist() == expected(column)


@pytest.mark.parametrize("count", [0, 1, 3])
def test_values_move_with_their_keys(count: int) -> None:
    """No checksum would detect values attached to the wrong keys."""
    rows = make_rows(pa.array([b"c", b"a", b"b"][:count], pa.binary()), pa.array([3, 1, 2][:count], pa.int64()))
    both = sorted(zip([b"c", b"a", b"b"][:count], [3, 1, 2][:count], strict=True))
    found = sort_rows(rows)
    chunks = [row for chunk in sorted_chunks(rows, sort_order(rows.column("key"))) for row in chunk.to_pylist()]
    assert [(row["key"], row["value"]) for row in found.to_pylist()] == both
    assert [(row["key"], row["value"]) for row in chunks] == both


@settings(max_examples=30)
@given(st.lists(st.binary(min_size=3, max_size=3) | st.binary(max_size=4), max_size=40), st.integers(1, 7))
def test_gather_matches_for_fixed_and_variable_width_rows(keys: list[bytes], start: int) -> None:
    """Fixed-width rows are gathered as a matrix, which must respect the slice offset."""
    for some in (keys, [key for key in keys if len(key) == 3]):
        rows = make_rows(pa.array(some, pa.binary()), pa.array(some, pa.binary())).slice(start)
        chunks = list(sorted_chunks(rows, sort_order(rows.column("key"))))
        assert [key for chunk in chunks for key in chunk.column("key").to_pylist()] == sorted(some[start:])
        assert [value for chunk in chunks for value in chunk.column("value").to_pylist()] == sorted(some[start:])
        assert sort_rows(rows).column("key").to_pylist() == sorted(some[start:])


@settings(max_examples=50)
@given(st.lists(st.integers(0, 1 << 64) | st.integers(0, 5), min_size=2, max_size=60), st.integers(1, 400))
def test_words_differing_only_in_low_bits_are_ordered(numbers: list[int], copies: int) -> None:
    """If words span the full range, their low bits are dropped to make room for the row number."""
    column = [number.to_bytes(9, "big") for number in (numbers * copies)[:4_000]]
    assert sort_order(pa.array(column, pa.binary())).tolist() == expected(column)


@pytest.mark.parametrize("bits", [52, 56])
def test_neighbors_at_packing_limit_are_ordered(bits: int) -> None:
    """Rows may be treated as ties only if all bytes that the next round skips are equal."""
    chance = random.Random(bits)
    numbers = [3, *(chance.randrange(1 << bits - 1, (1 << bits - 1) + 9_000) for _ in range(5_000))]
    column = [number.to_bytes(8, "big") + b"z" for number in numbers]
    assert sort_order(pa.array(column, pa.binary())).tolist() == expected(column)


def test_groups_with_ranks_beyond_16_bits_are_sorted_stably() -> None:
    numbers = np.arange(140_000) * 7_919 % 70_000
    order, sizes = sort_groups(encode_ints(numbers))
    assert np.array_equal(order, np.argsort(numbers, kind="stable"))
    assert sizes.tolist() == [2] * 70_000
