"""Benchmark of the daily table: JSON lines through a Python function to Parquet, partitioned by 30 days.

    python -m benchmarks.daily_table DATA_DIR [--mib 2048] [--rounds 3] [--slow-rounds 1] [--spark PYTHON]

All sides call `to_rows` and use every CPU. Runs alternate, are timed from process start to exit, and must write the
same rows. jobrunner's time includes a cold start of three masters, and only jobrunner syncs and checksums its output.
Memory is the peak PSS of a side's whole process tree. Every input file has events of all days, in random order. The
input is generated in DATA_DIR on first use.
"""

import argparse
import gc
import json
import multiprocessing
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any

_FILE_BYTES = 64 << 20
_FIRST_DAY, _DAYS = date(2026, 11, 1), 30
_EPOCH = date(1970, 1, 1).toordinal()
_SAMPLE_S = 0.5
_COLUMNS = {
    "day": "date", "second": "bigint", "id": "bigint", "user": "string", "country": "string", "action": "string",
    "page": "string", "is_mobile": "boolean", "amount": "double",
}  # fmt: skip


def to_rows(event: dict[str, Any]) -> Iterator[dict[str, Any]]:
    if event["action"] != "ping":
        days, second = divmod(event["time"], 86_400)
        yield {
            "day": date.fromordinal(_EPOCH + days),
            "second": second,
            "id": event["id"],
            "user": event["user"],
            "country": event["country"].upper(),
            "action": event["action"],
            "page": event["url"].partition("?")[0],
            "is_mobile": "Mobile" in event["agent"],
            "amount": event["cents"] * event["items"] / 100,
        }


def _generate_file(path: Path, number: int, size: int) -> None:
    rng, start = random.Random(number), (_FIRST_DAY.toordinal() - _EPOCH) * 86_400
    agents = ["Mozilla/5.0 (X11; Linux x86_64) Firefox/140.0", "Mozilla/5.0 (iPhone) Mobile Safari/604.1", "curl/8.14"]
    actions, countries = ["view"] * 6 + ["click", "click", "buy", "ping"], ["us", "de", "in", "br", "jp", "fr"]
    with open(path, "w") as file:
        for id in range(number << 32, (number + 1) << 32):
            event = {
                "id": id, "time": start + rng.randrange(_DAYS * 86_400), "user": f"user-{rng.randrange(1_000_000)}",
                "country": rng.choice(countries), "action": rng.choice(actions),
                "url": f"/products/{rng.randrange(20_000)}?session={rng.getrandbits(48):x}",
                "agent": rng.choice(agents), "cents": rng.randrange(100_000), "items": rng.randrange(1, 5),
            }  # fmt: skip
            size -= file.write(json.dumps(event) + "\n")
            if size <= 0:
                return


def generate(directory: Path, size: int) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    files = max(4, size // _FILE_BYTES)
    with multiprocessing.get_context("fork").Pool() as pool:
        pool.starmap(_generate_file, [(directory / f"{n:03d}.jsonl", n, size // files) for n in range(files)], 1)


def run_jobrunner(source: Path, output: Path) -> None:
    import jobrunner as jr

    job = jr.Job(map=to_rows, input_format="jsonl", output_format=jr.Parquet(partition_by=["day"]))
    job.run(input=source, output=output)


def _convert_file(path: Path, output: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    days = defaultdict(list)
    with open(path) as file:
        for event in map(json.loads, file):
            for row in to_rows(event):
                days[row.pop("day")].append(row)
    for day, rows in days.items():
        (output / f"day={day}").mkdir(parents=True, exist_ok=True)
        pq.write_table(pa.Table.from_pylist(rows), output / f"day={day}" / f"{path.stem}.parquet")


def run_pool(source: Path, output: Path) -> None:
    gc.disable()
    with multiprocessing.get_context("fork").Pool() as pool:
        pool.starmap(_convert_file, [(path, output) for path in sorted(source.iterdir())], 1)


def run_ray(source: Path, output: Path) -> None:
    import ray

    ray.init("local", include_dashboard=False)
    ray.data.DataContext.get_current().enable_progress_bars = False
    ray.data.read_json(str(source)).flat_map(to_rows).write_parquet(str(output), partition_cols=["day"])
    ray.shutdown()


def run_spark(source: Path, output: Path) -> None:
    """Decoding the lines in Python is faster than `spark.read.json`, whose rows would be converted twice."""
    from pyspark.sql import SparkSession

    os.environ["PYSPARK_PYTHON"] = sys.executable
    spark = SparkSession.builder.master("local[*]").config("spark.ui.enabled", "false").getOrCreate()
    rows = spark.sparkContext.textFile(str(source)).map(json.loads).flatMap(to_rows)
    schema = ", ".join(f"`{name}` {kind}" for name, kind in _COLUMNS.items())
    spark.createDataFrame(rows, schema, verifySchema=False).write.partitionBy("day").parquet(str(output))
    spark.stop()


SIDES = {"jobrunner": run_jobrunner, "pool": run_pool, "ray": run_ray, "spark": run_spark}


def _tree_bytes(pid: int) -> int:
    """Return the PSS of a process and its descendants, and of all other processes in its session."""
    parents, members = {}, {pid}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            fields = path.read_text().rpartition(")")[2].split()
            parents[int(path.parent.name)] = int(fields[1])
            members |= {int(path.parent.name)} if int(fields[3]) == pid else set()
    while children := {child for child, parent in parents.items() if parent in members} - members:
        members |= children
    total = 0
    for member in members:
        with suppress(OSError, IndexError):
            total += int(Path(f"/proc/{member}/smaps_rollup").read_text().split("Pss:")[1].split()[0]) << 10
    return total


def _digest(output: Path) -> tuple[Any, ...]:
    """Return the number of rows and of days, and an order-independent hash of the rows."""
    import duckdb

    columns = ", ".join(f'"{name}"::{kind}' for name, kind in _COLUMNS.items())
    table = f"read_parquet('{output}/*/*.parquet', hive_partitioning=true)"
    return duckdb.sql(f"select count(*), count(distinct day), sum(hash({columns})) from {table}").fetchall()[0]


def measure(python: str, side: str, source: Path) -> tuple[float, int, int, tuple[Any, ...]]:
    """Run one side in a new process. Return its seconds, its peak memory in bytes, its file count and its digest."""
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryFile() as log:
        output, peak = Path(directory, "out"), 0
        command = [python, "-m", "benchmarks.daily_table", str(source), "--run", side, str(output)]
        os.sync()  # Otherwise jobrunner would wait for the dirty pages of the previous side.
        started = time.perf_counter()
        process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        while process.poll() is None:
            peak = max(peak, _tree_bytes(process.pid))
            with suppress(subprocess.TimeoutExpired):
                process.wait(_SAMPLE_S)
        seconds = time.perf_counter() - started
        if process.returncode:
            log.seek(0)
            sys.exit(f"{side} failed: {log.read()[-3_000:].decode(errors='replace')}")
        return seconds, peak, len(list(output.glob("*/*.parquet"))), _digest(output)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--mib", type=int, default=2_048, help="size of the input (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--slow-rounds", type=int, help="fewer rounds for Ray Data and PySpark")
    parser.add_argument("--sides", default="pool,ray", help="what to compare jobrunner with (default: %(default)s)")
    parser.add_argument("--spark", metavar="PYTHON", help="also compare with PySpark, using this interpreter")
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        SIDES[options.run[0]](options.data, Path(options.run[1]))
        return
    source = options.data.resolve() / f"daily-{options.mib}"
    if not source.with_suffix(".complete").exists():
        generate(source, options.mib << 20)
        source.with_suffix(".complete").touch()
    pythons = dict.fromkeys(["jobrunner", *filter(None, options.sides.split(","))], sys.executable)
    pythons |= {"spark": options.spark} if options.spark else {}
    runs = defaultdict(list)
    for number in range(options.rounds):
        for side, python in pythons.items():
            if side in ("jobrunner", "pool") or number < (options.slow_rounds or options.rounds):
                runs[side].append(measure(python, side, source))
                print(f"round {number + 1}: {side} {runs[side][-1][0]:.1f} s", file=sys.stderr, flush=True)
    digests = {run[3] for some in runs.values() for run in some}
    if len(digests) > 1:
        sys.exit(f"the outputs differ: { {side: some[0][3] for side, some in runs.items()} }")
    rows, days, _ = digests.pop()
    print(f"{options.mib} MiB, {rows:,} rows in {days} partitions, equal on all sides\n")
    print(
        "| Side | Median time | jobrunner's time relative to it | Peak memory | Files | Rounds |\n" + "|---" * 6 + "|"
    )
    for side, some in runs.items():
        ratio = statistics.median(ours[0] / theirs[0] for ours, theirs in zip(runs["jobrunner"], some, strict=False))
        seconds, peak = statistics.median(run[0] for run in some), max(run[1] for run in some)
        print(f"| {side} | {seconds:.1f} s | {ratio:.2f} | {peak >> 20:,} MiB | {some[0][2]} | {len(some)} |")


if __name__ == "__main__":
    main()
