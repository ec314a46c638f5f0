"""Pair buffers. The fast path for constant int values must match the slow path or decline."""

from collections import deque
from collections.abc import Iterator
from decimal import Decimal
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.formats.values.object_reuse import RefilledList, take_until_mutable
from jobrunner.functions.keys import decode_keys
from jobrunner.functions.reducers import Sum
from jobrunner.shuffle.kernels.columns import values_list
from jobrunner.shuffle.map_side.buffer import BadPair, KeyBuffer, ValueBuffer, counted_keys, unzip, unzip_same

items = st.lists(
    st.one_of(
        st.text(max_size=2),
        st.tuples(st.text(max_size=2), st.just(1)),
        st.tuples(st.text(max_size=2), st.just(1)).map(list),
        st.tuples(st.integers(), st.integers(), st.integers()),
        st.tuples(st.text(max_size=1)),
    )
)


class One(IntEnum):
    ONE = 1


class Named(NamedTuple):
    key: Any
    value: Any


values = st.sampled_from([1, 1, 1, True, 1.0, One.ONE, Decimal(1), None, 2, 1 << 63, -(1 << 63), 0, -1, 300, "1"])
keys = st.sampled_from(["a", "b", "\x06", 1, True, 1.0, b"a", None, ("a", 1)])
two = st.tuples(keys, values)
pairs = st.lists(
    two
    | two.map(list)
    | two.map(lambda pair: Named(*pair))
    | st.sampled_from([(), ("a",), ("a", 1, 1), "a1", {"a", 1}])
) | st.tuples(st.lists(keys, min_size=1), values).map(lambda all_: [(key, all_[1]) for key in all_[0]])


@given(items)
def test_counted_key_is_independent_of_neighbors(given: list[Any]) -> None:
    """The fast path, used for chunks that contain only pairs, must count the same keys as the slow path."""
    assert counted_keys(given) == [
        item[0] if isinstance(item, tuple | list) and len(item) == 2 else item for item in given
    ]


@given(pairs.filter(bool))
def test_constant_value_fast_path_matches_unzip(given: list[Any]) -> None:
    """It must not accept non-pairs, turn 1.0 or True into 1, or overflow on a 65-bit int."""
    same = unzip_same(given)
    if same is None:
        return
    assert unzip(given) == (same[0], [same[1]] * len(given))
    assert all(type(value) is int for value in unzip(given)[1])
    quick, slow = ValueBuffer(Sum()), ValueBuffer(Sum())
    quick.add_same(same[1], len(given))
    slow.add([same[1]] * len(given), same[0])
    assert quick.bytes == slow.bytes and quick.take() == slow.take()


def test_constant_value_pairs_take_fast_path() -> None:
    """Otherwise the previous test would pass vacuously."""
    for value in (1, 0, -5, 255, 256, (1 << 63) - 1, -(1 << 63)):
        assert unzip_same([("a", value), ("b", value)]) == (["a", "b"], value)


@pytest.mark.parametrize(
    "item",
    ["a1", {"a": 0, 1: 0}, {"a", 1}, deque(("a", 1)), np.array(["a", 1], object), ("a",), ("a", 1, 1), (), 1, None],
)
@pytest.mark.parametrize("place", [0, 1, 2])
def test_pair_lookalike_is_rejected(item: Any, place: int) -> None:
    """Any two-item iterable that ends in 1 unpacks like a pair."""
    given: list[Any] = [("a", 1), ("b", 1)]
    given.insert(place, item)
    assert unzip_same(given) is None
    with pytest.raises(BadPair, match="pairs, got"):
        unzip(given)


@given(st.lists(st.lists(st.text(max_size=3) | st.sampled_from(["\x06", "\udc80", "é", 1, b"a"]), min_size=1)))
def test_keys_round_trip(chunks: list[list[Any]]) -> None:
    """Joined keys are split at a separator byte, so a key that contains it must not become two."""
    buffer = KeyBuffer()
    for chunk in chunks:
        buffer.add(chunk)
    given = [key for chunk in chunks for key in chunk]
    column = buffer.take()
    assert decode_keys(column) == given and list(map(type, decode_keys(column))) == list(map(type, given))
    assert buffer.bytes == 0 and len(buffer.take()) == 0


def test_mixed_values_round_trip_in_order() -> None:
    """Runs of a constant value are stored alongside other values."""
    buffer = ValueBuffer(None)
    buffer.add_same(1, 3)
    buffer.add([1, 2], ["a", "b"])
    buffer.add_same(-1, 2)
    buffer.add_same(1 << 40, 1)
    assert values_list(buffer.take()) == [1, 1, 1, 1, 2, -1, -1, 1 << 40]


def test_list_reused_as_pair_is_rejected() -> None:
    """Otherwise all pairs of a chunk would equal the last one."""
    pair = ["k", 0]

    def given() -> Iterator[list[Any]]:
        for number in range(3):
            pair[1] = number
            yield pair

    with pytest.raises(RefilledList, match="yield a tuple, or a new list"):
        unzip(list(given()))
    with pytest.raises(RefilledList):
        take_until_mutable(given(), 10)
    assert unzip([["k", 1], ["k", 2]]) == (["k", "k"], [1, 2])
