"""The way from the results of a Python function to columns."""

from dataclasses import dataclass
from datetime import datetime
from typing import NotRequired, TypedDict

import numpy as np
import pydantic
import pytest

import jobrunner as jr
from jobrunner.data.columns.object_reuse import copy_if_mutable
from jobrunner.data.columns.rows import column_of


class Hit(TypedDict):
    id: int
    tags: NotRequired[list[list[int]]]


@dataclass
class HitClass:
    id: int
    tags: list[list[int]]


@dataclass(slots=True)
class SlottedHit:
    id: int
    tags: list[list[int]]


class HitModel(pydantic.BaseModel):
    id: int
    tags: list[list[int]]


@pytest.mark.parametrize("row_class", [dict, HitClass, SlottedHit, HitModel])
@pytest.mark.parametrize("options", [{}, {"schema": Hit}, {"schema": Hit, "on_error": "skip"}], ids=len)
def test_function_may_reuse_its_row(row_class, options):
    def refill(count):
        row = row_class(id=0, tags=[[0]])
        tags = row["tags"] if row_class is dict else row.tags
        for tags[0][0] in range(count):
            yield row

    rows = jr.from_items([3]).flat_map(refill, **options).select("tags")
    assert rows.collect(inline=True) == [{"tags": [[number]]} for number in range(3)]


def test_copy_of_cyclic_value():
    row = {"children": []}
    row["children"] += [row, row]
    copy = copy_if_mutable(row)
    assert copy is not row and copy["children"][1] is copy


def test_naive_times_convert_exactly():
    times = [datetime.min, datetime.max, None, datetime(1969, 12, 31, 23, 59, 59, 1), datetime(2026, 1, 1)]
    assert column_of(times).to_pylist() == times


def test_only_used_fields_are_checked():
    rows = jr.from_items([{"id": 1}, {"id": 77, "tags": "x"}]).map(dict, schema=Hit)
    assert rows.select("id").collect(inline=True) == [{"id": 1}, {"id": 77}]
    with pytest.raises(jr.TaskError, match=r"(?s)'tags'.*'id': 77"):
        rows.select("tags").collect(inline=True)
    with pytest.raises(jr.TaskError, match="'tgas'"):
        jr.from_items([{"id": 1, "tgas": []}]).map(dict, schema=Hit).select("id").collect(inline=True)


def test_items_with_schema():
    assert jr.from_items([], schema=Hit).schema.names == ["id", "tags"]
    assert jr.from_items([{"id": 1}], schema=Hit).collect(inline=True) == [{"id": 1, "tags": None}]
    with pytest.raises(jr.SpecError, match=r"'id'.*items\[1\]: \{'id': 'x'\}"):
        jr.from_items([{"id": 1}, {"id": "x"}], schema=Hit)


def test_sum_of_reused_arrays_is_exact():
    def histograms(count):
        counts = np.zeros(2, np.int64)
        for number in range(count):
            counts[:] = number, 2**62
            yield {"k": number % 2, "counts": counts}

    groups = jr.from_items([10]).flat_map(histograms).groupby("k")
    _, odd = groups.aggregate(sum=jr.Sum("counts"), first=jr.First("counts"), n=jr.Count()).collect(inline=True)
    assert (list(odd["sum"]), odd["first"][0], odd["n"]) == ([25, 5 * 2**62], 1, 5)
    assert groups.aggregate(sum=jr.Sum("counts")).collect(inline=True)[1]["sum"][0] == 25


@pytest.mark.filterwarnings("error")
def test_sum_of_numpy_durations():
    assert dict(jr.Sum()("k", [np.timedelta64(1, "s")] * 2)) == {"k": np.timedelta64(2, "s")}
