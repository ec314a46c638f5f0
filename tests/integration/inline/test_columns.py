"""Expressions and the operators on fields, for rows without a schema."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pytest

import jobrunner as jr
from tests.integration.inline.test_dataset import Sale, both_joins, collect, failure

c = jr.col


Operation = Callable[[jr.Dataset[Any]], jr.Dataset[Any]]
select, with_columns, where, drop, rename, explode, unnest = (
    partial(methodcaller, name) for name in ("select", "with_columns", "filter", "drop", "rename", "explode", "unnest")
)


def applying(operation: Operation, rows: Any) -> jr.Dataset[Any]:
    """Return a dataset in which one task applies an operation to all rows."""
    return operation(jr.from_items([0]).flat_map(lambda _: rows() if callable(rows) else rows))


def computed(expression: Any, values: list[Any]) -> list[Any]:
    return [row["y"] for row in collect(applying(select(y=expression), [{"x": value} for value in values]))]


def test_columns_are_replaced_in_place_and_all_see_the_input_row() -> None:
    operator = with_columns(more=c("cents") + 1, shop=c("cents"), cents=c("shop"))
    rows = collect(applying(operator, [Sale("a", 1), {"cents": 2, "other": {3}}]))
    assert repr(rows) == repr(
        [{"shop": 1, "cents": "a", "more": 2}, {"cents": None, "other": {3}, "more": 3, "shop": 2}]
    )


def test_bare_column_is_not_converted() -> None:
    values = [{1}, (1, 2), Sale("a", 1), 2**300]
    assert computed(c("x"), values) == values
    assert computed(jr.lit(1), values) == [1] * 4


def test_each_value_keeps_its_own_type() -> None:
    values = [1, 1.5, None, Decimal("1.5"), Decimal("1.50"), Decimal("1E+2"), 2**53 + 1, np.int8(100), np.float32(0.5)]
    expected = [2, 3.0, None, Decimal("3.0"), Decimal("3.00"), Decimal(200), 2**54 + 2, 200, 1.0]
    assert repr(computed(c("x") * 2, values * 3)) == repr(expected * 3)
    assert repr(computed(c("x").fill_null(0), [0.5, None, Decimal("0.5")])) == repr([0.5, 0, Decimal("0.5")])


def test_each_time_keeps_its_own_zone() -> None:
    zones = [UTC, ZoneInfo("Asia/Tokyo"), timezone(timedelta(hours=-2, minutes=-30))]
    times = [datetime(2026, 1, 1, 12, tzinfo=UTC).astimezone(zone) for zone in zones]
    assert computed(c("x").dt.hour(), [*times, datetime(2026, 1, 1, 3), None]) == [12, 21, 9, 3, None]


@pytest.mark.parametrize(
    "expression", [c("x") + 1, c("x").str.contains("a"), c("x").dt.year(), c("x").list.len(), c("x").struct.field("a")]
)
def test_column_of_none_gives_none(expression: Any) -> None:
    assert computed(expression, [None]) == [None]


def test_dict_may_lack_a_field_unless_all_do() -> None:
    values = [{"a": {"b": 1}, "other": {2}}, {"a": {}}, {}, None]
    assert computed(c("x").struct.field("a").struct.field("b") + 1, values) == [2, None, None, None]
    assert "no record has the field 'z'" in failure(applying(select(y=c("x").struct.field("z")), [{"x": {"a": 1}}]))


def test_list_of_pairs_is_a_map() -> None:
    values = [[("a", 1), ("b", None)], [(1, (2, 3))], [], None]
    shown = computed(jr.apply(repr, "x", type="string"), values)
    assert shown == [
        "[('a', 1), ('b', None)]",
        "[(1, [2, 3])]",
        "[]",
        "None",
    ]


def test_filter_keeps_only_true_and_leaves_records_as_they_are() -> None:
    records = [Sale("a", 1), Sale("b", 2), {"cents": None}, {}, {"cents": 2.5}]
    assert collect(applying(where(c("cents") > 1), records)) == [records[1], records[4]]


def test_reused_record_is_copied() -> None:
    def reusing() -> Iterator[dict[str, Any]]:
        row: dict[str, Any] = {"items": []}
        for number in range(3):
            row["n"] = number
            row["items"].append(number)
            yield row

    expected = [{"items": [0, 1], "n": 1}, {"items": [0, 1, 2], "n": 2}]
    assert collect(applying(where(c("items").list.len() > 1), reusing)) == expected
    assert collect(applying(select(items=c("items"), n=c("n") + 0), reusing))[1:] == expected


def test_drop_and_rename_keep_the_order_of_fields() -> None:
    rows = [{"a": 1, "b": 2, "c": 3}, {"c": 4}]
    assert collect(applying(drop("b"), rows)) == [{"a": 1, "c": 3}, {"c": 4}]
    swapped = collect(applying(rename({"a": "b", "b": "a"}), rows))
    assert repr(swapped) == repr([{"b": 1, "a": 2, "c": 3}, {"c": 4}])


def test_exploded_rows_share_no_values() -> None:
    def grow(row: dict[str, Any]) -> tuple[object, int]:
        row["tags"].append(0)
        return row["x"], len(row["tags"])

    rows = [{"x": items, "tags": []} for items in ([1, None], [], None, (2,), np.array([3]))]
    assert collect(applying(explode("x"), rows).map(grow)) == [(1, 1), (None, 1), (2, 1), (3, 1)]


@pytest.mark.parametrize(
    ("operator", "message"),
    [
        (select(y=c("z") + 1), "select: no record has the field 'z'"),
        (where(c("z") > 1), "filter: no record has the field 'z'"),
        (drop("z"), "drop: no record has the field 'z'"),
        (rename({"z": "y"}), "rename: no record has the field 'z'"),
        (explode("z"), "explode: no record has the field 'z'"),
        (rename({"n": "text"}), "cannot rename 'n' to 'text', which exists"),
        (explode("text"), "allowed: a list"),
        (where(c("n")), "write a comparison"),
        (select(y=1 // c("n")), "the record was {'n': 0, 'text': 'b'"),
        (select(y=c("text") + c("n")), "the record was {'n': 1, 'text': 'a'"),
        (select(y=c("set").is_null()), "values that Arrow can hold"),
        (select(y=jr.apply(lambda n: 1 // n, "n", type="int64")), "ZeroDivisionError"),
    ],
)
def test_mistake_fails_the_job(operator: Operation, message: str) -> None:
    rows = [{"n": 1, "text": "a"}, {"n": 0.5, "set": {1}}, {"n": 0, "text": "b"}]
    if "{'n': 0," in message or "Zero" in message:
        del rows[1]
    assert message in failure(applying(operator, rows))


# --- as keys and as inputs of reducers -------------------------------------------------------------------------------

NUMBERS = [{"n": n, "third": n % 3} for n in range(100)]


def test_expressions_are_keys_and_inputs_of_reducers() -> None:
    rows = jr.from_items(NUMBERS).map(dict)
    totals = rows.groupby([c("n") % 2, "third"]).aggregate(sum=jr.Sum(c("n") * 2), first=jr.First(c("n")))
    assert collect(totals)[1] == {"key_0": 0, "third": 1, "sum": 2 * sum(range(4, 100, 6)), "first": 4}
    assert collect(rows.sort(-c("n"))) == NUMBERS[::-1]
    assert collect(rows.distinct(c("n") // 50)) == NUMBERS[::50]
    firsts = rows.groupby(c("n") // 50).map_groups(lambda key, rows: [(key, next(rows)["n"])], sort_by=-c("n"))
    assert collect(firsts) == [(0, 49), (1, 99)]


@both_joins
def test_expressions_are_keys_of_joins(broadcast: bool) -> None:
    rights = jr.from_items([{"m": 1}, {"m": 48}])
    joined = jr.from_items(NUMBERS).join(rights, c("n") - 1, c("m") * 2, broadcast=broadcast)
    assert collect(joined) == [NUMBERS[3] | {"m": 1}, NUMBERS[97] | {"m": 48}]
    assert collect(joined.groupby(c("m") + 1).aggregate(n=jr.Max("n"))) == [{"key": 2, "n": 3}, {"key": 49, "n": 97}]


def test_reading_ahead_changes_neither_the_split_nor_the_position_of_a_failure(tmp_path: Path) -> None:
    for name, numbers in (("a", "12"), ("b", "304")):
        (tmp_path / name).write_text("".join(f'{{"n": {number}}}\n' for number in numbers))
    rows = jr.read_json(tmp_path).map(dict)
    joined = rows.join(jr.from_items([{"m": 0}]), c("n") * 0, "m", broadcast=True)
    files = joined.map(lambda row: Path(jr.task().split.path).name)  # type: ignore[union-attr]
    assert collect(files, slots=1, mappers=1) == list("aabbb")
    for failing in (rows.sort(1 // c("n")), joined.map(lambda row: 1 // row["n"])):
        assert f"{tmp_path / 'b'} at byte 9" in failure(failing)
