"""A job with a diamond, a broadcast edge and two outputs, and its result computed in plain Python.

sales ─┬─► amounts ─┬─► join ─► main
       ├─► counts ──┘
       └─► converted ─► totals ─► the output "totals"
rates ────────┘ (broadcast)
"""

import os
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jobrunner import Job, Sum, open_output, param
from jobrunner.client.job import job_from_graph
from jobrunner.engine.functions.context import task
from jobrunner.engine.graph.builder import GraphBuilder

RATES = {"eur": 3, "gbp": 5, "usd": 2}
SALES = [(f"shop{n * n % 23:02}", list(RATES)[n % 3], n) for n in range(600)]


def parse_sale(line: str) -> Iterator[tuple[int, tuple[str, str]]]:
    shop, currency, cents = line.split()
    yield int(cents), (shop, currency)


def amounts(pair: Any) -> Iterator[tuple[str, int]]:
    yield pair[1][0], pair[0]


def counts(pair: Any) -> Iterator[tuple[str, int]]:
    yield pair[1][0], -1


def join(shop: str, values: Iterator[int]) -> Iterator[tuple[str, list[int]]]:
    while (gate := param("gate", default="")) and not os.path.exists(gate):
        time.sleep(0.02)
    yield shop, list(values)


class Convert:
    def setup(self) -> None:
        self.rates = dict(task().broadcasts["rates"]())

    def __call__(self, pair: Any) -> Iterator[tuple[str, int]]:
        cents, (shop, currency) = pair
        yield shop, cents * self.rates[currency]


def sales_job(directory: Path, *, files: int = 4) -> Job:
    """Write the input files into `directory` and return the job."""
    size = len(SALES) // files
    for name, lines in (
        *((f"sales/{n}.txt", [" ".join(map(str, sale)) for sale in SALES[n * size :][:size]]) for n in range(files)),
        *((f"rates/{name}.jsonl", [f'{{"name": "{name}", "rate": {rate}}}']) for name, rate in RATES.items()),
    ):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("\n".join(lines) + "\n")
    graph = GraphBuilder()
    sales = graph.read("sales", directory / "sales", parse_sale)
    rates = graph.read("rates", directory / "rates", lambda row: [(row["name"], row["rate"])], format="jsonl")
    branches = graph.map("amounts", amounts, sales), graph.map("counts", counts, sales)
    graph.write(graph.reduce("join", join, *branches), format="jsonl")
    converted = graph.map("converted", Convert, sales, broadcasts=[rates])
    graph.write(graph.reduce("totals", Sum(), converted, tasks=2), "totals", "parquet")
    return job_from_graph(graph.build(), name="sales")


def check_sales_output(url: str | Path) -> None:
    """Assert that both outputs are correct, including the order of the joined values."""
    joined, totals = defaultdict(list), Counter[str]()
    for shop, currency, cents in SALES:
        joined[shop].append(cents)
        totals[shop] += cents * RATES[currency]
    assert sorted(open_output(url)) == sorted((shop, [*cents, *[-1] * len(cents)]) for shop, cents in joined.items())
    assert sorted(open_output(url, name="totals")) == sorted(totals.items())
