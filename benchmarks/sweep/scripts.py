"""What a user would write without jobrunner: readers for each format, and a process pool."""

import csv
import gc
import json
import multiprocessing
import pickle
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from benchmarks.runner.definition import CPUS
from benchmarks.sweep.data import CATALOG, FIXED_LENGTH
from benchmarks.sweep.entries import OUTPUT

Pairs = Iterable[tuple[Any, Any]]
Mapper = Callable[[Any], Pairs]
Reducer = Callable[[Any, list[Any]], Pairs]


def pool_map(function: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
    gc.disable()
    with multiprocessing.get_context("fork").Pool(CPUS) as pool:
        return pool.map(function, items)


def parts(format: str) -> list[Path]:
    return sorted(Path("parts", format).iterdir())


def records(path: Path) -> Iterator[Any]:
    """Yield the records of a file, as the map function of a job gets them."""
    with path.open("rb" if path.suffix in (".avro", ".bin", ".gz") else "r") as file:
        match path.suffix:
            case ".txt":
                yield from file.read().splitlines()
            case ".csv":
                yield from csv.DictReader(file)
            case ".jsonl":
                yield from map(json.loads, file)
            case ".bin":
                yield from iter(partial(file.read, FIXED_LENGTH), b"")
            case ".avro":
                import fastavro

                yield from fastavro.reader(file)
            case ".gz":
                from warcio import ArchiveIterator

                yield from ({"payload": record.content_stream().read()} for record in ArchiveIterator(file))
            case _:
                for batch in _columns(path).to_batches(max_chunksize=10_000):
                    yield from batch.to_pylist()


def _columns(path: Path) -> Any:
    from pyarrow import feather, orc, parquet

    read = {".parquet": parquet.ParquetFile, ".orc": orc.ORCFile}.get(path.suffix)
    return read(path).read() if read else feather.read_table(path)


def delta_files(table: str) -> list[Path]:
    from deltalake import DeltaTable

    return list(map(Path, DeltaTable(table).file_uris()))


def iceberg_table(name: str) -> Any:
    from pyiceberg.catalog.sql import SqlCatalog

    return SqlCatalog("default", **CATALOG).load_table(name)


def iceberg_files(name: str) -> list[Path]:
    return [Path(task.file.file_path.removeprefix("file://")) for task in iceberg_table(name).scan().plan_files()]


def write_pairs(pairs: Pairs, name: str = "part") -> None:
    Path(OUTPUT).mkdir(exist_ok=True)
    with open(Path(OUTPUT, name), "w") as file:
        file.writelines(f"{key}\t{value}\n" for key, value in pairs)


def _sums_of_file(mapper: Mapper, path: Path) -> dict[Any, int]:
    sums: dict[Any, int] = defaultdict(int)
    for record in records(path):
        for key, value in mapper(record):
            sums[key] += value
    return sums


def sum_by_key(mapper: Mapper, paths: Iterable[Path]) -> None:
    sums: dict[Any, int] = defaultdict(int)
    for more in pool_map(partial(_sums_of_file, mapper), paths):
        for key, value in more.items():
            sums[key] += value
    write_pairs(sums.items())


def _map_file(mapper: Mapper, path: Path) -> None:
    partitions: list[dict[Any, list[Any]]] = [defaultdict(list) for _ in range(CPUS)]
    for record in records(path):
        for key, value in mapper(record):
            # Forked processes share the hash seed.
            partitions[hash(key) % CPUS][key].append(value)
    for number, partition in enumerate(partitions):
        Path(f"block-{number}-{path.name}").write_bytes(pickle.dumps(partition, pickle.HIGHEST_PROTOCOL))


def _reduce_partition(reducer: Reducer, number: int) -> None:
    groups = defaultdict(list)
    for block in sorted(Path().glob(f"block-{number}-*")):
        for key, values in pickle.loads(block.read_bytes()).items():
            groups[key] += values
    write_pairs(chain.from_iterable(map(reducer, groups, groups.values())), f"part-{number}")


def map_reduce(mapper: Mapper, reducer: Reducer, paths: Iterable[Path]) -> None:
    pool_map(partial(_map_file, mapper), paths)
    pool_map(partial(_reduce_partition, reducer), range(CPUS))


def _write_rows(format: str, function: Callable[[Iterator[Any]], Iterable[dict[str, Any]]], path: Path) -> None:
    rows = list(function(records(path)))
    target = Path(OUTPUT, f"{path.stem}.{format}")
    match format:
        case "csv":
            with target.open("w", newline="") as file:
                writer = csv.DictWriter(file, list(rows[0]))
                writer.writeheader()
                writer.writerows(rows)
        case "jsonl":
            target.write_text("".join(json.dumps(row) + "\n" for row in rows))
        case "avro":
            import fastavro

            types = {int: "long", str: "string"}
            fields = [{"name": name, "type": types[type(value)]} for name, value in rows[0].items()]
            with target.open("wb") as file:
                fastavro.writer(file, {"type": "record", "name": "row", "fields": fields}, rows, codec="deflate")
        case _:
            import pyarrow as pa
            from pyarrow import feather, parquet

            write = parquet.write_table if format == "parquet" else feather.write_feather
            write(pa.Table.from_pylist(rows), target)


def transform_files(
    function: Callable[[Iterator[Any]], Iterable[dict[str, Any]]], paths: Iterable[Path], format: str = "parquet"
) -> None:
    """Write a file of rows for each file of records."""
    Path(OUTPUT).mkdir()
    pool_map(partial(_write_rows, format, function), paths)
