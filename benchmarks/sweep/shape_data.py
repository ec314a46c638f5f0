"""Tables of equal size and different shapes. Each has the columns `id` and `key`, whose values repeat."""

import json
from collections.abc import Callable
from decimal import Decimal
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv
from pyarrow import parquet

from benchmarks.sweep.shape_names import KEY_TYPES, SCALES, formats_of

_FILES = 4
_TINY_FILES_PER_MB = 400
_CHUNKS = 200
_DEPTH = 20

Columns = dict[str, pa.Array | pa.ChunkedArray]


def narrow(rows: int, random: np.random.Generator) -> Columns:
    return {"x": pa.array(random.random(rows))}


def wide(rows: int, random: np.random.Generator) -> Columns:
    return {f"x{number}": pa.array(random.integers(1 << 20, size=rows)) for number in range(2_000)}


def texts(size: int, rows: int, random: np.random.Generator) -> Columns:
    return {"text": pa.array([random.bytes(size // 2).hex() for _ in range(rows)])}


def nested(rows: int, random: np.random.Generator) -> Columns:
    inner: pa.Array = pa.array(random.integers(1 << 20, size=rows))
    for level in range(_DEPTH):
        if level % 4 == 3:
            inner = pa.ListArray.from_arrays(np.arange(rows + 1, dtype=np.int32), inner)
        else:
            inner = pa.StructArray.from_arrays([inner, random.integers(1 << 20, size=rows)], ["inner", "n"])
    return {"tree": inner}


def arrays(rows: int, random: np.random.Generator) -> Columns:
    return {"vector": pa.FixedSizeListArray.from_arrays(random.random(512 * rows, dtype=np.float32), 512)}


def categoricals(rows: int, random: np.random.Generator) -> Columns:
    pages = pa.array([f"https://example.org/pages/{number}" for number in range(max(1, rows // 50))])
    chunks = np.array_split(random.integers(len(pages), size=rows, dtype=np.int32), _CHUNKS)
    return {"page": pa.chunked_array([pa.DictionaryArray.from_arrays(chunk, pages) for chunk in chunks])}


# For each shape, the bytes of a row in memory, and its further columns.
_SHAPES: dict[str, tuple[int, Callable[[int, np.random.Generator], Columns]]] = {
    "narrow": (24, narrow),
    "wide": (16_000, wide),
    "megabyte": (1_000_000, partial(texts, 1_000_000)),
    "nested": (170, nested),
    "arrays": (2_064, arrays),
    "categoricals": (20, categoricals),
    "tiny_files": (216, partial(texts, 200)),
}


def keys_of(numbers: pa.Array, kind: str) -> pa.Array:
    """Return a value of one of KEY_TYPES for each number."""
    text = numbers.cast(pa.string())
    match kind:
        case "float":
            return numbers.cast(pa.float64())
        case "text":
            return text
        case "bytes":
            return text.cast(pa.binary())
        case "bool":
            return pa.array(numbers.to_numpy() % 2 == 0)
        case "date":
            return numbers.cast(pa.int32()).cast(pa.date32())
        case "time":
            return numbers.cast(pa.time64("us"))
        case "timestamp":
            return numbers.cast(pa.timestamp("us", "UTC"))
        case "duration":
            return numbers.cast(pa.duration("us"))
        case "decimal":
            return pa.array(map(Decimal, range(numbers.to_numpy().max() + 1)), pa.decimal128(18, 2)).take(numbers)
        case "uuid":
            pairs = np.repeat(numbers.to_numpy(), 2)
            return pa.FixedSizeBinaryArray.from_buffers(pa.binary(16), len(numbers), [None, pa.py_buffer(pairs)]).cast(
                pa.uuid()
            )
    return numbers


def generate(directory: Path, megabytes: int) -> None:
    random = np.random.default_rng(megabytes)
    for scale, share in SCALES.items():
        size = megabytes * share * 1e6
        for shape, (row_bytes, further_columns) in _SHAPES.items():
            rows = max(_FILES, int(size / row_bytes))
            table = _table(rows, random)
            table = pa.table({"id": table["id"], "key": table["key"], **further_columns(rows, random)})
            files = max(1, int(megabytes * share * _TINY_FILES_PER_MB)) if shape == "tiny_files" else _FILES
            _write(table, directory / scale / shape, files)
        for kind in KEY_TYPES:
            table = _table(max(_FILES, int(size / 24)), random)
            keys = keys_of(table["key"].combine_chunks(), kind)
            _write(table.set_column(1, "key", keys), directory / scale / f"{kind}_keys", _FILES)


def _table(rows: int, random: np.random.Generator) -> pa.Table:
    return pa.table({"id": np.arange(rows), "key": random.integers(max(1, rows // 10), size=rows)})


def _write(table: pa.Table, directory: Path, files: int) -> None:
    for format in formats_of(directory.name):
        (directory / format).mkdir(parents=True)
        for number in range(files):
            first, end = (len(table) * edge // files for edge in (number, number + 1))
            part = table.slice(first, end - first)
            path = directory / format / f"{number:05}.{format}"
            if format == "parquet":
                parquet.write_table(part, path)
            elif format == "csv":
                pyarrow.csv.write_csv(part, path)
            else:
                path.write_text("".join(f"{json.dumps(row)}\n" for row in part.to_pylist()))
    # A stream keeps the chunks as they are.
    with pa.ipc.new_stream(directory / "table.arrows", table.schema) as stream:
        stream.write_table(table)
