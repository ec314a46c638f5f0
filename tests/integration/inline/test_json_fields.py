"""JSON that omits a field gives the same results as JSON that has null there, whichever rows are dropped."""

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr

PAID = jr.col("paid")
RUN: dict[str, Any] = {"inline": True, "mappers": 2, "reducers": 2}
DROPS = {
    "expression": lambda rows: rows.filter(PAID),
    "function": lambda rows: rows.filter(lambda row: row["paid"]),
    "limit": lambda rows: rows.limit(1),
    "function and limit": lambda rows: rows.filter(lambda row: True).limit(1),
    "top": lambda rows: rows.sort("n").limit(1),
    "sort": lambda rows: rows.filter(PAID).sort("n"),
    "distinct": lambda rows: rows.distinct("id"),
    "sample": lambda rows: rows.filter(PAID).sample(1.0, seed=1),
    "explode": lambda rows: rows.explode("items"),
    "rename": lambda rows: rows.rename({"off": "x"}).filter(PAID).rename({"x": "off"}).drop("n"),
    "shared": lambda rows: (paid := rows.filter(PAID)).union(paid.filter(~PAID)),
    "semi": lambda rows: rows.join(jr.from_items([{"n": 1}]), "n", how="semi", broadcast=False),
    "inner": lambda rows: rows.join(jr.from_items([{"n": 1}]), "n", broadcast=True),
    "right side": lambda rows: jr.from_items([{"n": 1}]).join(rows, "n", broadcast=False),
}


def read(path: Path, *rows: Any) -> jr.Dataset:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return jr.read_json(path)


def assert_reports_missing(field: str, rows: jr.Dataset, drop: str, caplog: pytest.LogCaptureFixture) -> None:
    # A limit stops before the end of the input, so the field may still come.
    if drop.endswith("limit"):
        rows.collect(**RUN)
        assert f"none of them has the field {field!r}" in caplog.text
    else:
        with pytest.raises(jr.JobrunnerError, match=f"no record has the field {field!r}"):
            rows.collect(**RUN)


@pytest.mark.ci_cases("expression-True", "limit-True", "inner-True")
@pytest.mark.parametrize("broadcast", [True, False])
@pytest.mark.parametrize("drop", DROPS)
def test_field_outlives_its_records(
    tmp_path: Path, drop: str, broadcast: bool, caplog: pytest.LogCaptureFixture
) -> None:
    rows = [{"id": 1, "n": 1, "paid": True, "items": [1]}, {"id": 1, "n": 2, "paid": False, "off": 5}]
    paid = DROPS[drop](read(tmp_path / "orders", *rows))
    customers = read(tmp_path / "customers", {"id": 1, "off": 30})
    (row,) = paid.join(customers, "id", suffix="_max", broadcast=broadcast).collect(**RUN)
    assert (row.get("off"), row["off_max"]) == (None, 30)
    (row,) = jr.from_items([{"id": 2}]).join(paid, "id", how="left", broadcast=broadcast).collect(**RUN)
    assert row["off"] is None
    assert paid.aggregate(total=jr.Sum("off")).collect(**RUN) == [{"total": None}]
    assert customers.join(paid, "off", how="semi", broadcast=broadcast).collect(**RUN) == []
    with pytest.raises(jr.JobrunnerError, match="both sides have the field 'off'"):
        paid.join(customers, "id", broadcast=broadcast).collect(**RUN)
    assert_reports_missing("off", paid.drop("off").select("off"), drop, caplog)


@pytest.mark.ci_cases("top", "explode", "limit")
@pytest.mark.parametrize("drop", DROPS)
def test_nested_field_outlives_its_records(tmp_path: Path, drop: str, caplog: pytest.LogCaptureFixture) -> None:
    first = {"id": 1, "n": 1, "paid": True, "items": [1], "off": {"by": {}}}
    paid = DROPS[drop](read(tmp_path / "orders", first, {"id": 1, "n": 2, "paid": False, "off": {"by": {"code": 5}}}))
    by = jr.col("off").struct.field("by")

    assert paid.select(code=by.struct.field("code")).collect(**RUN) == [{"code": None}]
    assert paid.select(x=by).unnest("x").select("code").collect(**RUN) == [{"code": None}]
    assert_reports_missing("cod", paid.select(code=by.struct.field("cod")), drop, caplog)


def test_named_key_with_text_and_numbers_is_refused(tmp_path: Path) -> None:
    numbers = read(tmp_path / "old", {"id": 2, "n": 0})
    mixed = numbers.union(read(tmp_path / "new", {"id": "1", "n": 0}))
    wrong = [mixed.sort("id"), mixed.sort(["n", "id"]).limit(1)]
    for broadcast in (True, False):
        wrong.append(mixed.join(numbers, ["id", "n"], broadcast=broadcast))
        wrong.append(numbers.join(mixed, "id", how="anti", broadcast=broadcast))
    for dataset in wrong:
        with pytest.raises(jr.JobrunnerError, match="the key 'id' has both text and numbers"):
            dataset.collect(**RUN)
    converted = mixed.with_columns(id=jr.col("id").cast("int64"))
    assert [row["id"] for row in converted.sort("id").collect(**RUN)] == [1, 2]


def test_function_cannot_invent_an_order_of_categories() -> None:
    sizes = pa.DictionaryArray.from_arrays([2, 0, 1], ["S", "M", "L"], ordered=True)
    shirts = jr.from_arrow(pa.table({"size": sizes}))
    as_text = shirts.map_batches(lambda batch: pa.table({"size": batch["size"].to_pylist()}), schema=shirts.schema)
    for dataset in (shirts.map(dict, schema=shirts.schema), as_text):
        with pytest.raises(jr.JobrunnerError, match="order of an ordered categorical"):
            dataset.to_arrow(inline=True)
    for dataset in (shirts.map_batches(lambda batch: batch, schema=shirts.schema), shirts.filter(bool)):
        assert dataset.to_arrow(inline=True)["size"].chunk(0).dictionary == sizes.dictionary
    assert shirts.join(jr.from_items([{"size": "S"}]), "size", how="semi").collect(inline=True) == [{"size": "S"}]


def test_side_that_is_limited_to_nothing_has_its_fields(tmp_path: Path) -> None:
    nobody = read(tmp_path / "customers", {"id": 1, "off": 30}).limit(0)
    assert jr.from_items([{"id": 1}]).join(nobody, "id", how="left").collect(**RUN) == [{"id": 1, "off": None}]
