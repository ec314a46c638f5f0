"""Categoricals, nested times and declared schemas, on their way through datasets."""

from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pydantic
import pytest

import jobrunner as jr
from jobrunner.dataset.expressions.frames import batches_in, to_batch_format

pd = pytest.importorskip("pandas")

LEVELS = pa.DictionaryArray.from_arrays([1, 0], ["low", "high"], ordered=True)


@pytest.mark.parametrize("batch_format", ["pandas", "numpy"])
@pytest.mark.parametrize("kind", [pa.timestamp("ns"), pa.timestamp("ns", "Europe/Oslo"), pa.duration("ns")], ids=str)
@pytest.mark.parametrize("ticks", [1_000, 1_001])
def test_nested_times_stay_times(batch_format, kind, ticks):
    columns = {
        "struct": pa.array([{"at": ticks}, None], pa.struct({"at": kind})),
        "list": pa.array([[ticks], [None]], pa.list_(kind)),
        "map": pa.array([[("a", [ticks])], []], pa.map_(pa.string(), pa.list_(kind))),
    }
    batch = pa.record_batch(columns)
    assert list(batches_in(to_batch_format(batch, batch_format), batch.schema)) == [batch]


def test_bands_of_pandas_become_text():
    bands = jr.from_arrow(pd.DataFrame({"band": pd.cut([12], [0, 18, 65])})).to_pandas(inline=True)["band"]
    assert list(bands.cat.categories) == ["(0, 18]", "(18, 65]"]


def test_from_arrow_copies_values_and_dictionaries():
    numbers = np.ones(1)
    rows = jr.from_arrow(pa.table({"a": numbers, "b": pa.DictionaryArray.from_arrays([0], numbers)}))
    numbers[0] = 2
    assert rows.collect(inline=True) == [{"a": 1, "b": 1}]


def test_parquet_has_durations_and_no_values_of_other_rows(tmp_path):
    names = pa.array(["kept", "secret"]).dictionary_encode()
    nested = pa.ListArray.from_arrays([0, 1, 2], pa.StructArray.from_arrays([names], ["name"]))
    table = pa.table({"name": names, "nested": nested, "level": LEVELS, "wait": [timedelta(1)] * 2})
    jr.from_arrow(table).filter(jr.col("name") == "kept").write_parquet(
        tmp_path / "out", compression="none", inline=True
    )
    assert not any(b"secret" in part.read_bytes() for part in (tmp_path / "out").glob("*.parquet"))
    written = pq.read_table(tmp_path / "out")
    assert written.to_pylist() == table[:1].to_pylist()
    assert list(written["level"].to_pandas().cat.categories) == ["low", "high"]


@pytest.mark.parametrize("has_schema", [True, False])
@pytest.mark.parametrize(
    "ordering",
    [
        lambda rows: rows.union(rows).sort("level").limit(1),
        lambda rows: rows.aggregate(worst=jr.Max(jr.col("level").fill_null("low"))),
        lambda rows: rows.groupby("level").map_groups(lambda key, group: group, sort_by="level"),
    ],
)
def test_ordered_categorical_is_not_sorted_as_text(ordering, has_schema):
    rows = jr.from_arrow(pa.table({"level": LEVELS}))
    if not has_schema:
        rows = rows.map_batches(lambda batch: batch)
    with pytest.raises(jr.JobrunnerError, match="ordered categorical"):
        ordering(rows).collect(inline=True)


@dataclass
class Line:
    price: Decimal
    tags: list[str] | None


class Order(pydantic.BaseModel):
    id: pydantic.PositiveInt | None
    at: pydantic.AwareDatetime
    state: Literal["new", "paid"]
    lines: dict[str, Line]


def test_schema_may_be_a_dict_a_dataclass_or_a_model():
    line = pa.struct({"price": pa.decimal128(38, 18), "tags": pa.list_(pa.string())})
    order = {
        "id": pa.int64(),
        "at": pa.timestamp("us", "UTC"),
        "state": pa.string(),
        "lines": pa.map_(pa.string(), line),
    }
    for given, fields in [(Line, list(line)), (Order, order), ({"arrow": "int8"}, {"arrow": pa.int8()})]:
        assert jr.from_items([]).map(dict, schema=given).schema == pa.schema(fields)
        assert jr.Parquet(schema=given).schema == jr.JsonLines(schema=given).schema == pa.schema(fields)


@pytest.mark.parametrize("kind", [int | str, list, object, "float", "number"])
def test_field_without_one_type_is_refused_by_name(kind):
    with pytest.raises(jr.SpecError, match="field 'a'"):
        jr.Parquet(schema={"a": kind})


@pytest.mark.parametrize("write", [jr.Dataset.write_json, jr.Dataset.write_csv])
def test_float32_is_written_with_the_fewest_digits(write, tmp_path):
    single = pa.float32()
    schema = pa.schema({"id": pa.int64(), "a": single, "b": pa.list_(single), "c": pa.struct({"d": single})})
    rows = jr.from_arrow(pa.table([[1], [4.7], [[4.7, None]], [{"d": 4.7}]], schema=schema))
    untyped = jr.from_items([1]).map(lambda number: {"id": number})
    datasets = [
        rows,
        rows.join(untyped, on="id"),
        rows.union(untyped),
        jr.from_arrow(pa.table({"a": pa.array([{1: 4.7}] * 3, pa.map_(pa.int8(), single))})),
        untyped.map(lambda row: {"a": np.float32(4.7), "b": np.full((2, 1), 4.7, np.float32)}),
    ]
    for number, dataset in enumerate(datasets):
        write(dataset, tmp_path / str(number), inline=True)
        text = "".join(part.read_text() for part in tmp_path.glob(f"{number}/part-*"))
        assert text.count("4.7") == 3, text
