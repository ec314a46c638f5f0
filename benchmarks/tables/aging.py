"""The first and the last of many small loads into one table."""

import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Figures, Side, Trial

_ROWS = 1_000
_NAMES = {"delta": "warehouse/sales", "iceberg": "shop.sales"}


@cache
def _catalog() -> Any:
    from pyiceberg.catalog.sql import SqlCatalog

    return SqlCatalog("default", uri="sqlite:///warehouse/catalog.db", warehouse=Path("warehouse").absolute().as_uri())


def _table(kind: str) -> Any:
    from deltalake import DeltaTable

    if kind == "delta":
        return DeltaTable(_NAMES[kind])
    return _catalog().load_table(_NAMES[kind])


def _expire(kind: str) -> None:
    table = _table(kind)
    if kind == "delta":
        table.alter.set_table_properties({"delta.logRetentionDuration": "interval 0 seconds"})
        table.vacuum(retention_hours=0, dry_run=False, enforce_retention_duration=False)
        table.create_checkpoint()
        table.cleanup_metadata()
    else:
        table.maintenance.expire_snapshots().older_than(datetime.now(UTC)).commit()


def _measure(trial: Trial, load: Callable[[str], None], compact: Callable[[], object]) -> Figures:
    import pyarrow as pa
    import pyarrow.parquet as pq

    kind = trial.workload
    tenth = trial.size // 10
    Path("landing").mkdir()
    Path("warehouse").mkdir()
    times_ms = []
    for night in range(trial.size):
        path = f"landing/{night:05}.parquet"
        pq.write_table(pa.table({"id": range(night * _ROWS, (night + 1) * _ROWS)}), path)
        started = time.perf_counter()
        load(path)
        times_ms.append(1_000 * (time.perf_counter() - started))
        if len(times_ms) % tenth == 0:
            compact()
            _expire(kind)
    scan = _table(kind).scan()
    rows = pa.table(scan) if kind == "delta" else scan.to_arrow()
    assert sorted(rows["id"].to_pylist()) == list(range(trial.size * _ROWS)), "rows are lost or doubled"
    files = filter(Path.is_file, Path("warehouse").rglob("*"))
    metadata = [file for file in files if file.suffix != ".parquet" or "_delta_log" in file.parts]
    return {
        f"{kind}: an early load, ms": median(times_ms[:tenth]),
        f"{kind}: a late load, ms": median(times_ms[-tenth:]),
        f"{kind}: metadata, MB": sum(file.stat().st_size for file in metadata) / 1e6,
    }


def with_jobrunner(trial: Trial) -> Figures:
    import jobrunner as jr

    name = _NAMES[trial.workload]

    def load(path: str) -> None:
        new = jr.read_parquet("landing", incremental=True)
        new.write(name, f"{trial.workload}:mode=append", job_id=Path(path).stem, inline=True)

    return _measure(trial, load, lambda: jr.compact(name))


def with_library(trial: Trial) -> Figures:
    import pyarrow.parquet as pq
    from deltalake import write_deltalake

    kind = trial.workload
    name = _NAMES[kind]

    def load(path: str) -> None:
        rows = pq.read_table(path)
        if kind == "delta":
            write_deltalake(name, rows, mode="append")
            return
        if not _catalog().namespace_exists("shop"):
            _catalog().create_namespace("shop")
            _catalog().create_table(
                name, rows.schema, properties={"write.metadata.delete-after-commit.enabled": "true"}
            )
        _table(kind).append(rows)

    def compact() -> None:
        table = _table(kind)
        if kind == "delta":
            table.optimize.compact()
        else:
            table.overwrite(table.scan().to_arrow())

    return _measure(trial, load, compact)


BENCHMARK = Benchmark(
    workloads=list(_NAMES),
    sides=[Side("jobrunner", with_jobrunner), Side("library", with_library, peers.TABLE_LIBRARIES)],
    unit="loads",
    size=1_000,
    tiny_size=20,
    rounds=1,
)
