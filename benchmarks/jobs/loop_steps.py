"""The workloads of `loops.py`, and the Python functions that all of its sides share."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import numpy as np
    import pyarrow as pa

Row = dict[str, Any]
Sums = Callable[["np.ndarray"], "np.ndarray"]  # From a matrix with a row for each point to a vector.

FEATURES = [f"x{number}" for number in range(16)]
_CENTERS = 8
_FIRST_PAGE = 999


class Loop(NamedTuple):
    algorithm: str
    file: str
    rounds: int = 1_000  # At most.
    is_one_plan: bool = False  # Otherwise each round is stored, and tested for convergence.


LOOPS = {
    "pagerank_small": Loop("pagerank", "few_links.parquet", 30),
    "pagerank": Loop("pagerank", "links.parquet", 20),
    "pagerank_one_plan": Loop("pagerank", "links.parquet", 20, is_one_plan=True),
    "components": Loop("components", "matches.parquet"),
    "components_one_plan": Loop("components", "few_matches.parquet", 25, is_one_plan=True),
    "kmeans": Loop("kmeans", "points.parquet", 10),
    "logistic_small": Loop("logistic", "few_points.parquet", 40),
    "search_by_jobs": Loop("search", "pages.json"),
}


def stack(batch: pa.RecordBatch | pa.Table) -> np.ndarray:
    import numpy as np

    return np.column_stack([batch[name].to_numpy() for name in FEATURES])


def fit(loop: Loop, total: Callable[[Sums], np.ndarray]) -> list[Row]:
    """Return the parameters of a model. `total` adds up a function's results for all blocks of points."""
    model = _kmeans if loop.algorithm == "kmeans" else _logistic_regression
    return [{"id": id, "value": value} for id, value in enumerate(model(total, loop.rounds).ravel().tolist())]


def _kmeans(total: Callable[[Sums], np.ndarray], rounds: int) -> np.ndarray:
    import numpy as np

    centers = np.eye(_CENTERS, len(FEATURES))
    for _ in range(rounds):

        def sums_and_counts(points: np.ndarray, centers: np.ndarray = centers) -> np.ndarray:
            distances = (centers**2).sum(axis=1) - 2 * points @ centers.T
            is_nearest = np.eye(_CENTERS)[distances.argmin(axis=1)]
            return np.column_stack([is_nearest.T @ points, is_nearest.sum(axis=0)]).ravel()

        totals = total(sums_and_counts).reshape(_CENTERS, -1)
        centers = totals[:, :-1] / np.maximum(totals[:, -1:], 1)
    return centers


def _logistic_regression(total: Callable[[Sums], np.ndarray], rounds: int) -> np.ndarray:
    import numpy as np

    weights = np.zeros(len(FEATURES) - 1)
    for _ in range(rounds):

        def gradient_and_count(points: np.ndarray, weights: np.ndarray = weights) -> np.ndarray:
            errors = 1 / (1 + np.exp(-points[:, 1:] @ weights)) - (points[:, 0] > 0)
            return np.append(errors @ points[:, 1:], len(points))

        totals = total(gradient_and_count)
        weights = weights - 0.1 * totals[:-1] / totals[-1]
    return weights


def visit(page: Row) -> Iterator[tuple[int, object]]:
    """The map function of a breadth-first search. A page is new if the previous round has reached it."""
    is_first = page["id"] == _FIRST_PAGE
    page = {"hops": 0 if is_first else None, "is_new": is_first} | page
    yield page["id"], page
    if page["is_new"]:
        for link in page["links"]:
            yield link, page["hops"] + 1


def reach(id: int, values: Iterable[Any]) -> Iterator[Row]:
    values = list(values)
    (page,) = (value for value in values if isinstance(value, dict))
    offers = [value for value in values if value is not page] if page["hops"] is None else []
    yield page | {"hops": min(offers, default=page["hops"]), "is_new": bool(offers)}


def write_rows(rows: list[Row], output: Path) -> None:
    output.mkdir()
    (output / "rows.json").write_text(json.dumps(rows))
