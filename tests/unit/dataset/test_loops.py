"""A plan with many rounds costs about as much as its rounds, and does the work that they share only once."""

import re
import sys
from operator import itemgetter
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr

c = jr.col
EDGES = pa.table({"src": [*range(7), *range(1, 8)], "dst": [*range(1, 8), *range(7)]})


def components(edges: jr.Dataset[Any], rounds: int, *, broadcast: bool | None = None) -> jr.Dataset[Any]:
    labels = jr.from_arrow(pa.table({"id": range(8), "label": range(8)}))
    for _ in range(rounds):
        reached = edges.join(labels, on="src", right_on="id", broadcast=broadcast)
        offers = reached.groupby("dst").aggregate(offer=jr.Min("label"))
        both = labels.join(offers, on="id", right_on="dst", broadcast=broadcast)
        labels = both.select("id", label=jr.min_horizontal("label", "offer"))
    return labels


def planning_calls(rounds: int) -> int:
    """Count the calls of functions in the planning of a loop whose order is observed."""
    dataset = components(jr.from_arrow(EDGES), rounds).limit(1)
    calls = 0

    def count(*_: object) -> None:
        nonlocal calls
        calls += 1

    sys.setprofile(count)
    try:
        dataset.explain()
    finally:
        sys.setprofile(None)
    return calls


def test_planning_is_about_linear_in_rounds() -> None:
    planning_calls(1)  # For the imports.
    assert planning_calls(40) < 2.3 * planning_calls(20)


def test_loop_of_joins_keeps_its_order() -> None:
    labels = components(jr.from_arrow(EDGES), 12, broadcast=False)
    assert labels.collect(reducers=2) == [{"id": id, "label": 0} for id in range(8)]


@pytest.mark.parametrize("source", ["parquet", "filtered parquet", "arrow", "items"])
@pytest.mark.parametrize("is_ordered", [False, True])
def test_constant_side_is_shuffled_once(tmp_path: Path, source: str, is_ordered: bool) -> None:
    pq.write_table(EDGES, tmp_path / "edges.parquet")
    edges = {
        "parquet": jr.read_parquet(tmp_path / "edges.parquet"),
        "filtered parquet": jr.read_parquet(tmp_path / "edges.parquet").filter(c("src") >= 0),
        "arrow": jr.from_arrow(EDGES),
        "items": jr.from_items(EDGES.to_pylist()),
    }[source]

    labels = jr.from_arrow(pa.table({"src": range(8), "label": range(8)}))
    for _ in range(4):
        joined = edges.join(labels, on="src", broadcast=False)
        # `First` observes the order of the rows, so each side of the join carries their positions.
        reducer = jr.First("label") if is_ordered else jr.Min("label")
        labels = joined.groupby("dst").aggregate(label=reducer).rename({"dst": "src"})

    result = labels.write_json(tmp_path / "out", inline=True, mappers=1, reducers=2)
    rows = sorted(jr.open_output(result.output), key=itemgetter("src"))
    assert [row["label"] for row in rows] == [0, 1, 0, 1, 0, 1, 2, 3]
    assert result.report.rows_read == len(EDGES) + 8

    # The first stage that shuffles the edges is read by every round.
    shuffled = re.findall(r"reads (\S+), \S+ \(shuffle\)", labels.explain())
    assert (len(shuffled), len(set(shuffled))) == (4, 1)


def test_equal_sides_of_one_stage_stay_apart() -> None:
    edges = jr.from_arrow(EDGES)
    assert edges.join(edges, on="src", suffix="_right", broadcast=False).count(reducers=2) == 26
    assert edges.union(edges).groupby("src").aggregate(n=jr.Count()).sort("n").take(1) == [{"src": 0, "n": 2}]


def test_equal_calls_of_a_function_are_not_merged(tmp_path: Path) -> None:
    def note(row: dict[str, int]) -> bool:
        with open(tmp_path / "calls", "a") as file:
            file.write(".")
        return True

    edges = jr.from_arrow(EDGES)
    counts = [edges.filter(note).groupby("src").aggregate(n=jr.Count()) for _ in range(2)]
    assert counts[0].union(counts[1]).count(inline=True) == 16
    assert len((tmp_path / "calls").read_text()) == 2 * len(EDGES)
