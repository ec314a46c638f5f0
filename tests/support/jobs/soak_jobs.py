"""The jobs of the soak test. Each makes its own random input, and compares its output with plain Python's answer."""

import json
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import jobrunner as jr

Order = dict[str, int]

_FILES = 6
_ROWS_PER_FILE = 1_000
_SHOPS = 40


def slowly(order: Order) -> Order:
    """Make each file take seconds, so that a fault nearly always meets running tasks."""
    if order["id"] % (_ROWS_PER_FILE // 4) == 0:
        time.sleep(1)
    return order


def refuse_cheap(order: Order) -> Order:
    if slowly(order)["cents"] < 5:
        raise ValueError("too cheap")
    return order


def shop_and_cents(line: str) -> Iterator[tuple[int, int]]:
    order = slowly(json.loads(line))
    yield order["shop"], order["cents"]


def slow_sum(shop: int, cents: Iterator[int]) -> Iterator[tuple[int, int]]:
    time.sleep(0.2)
    yield shop, sum(cents)


class Orders:
    """One input in a new directory, and the jobs that can run on it."""

    def __init__(self, directory: Path, chance: Random, client: jr.Client) -> None:
        self._input = directory / "in"
        self._output = directory / "out"
        self._options = {"cluster": client, "mappers": _FILES}
        self._orders = [
            {"id": id, "shop": chance.randrange(_SHOPS), "cents": chance.randrange(2_000)}
            for id in range(_FILES * _ROWS_PER_FILE)
        ]

        self._input.mkdir()
        for number in range(_FILES):
            orders = self._orders[number * _ROWS_PER_FILE :][:_ROWS_PER_FILE]
            (self._input / f"{number}.jsonl").write_text("".join(json.dumps(order) + "\n" for order in orders))

    def map_and_reduce(self) -> jr.JobResult:
        job = jr.Job(map=shop_and_cents, reduce=slow_sum)
        result = job.run(input=self._input, output=self._output, reducers=3, **self._options)

        totals = Counter[int]()
        for order in self._orders:
            totals[order["shop"]] += order["cents"]
        assert sorted(self._lines()) == sorted(f"{shop}\t{cents}" for shop, cents in totals.items())
        return result

    def join_to_parquet(self) -> jr.JobResult:
        import pyarrow.parquet as pq

        shops = jr.from_items([{"shop": shop, "region": shop % 7} for shop in range(_SHOPS)])
        counts = self._rows().join(shops, on="shop").groupby("region").aggregate(orders=jr.Count())
        result = counts.write_parquet(self._output, **self._options)

        found = [(row["region"], row["orders"]) for row in pq.read_table(self._output).to_pylist()]
        assert sorted(found) == sorted(Counter(order["shop"] % 7 for order in self._orders).items())
        return result

    def sort_with_bad_records(self) -> jr.JobResult:
        ordered = jr.read_json(self._input).map(refuse_cheap, on_error="keep").sort(["cents", "id"])
        result = ordered.write_json(self._output, reducers=3, **self._options)

        good = [order for order in self._orders if order["cents"] >= 5]
        assert list(map(json.loads, self._lines())) == sorted(good, key=lambda order: order["cents"])
        assert len(list(jr.open_output(self._output, name="bad_records"))) == len(self._orders) - len(good)
        return result

    def load_into_delta(self) -> jr.JobResult:
        import pyarrow as pa
        from deltalake import DeltaTable

        load = jr.read_json(self._input, incremental=True).map(slowly)
        result = load.write_delta(self._output, mode="append", **self._options)
        # Nothing is new any more.
        load.write_delta(self._output, mode="append", **self._options)

        assert pa.table(DeltaTable(self._output).scan()).sort_by("id").to_pylist() == self._orders
        return result

    def append_to_sqlite(self) -> jr.JobResult:
        result = self._rows().write_database(f"sqlite:///{self._output}", "orders", mode="append", **self._options)

        with closing(sqlite3.connect(self._output)) as database:
            found = database.execute("SELECT id, shop, cents FROM orders ORDER BY id").fetchall()
        assert found == [tuple(order.values()) for order in self._orders]
        return result

    def _rows(self) -> jr.Dataset:
        return jr.read_json(self._input).map(slowly)

    def _lines(self) -> list[str]:
        return [line for part in sorted(self._output.glob("part-*")) for line in part.read_text().splitlines()]


JOBS = [
    Orders.map_and_reduce,
    Orders.join_to_parquet,
    Orders.sort_with_bad_records,
    Orders.load_into_delta,
    Orders.append_to_sqlite,
]
