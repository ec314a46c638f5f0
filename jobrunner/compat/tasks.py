"""The map and reduce functions of Hadoop Streaming and mrjob jobs: a chain of filters, followed by a sink.

A block is bytes that hold whole lines. A filter turns blocks into other blocks, and a sink turns them into pairs.
The shuffle sorts one pair for each key of a chunk of map output, not one for each line:

    value = a block of the key's lines, as the reducer reads them │ how often the block repeats (4 bytes)

Between steps, a value is just a block. A `Workspace` holds the directories and the environment of one attempt.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, groupby, pairwise
from typing import Any

import msgspec

from jobrunner.compat.key_fields import KeyPartitioner
from jobrunner.compat.lines import (
    BLOCK_BYTES,
    CombinedBlock,
    FieldSplit,
    block_of,
    joined,
    numbers_as_bytes,
    resize_blocks,
    split_lines,
    strip_newlines,
    trailing_uint32,
)
from jobrunner.compat.workspace import Filter, TaskSetup, Workspace
from jobrunner.data.formats.lazy_imports import arrow, np, pa, pc
from jobrunner.engine.functions.traits import stage_function

# Map output is grouped and combined in chunks of this size.
_CHUNK_BYTES = 1 << 25


def _pairs(keys: pa.Array, values: pa.Array) -> pa.RecordBatch:
    return pa.RecordBatch.from_arrays([keys, values], ["key", "value"])


def _chunks(blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
    limits = workspace.task.plan.stage(workspace.task.stage).shuffle
    return resize_blocks(blocks, min(_CHUNK_BYTES, limits.buffer_bytes // 2, limits.record_bytes_max // 4))


class ShuffleSink(msgspec.Struct, frozen=True):
    """A sink that groups lines by key. `separator` joins key and value for the reducer; None leaves lines unchanged."""

    fields: FieldSplit
    separator: bytes | None
    partitioner: KeyPartitioner

    def __call__(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[pa.RecordBatch]:
        return (_pairs(*self.group(chunk)) for chunk in _chunks(blocks, workspace))

    def group(self, block: bytes) -> tuple[pa.Array, pa.Array]:
        """Return the distinct shuffle keys of a block, and one value per key that holds the key's lines in order."""
        # Submitters do not import pyarrow.
        from jobrunner.engine.shuffle.kernels.sorting import has_repeated_keys

        lines = split_lines(block)
        line_numbers = np.arange(len(lines))
        # A word count repeats its lines, so only distinct ones are parsed. For other output, finding them costs more.
        if has_repeated_keys(lines):
            encoded = lines.dictionary_encode()
            lines = encoded.dictionary
            line_numbers = arrow.numbers_of(encoded.indices)
        keys, values = self.fields.split(lines)
        if self.separator is not None and not self._joins_to(lines, keys, values):
            lines = joined(keys, self.separator, values, b"\n")

        keys = keys.dictionary_encode()
        if len(keys.dictionary) == len(lines):
            # Each key has one distinct line, so store it once with a count.
            blocks = lines
            repeats = np.bincount(line_numbers)
        else:
            key_numbers = arrow.numbers_of(keys.indices)[line_numbers]
            # Sorting packed integers is faster than a stable argsort.
            packed = key_numbers.astype(np.int64) << 32 | np.arange(len(key_numbers))
            packed.sort()
            order = packed & 0xFFFFFFFF
            data, offsets = arrow.binary_contents(lines.take(arrow.number_column(line_numbers[order])))
            bounds = np.append(0, np.cumsum(np.bincount(key_numbers)))
            blocks = arrow.wrap_binary(data, offsets[bounds])
            repeats = np.ones(len(blocks), np.int64)

        return self.partitioner.shuffle_keys(keys.dictionary), joined(blocks, numbers_as_bytes(repeats.astype(">u4")))

    def _joins_to(self, lines: pa.Array, keys: pa.Array, values: pa.Array) -> bool:
        """Return whether joining would only restore the lines, as it does if each of them has the same separator."""
        if self.separator != self.fields.separator:
            return False
        added_bytes = len(lines) * len(self.fields.separator + b"\n")
        return bool(keys.total_values_length + values.total_values_length + added_bytes == lines.total_values_length)


def _expand_values(values: pa.Array) -> Iterator[bytes]:
    """Yield the lines in a column of shuffle values, in blocks of limited size."""
    data, offsets = arrow.binary_contents(values)
    blocks = arrow.binary_spans(data, offsets[:-1], offsets[1:] - 4)
    repeats = trailing_uint32(values).astype(np.int64)
    totals = np.cumsum((np.diff(offsets) - 4) * repeats)
    ends = np.flatnonzero(np.diff(totals // BLOCK_BYTES)) + 1
    for start, end in pairwise([0, *ends.tolist(), len(values)]):
        yield block_of(pc.binary_repeat(blocks[start:end], arrow.number_column(repeats[start:end])))


class CombinerFilter(msgspec.Struct, frozen=True):
    """A filter that sorts each chunk of map output as `shuffle` would, and runs `filters` on it."""

    shuffle: ShuffleSink
    filters: tuple[Filter, ...]

    def __call__(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
        for is_combined, run in groupby(blocks, lambda block: isinstance(block, CombinedBlock)):
            if is_combined:
                yield from run
            else:
                yield from self._combine(run, workspace)

    def _combine(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
        # Submitters do not import pyarrow.
        from jobrunner.engine.shuffle.kernels.sorting import sort_order

        for chunk in _chunks(blocks, workspace):
            keys, values = self.shuffle.group(chunk)
            values = values.take(arrow.number_column(sort_order(keys)))
            yield from _apply_filters(_expand_values(values), self.filters, workspace)


class OutputSink(msgspec.Struct, frozen=True):
    """A sink for the job's output, which joins each key and value with `separator`.

    Without `fields`, lines are written unchanged. Without `separator`, the output format receives both as strings.
    """

    fields: FieldSplit | None = None
    separator: bytes | None = None

    def __call__(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[pa.RecordBatch]:
        for lines in map(split_lines, resize_blocks(blocks, BLOCK_BYTES)):
            if self.fields is None:
                yield _pairs(strip_newlines(lines), pa.nulls(len(lines)))
                continue
            keys, values = self.fields.split(lines)
            if self.separator is not None:
                yield _pairs(joined(keys, self.separator, values), pa.nulls(len(lines)))
            else:
                yield _pairs(_strings(keys), _strings(values))


def _strings(column: pa.Array) -> pa.Array:
    try:
        return column.cast(pa.string())
    except pa.ArrowInvalid:
        return arrow.text_column([row.decode("utf-8", "surrogateescape") for row in column.to_pylist()])


def next_step(blocks: Iterator[bytes], workspace: Workspace) -> Iterator[pa.RecordBatch]:
    """A sink for the input of the next step. All keys are equal, so the lines keep their order."""
    limit = workspace.task.plan.stage(workspace.task.stage).shuffle.record_bytes_max
    for block in resize_blocks(blocks, min(BLOCK_BYTES, limit // 2)):
        yield _pairs(arrow.wrap_binary(b"", [0, 0]), arrow.wrap_binary(block, [0, len(block)]))


def _apply_filters(blocks: Iterator[bytes], filters: tuple[Filter, ...], workspace: Workspace) -> Iterator[bytes]:
    for step in filters:
        blocks = step(blocks, workspace)
    return blocks


@stage_function(takes="batches", gives="tables", runs_program=True)
class Pipeline(msgspec.Struct, frozen=True):
    """The function of a map or reduce task. The last column of its batches holds lines or values."""

    task_setup: TaskSetup
    filters: tuple[Filter, ...]
    sink: Any
    is_reduce: bool = False

    def __call__(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        # An empty block would end a program's input.
        columns = (batch.columns[-1] for batch in batches if len(batch))
        blocks: Iterator[bytes]
        if self.is_reduce:
            blocks = chain.from_iterable(map(_expand_values, columns))
            first = next(blocks, None)
            # Hadoop discards what a reducer prints without input.
            if first is None:
                return
            blocks = chain([first], blocks)
        else:
            blocks = map(block_of, columns)
        with Workspace(self.task_setup) as workspace:
            yield from self.sink(_apply_filters(blocks, self.filters, workspace), workspace)

            # Fail if a program has written files to Hadoop's task output directory.
            workspace.refuse_extra_output()
