"""Rows that must not depend on what a cache has kept from earlier tasks."""

import dataclasses
import pickle
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from uuid import UUID

import numpy as np
import pytest

from jobrunner.engine.functions.pickling import (
    RowPickler,
    load_rows,
    order_classes,
    register_classes,
    set_pickling_by_value,
)
from jobrunner.engine.functions.reducers import BadValue


@dataclass(frozen=True)
class Place:
    name: str


VALUES = ["town", b"town", ("town", 1), date(2026, 1, 2), Decimal("1.0"), frozenset("a"), UUID(int=1), np.float32(1)]


@pytest.fixture(autouse=True)
def by_value() -> Iterator[None]:
    set_pickling_by_value(is_on=True)
    yield
    set_pickling_by_value(is_on=False)


@pytest.mark.parametrize("value", [*VALUES, Place("town")], ids=repr)
def test_row_is_the_same_for_one_object_and_two_equal_ones(value: object) -> None:
    dump = RowPickler().dump
    row = dump([value, [pickle.loads(pickle.dumps(value))]])
    assert {dump([value, [value]]) for _ in range(60)} == {row}
    assert load_rows(row) == [[value, [value]]]


def test_mutable_objects_stay_shared_beside_equal_values() -> None:
    cycle: list[object] = [np.arange(3)]
    cycle.append((cycle,))
    row = RowPickler().dump([cycle, cycle, *VALUES, *VALUES])
    assert row == RowPickler().dump([cycle, cycle, *VALUES, *pickle.loads(pickle.dumps(VALUES))])
    [[first, second, *rest]] = load_rows(row)
    assert first is second is first[1][0]
    assert (first[0].tolist(), rest) == ([0, 1, 2], VALUES * 2)


def test_value_may_hold_many_frozensets() -> None:
    equal = [frozenset("a") for _ in range(100)]
    row = RowPickler().dump(equal)
    assert row == RowPickler().dump([frozenset("a")] * 100)
    assert load_rows(row) == [equal]


def test_row_of_a_removed_class_is_refused() -> None:
    kind = dataclasses.make_dataclass("Gone", ["x", "y"])
    register_classes([kind])
    try:
        rows = [RowPickler().dump(kind(1, [])), *RowPickler().dump_snapshots([(1, 2)], [kind])]
        order_classes((-1,), 1)
        for row in rows:
            with pytest.raises(BadValue, match="changed or removed"):
                load_rows(row)
    finally:
        register_classes([])
