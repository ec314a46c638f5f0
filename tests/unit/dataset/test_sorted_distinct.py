"""A `distinct` of sorted records needs no sort of its own."""

from operator import itemgetter
from random import Random

import pytest

import jobrunner as jr
from jobrunner.dataset.operators.chain import slices_of
from jobrunner.dataset.operators.tables.sorting import Sort, sorted_batches


@pytest.mark.parametrize(("keys", "descending"), [(90, True), (3, False)])
def test_earliest_of_tied_records_is_kept(keys, descending, monkeypatch):
    # The rows of a key then span several batches.
    monkeypatch.setattr(Sort, "run", lambda self, items: slices_of(sorted_batches(items, self.keys), 3))
    random = Random(0)
    rows = [{"k": random.randrange(keys), "time": random.randrange(3), "id": number} for number in range(100)]
    expected = {}
    for row in sorted(rows, key=itemgetter("time"), reverse=descending):
        expected.setdefault(row["k"], row)

    both = jr.from_items(rows[:30]).union(jr.from_items(rows[30:]))
    first = both.sort("time", descending=descending).distinct("k")
    assert first.collect(inline=True) == [expected[key] for key in sorted(expected)]
    assert "sort-ranges" not in first.explain()


def test_text_and_numbers_still_cannot_be_sorted():
    rows = jr.from_items([{"k": 1, "time": 1}, {"k": 2, "time": "1"}])
    with pytest.raises(jr.JobrunnerError, match=r"sort.*'time'"):
        rows.sort("time").distinct("k").collect(inline=True)
