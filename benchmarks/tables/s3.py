"""Reading and writing on S3, with 30 ms for each request and 80 MB/s for each connection.

The size is the number of small files. The server and its proxy share the CPUs with the side that is timed. Each side
has its default settings; only jobrunner commits its files atomically.
"""

import gzip
import json
import os
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial

_INPUTS = {
    "small-json": "json",
    "small-parquet": "hive",
    "one-partition": "hive",
    "three-columns": "wide",
    "whole-files": "json",
    "partitioned-write": "year",
    "delta-append": "changes",
    "delta-merge": "changes",
}
_QUERIES = list(_INPUTS)[:4]
_COLUMNS = ["c7", "c40", "c85"]


def generate(directory: Path, files: int) -> None:
    import deltalake
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet as pq

    rng = np.random.default_rng(30)

    def new(name: str) -> Path:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        return directory / name

    def sales(rows: int, first_id: int = 0) -> pa.Table:
        ids = first_id + np.arange(rows)
        return pa.table({"id": ids, "shop": rng.integers(0, 50, rows), "cents": rng.integers(0, 100_000, rows)})

    for number in range(files):
        text = "\n".join(map(json.dumps, sales(400).to_pylist()))
        new(f"json/{number}.json.gz").write_bytes(gzip.compress(text.encode()))
        pq.write_table(sales(2_000), new(f"hive/day={number // 10}/{number}.parquet"))
    wide = pa.table({f"c{number}": rng.integers(0, 1 << 30, files * 500) for number in range(100)})
    pq.write_table(wide, new("wide/0.parquet"), row_group_size=20_000, use_dictionary=False)
    year = sales(files * 1_000).append_column("day", [rng.integers(0, min(365, files), files * 1_000)])
    pq.write_table(year, new("year/0.parquet"), row_group_size=125_000)
    for number in range(20):
        deltalake.write_deltalake(directory / "delta", sales(5_000, first_id=number * 5_000), mode="append")
    pq.write_table(sales(1_000, first_id=99_500), new("changes/0.parquet"))


@contextmanager
def filled_bucket(trial: Trial) -> Iterator[None]:
    """Upload the input unless it is there, and save the side's environment next to `trial.output`."""
    from benchmarks.runner.distant_store import distant_store

    store, variables = distant_store()
    source = f"s3://test/{_INPUTS[trial.workload]}"
    target = f"s3://test/out/{os.urandom(8).hex()}"
    if not store.exists(source):
        store.put(f"{trial.data}/{_INPUTS[trial.workload]}", source, recursive=True)
    if trial.workload.startswith("delta"):
        store.put(f"{trial.data}/delta", target, recursive=True)
    trial.output.with_name("bucket.json").write_text(json.dumps([source, target, variables]))
    yield


def _connect(trial: Trial) -> tuple[str, str]:
    """Return the URLs of the input and of the output."""
    source, target, variables = json.loads(trial.output.with_name("bucket.json").read_text())
    os.environ.update(variables)
    return source, target


def _save(trial: Trial, rows: Iterable[dict]) -> None:
    trial.output.write_text(json.dumps(sorted(list(row.values()) for row in rows)))


def checksum(data: bytes) -> int:
    return zlib.crc32(data)


def with_jobrunner(trial: Trial) -> None:
    source, target = _connect(trial)
    import jobrunner as jr

    sales = jr.read_json(source) if trial.workload == "small-json" else jr.read_parquet(source)
    if trial.workload == "one-partition":
        sales = sales.filter(jr.col("day") == 1)
    match trial.workload:
        case "three-columns":
            _save(trial, sales.aggregate(**{name: jr.Sum(name) for name in _COLUMNS}).collect())
        case "whole-files":
            _save(trial, jr.read_files(source).map(lambda file: {"crc": checksum(file.read())}).collect())
        case "partitioned-write":
            sales.write_parquet(target, partition_by=["day"])
        case "delta-append":
            sales.write_delta(target, mode="append")
        case "delta-merge":
            sales.write_delta(target, mode="merge", on="id")
        case _:
            _save(trial, sales.groupby("shop").aggregate(cents=jr.Sum("cents")).collect())


def with_polars(trial: Trial) -> None:
    source, target = _connect(trial)
    import polars as pl

    sales = pl.scan_ndjson(f"{source}/*.gz") if trial.workload == "small-json" else pl.scan_parquet(f"{source}/")
    if trial.workload == "one-partition":
        sales = sales.filter(day=1)
    match trial.workload:
        case "three-columns":
            _save(trial, sales.select(pl.col(_COLUMNS).sum()).collect(engine="streaming").to_dicts())
        case "partitioned-write":
            sales.sink_parquet(pl.PartitionBy(f"{target}/", key="day"), compression="snappy")
        case _:
            _save(trial, sales.group_by("shop").agg(pl.sum("cents")).collect(engine="streaming").to_dicts())


def with_daft(trial: Trial) -> None:
    source, _ = _connect(trial)
    os.environ.update(DAFT_PROGRESS_BAR="0")
    import daft

    s3 = daft.io.S3Config(endpoint_url=os.environ["AWS_ENDPOINT_URL"], region_name="us-east-1", use_ssl=False)
    daft.set_planning_config(default_io_config=daft.io.IOConfig(s3=s3))
    match trial.workload:
        case "small-json":
            result = daft.read_json(f"{source}/*.gz").groupby("shop").sum("cents")
        case "three-columns":
            result = daft.read_parquet(f"{source}/*.parquet").sum(*_COLUMNS)
        case "whole-files":
            result = daft.from_glob_path(f"{source}/*").select(daft.func(checksum)(daft.col("path").download()))
        case _:
            sales = daft.read_parquet(f"{source}/**/*.parquet", hive_partitioning=True)
            if trial.workload == "one-partition":
                sales = sales.where(daft.col("day") == 1)
            result = sales.groupby("shop").sum("cents")
    _save(trial, result.to_pylist())
    # It does not always exit cleanly.
    os._exit(0)


def with_deltalake(trial: Trial) -> None:
    source, target = _connect(trial)
    import deltalake
    import polars as pl

    changes = pl.read_parquet(f"{source}/0.parquet")
    if trial.workload == "delta-append":
        deltalake.write_deltalake(target, changes, mode="append")
    else:
        merge = deltalake.DeltaTable(target).merge(changes, "new.id = old.id", source_alias="new", target_alias="old")
        merge.when_matched_update_all().when_not_matched_insert_all().execute()


def answer(trial: Trial) -> object:
    import deltalake
    import duckdb

    from benchmarks.runner.distant_store import distant_store

    if trial.output.exists():
        return json.loads(trial.output.read_text())
    _, target, _ = json.loads(trial.output.with_name("bucket.json").read_text())
    distant_store()[0].get(target, str(trial.output), recursive=True)
    if trial.workload.startswith("delta"):
        rows = duckdb.read_parquet(deltalake.DeltaTable(trial.output).file_uris())
        return rows.aggregate("count(*), sum(hash(id, shop, cents))").fetchall()
    rows = duckdb.read_parquet(f"{trial.output}/day=*/*.parquet", hive_partitioning=True)
    return rows.aggregate("count(*), sum(hash(id, shop, cents, day))").fetchall()


BENCHMARK = Benchmark(
    workloads=list(_INPUTS),
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Polars", with_polars, peers.POLARS._replace(programs=["weed"]), [*_QUERIES, "partitioned-write"]),
        Side("Daft", with_daft, peers.DAFT, [*_QUERIES, "whole-files"]),
        Side("deltalake", with_deltalake, peers.DELTALAKE_WITH_POLARS, ["delta-append", "delta-merge"]),
    ],
    unit="files",
    size=1_000,
    tiny_size=20,
    generate=generate,
    fixture=filled_bucket,
    answer=answer,
)
