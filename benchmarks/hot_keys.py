"""How evenly a join and a sort divide their input if half of the rows have one key.

    python -m benchmarks.hot_keys [--base TREE] [--rows 400000] [--files 16] [--tasks 32]

Each tree runs four jobs on a local cluster, with `reducers=TASKS`: a join and a sort, of a table and of Python rows.
The figure is the bytes that the largest task of the last stage has fetched, divided by the mean of all its tasks. It
includes the replicated side of a join. All trees must give the same rows, and the sorts the same order.
"""

import argparse
import hashlib
import json
import os
import subprocess
import sys
import tempfile
from array import array
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import jobrunner as jr
from jobrunner.testing import LocalCluster

HERE = Path(__file__).resolve().parent.parent
KEYS = 10_000


def generate(data: Path, *, rows: int, files: int) -> None:
    chance = np.random.default_rng(1)
    for name in ("orders", "customers"):
        (data / name).mkdir()
    for number, ids in enumerate(np.array_split(np.arange(rows), files)):
        keys = chance.integers(0, KEYS, len(ids))
        keys[chance.random(len(ids)) < 0.5] = KEYS // 3
        orders = pa.table({"id": ids, "customer": keys, "cents": chance.integers(0, 1 << 40, len(ids))})
        pq.write_table(orders, data / "orders" / f"{number:03}.parquet")
    customers = pa.table({"customer": np.arange(KEYS), "region": chance.integers(0, 50, KEYS)})
    pq.write_table(customers, data / "customers" / "all.parquet")


def read_kib(cluster: LocalCluster, job: str, stage: str) -> list[int]:
    """Return what each task of a stage has read."""
    requests: Any = import_module("jobrunner.protocol.client")
    responses = requests
    if not hasattr(responses, "TaskColumns"):  # The base may have another layout.
        responses = import_module("jobrunner.protocol.status")
    page = cluster.client.connection.call(requests.GetColumns(job, stage), responses.TaskColumns)
    columns = getattr(page, "columns", page)
    return list(array("I", columns.read_kib))


def measure(data: Path, tasks: int) -> dict[str, Any]:
    """Run the jobs with the jobrunner that this process has imported."""
    orders = jr.read_parquet(data / "orders")
    customers = jr.read_parquet(data / "customers")
    datasets = {
        "join, table": orders.join(customers, on="customer", broadcast=False),
        "join, Python rows": orders.map(dict).join(customers.map(dict), on="customer", broadcast=False),
        "sort, table": orders.sort("customer"),
        "sort, Python rows": orders.map(dict).sort("customer"),
    }
    results = {}
    with LocalCluster(masters=1, workers=1) as cluster, tempfile.TemporaryDirectory() as directory:
        for number, (name, dataset) in enumerate(datasets.items()):
            output = Path(directory, str(number))
            dataset.write_parquet(
                output, cluster=cluster.directory, reducers=tasks, settings={"input.split_files_max": 1}
            )
            status = cluster.client.jobs()[0]
            read = read_kib(cluster, status.id, status.stages[-1].name)
            table = pa.concat_tables(pq.read_table(path) for path in sorted(output.glob("part-*")))
            if name.startswith("join"):
                table = table.sort_by("id")
            results[name] = {
                "ratio": max(read) * len(read) / sum(read),
                "tasks": len(read),
                "read_kib": sum(read),
                "rows": hashlib.sha256(repr(table.to_pydict()).encode()).hexdigest(),
            }
    return results


def measure_tree(tree: Path, data: Path, tasks: int) -> dict[str, Any]:
    command = [sys.executable, "-P", __file__, "--measure", str(data), "--tasks", str(tasks)]
    environment = {**os.environ, "PYTHONPATH": str(tree)}
    done = subprocess.run(command, cwd=tree, env=environment, stdout=subprocess.PIPE, check=True)
    results: dict[str, Any] = json.loads(done.stdout)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--base", type=Path, help="source tree of an earlier version")
    parser.add_argument("--rows", type=int, default=400_000)
    parser.add_argument("--files", type=int, default=16, help="input files, and map tasks")
    parser.add_argument("--tasks", type=int, default=32)
    parser.add_argument("--measure", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        print(json.dumps(measure(options.measure, options.tasks)))
        return
    trees = {"this tree": HERE}
    if options.base:
        trees["base"] = options.base.resolve()
    with tempfile.TemporaryDirectory(prefix="hot-keys-") as directory:
        generate(Path(directory), rows=options.rows, files=options.files)
        results = {label: measure_tree(tree, Path(directory), options.tasks) for label, tree in trees.items()}
    for name, own in results["this tree"].items():
        for label, of_tree in results.items():
            one = of_tree[name]
            assert one["rows"] == own["rows"], f"{name}: the outputs differ"
            print(f"{name:18} {label:10} {one['ratio']:5.1f} times the mean of {one['tasks']}; {one['read_kib']} KiB")


if __name__ == "__main__":
    main()
