"""The aggregates of parsed JSON, which fold whole columns, agree with those of other records."""

import json
from random import Random

import pytest

import jobrunner as jr
from jobrunner.dataset.operators import slices_of
from jobrunner.dataset.tables.sorting import Sort, sorted_batches

REDUCERS = {"rows": jr.Count()} | {kind.__name__: kind("v") for kind in (jr.Count, jr.Sum, jr.Mean, jr.Min, jr.Max)}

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

    expected = result(jr.read_json(tmp_path).map(dict))
    assert result(jr.read_json(tmp_path)) == expected

    first, *others = map(jr.read_json, sorted(tmp_path.glob("*.json")))
    assert result(first.union(*others) if others else first) == expected


def test_error_names_value_and_group(tmp_path):
    (tmp_path / "a.json").write_text('{"k": "a", "v": 1}\n{"k": "b", "v": "x"}')
    with pytest.raises(jr.JobrunnerError, match=r"Mean\('v'\) cannot take 'x' of type str, in the group 'b'"):
        jr.read_json(tmp_path).groupby("k").aggregate(mean=jr.Mean("v")).collect(inline=True)
