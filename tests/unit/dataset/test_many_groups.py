"""Groupings with so many keys that tasks skip their first fold, or divide their rows into buckets."""

from collections import defaultdict

import numpy as np
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.dataset.operators.tables.keys import estimate_groups

ROWS = 200_000
SHAPES = {
    "mostly unique": lambda draw: draw.integers(0, 4 * ROWS, ROWS),
    "one hot key": lambda draw: np.where(draw.random(ROWS) < 0.1, -1, np.arange(ROWS)),
    "in turn": lambda draw: np.arange(ROWS) % 20_000,
    "sorted": lambda draw: np.arange(ROWS) // 10,
    "few": lambda draw: draw.integers(0, 50, ROWS),
    "few, then unique": lambda draw: np.where(np.arange(ROWS) < ROWS // 4, 0, np.arange(ROWS)),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_estimate_is_near_the_number_of_groups(shape):
    keys = SHAPES[shape](np.random.default_rng(1))
    batches = pa.table({"key": keys}).to_batches(30_001)

    assert estimate_groups(batches, ["key"]) == pytest.approx(len(set(keys.tolist())), rel=0.3)


@pytest.mark.long
@pytest.mark.parametrize(
    ("shape", "buffer_bytes"),
    [("mostly unique", 64 << 20), ("mostly unique", 8 << 20), ("in turn", 8 << 20), ("few, then unique", 8 << 20)],
)
def test_each_group_has_its_rows_in_order(shape, buffer_bytes):
    numbers = SHAPES[shape](np.random.default_rng(2)).tolist()
    keys = [f"https://example.com/{number}" if number % 1_000 != 7 else None for number in numbers]
    rows = jr.from_arrow(pa.table({"key": keys, "id": range(ROWS), "third": np.arange(ROWS) % 3}))
    expected = defaultdict(list)
    for row, key in enumerate(keys):
        expected[key].append(row)

    groups = rows.groupby("key").aggregate(ids=jr.Collect("id"), first=jr.First("id"), thirds=jr.CountDistinct("third"))
    options = {"inline": True, "mappers": 1, "reducers": 1, "settings": {"shuffle.buffer_bytes_max": buffer_bytes}}
    found = groups.to_arrow(**options).to_pydict()

    assert len(found["key"]) == len(expected)
    assert found["ids"] == [expected[key] for key in found["key"]]
    assert found["first"] == [ids[0] for ids in found["ids"]]
    assert found["thirds"] == [len({row % 3 for row in ids}) for ids in found["ids"]]
    assert sorted(rows.distinct("key").to_arrow(**options)["id"].to_pylist()) == sorted(found["first"])
