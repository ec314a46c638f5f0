"""A plan with many rounds costs about as much as its rounds, and does the work that they share only once."""

import sys
from typing import Any

import pyarrow as pa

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
