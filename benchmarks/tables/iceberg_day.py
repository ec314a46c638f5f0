"""The CPU time and memory to read one file of an Iceberg table that has many."""

import re
import time
from collections.abc import Callable
from datetime import date, timedelta
from pathlib import Path
from typing import Any

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Figures, Side, Trial

_COLUMNS = 30
_FILES_PER_MANIFEST = 100
_FILES_PER_DAY = 100
_FIRST_DAY = date(2026, 1, 1)
_WANTED = 0  # The `id` of the only row in the only file that exists.

# Whether each manifest lists the files of one day, or some of all days.
_WORKLOADS = ("by_day", "mixed")
_WARM_UP = "tiny"
_RESET_PEAK = "5"


def _catalog(data: Path) -> dict[str, str]:
    return {"uri": f"sqlite:///{data}/catalog.db", "warehouse": data.as_uri()}


def generate(data: Path, files: int) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq
    from pyiceberg.catalog.sql import SqlCatalog

    columns = ["id", *(f"c{number}" for number in range(_COLUMNS - 2))]
    row = pa.table({"day": [_FIRST_DAY]} | {name: [_WANTED] for name in columns})
    catalog = SqlCatalog("default", **_catalog(data))
    catalog.create_namespace("shop")
    manifests = files // _FILES_PER_MANIFEST
    groups = {
        _WARM_UP: [range(1)],
        "by_day": [range(first, first + _FILES_PER_MANIFEST) for first in range(0, files, _FILES_PER_MANIFEST)],
        "mixed": [range(first, files, manifests) for first in range(manifests)],
    }
    for name, commits in groups.items():
        table = catalog.create_table(f"shop.{name}", row.schema)
        table.update_spec().add_identity("day").commit()
        pq.write_table(row.cast(table.schema().as_arrow()), data / f"{_WANTED}.parquet")
        for ids in commits:
            with table.transaction() as transaction, transaction.update_snapshot().fast_append() as snapshot:
                for id in ids:
                    snapshot.append_data_file(_data_file(data, id, spec_id=table.spec().spec_id))


def _data_file(data: Path, id: int, *, spec_id: int) -> Any:
    from pyiceberg import manifest
    from pyiceberg.typedef import Record

    ones = dict.fromkeys(range(1, _COLUMNS + 1), 1)
    bounds = dict.fromkeys(range(2, _COLUMNS + 1), id.to_bytes(8, "little"))
    day = _FIRST_DAY + timedelta(id // _FILES_PER_DAY)
    file = manifest.DataFile.from_args(
        content=manifest.DataFileContent.DATA,
        file_path=(data / f"{id}.parquet").as_uri(),
        file_format=manifest.FileFormat.PARQUET,
        partition=Record((day - date(1970, 1, 1)).days),
        record_count=1,
        file_size_in_bytes=(data / f"{_WANTED}.parquet").stat().st_size,
        column_sizes=ones,
        value_counts=ones,
        null_value_counts=dict.fromkeys(ones, 0),
        lower_bounds=bounds,
        upper_bounds=bounds,
    )
    file.spec_id = spec_id
    return file


def _measure(trial: Trial, read: Callable[[str], list[dict[str, Any]]]) -> Figures:
    """A first read of a tiny table imports all modules."""
    read(f"shop.{_WARM_UP}")
    Path("/proc/self/clear_refs").write_text(_RESET_PEAK)
    earlier_mb = _peak_mb()
    started = time.process_time()
    rows = read(f"shop.{trial.workload}")
    seconds = time.process_time() - started
    assert [row["id"] for row in rows] == [_WANTED]
    added_mb = _peak_mb() - earlier_mb
    return {f"{trial.workload}: CPU time, ms": 1_000 * seconds, f"{trial.workload}: added memory, MB": added_mb}


def _peak_mb() -> float:
    return int(re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[1]) / 1_000


def with_jobrunner(trial: Trial) -> Figures:
    import jobrunner as jr

    def read(name: str) -> list[dict[str, Any]]:
        table = jr.read_iceberg(name, catalog=_catalog(trial.data))
        return table.filter(jr.col("day") == _FIRST_DAY, jr.col("id") == _WANTED).collect(inline=True)

    return _measure(trial, read)


def with_pyiceberg(trial: Trial) -> Figures:
    from pyiceberg.catalog.sql import SqlCatalog

    def read(name: str) -> list[dict[str, Any]]:
        table = SqlCatalog("default", **_catalog(trial.data)).load_table(name)
        return table.scan(f"day = '{_FIRST_DAY}' and id = {_WANTED}").to_arrow().to_pylist()

    return _measure(trial, read)


BENCHMARK = Benchmark(
    workloads=_WORKLOADS,
    sides=[Side("jobrunner", with_jobrunner), Side("pyiceberg", with_pyiceberg, peers.TABLE_LIBRARIES)],
    unit="files",
    size=20_000,
    tiny_size=2 * _FILES_PER_MANIFEST,
    rounds=5,
    generate=generate,
)
