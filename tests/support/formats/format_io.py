"""Reading several byte ranges through the entry point of map tasks."""

from collections.abc import Iterator, MutableMapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

from jobrunner.data.formats.detection import UNBOUNDED_SIZE
from jobrunner.data.formats.read_context import ByteRange, ReadContext, SkipRecord
from jobrunner.data.formats.readers import open_file_range, open_range
from jobrunner.data.formats.registry import input_format
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan


def record_lists(
    plan: InputPlan,
    files: Sequence[InputFile],
    ranges: Sequence[FileRange],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
) -> Iterator[list[Any]]:
    for file_range in ranges:
        yield from open_file_range(plan, files, file_range, counters, skip_record)


def record_batches(
    plan: InputPlan,
    files: Sequence[InputFile],
    ranges: Sequence[FileRange],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
) -> Iterator[Any]:
    for file_range in ranges:
        yield from open_file_range(plan, files, file_range, counters, skip_record, batches=True).batches()


def read_file(format: Any, path: Path, *, split_bytes: int = UNBOUNDED_SIZE, **context: Any) -> list[Any]:
    """Validate a file and return its records, or with `batches=True` its batches. `context` is for the ReadContext."""
    format, file, read_context = input_format(format), stat_input(str(path)), ReadContext(**context)
    step = file.bytes if format.check_files([file], read_context) else split_bytes
    ranges = (ByteRange(file, at, min(at + step, file.bytes), read_context) for at in range(0, file.bytes, step))
    readers = [open_range(format, byte_range) for byte_range in ranges]
    if read_context.batches:
        return [batch for reader in readers for batch in reader.batches()]
    return [record for reader in readers for records in reader for record in records]


def records_by_range(format: Any, path: Path, count: int) -> list[int]:
    """Return the number of records in each of `count` equal byte ranges of a file."""
    format, file = input_format(format), stat_input(str(path))
    ends = [file.bytes * number // count for number in range(count + 1)]
    return [sum(map(len, open_range(format, ByteRange(file, *bounds, ReadContext())))) for bounds in pairwise(ends)]


def hide_last_page(path: Path) -> None:
    """Damage a Parquet file: give its last column's page an unknown type, which readers skip."""
    metadata = pq.read_metadata(path)
    chunk = metadata.row_group(metadata.num_row_groups - 1).column(metadata.num_columns - 1)
    data = bytearray(path.read_bytes())
    data[chunk.data_page_offset + 1] ^= 0x10
    path.write_bytes(data)
