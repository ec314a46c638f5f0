"""Readers for output part files that restore pairs to the types recorded by the writer."""

import csv
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, BinaryIO

import pyarrow as pa

from jobrunner.errors import SpecError
from jobrunner.formats.text import unescaped
from jobrunner.formats.values.types import FROM_ARROW, FROM_JSON, MIXED, restorer, text_restorer
from jobrunner.spec.column_types import ColumnType
from jobrunner.storage.compression import decompressed_blocks

Pair = tuple[Any, Any]
_FIELD_BYTES_MAX = 1 << 31


def is_table(name: str) -> bool:
    """Return True if the name is that of a Parquet or Arrow file."""
    return name.endswith((".parquet", ".arrow"))


def refuse_untyped(name: str, types: Sequence[ColumnType], where: str) -> None:
    """Raise SpecError if the types of a part's pairs are unknown or ambiguous."""
    if name.endswith(".bin"):
        raise SpecError(f"{where}: fixed-length records do not mark the end of the key; read them with open(part)")
    if not types and ".txt" not in name:
        raise SpecError(f"{where}: its manifest records no types; read it with arrow()")
    if MIXED in types[:2]:
        column = "keys" if types[0] == MIXED else "values"
        raise SpecError(
            f"{where}: its {column} are of several types, which are ambiguous as text; read lines() or "
            "arrow(), or write Parquet"
        )


def read_table(name: str, file: BinaryIO, types: Sequence[ColumnType]) -> Iterator[Pair]:
    """Yield the (key, value) pairs of a Parquet or Arrow file."""
    makes = [restorer(kind, FROM_ARROW) for kind in types]
    for batch in _batches(name, file):
        columns = [column.to_pylist() for column in batch.columns]
        yield from zip(
            *[map(make, some) if make else some for make, some in zip(makes, columns, strict=True)], strict=True
        )


def _batches(name: str, file: BinaryIO) -> Iterator[Any]:
    if name.endswith(".parquet"):
        import pyarrow.parquet

        yield from pyarrow.parquet.ParquetFile(file).iter_batches()
        return
    reader = pa.ipc.open_file(file)
    yield from map(reader.get_batch, range(reader.num_record_batches))


def read_text(name: str, blocks: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[Pair]:
    """Return the (key, value) pairs of JSON Lines, CSV or text. Text without recorded types yields strings."""
    data = decompressed_blocks(blocks, name)
    if ".csv" in name:
        return _csv_pairs(data, types)
    lines = split_lines(data)
    if ".jsonl" in name:
        return _json_pairs(lines, types)
    return _text_pairs(lines, types or ("str", "str"))


def split_lines(blocks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield lines without their terminator. Only \\n terminates a line."""
    held = b""
    for data in blocks:
        *lines, held = (held + data).split(b"\n")
        yield from lines
    if held:
        yield held


def _text_pairs(lines: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[Pair]:
    make_key, make_value = (text_restorer(kind, unescape=unescaped) for kind in types)
    for line in lines:
        # surrogateescape round-trips input bytes that were not valid UTF-8.
        key, _, value = line.decode("utf-8", "surrogateescape").partition("\t")
        yield make_key(key), make_value(value)


def _json_pairs(lines: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[Pair]:
    make_key, make_value = (restorer(kind, FROM_JSON) or _same for kind in types)
    for pair in map(json.loads, lines):
        yield make_key(pair["key"]), make_value(pair["value"])


def _csv_pairs(blocks: Iterable[bytes], types: Sequence[ColumnType]) -> Iterator[Pair]:
    """Yield the pairs of CSV data. The leading fields of a row are the key; a row may span lines."""
    make_key, width = _fields(types[0])
    make_value, _ = _fields(types[1])
    delimiter = types[2] if len(types) > 2 else ","
    lines = (line.decode("utf-8", "surrogateescape") + "\n" for line in split_lines(blocks))
    csv.field_size_limit(_FIELD_BYTES_MAX - 1)
    for row in csv.reader(lines, delimiter=delimiter, strict=True):
        yield make_key(row[:width]), make_value(row[width:])


def _fields(kind: ColumnType) -> tuple[Callable[[list[str]], Any], int]:
    """Return a function that rebuilds a key or value from its fields, and the number of fields it takes."""
    if isinstance(kind, list) and kind[0] in ("tuple of", "list of"):
        makes = list(map(text_restorer, kind[1:]))
        whole = tuple if kind[0] == "tuple of" else list
        return lambda fields: whole([make(field) for make, field in zip(makes, fields, strict=True)]), len(makes)
    make_one = text_restorer(kind)
    return lambda fields: make_one(fields[0]), 1


def _same(value: Any) -> Any:
    return value
