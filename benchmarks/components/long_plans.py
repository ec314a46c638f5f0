"""The CPU time of `explain()` for long and wide plans.

python benchmarks/components/long_plans.py [STEPS ...]
"""

import sys
import time
from collections.abc import Callable
from functools import reduce
from typing import Any

import pyarrow as pa

import jobrunner as jr

Rows = jr.Dataset[Any]
c = jr.col


def table(width: int) -> Rows:
    return jr.from_arrow(pa.table({f"c{number}": [1] for number in range(width)}))


def chained(rows: Rows, step: int) -> Rows:
    return rows.with_columns(**{f"c{step + 1}": c(f"c{step}") + 1})


PLANS: dict[str, tuple[Rows, Callable[[Rows, int], Rows]]] = {
    "with_columns, new columns": (table(1), lambda rows, step: rows.with_columns(**{f"n{step}": c("c0") + step})),
    "with_columns, chained": (table(1), chained),
    "with_columns, one column": (table(1), lambda rows, step: rows.with_columns(c0=c("c0") + 1)),
    "with_columns, 1,000 columns": (table(1_000), chained),
    "with_columns, no schema": (jr.from_items([{"c0": 1}]), chained),
    "rename, 1,000 columns": (table(1_000), lambda rows, step: rows.rename({f"c{step}": f"n{step}"})),
    "with_columns and filter": (table(1), lambda rows, step: chained(rows, step).filter(c("c0") != -step)),
    "union": (table(10), lambda rows, step: rows.union(table(10))),
    "union, no schema": (jr.from_items([{"c0": 1}]), lambda rows, step: rows.union(jr.from_items([{"c0": step}]))),
}

if __name__ == "__main__":
    # Keep the imports out of the first measurement.
    chained(table(1), 0).filter(c("c0") > 0).explain()

    for name, (source, extend) in PLANS.items():
        for steps in map(int, sys.argv[1:] or [200, 400]):
            dataset = reduce(extend, range(steps), source)
            started = time.process_time()
            dataset.explain()
            print(f"{name:30} {steps:5} steps {time.process_time() - started:8.3f} s", flush=True)
