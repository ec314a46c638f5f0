"""Named tuples keep their names, pandas' missing text stays missing, and floats are not grouped with decimals."""

import math
from decimal import Decimal
from typing import NamedTuple

import pytest

import jobrunner as jr

NAN = math.nan
INLINE = {"inline": True}


class Stock(NamedTuple):
    item: str
    units: int


class Delivery(NamedTuple):
    item: str
    units: int
    weight: float


def written(dataset, format, tmp_path, **options):
    getattr(dataset, f"write_{format}")(tmp_path / "out", **INLINE, **options)
    return list(jr.open_output(tmp_path / "out"))


def in_one_task(rows, **options):
    return jr.from_items([0]).flat_map(lambda _: rows, **options)


# --- named tuples ----------------------------------------------------------------------------------------------------

STOCK = [Stock("nail", 3), Stock("bolt", 5)]
STEPS = {
    "none": lambda rows: rows,
    "expression": lambda rows: rows.filter(jr.col("units") > 0),
    "sort": lambda rows: rows.sort("units"),
    "tuple for a function": lambda rows: rows.map(lambda row: row._replace(item=row[0])),
    "schema": lambda rows: rows.map(lambda row: row, schema={"item": "string", "units": "int64"}),
    "on_error": lambda rows: rows.map(lambda row: row, on_error="skip"),
    "batches": lambda rows: rows.map_batches(lambda batch: batch),
    "among dicts": lambda rows: rows.map(lambda row: row if row.units == 5 else row._asdict()),
}


@pytest.mark.parametrize("step", STEPS)
def test_named_tuple_keeps_its_names(step, tmp_path):
    assert written(STEPS[step](in_one_task(STOCK)), "parquet", tmp_path) == [row._asdict() for row in STOCK]


@pytest.mark.parametrize("format", ["csv", "json", "parquet"])
@pytest.mark.parametrize("row", [Stock("nail", 3), Delivery("nail", 3, 0.5)], ids=["two", "three"])
def test_named_tuple_is_written_as_a_row(row, format, tmp_path):
    assert written(jr.from_items([row]), format, tmp_path) == [row._asdict()]


def test_named_tuple_is_a_row_of_a_table_in_memory():
    rows = jr.from_items(STOCK)
    assert rows.to_arrow(**INLINE).column_names == ["item", "units"]
    assert rows.map_batches(lambda batch: batch).to_arrow(**INLINE).column_names == ["item", "units"]
    assert rows.collect(**INLINE) == STOCK


def test_named_tuples_are_merged_into_a_table(tmp_path):
    pytest.importorskip("deltalake")
    jr.from_items(STOCK).write_delta(tmp_path, **INLINE)
    jr.from_items([Stock("nail", 4)]).write_delta(tmp_path, mode="merge", on="item", **INLINE)
    assert [row["units"] for row in jr.read_delta(tmp_path).sort("item").collect(**INLINE)] == [5, 4]


def test_named_tuple_of_two_is_a_pair_in_a_job_and_for_a_format_of_pairs(tmp_path):
    job = jr.Job(map=lambda units: [Stock("nail", units)], output_format="parquet")
    job.run(items=[3], output=tmp_path / "job", **INLINE)
    jr.from_items(STOCK[:1]).to_job(jr.SequenceFile()).run(output=tmp_path / "dataset", **INLINE)
    assert list(jr.open_output(tmp_path / "job")) == list(jr.open_output(tmp_path / "dataset")) == [("nail", 3)]


# --- missing text ----------------------------------------------------------------------------------------------------

TOWNS = {"mixed": ["Graz", NAN, None], "late text": [NAN] * 50 + ["Graz"], "late NaN": ["Graz"] * 16 + [NAN] * 9}


@pytest.mark.parametrize("format", ["csv", "json", "parquet"])
@pytest.mark.parametrize("towns", TOWNS.values(), ids=TOWNS)
def test_nan_among_text_is_none(towns, format, tmp_path):
    rows = in_one_task([{"id": 1, "town": town} for town in towns])
    expected = [town if town == "Graz" else None for town in towns]
    assert [row["town"] for row in written(rows, format, tmp_path)] == expected


def test_task_may_get_only_the_nans_of_items(tmp_path):
    items = [{"town": "Graz", "area": 1.5}, {"town": NAN, "area": NAN}]
    _, missing = written(jr.from_items(items), "csv", tmp_path, mappers=2)
    assert missing["town"] is None and math.isnan(missing["area"])
    assert items[1]["town"] is NAN


def test_task_may_get_only_the_nans_of_named_tuples(tmp_path):
    items = jr.from_items([Stock("nail", 3), Stock(NAN, 5)])
    assert written(items, "csv", tmp_path, mappers=2)[1] == {"item": None, "units": 5}


def test_nan_among_text_is_none_after_an_expression():
    rows = in_one_task([{"town": "Graz"}, {"town": NAN}]).select("town")
    assert rows.to_arrow(**INLINE)["town"].to_pylist() == ["Graz", None]


def test_nan_is_none_in_declared_nested_and_batched_text():
    declared = in_one_task([{"town": NAN}], schema={"town": "string"})
    assert declared.collect(**INLINE) == [{"town": None}]

    nested = in_one_task([{"home": {"town": town}, "seen": ["Linz", town]} for town in ("Graz", NAN)])
    assert nested.to_arrow(**INLINE).to_pylist()[1] == {"home": {"town": None}, "seen": ["Linz", None]}

    batched = in_one_task([{"town": "Graz"}, {"town": NAN}]).map_batches(lambda batch: batch)
    assert batched.collect(**INLINE) == [{"town": "Graz"}, {"town": None}]


def test_text_beside_other_floats_is_still_refused(tmp_path):
    with pytest.raises(jr.TaskError, match="town"):
        written(in_one_task([{"town": town} for town in ("Graz", NAN, 1.5)]), "parquet", tmp_path)


# --- floats and decimals ---------------------------------------------------------------------------------------------

GROUPINGS = {
    "aggregate": lambda rows: rows.groupby("rate").aggregate(rows=jr.Count()),
    "two keys": lambda rows: rows.groupby(["kind", "rate"]).aggregate(rows=jr.Count()),
    "key function": lambda rows: rows.groupby(lambda row: (1, row["rate"])).aggregate(rows=jr.Count()),
    "map_groups": lambda rows: rows.groupby("rate").map_groups(lambda rate, _: [rate]),
    "distinct": lambda rows: rows.distinct(),
    "distinct by fields": lambda rows: rows.distinct(["kind", "rate"]),
    "window": lambda rows: rows.with_columns(n=jr.Count().over("rate")).filter(jr.col("n") > 0).distinct("n"),
}


def rates(*values):
    """Return a dataset in which each value has a task of its own."""
    first, *others = (jr.from_items([{"kind": "tax", "rate": value}]) for value in values)
    return first.union(*others)


@pytest.mark.parametrize("grouping", GROUPINGS)
def test_floats_and_decimals_in_one_key_are_refused(grouping):
    with pytest.raises(jr.TaskError, match=r"key.* has both floats and decimals"):
        GROUPINGS[grouping](rates(0.07, Decimal("0.07"))).count(**INLINE)


@pytest.mark.parametrize("grouping", ["aggregate", "map_groups", "distinct"])
def test_numbers_that_can_be_compared_exactly_are_grouped(grouping):
    assert GROUPINGS[grouping](rates(0.5, Decimal("0.50"), 0.07)).count(**INLINE) == 2
    assert GROUPINGS[grouping](rates(2.0, Decimal("2.00"), Decimal("0.07"), NAN)).count(**INLINE) == 3
