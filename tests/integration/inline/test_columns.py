"""Expressions and the operators on fields, for rows without a schema."""

import json
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import uuid4
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.dataset.operators.records import mixed_columns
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
    assert computed(jr.coalesce("x", "x"), values[:1]) == values[:1]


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
        (explode("text"), "must be a list"),
        (where(c("n")), "write a comparison"),
        (select(y=1 // c("n")), "the record was {'n': 0}"),
        (select(y=c("text") + c("n")), "the record was {'n': 1, 'text': 'a'"),
        (select(y=c("set").is_null()), "values that Arrow can hold"),
        (select(y=jr.apply(lambda n: 1 // n, "n", type="int64")), "ZeroDivisionError"),
    ],
)
def test_mistake_fails_the_job(operator: Operation, message: str) -> None:
    rows = [{"n": 1, "text": "a"}, {"n": 0.5, "set": {1}}, {"n": 0, "text": "b"}]
    if "{'n': 0}" in message or "Zero" in message:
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


# --- chunks ----------------------------------------------------------------------------------------------------------


def json_lines(path: Path, rows: list[Any]) -> jr.Dataset[Any]:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return jr.read_json(path)


@pytest.fixture(params=[40, 1_000, 1 << 20])
def any_block_size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.data.formats.textual.lines.BLOCK_BYTES", request.param)


@pytest.mark.usefixtures("any_block_size")
def test_other_fields_keep_their_values_and_no_result_depends_on_the_batches(tmp_path: Path) -> None:
    others = [{"z": [1, "a"]}, {}, {"z": 2**70}, {"z": None}, {"z": {"k": {}}}]
    rows = [other | {"x": x} for x in (1, 0.5, None, 2**53 + 1, -1) for other in others] + others
    result = json_lines(tmp_path / "in", rows).with_columns(y=c("x") * 2).with_columns(y=c("y").fill_null(0))
    expected = [row | {"y": 2 * (row.get("x") or 0)} for row in rows if row.get("x") != -1]
    assert repr(collect(result.filter(c("y") >= 0))) == repr(expected)


@pytest.mark.usefixtures("any_block_size")
def test_types_that_never_meet_in_a_row_do_not_conflict(tmp_path: Path) -> None:
    rows = json_lines(tmp_path / "in", [{"a": 1}, {"b": "x"}] * 3)
    assert collect(rows.select(same=c("a") == c("b"))) == [{"same": None}] * 6


@pytest.mark.usefixtures("any_block_size")
@pytest.mark.parametrize("values", [(2**62, None, 3), (0.5, 2.0, None), (1, 2.5, 2**70), (None, None, None)])
@pytest.mark.ci_cases("1000-*", "40-values0")
def test_reducers_give_the_same_on_arrow_as_on_python_values(tmp_path: Path, values: tuple[Any, ...]) -> None:
    rows = [{"k": key, "x": x, "unused": [x]} for key in ("a", None, 1, 1.0) for x in values * 40] + [{"x": 7}]
    reducers = {kind.__name__: kind("x") for kind in (jr.Sum, jr.Mean, jr.Min, jr.Max, jr.First, jr.Count)}
    source = json_lines(tmp_path / "in", rows)
    found, expected = (
        collect(one.groupby("k").aggregate(n=jr.Count(), **reducers)) for one in (source, source.map(dict))
    )
    assert repr(found) == repr(expected)


@pytest.mark.usefixtures("any_block_size")
@pytest.mark.parametrize("name", ["größe", 'a "b"', "__class__", ""])
@pytest.mark.ci_cases("1000-*")
def test_field_of_any_name_is_read_while_others_are_skipped(tmp_path: Path, name: str) -> None:
    rows = json_lines(tmp_path / "in", ([{name: 1, "other": 2}] * 50 + [{}]) * 2)
    for source in (rows, jr.read_json(tmp_path / "in", columns=[name])):
        assert collect(source.aggregate(total=jr.Sum(name))) == [{"total": 100}]


def test_each_named_field_is_converted_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    conversions = mock.Mock(wraps=mixed_columns.plain_array)
    monkeypatch.setattr(mixed_columns, "plain_array", conversions)
    rows = json_lines(tmp_path / "in", [row | {"other": "x"} for row in NUMBERS]).filter(c("n") >= 10)
    totals = rows.with_columns(m=c("n") + 1).groupby("third").aggregate(m=jr.Sum("m"), n=jr.Max("n"))
    assert collect(totals, mappers=1)[0] == {"third": 0, "m": sum(range(13, 101, 3)), "n": 99}
    assert conversions.call_count == 2


@pytest.mark.usefixtures("any_block_size")
@pytest.mark.parametrize(
    "step", [methodcaller("sort", "n"), lambda rows: rows.join(rows, "n", suffix="2", broadcast=False)]
)
def test_misspelt_name_lists_the_fields_that_nothing_uses(tmp_path: Path, step: Operation) -> None:
    rows = json_lines(tmp_path / "in", NUMBERS).filter(c("n") > 90)
    assert "one record has the fields 'n', 'third'" in failure(step(rows).select("thrid"))


@pytest.mark.parametrize("step", [methodcaller("sort", "n"), methodcaller("join", jr.from_items(NUMBERS), "n")])
def test_unused_fields_are_not_shuffled(step: Operation) -> None:
    rows = jr.from_items(range(3)).map(lambda n: {"n": n, "unpicklable": n and threading.Lock()})
    assert collect(step(rows).select("n"), mappers=1) == [{"n": 0}, {"n": 1}, {"n": 2}]


@pytest.mark.parametrize("step", [drop(), methodcaller("map", dict), methodcaller("map_batches", lambda batch: batch)])
def test_unnest_puts_the_fields_in_the_place_of_their_struct(step: Operation) -> None:
    rows = step(jr.from_arrow(pa.table({"s": [{"a": 1, "s": "x"}, None], "id": [1, 2]})))
    assert repr(collect(rows.unnest("s"))[0]) == repr({"a": 1, "s": "x", "id": 1})
    assert collect(rows.unnest("s").filter(c("a").is_null()).select("id")) == [{"id": 2}]
    with pytest.raises(jr.JobrunnerError, match="'a' of 's' is a column too"):
        collect(rows.rename({"id": "a"}).unnest("s"))
    with pytest.raises(jr.JobrunnerError, match=r"must be a (struct|dict)"):
        collect(rows.unnest("id"))


def test_binary_output_is_not_read_as_lines(tmp_path: Path) -> None:
    result = jr.from_items([{"n": 1}]).write_parquet(tmp_path / "out", inline=True)
    with pytest.raises(jr.SpecError, match="parquet files have no lines"):
        list(result.results())


@pytest.mark.parametrize("has_schema", [False, True])
def test_copied_column_shares_no_values(has_schema: bool) -> None:
    def edit(row: dict[str, Any]) -> dict[str, Any]:
        row["tags"].append("new")
        row["user"]["roles"].clear()
        return row

    items = [{"tags": ["a"], "user": {"roles": ["admin"]}}]
    rows = jr.from_arrow(pa.Table.from_pylist(items)) if has_schema else jr.from_items(items)
    copied = rows.with_columns(old_tags="tags", old_roles=c("user").struct.field("roles"))
    assert copied.map(edit).collect(inline=True) == [
        {"tags": ["a", "new"], "user": {"roles": []}, "old_tags": ["a"], "old_roles": ["admin"]}
    ]

    selected = rows.select("tags", "user", old_tags="tags", old_roles=c("user").struct.field("roles"))
    assert selected.map(edit).collect(inline=True) == copied.map(edit).collect(inline=True)


@pytest.mark.parametrize("has_schema", [False, True])
def test_apply_that_columns_share_is_called_once(has_schema: bool) -> None:
    items = [{"name": "a", "host": "h/"}]
    rows = jr.from_arrow(pa.Table.from_pylist(items)) if has_schema else jr.from_items(items)
    new_id = jr.apply(lambda name: name + uuid4().hex, "name", type="string")
    (row,) = rows.select(id=new_id, file=new_id + ".txt", url=c("host") + new_id).collect(inline=True)
    assert (row["file"], row["url"]) == (row["id"] + ".txt", "h/" + row["id"])
