"""No step or option of ours changes a known type, or what a value means."""

import json
import sqlite3
from contextlib import closing
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pytest

import jobrunner as jr

c = jr.col


@pytest.mark.parametrize(
    ("type", "text", "value"),
    [
        ("timestamp[ms]", "2026-12-01 10:30:00.501000", datetime(2026, 12, 1, 10, 30, 0, 501_000)),
        ("timestamp[s, tz=UTC]", "2026-12-01T10:30:00.000+01:00", datetime(2026, 12, 1, 9, 30, tzinfo=UTC)),
        ("time32[ms]", "10:30:00.012000", time(10, 30, 0, 12_000)),
    ],
)
def test_trailing_zeros_fit_a_coarser_unit(tmp_path: Path, type: str, text: str, value: object) -> None:
    (tmp_path / "a.csv").write_text(f"at\n{text}\n")
    (tmp_path / "a.json").write_text(json.dumps({"at": text}))
    assert jr.read_csv(tmp_path / "a.csv", types={"at": type}).collect() == [{"at": value}]
    assert jr.read_json(tmp_path / "a.json", types={"at": type}).collect() == [{"at": value}]

    (tmp_path / "b.csv").write_text(f"at\n{text.replace('000', '010')}\n")
    with pytest.raises(jr.TaskError, match="is not a valid"):
        jr.read_csv(tmp_path / "b.csv", types={"at": type}).collect()


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.map(lambda row: row).sort("id"),
        lambda rows: rows.map(lambda row: row).map_batches(lambda batch: batch),
        lambda rows: rows.map_batches(lambda frame: frame, batch_format="pandas"),
        lambda rows: rows.map_batches(lambda arrays: arrays, batch_format="numpy"),
    ],
)
def test_map_is_a_dict_that_stays_a_map(step: Any) -> None:
    rows = [{"id": 1, "m": {"a": 1}, "deep": [{2: 0.5}]}, {"id": 2, "m": {}, "deep": None}]
    types = {"id": "int64", "m": pa.map_(pa.string(), pa.int8()), "deep": pa.list_(pa.map_(pa.int32(), pa.float32()))}
    table = pa.Table.from_pylist(rows, pa.schema(types))

    assert step(jr.from_arrow(table)).collect(inline=True) == rows
    assert step(jr.from_arrow(table)).to_arrow(inline=True, reducers=2) == table


@pytest.mark.parametrize("format", ["jsonl", "csv"])
def test_text_output_keeps_the_keys_of_maps(tmp_path: Path, format: str) -> None:
    rows = [{"named": {"a": b"x"}, "numbered": [(1, 2)]}, {"named": {"b": b"y"}, "numbered": [(3, 4)]}]
    schema = pa.schema({"named": pa.map_(pa.string(), pa.binary()), "numbered": pa.map_(pa.int8(), pa.int8())})
    jr.from_arrow(pa.Table.from_pylist(rows, schema)).write(tmp_path / "out", format, inline=True)
    assert list(jr.open_output(tmp_path / "out")) == rows


def test_map_with_a_repeated_key_fails_only_in_python() -> None:
    table = pa.table({"m": pa.array([[("a", 1), ("a", 2)]], pa.map_(pa.string(), pa.int8()))})
    assert jr.from_arrow(table).to_arrow() == table
    with pytest.raises(jr.JobrunnerError, match="same key twice"):
        jr.from_arrow(table).collect()


@pytest.mark.parametrize("key", ["time", ["id", "time"], c("time").fill_null(c("time"))])
def test_sort_by_refuses_text_among_numbers_that_the_function_never_reads(key: Any) -> None:
    numbers = jr.from_items([{"id": 1, "time": time} for time in range(5_000)])
    events = numbers.union(jr.from_items([{"id": 1, "time": "-1"}]))
    with pytest.raises(jr.TaskError, match="has both text and numbers"):
        events.groupby("id").map_groups(lambda id, rows: next(rows), sort_by=key).collect(inline=True)


RATINGS = jr.from_arrow(pa.table({"id": [1], "rating": pa.array([4.7], pa.float32())}))
IDS = jr.from_items([{"id": 1}])


def has_plain_values(record: object) -> bool:
    """Return True, or raise: msgspec refuses subclasses of float."""
    return bool(msgspec.json.encode(record))


@pytest.mark.parametrize(
    "rows",
    [
        IDS.join(RATINGS, on="id", suffix="_r"),
        IDS.join(IDS.join(RATINGS, on="id"), on="id", suffix="_r", broadcast=True),
        jr.from_items([{"id": 1, "rating": 0.1}]).join(RATINGS, on="id", suffix="_r").select(rating="rating_r"),
        IDS.join(RATINGS, on="id", suffix="_r").with_columns(rating=c("rating").fill_null(0)).sort("id"),
        RATINGS.union(IDS).sort("id").with_columns(rating=c("rating").fill_null(0)).drop("id"),
        RATINGS.union(IDS).limit(5).groupby("rating").aggregate(n=jr.Count()),
        RATINGS.union(IDS).aggregate(rating=jr.Max("rating")),
        RATINGS.map_batches(lambda batch: batch).sort("id"),
        RATINGS.select("id", s=jr.struct("rating")).join(IDS, on="id").unnest("s"),
    ],
)
def test_float32_survives_rows_without_a_schema(rows: jr.Dataset[Any]) -> None:
    (row,) = rows.filter(c("rating") >= 4.7).collect(inline=True)
    assert type(row["rating"]) is float
    assert rows.map(dict).filter(c("rating") >= 4.7).count(inline=True) == 0


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: IDS.join(rows, on="id", suffix="_r"),
        lambda rows: IDS.join(IDS.join(rows, on="id"), on="id", suffix="_r", broadcast=True),
        lambda rows: rows.union(IDS).sort("id"),
        lambda rows: rows.union(IDS).distinct(),
    ],
)
def test_nested_float32_survives_rows_without_a_schema(step: Any) -> None:
    review = pa.struct({"rating": pa.float32()})
    schema = pa.schema({"id": pa.int64(), "best": review, "all": pa.list_(review)})
    table = pa.Table.from_pylist([{"id": 1, "best": {"rating": 4.7}, "all": [{"rating": 4.7}, None]}], schema)

    rows = step(jr.from_arrow(table)).filter(c("best").struct.field("rating") >= 4.7)
    assert rows.to_arrow(inline=True) == table

    (row,) = rows.collect(inline=True)
    assert type(row["best"]["rating"]) is type(row["all"][0]["rating"]) is float


@pytest.mark.parametrize(
    ("column", "rating"),
    [
        (pa.array([4.7], pa.float32()).dictionary_encode(), c("x")),
        (
            pa.array([[[{"rating": 4.7}]]], pa.list_(pa.list_(pa.struct({"rating": pa.float32()})))),
            c("x").list.get(0).list.get(0).struct.field("rating"),
        ),
    ],
)
def test_float32_survives_in_categoricals_and_nested_lists(column: pa.Array, rating: Any) -> None:
    rows = jr.from_arrow(pa.table({"id": [2], "x": column})).union(IDS).sort("id")
    assert rows.filter(rating == 4.7).map(has_plain_values).collect(inline=True) == [True]


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.filter(has_plain_values),
        lambda rows: rows.filter(has_plain_values, concurrency=2),
        lambda rows: rows.filter(has_plain_values, on_error="skip", timeout=600),
        lambda rows: rows.sort(has_plain_values),
        lambda rows: rows.join(IDS, has_plain_values, how="semi"),
        lambda rows: rows.join(IDS, has_plain_values, how="semi", broadcast=True),
    ],
)
@pytest.mark.parametrize("rows", [RATINGS.union(IDS), RATINGS.union(IDS).sort("id")])
def test_filter_and_key_functions_get_plain_floats(rows: jr.Dataset[Any], step: Any) -> None:
    assert step(rows).filter(c("rating") == 4.7).count(inline=True) == 1


@pytest.mark.parametrize("reducer", [jr.Collect("rating"), jr.Collect(), jr.TopK(2, "rating")])
def test_collected_float32_is_plain_in_a_function(reducer: Any) -> None:
    collected = RATINGS.union(IDS).groupby("id").aggregate(ratings=reducer)
    assert collected.map(has_plain_values).collect(inline=True) == [True]


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.union(IDS),
        lambda rows: rows.union(IDS).sort("id"),
        lambda rows: IDS.join(rows, on="id", suffix="_r"),
    ],
)
def test_materialize_keeps_the_types_of_mixed_in_columns(step: Any) -> None:
    rows = step(RATINGS.with_columns(stars=jr.lit(5).cast("int8")))
    stored = rows.materialize(inline=True)

    assert stored.filter(c("rating") == 4.7).map(has_plain_values).collect(inline=True) == [True]
    assert stored.to_arrow(inline=True) == rows.to_arrow(inline=True)


@pytest.mark.parametrize(
    ("container", "rating"),
    [
        (jr.struct("rating"), c("x").struct.field("rating")),
        (jr.struct(inner=jr.struct("rating")), c("x").struct.field("inner").struct.field("rating")),
        (jr.coalesce("all", "all"), c("x").list.get(0)),
    ],
)
@pytest.mark.parametrize("is_sorted", [False, True])
def test_float32_survives_in_a_computed_container(container: Any, rating: Any, is_sorted: bool) -> None:
    schema = pa.schema({"id": pa.int64(), "rating": pa.float32(), "all": pa.list_(pa.float32())})
    rows = jr.from_arrow(pa.table([[2], [4.7], [[4.7]]], schema=schema)).union(IDS)
    if is_sorted:
        rows = rows.sort("id")

    matching = rows.select("id", x=container).sort("id").filter(rating == 4.7)
    assert matching.map(has_plain_values).collect(inline=True) == [True]


def test_joins_by_a_function_hide_marked_floats() -> None:
    rows = RATINGS.union(IDS).sort("id")
    pairs = rows.join(jr.from_items(["text"]), has_plain_values)

    assert pairs.map(has_plain_values).collect(inline=True) == [True, True]
    assert RATINGS.join(rows, has_plain_values, how="semi").count(inline=True) == 1


def test_join_without_a_schema_keeps_the_types_of_a_table() -> None:
    types = {"id": pa.int16(), "price": pa.decimal128(5, 2), "at": pa.timestamp("ms", "+02:00"), "x": pa.float32()}
    table = pa.Table.from_pylist([{"id": 1, "price": Decimal("1.50"), "at": 0}], pa.schema(types))
    joined = jr.from_arrow(table).join(IDS, on="id")

    assert joined.to_arrow(inline=True) == table
    assert joined.select(x=c("x").fill_null(0).cast("string")).collect(inline=True) == [{"x": "0.0"}]


@pytest.mark.parametrize("options", [{"mode": "append"}, {"mode": "merge", "on": "id", "on_error": "skip"}])
def test_new_table_keeps_the_known_types(tmp_path: Path, options: Any) -> None:
    pytest.importorskip("deltalake")
    types = {"id": pa.int16(), "price": pa.decimal128(5, 2), "x": pa.float32(), "blank": pa.int32()}
    table = pa.Table.from_pylist([{"id": 1, "price": Decimal("1.50"), "x": 4.7}], pa.schema(types))

    # The second write finds the table.
    for _ in range(2):
        jr.from_arrow(table).join(IDS, on="id").write_delta(tmp_path / "table", inline=True, **options)
        assert jr.read_delta(tmp_path / "table").distinct().to_arrow(inline=True) == table


def test_union_refuses_times_whose_zone_would_depend_on_a_schema() -> None:
    def sales(zone: str) -> jr.Dataset[Any]:
        return jr.from_arrow(
            pa.table({"at": pa.array([datetime(2026, 3, 2, 3, tzinfo=UTC)], pa.timestamp("us", zone))})
        )

    values = sales("America/New_York").map(dict)
    same, mixed = values.union(sales("America/New_York")), values.union(sales("America/Chicago"))
    assert same.select(day=c("at").dt.date()).collect(inline=True) == [{"day": date(2026, 3, 1)}] * 2
    assert mixed.distinct("at").count(inline=True) == 1
    with pytest.raises(jr.TaskError, match="America/Chicago on one side, and America/New_York"):
        mixed.select(day=c("at").dt.date()).collect(inline=True)


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: IDS.join(rows, on="id", suffix="_r"),
        lambda rows: IDS.join(IDS.join(rows, on="id"), on="id", suffix="_r", broadcast=True),
        lambda rows: rows.union(IDS).sort("id"),
        lambda rows: rows.union(IDS),
    ],
)
def test_exploded_float32_survives_rows_without_a_schema(step: Any) -> None:
    vector = pa.list_(pa.float32())
    schema = pa.schema({"id": pa.int64(), "flat": vector, "deep": pa.list_(vector)})
    table = pa.Table.from_pylist([{"id": 1, "flat": [4.7, None, 1.0], "deep": [[4.7], []]}], schema)
    rows = step(jr.from_arrow(table)).explode("flat").explode("deep").explode("deep")

    (row,) = rows.filter((c("flat") >= 4.7) & (c("deep") >= 4.7)).collect(inline=True)
    assert type(row["flat"]) is type(row["deep"]) is float
    assert rows.to_arrow(inline=True).schema.field("flat").type == pa.float32()


@pytest.mark.parametrize("how", ["inner", "left", "outer"])
def test_join_with_a_suffix_writes_the_types_of_a_table(how: Any) -> None:
    types = {"id": pa.int64(), "n": pa.int8(), "price": pa.decimal128(5, 2), "at": pa.timestamp("ms", "-05:00")}
    table = pa.Table.from_pylist([{"id": 1, "n": 2, "price": Decimal("1.50"), "at": 0}], pa.schema(types))
    assert IDS.join(jr.from_arrow(table), on="id", how=how, suffix="_r").sort("id").to_arrow(inline=True) == table

    clashing = jr.from_items([{"id": 1, "n": 3}]).join(jr.from_arrow(table), on="id", how=how, suffix="_r")
    assert clashing.to_arrow(inline=True).select(["n", "n_r"]).schema.types == [pa.int64(), pa.int8()]
    assert clashing.drop("n_r").to_arrow(inline=True)["n"].type == pa.int64()


@pytest.mark.parametrize(("key_type", "key"), [(pa.string(), "a"), (pa.int32(), 7)])
def test_map_stays_a_map_as_the_value_of_a_pair(tmp_path: Path, key_type: pa.DataType, key: object) -> None:
    maps = [{key: 1}, {}, None]
    table = pa.table({"key": [0, 1, 2], "value": pa.array(maps, pa.map_(key_type, pa.int8()))})
    jr.from_arrow(table).map(lambda row: (row["key"], row["value"])).write_parquet(tmp_path / "out", inline=True)

    assert jr.read_parquet(tmp_path / "out").to_arrow(inline=True) == table
    assert list(jr.open_output(tmp_path / "out")) == list(enumerate(maps))


@pytest.mark.parametrize("options", [{"mode": "append"}, {"mode": "merge", "on": "id"}])
def test_new_database_table_keeps_the_known_types(tmp_path: Path, options: Any) -> None:
    types = {"id": pa.int16(), "price": pa.decimal128(5, 2)}
    table = pa.Table.from_pylist([{"id": 1, "price": Decimal("1.50")}], pa.schema(types))
    rows = jr.from_arrow(table).join(jr.from_items([{"id": 1, "n": 2}]), on="id").select("id", "price", "n")

    # The second write finds the table.
    for _ in range(2):
        rows.write_database(f"sqlite:///{tmp_path}/shop.db", "sales", inline=True, **options)

    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        assert ("DECIMAL TEXT(5,2)",) in connection.execute("SELECT type FROM pragma_table_info('sales')").fetchall()
        assert connection.execute("SELECT DISTINCT * FROM sales").fetchall() == [(1, "1.50", 2)]


SIZED_TYPES = {
    "n": pa.int8(),
    "price": pa.decimal128(5, 2),
    "at": pa.timestamp("ms", "-05:00"),
    "opens": pa.time32("s"),
    "deep": pa.list_(pa.struct({"n": pa.uint16(), "x": pa.float32(), "blank": pa.int8()})),
}
SIZED_ROW = {"id": 1, "n": 2, "price": Decimal("1.50"), "at": 0, "opens": time(9), "deep": [{"n": 1, "x": 4.7}]}
SIZED = pa.Table.from_pylist([SIZED_ROW], pa.schema({"id": pa.int64(), **SIZED_TYPES}))


@pytest.mark.parametrize(
    "step",
    [
        lambda rows: rows.union(IDS).sort("id").limit(1),
        lambda rows: IDS.join(rows, on="id", suffix="_r").select(*SIZED.column_names),
        lambda rows: IDS.join(rows.rename({"n": "m"}), on="id", suffix="_r").rename({"m": "n"}),
        lambda rows: IDS.join(rows, on="id", suffix="_r").join(IDS, on="id", suffix="_s"),
        lambda rows: IDS.join(IDS.join(rows, on="id", suffix="_r"), on="id", suffix="_s"),
        lambda rows: jr.from_items([{"id": 1, "n": 3}]).join(rows, on="id", suffix="_r").drop("n").rename({"n_r": "n"}),
    ],
)
def test_types_survive_later_steps_among_rows_without_a_schema(step: Any) -> None:
    assert step(jr.from_arrow(SIZED)).to_arrow(inline=True) == SIZED


@pytest.mark.parametrize("other", [{"n": 300}, {"price": Decimal("0.125")}, {"deep": [{"n": 1, "x": 0.1, "blank": 1}]}])
def test_value_that_does_not_fit_the_known_type_widens_it(other: dict[str, object]) -> None:
    rows = jr.from_arrow(SIZED).union(jr.from_items([{"id": 2, **other}])).sort("id")
    assert rows.to_arrow(inline=True).select(list(other)).to_pylist()[1] == other


def test_columns_that_a_table_gains_keep_their_known_types(tmp_path: Path) -> None:
    pytest.importorskip("deltalake")
    table = SIZED.select(["id", "n", "price"])
    IDS.write_delta(tmp_path / "table", inline=True)

    rows = IDS.join(jr.from_arrow(table), on="id")
    rows.write_delta(tmp_path / "table", mode="append", schema_mode="merge", inline=True)

    assert jr.read_delta(tmp_path / "table").to_arrow(inline=True).schema == table.schema


def test_map_stays_a_map_deep_in_a_pair(tmp_path: Path) -> None:
    maps = [{"a": 1}, {"b": 2}]
    table = pa.table({"id": [0, 1], "m": pa.array(maps, pa.map_(pa.string(), pa.int8()))})
    pairs = jr.from_arrow(table).map(lambda row: (row["id"], ("x", [{"m": row["m"]}])))
    pairs.write_parquet(tmp_path / "out", inline=True)

    assert list(jr.open_output(tmp_path / "out")) == [(id, ("x", [{"m": each}])) for id, each in enumerate(maps)]
