"""The aggregation of records agrees with Python on every kind of column, and its memory and shuffle stay small."""

import json
import tracemalloc
from random import Random
from unittest.mock import patch

import numpy as np
import pytest

import jobrunner as jr
from jobrunner.dataset.operators.chain import slices_of
from jobrunner.dataset.operators.records import column_folding
from jobrunner.dataset.operators.tables import aggregation
from jobrunner.dataset.operators.tables.sorting import Sort, sorted_batches
from jobrunner.support.spec.plan_values import ShufflePlan

KINDS = (jr.Count, jr.Sum, jr.Mean, jr.Min, jr.Max, jr.First)
REDUCERS = {"rows": jr.Count()} | {kind.__name__: kind("v") for kind in KINDS}

# The keys and the values of each file.
FILES = {
    "one type each": [("abc", [1, 2, None]), ("bcd", [0.5, 2.0]), ([None, "a", "e"], [None])],
    "mixed": [([1, 1.0, True, "1", None, 2.5], [1, 0.5, True, None]), ([1, 2], [3])],
    "overflow": [("ab", [1 << 62]), ("bc", [1 << 70, 1])],
    "nan": [([float("nan"), 0.0, -0.0], [float("nan"), 1.0])],
}


@pytest.fixture
def groups_span_batches(monkeypatch):
    monkeypatch.setattr(Sort, "run", lambda self, items: slices_of(sorted_batches(items, self.keys), 3))


@pytest.mark.usefixtures("groups_span_batches")
@pytest.mark.parametrize("key", ["k", ["k", "odd"]], ids=str)
@pytest.mark.parametrize("files", FILES.values(), ids=FILES)
def test_columns_fold_like_records(files, key, tmp_path):
    random = Random(0)
    for number, (keys, values) in enumerate(files):
        rows = [{"k": random.choice(keys), "v": random.choice(values), "odd": row % 2} for row in range(40)]
        (tmp_path / f"{number}.json").write_text("\n".join(map(json.dumps, rows)))

    def result(rows):
        return repr(rows.groupby(key).aggregate(**REDUCERS).collect(inline=True))

    # Without their kernels, reducers run their Python methods.
    with patch.dict(aggregation.KERNELS, clear=True):
        expected = result(jr.read_json(tmp_path).map(dict))
    assert result(jr.read_json(tmp_path).map(dict)) == expected
    assert result(jr.read_json(tmp_path)) == expected

    first, *others = map(jr.read_json, sorted(tmp_path.glob("*.json")))
    assert result(first.union(*others) if others else first) == expected


def test_error_names_value_and_group(tmp_path):
    (tmp_path / "a.json").write_text('{"k": "a", "v": 1}\n{"k": "b", "v": "x"}')
    with pytest.raises(jr.JobrunnerError, match=r"Mean\('v'\) cannot take 'x' of type str, in the group 'b'"):
        jr.read_json(tmp_path).groupby("k").aggregate(mean=jr.Mean("v")).collect(inline=True)


def test_nans_among_other_keys_are_one_group_in_input_order():
    first_nan, second_nan = float("nan"), float("nan")
    rows = jr.from_items([list(enumerate([first_nan, second_nan, "a", first_nan]))]).flat_map(list)
    groups = rows.groupby(lambda row: row[1]).aggregate(rows=jr.Collect()).collect(inline=True)
    assert [[number for number, _ in group["rows"]] for group in groups] == [[0, 1, 3], [2]]


def test_sum_of_arrays_crosses_the_shuffle_once_for_each_group(tmp_path, monkeypatch):
    def refill(count):
        array = np.zeros(1_000)
        for number in range(count):
            array[:] = number
            yield {"odd": number % 2, "array": array}

    monkeypatch.setattr(column_folding, "_buffer_bytes", lambda: 50_000)
    monkeypatch.setattr("jobrunner.dataset.operators.records.copies._BATCH_BYTES", 50_000)
    totals = jr.from_items([200]).flat_map(refill).groupby("odd").aggregate(total=jr.Sum("array"))
    result = totals.write_json(tmp_path / "out", inline=True, reducers=1)
    assert [set(row["total"]) for row in jr.open_output(tmp_path / "out")] == [{9_900}, {10_000}]
    assert result.status.stages[0].rows == 2


class Sketch(jr.Aggregate):
    """Its result is as large as its state."""

    def start(self, value):
        return bytearray(Random(value).randbytes(100_000))

    def merge(self, left, right):
        return left


def test_small_groups_shuffle_their_values_and_large_results_are_not_all_in_memory(tmp_path):
    def run(keys):
        sketches = jr.from_items(range(keys)).groupby(abs).aggregate(sketch=Sketch())
        sizes = sketches.map(lambda row: {"size": len(row["sketch"])})
        return sizes.write_json(tmp_path / str(keys), inline=True, reducers=1)

    # The first run imports modules.
    run(1)
    with patch.object(ShufflePlan, "buffer_bytes", 4 << 20):
        tracemalloc.start()
        try:
            result = run(800)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

    assert list(jr.open_output(tmp_path / "800")) == [{"size": 100_000}] * 800
    assert peak < 800 * 100_000 / 2
    assert result.status.stages[0].bytes < 100_000
