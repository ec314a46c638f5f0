"""The timed programs of the sweep over shapes. Each writes Parquet, the format that it tests, or its row count."""

import json
import os
from pathlib import Path
from typing import Any

from benchmarks.runner.definition import Trial

EMPTY_TASKS = "empty_tasks"
TASKS_PER_MB = 320
OUTPUT = "output"

_QUERIES = {
    "sort": "from '{data}/parquet/*.parquet' order by key",
    "group": "select key, sum(id)::bigint id from '{data}/parquet/*.parquet' group by key",
    "read_json": "from read_json('{data}/jsonl/*.jsonl', map_inference_threshold=-1)",
}


def same(value: Any) -> Any:
    return value


def data_of(trial: Trial) -> Path:
    shape, _, _ = trial.workload.partition(".")
    return trial.data / os.environ["SCALE"] / shape


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    if trial.workload == EMPTY_TASKS:
        tasks = int(os.environ["TASKS"])
        jr.from_items(range(tasks)).filter(callable).count(mappers=tasks)
        return

    data = data_of(trial)
    _, _, way = trial.workload.partition(".")
    rows = jr.read_parquet(data / "parquet")
    match way:
        case "read_json":
            rows = jr.read_json(data / "jsonl")
        case "read_csv":
            rows = jr.read_csv(data / "csv")
        case "from_arrow":
            rows = jr.from_arrow(_table_in_memory(data))
        case "map":
            rows = rows.map(same)
        case "map_batches":
            rows = rows.map_batches(same, batch_format="arrow")
        case "sort":
            rows = rows.sort("key")
        case "group":
            rows = rows.groupby("key").aggregate(id=jr.Sum("id"))

    if way in ("collect", "to_arrow"):
        Path(OUTPUT).write_text(str(len(getattr(rows, way)())))
    else:
        getattr(rows, way if way.startswith("write_") else "write_parquet")(OUTPUT)


def with_peer(trial: Trial) -> None:
    """Do the same with pyarrow, or with DuckDB for sorting, grouping and reading JSON."""
    if trial.workload == EMPTY_TASKS:
        from multiprocessing import Pool

        with Pool() as pool:
            pool.map(callable, range(int(os.environ["TASKS"])), chunksize=1)
        return

    data = data_of(trial)
    _, _, way = trial.workload.partition(".")
    if way in ("collect", "to_arrow"):
        table = _read(data, "parquet")
        Path(OUTPUT).write_text(str(len(table.to_pylist() if way == "collect" else table)))
        return

    os.mkdir(OUTPUT)
    if way in _QUERIES:
        import duckdb

        duckdb.sql(f"copy ({_QUERIES[way].format(data=data)}) to '{OUTPUT}/part.parquet'")
    elif way == "write_delta":
        from deltalake import write_deltalake

        write_deltalake(OUTPUT, _read(data, "parquet"))
    else:
        _write_with_arrow(data, way)


def _write_with_arrow(data: Path, way: str) -> None:
    import pyarrow as pa
    import pyarrow.csv
    from pyarrow import parquet

    if way == "from_arrow":
        table = _table_in_memory(data)
    else:
        table = _read(data, "csv" if way == "read_csv" else "parquet")
    if way == "map":
        batches = [pa.RecordBatch.from_pylist(list(map(same, batch.to_pylist()))) for batch in table.to_batches()]
        table = pa.Table.from_batches(batches)

    if way == "write_json":
        with open(f"{OUTPUT}/part.jsonl", "w") as file:
            for batch in table.to_batches():
                file.writelines(f"{json.dumps(row)}\n" for row in batch.to_pylist())
    elif way == "write_csv":
        pyarrow.csv.write_csv(table, f"{OUTPUT}/part.csv")
    else:
        parquet.write_table(table, f"{OUTPUT}/part.parquet")


def _read(data: Path, format: str) -> Any:
    import pyarrow as pa
    from pyarrow import csv, parquet

    if format == "parquet":
        return parquet.read_table(data / format)
    options = csv.ReadOptions(block_size=4 << 20)  # A block must hold a whole record.
    return pa.concat_tables(csv.read_csv(path, read_options=options) for path in sorted((data / format).iterdir()))


def _table_in_memory(data: Path) -> Any:
    import pyarrow as pa

    return pa.ipc.open_stream(data / "table.arrows").read_all()
