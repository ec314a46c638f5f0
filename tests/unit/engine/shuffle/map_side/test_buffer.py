"""Pair buffers: every read loop captures a pair at the time it is yielded."""

import copy
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.data.columns.object_reuse import RefilledList
from jobrunner.engine.functions.pickling import _SEPARATOR, RowPickler, layouts, load_rows, register_classes
from jobrunner.engine.shuffle.kernels.columns import values_list
from jobrunner.engine.shuffle.map_side.buffer import BadPair, GroupBuffer, PairBuffer, counted_keys, unzip
from tests.support.inline.shuffle_pipeline import keys

items = st.lists(
    st.one_of(
        st.text(max_size=2),
        st.tuples(st.text(max_size=2), st.just(1)),
        st.tuples(st.text(max_size=2), st.just(1)).map(list),
        st.tuples(st.integers(), st.integers(), st.integers()),
        st.tuples(st.text(max_size=1)),
    )
)


class Named(NamedTuple):
    key: Any
    value: Any


values = st.sampled_from([1, 1, 1, True, 1.0, Decimal(1), None, 2, 1 << 63, -(1 << 63), "1", b"1", (1, "a"), [1]])
two = st.tuples(keys, values)
runs = st.lists(two | two.map(list) | two.map(lambda pair: Named(*pair))) | st.builds(
    lambda keys, value: [(key, value) for key in keys], st.lists(st.text(max_size=1)) | st.lists(keys), values
)


def read(pairs: Iterable[Any], **options: Any) -> list[tuple[Any, Any]]:
    buffer, source = PairBuffer(1 << 20, **options), iter(pairs)
    while buffer.fill(source):
        pass
    keys, values = buffer.take()
    assert buffer.bytes == 0
    return list(zip(keys.to_list(), values_list(values), strict=True)) if keys else []


@given(items)
def test_counted_key_is_independent_of_neighbors(given: list[Any]) -> None:
    """The fast path, used for chunks that contain only pairs, must count the same keys as the slow path."""
    assert counted_keys(given) == [
        item[0] if isinstance(item, tuple | list) and len(item) == 2 else item for item in given
    ]


@given(st.lists(runs, max_size=4))
def test_pairs_round_trip_in_order(some: list[list[Any]]) -> None:
    """No loop may turn 1.0 or True into 1, overflow on a 65-bit int, or split a key at the separator of strings."""
    pairs = [pair for run in some for pair in run]
    assert repr(read(pairs, merges_keys=False)) == repr([(key, value) for key, value in pairs])


def test_values_that_contain_row_separator_round_trip() -> None:
    pairs = [("k", (number, _SEPARATOR if number == 5 else b"")) for number in range(20)]
    assert read(pairs) == pairs


def test_unpicklable_key_is_replaced_by_its_builtin_value() -> None:
    class Text(str):
        pass

    assert repr(read([(Text("a"), 1)])) == "[('a', 1)]"


@pytest.mark.parametrize(
    "item",
    ["a1", {"a": 0, 1: 0}, {"a", 1}, deque(("a", 1)), np.array(["a", 1], object), ("a",), ("a", 1, 1), (), 1, None],
)
@pytest.mark.parametrize("place", [0, 1, 2])
@pytest.mark.parametrize("pair", [("a", 1), (1, 1), ("a", [1])])
def test_pair_like_object_is_rejected(item: Any, place: int, pair: Any) -> None:
    """Any two-item iterable that ends in 1 unpacks like a pair."""
    given = [pair] * 3
    given.insert(place, item)
    for consume in (read, unzip):
        with pytest.raises(BadPair, match="pairs, got"):
            consume(given)


def test_list_reused_as_pair_is_read_immediately_or_rejected() -> None:
    """Otherwise all pairs of a chunk would equal the last one."""
    pair = ["k", 0]

    def given() -> Iterator[list[Any]]:
        for number in range(3):
            pair[1] = number
            yield pair

    assert read(given()) == [("k", 0), ("k", 1), ("k", 2)]
    with pytest.raises(RefilledList, match="yield a tuple, or a new list"):
        unzip(list(given()))
    assert unzip([["k", 1], ["k", 2]]) == (["k", "k"], [1, 2])


def test_dateutil_zone_is_pickled_by_name() -> None:
    """Its own pickle has thousands of bytes, which every row would repeat."""
    zone = pytest.importorskip("dateutil.tz").gettz("Europe/Berlin")
    row = RowPickler().dump(datetime(2026, 7, 1, tzinfo=zone))
    assert len(row) < 200 and load_rows(row)[0].tzinfo is zone


@dataclass
class Plain:
    first: Any
    second: Any = "default"


@dataclass(frozen=True)
class Frozen:
    first: Any
    second: Any


@dataclass(frozen=True, slots=True)
class Slotted:
    first: Any
    second: Any


@dataclass
class Doubling(Plain):
    unset: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self.second = self.extra = self.second * 2


@dataclass
class Forgetful(Plain):
    def __getstate__(self) -> dict[str, Any]:
        return {"first": self.first, "second": "forgotten"}


class Moment(datetime):
    pass


RECORDS = [Plain, Frozen, Slotted, Doubling, Forgetful, Named]
CONTAINERS = [lambda *items: items, lambda *items: list(items), lambda first, second: {"a": first, 2: second}]


@pytest.fixture
def registered() -> Iterator[None]:
    register_classes([*RECORDS, Moment])
    yield
    register_classes([])


def state_of(value: Any) -> Any:
    return type(value), value if isinstance(value, set) else repr(value), getattr(value, "__dict__", None)


@pytest.mark.usefixtures("registered")
@pytest.mark.parametrize("is_grouped", [False, True])
def test_flat_and_nested_values_are_captured_like_deep_copies(is_grouped: bool) -> None:
    assert {Plain, Frozen, Slotted, Named} <= layouts().keys()
    expected = []

    def pairs() -> Iterator[Any]:
        for number in range(40):
            for first in (number, Decimal("1.50"), [number], bytearray(b"x"), np.float32(number)):
                sets = [{number, "a"}, frozenset([number])]
                for value in [*(make(first, "b") for make in [*RECORDS, *CONTAINERS]), *sets, [0] * 100, number]:
                    expected.append(state_of(copy.deepcopy(value)))
                    yield "key", value
                    if isinstance(value, list | dict | set):
                        value.clear()
                    elif isinstance(value, Plain):
                        value.first = None
                    if isinstance(first, list | bytearray):
                        first.append(0)

    if is_grouped:
        buffer, source = GroupBuffer(1 << 30), pairs()
        while buffer.fill(source):
            pass
        _, (found,) = buffer.take()
    else:
        found = [value for _, value in read(pairs())]
    assert list(map(state_of, found)) == expected


@pytest.mark.usefixtures("registered")
def test_times_in_the_repeated_hour_keep_their_fold() -> None:
    zone = ZoneInfo("America/New_York")
    second = datetime(2023, 11, 5, 6, 30, tzinfo=UTC).astimezone(zone)
    assert second.fold == 1
    own = Moment(2023, 11, 5, 1, 30, tzinfo=zone, fold=1)
    pairs = [(second, value) for value in (second, [second], [[second]], second.timetz(), own, Plain(second))]
    assert repr(read(pairs)) == repr(pairs)


@pytest.mark.parametrize("large", [{"k" * 70_000: 1}, ["v" * 20_000], ("v" * 20_000,), "v" * 20_000], ids=range(4))
def test_chunk_ends_early_when_flat_values_grow(large: Any) -> None:
    buffer, small = PairBuffer(1 << 20), iter([("key", [1])] * 10_000)
    while buffer.fill(small):
        pass
    assert buffer.fill(iter([("key", large)] * 1_000)) <= 101


def test_row_does_not_depend_on_a_neighbor_that_contains_the_separator() -> None:
    pickler = RowPickler()
    assert pickler.dump_immutable([("a",), (_SEPARATOR,)])[0] == pickler.dump_immutable([("a",)])[0]
