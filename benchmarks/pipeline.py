"""Benchmark of a Dataset against a hand-written Job, PySpark's RDDs, Dask Bag and Ray Data.

    python -m benchmarks.pipeline DATA_DIR [--orders 10000000] [--spark PYTHON] [--dask PYTHON] [--ray PYTHON]

The pipeline reads JSON orders, keeps the paid ones, joins them with a CSV file of customers, totals them by day and
country, and writes Parquet that is partitioned by day. All sides filter with the same Python function, except for
`typed`, a Dataset with a schema and an expression. The peers look up each customer in a dict that every task gets,
which is their fastest join and is what a Dataset does unasked. PySpark and Dask leave the few result rows for pyarrow
to write in the driver.

Runs alternate, are timed from process start to exit, and must write the same rows. Each includes the cold start of its
system: for jobrunner, three masters. The input is generated in DATA_DIR on first use.
"""

import argparse
import csv
import json
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

Row = dict[str, Any]
Totals = tuple[int, int]  # Cents and orders.

_FILES, _CUSTOMERS, _DAYS, _COUNTRIES = 8, 50_000, 30, 40
_CPUS = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def generate(data: Path, orders: int) -> None:
    chance = random.Random(1)
    (data / "orders").mkdir(parents=True, exist_ok=True)
    customers = (f"c{number},Customer {number},K{chance.randrange(_COUNTRIES)}\n" for number in range(_CUSTOMERS))
    (data / "customers.csv").write_text("customer,name,country\n" + "".join(customers))
    line, draw = '{"id": %d, "customer": "c%d", "day": "2026-11-%02d", "cents": %d}\n', chance.random
    for number in range(_FILES):
        with open(data / "orders" / f"{number}.jsonl", "w") as file:  # Some orders are refunds, and some match nobody.
            file.writelines(
                line % (order, draw() * _CUSTOMERS * 1.02, 1 + draw() * _DAYS, draw() * 20_000 - 2_000)
                for order in range(number, orders, _FILES)
            )


def is_paid(order: Row) -> bool:
    return bool(order["cents"] > 0)


def read_countries(path: Path | str) -> dict[str, str]:
    with open(path, newline="") as file:
        return {row["customer"]: row["country"] for row in csv.DictReader(file)}


def keyed(orders: Iterable[Row], countries: dict[str, str]) -> Iterator[tuple[tuple[str, str], Totals]]:
    for order in orders:
        if is_paid(order) and (country := countries.get(order["customer"])):
            yield (order["day"], country), (order["cents"], 1)


def add(left: Totals, right: Totals) -> Totals:
    return left[0] + right[0], left[1] + right[1]


def result_row(key: tuple[str, str], totals: Totals) -> Row:
    return {"day": key[0], "country": key[1], "total": totals[0], "orders": totals[1], "mean": totals[0] / totals[1]}


def write_rows(pairs: Iterable[tuple[tuple[str, str], Totals]], output: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    pq.write_to_dataset(pa.Table.from_pylist([result_row(*pair) for pair in pairs]), output, partition_cols=["day"])


def run_dataset(data: Path, output: Path) -> None:
    import jobrunner as jr

    write_totals(jr.read_json(data / "orders").filter(is_paid), data, output)


def run_typed(data: Path, output: Path) -> None:
    import pyarrow as pa

    import jobrunner as jr

    schema = pa.schema({"id": pa.int64(), "customer": pa.string(), "day": pa.string(), "cents": pa.int64()})
    write_totals(jr.read_json(data / "orders", schema=schema).filter(jr.col("cents") > 0), data, output)


def write_totals(orders: Any, data: Path, output: Path) -> None:
    import jobrunner as jr

    totals = (
        orders.join(jr.read_csv(data / "customers.csv"), on="customer")
        .groupby(["day", "country"])
        .aggregate(total=jr.Sum("cents"), orders=jr.Count(), mean=jr.Mean("cents"))
    )
    totals.write_parquet(output, partition_by=["day"])


def run_job(data: Path, output: Path) -> None:
    import jobrunner as jr

    class ByDayAndCountry:
        def setup_slot(self) -> None:
            self.countries = read_countries("customers.csv")

        def __call__(self, order: Row) -> Iterator[tuple[tuple[str, str], Totals]]:
            if is_paid(order) and (country := self.countries.get(order["customer"])):
                yield (order["day"], country), (order["cents"], 1)

    def combine(key: Any, values: Iterable[Totals]) -> Iterator[tuple[Any, Totals]]:
        cents, orders = zip(*values, strict=True)
        yield key, (sum(cents), sum(orders))

    def reduce(key: Any, values: Iterable[Totals]) -> Iterator[Row]:
        yield result_row(*next(combine(key, values)))

    formats: dict[str, Any] = {"input_format": "jsonl", "output_format": jr.Parquet(partition_by=["day"])}
    job = jr.Job(map=ByDayAndCountry, combine=combine, reduce=reduce, files=[data / "customers.csv"], **formats)
    job.run(input=data / "orders", output=output)


def run_spark(data: Path, output: Path) -> None:
    from pyspark import SparkConf, SparkContext

    os.environ["PYSPARK_PYTHON"] = sys.executable
    context = SparkContext(f"local[{_CPUS}]", conf=SparkConf().set("spark.ui.enabled", "false"))
    countries = context.broadcast(read_countries(data / "customers.csv"))
    orders = context.textFile(str(data / "orders")).map(json.loads)
    write_rows(orders.mapPartitions(lambda some: keyed(some, countries.value)).reduceByKey(add).collect(), output)


def run_dask(data: Path, output: Path) -> None:
    import dask.bag

    # As a delayed argument, the dict would keep Dask from fusing the steps, and every order would be pickled.
    countries = read_countries(data / "customers.csv")
    orders = dask.bag.read_text(str(data / "orders" / "*")).map(json.loads)
    pairs = orders.map_partitions(lambda some: keyed(some, countries))
    totals = pairs.foldby(0, lambda total, pair: add(total, pair[1]), (0, 0), add, (0, 0))
    write_rows(totals.compute(num_workers=_CPUS), output)


def run_ray(data: Path, output: Path) -> None:
    import ray
    from ray.data.aggregate import Count, Mean, Sum

    ray.init(address="local", num_cpus=_CPUS, include_dashboard=False)
    countries = read_countries(data / "customers.csv")

    def joined(order: Row) -> list[Row]:
        country = countries.get(order["customer"])
        return [{"day": order["day"], "country": country, "cents": order["cents"]}] if country else []

    orders = ray.data.read_json(str(data / "orders")).filter(is_paid).flat_map(joined)
    reducers = Sum("cents", alias_name="total"), Count(alias_name="orders"), Mean("cents", alias_name="mean")
    totals = orders.groupby(["day", "country"], num_partitions=_CPUS).aggregate(*reducers)
    totals.write_parquet(str(output), partition_cols=["day"])


SIDES = {
    "dataset": run_dataset,
    "typed": run_typed,
    "job": run_job,
    "spark": run_spark,
    "dask": run_dask,
    "ray": run_ray,
}


def read_result(output: Path) -> tuple[tuple[Any, ...], ...]:
    import pyarrow.parquet as pq

    rows = (
        (part.parent.name.removeprefix("day=")[:10], row["country"], row["total"], row["orders"], row["mean"])
        for part in output.glob("day=*/*.parquet")
        for row in pq.ParquetFile(part).read().to_pylist()
    )
    return tuple(sorted(rows))


def measure(python: str, side: str, data: Path) -> tuple[float, float, Any]:
    """Run one side in a new process. Return its seconds, the CPU seconds of the processes it awaited, and its rows."""
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "out")
        command = [python, "-m", "benchmarks.pipeline", str(data), "--run", side, str(output)]
        started, cpu_s = time.perf_counter(), -sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        seconds = time.perf_counter() - started
        if done.returncode:
            sys.exit(f"{side} failed: {done.stderr[-2_000:]}")
        return seconds, cpu_s + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]), read_result(output)


def compare(pythons: dict[str, str], data: Path, rounds: int, peer_rounds: int) -> None:
    seconds, cpu_seconds, results = defaultdict(list), defaultdict(list), set()
    for number in range(rounds):
        for side, python in pythons.items():
            if side in ("dataset", "typed", "job") or number < peer_rounds:
                elapsed, cpu_s, rows = measure(python, side, data)
                print(f"round {number + 1}: {side} {elapsed:.1f} s", file=sys.stderr, flush=True)
                seconds[side].append(elapsed)
                cpu_seconds[side].append(cpu_s)
                results.add(rows)
                if len(results) > 1 or not rows:
                    sys.exit(f"{side}: the outputs differ, or are empty")
    print("| Side | Seconds | Dataset's time as a ratio | CPU seconds |\n|---|---|---|---|")
    for side, times in seconds.items():
        ratio = statistics.median(ours / theirs for ours, theirs in zip(seconds["dataset"], times, strict=False))
        cpu = f"{statistics.median(cpu_seconds[side]):.1f}" if side in ("dataset", "typed", "job", "dask") else ""
        print(f"| {side} | {statistics.median(times):.1f} | {ratio:.2f} | {cpu} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--orders", type=int, default=10_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peer-rounds", type=int, help="fewer rounds for PySpark, Dask and Ray")
    for peer in ("spark", "dask", "ray"):
        parser.add_argument(f"--{peer}", metavar="PYTHON", help="an interpreter that has this system and pyarrow")
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        SIDES[options.run[0]](options.data, Path(options.run[1]))
        return
    data = options.data.resolve() / str(options.orders)
    if not (data / "complete").exists():
        generate(data, options.orders)
        (data / "complete").touch()
    pythons = {side: getattr(options, side, sys.executable) for side in SIDES}
    peer_rounds = options.peer_rounds or options.rounds
    compare({side: python for side, python in pythons.items() if python}, data, options.rounds, peer_rounds)


if __name__ == "__main__":
    main()
