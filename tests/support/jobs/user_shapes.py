"""Jobs that return values of various shapes from various hooks. Kept small, since workers import it for each job."""

from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa

from jobrunner import Job, batch, whole_split

PAIRS = [("a", 1), ("b", 2), ("c", 3)]
PLACES = [f"{kind}.{part}" for kind in ("map", "whole", "combine", "reduce") for part in ("setup", "__call__", "close")]
TAKEN: dict[str, Callable[[], Any]] = {
    "list": lambda: list(PAIRS),
    "tuple of three": lambda: tuple(PAIRS),
    "lists for pairs": lambda: [list(pair) for pair in PAIRS],
    "generator": lambda: (pair for pair in PAIRS),
    "items": lambda: dict(PAIRS).items(),
    "zip": lambda: zip("abc", (1, 2, 3), strict=True),
    "map": lambda: map(tuple, PAIRS),
}
REFUSED: dict[str, Callable[[], Any]] = {
    "text": lambda: "ab",
    "no text": lambda: "",
    "bytes": lambda: b"ab",
    "number": lambda: 0,
    "dict": lambda: dict(PAIRS),
    "one pair": lambda: ("a", 1),
    "two pairs or one": lambda: (("a", 1), ("b", 2)),
    "table": lambda: pa.table({"key": ["a"], "value": [1]}),
    "keys": lambda: ["a", "b"],
    "texts of two letters": lambda: ["ab", "cd"],
    "triples": lambda: [("a", 1, 2)],
}
TABLES: dict[str, Callable[[], Any]] = {
    "tuple": lambda: (pa.table({"key": ["a"], "value": [1]}),),
    "list": lambda: [pa.table({"key": ["a"], "value": [1]})],
    "generator": lambda: (pa.table({"key": ["a"], "value": [1]}) for _ in "a"),
    "pairs": lambda: list(PAIRS),
    "empty list": list,
    "text": lambda: "",
}


def total(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
    yield key, sum(values)


def job_of(place: str, give: Callable[[], Any]) -> Job:
    """Return a job that calls `give` exactly once, in the hook named by `place`."""
    kind, _, part = place.partition(".")

    class Giver:
        def setup(self) -> Any:
            return give() if part == "setup" else None

        def __call__(self, *given: Any) -> Any:
            return give() if part == "__call__" else None

        def close(self) -> Any:
            return give() if part == "close" else None

    if kind == "combine":
        return Job(map=lambda line: [("x", 0)], combine=Giver, reduce=total)
    if kind == "reduce":
        return Job(map=lambda line: [("x", 0)], reduce=Giver)
    marks: dict[str, Callable[[Any], Any]] = {"map": lambda made: made, "whole": whole_split, "batch": batch}
    return Job(map=marks[kind](Giver), reduce=total)


def stop(*given: Any) -> Any:
    return next(iter(()))  # The line that the error must point to.


STOPPING: dict[str, Job] = {
    **{place: job_of(place, stop) for place in [*PLACES, "batch.setup", "batch.__call__", "batch.close"]},
    "generator": Job(map=lambda line: (stop() for _ in "a"), reduce=total),
    "map()": Job(map=lambda line: map(stop, "a"), reduce=total),
    "partition": Job(map=lambda line: PAIRS, partition=stop, reduce=total),
    "without reduce": Job(map=stop),
}


def mean(key: Any, values: Any) -> Any:
    yield key, sum(1 for _ in values) / sum(values)
