"""Blocks that hold record batches of any schema, in the order in which they were written.

Each batch is a frame: a header and a body (`frames.py`). The header's `layout` indexes the block file's schemas. If a
column is not flat (a fixed-width, string or binary type), the body is an Arrow IPC stream without its schema.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, lru_cache

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of
from jobrunner.data.formats.values.spool import encode_table, open_ipc_stream
from jobrunner.engine.shuffle.files.blocks import PartitionFile
from jobrunner.engine.shuffle.files.frames import (
    LAYOUTS_MAX,
    ColumnEncoder,
    Frame,
    decode_columns,
    is_flat,
    write_frame,
)
from jobrunner.engine.shuffle.files.runs import StoredRun
from jobrunner.support.errors import TaskError

# Consecutive frames are decoded into one batch up to this size.
_DECODED_BYTES_MAX = 1 << 16

# An IPC message starts with a marker and the length of its metadata, of 4 bytes each.
_MESSAGE_PREFIX_BYTES = 8

_EXTENSION_KEY = b"ARROW:extension:name"


class _BatchLayout(msgspec.Struct, frozen=True):
    schema: pa.Schema
    types: list[pa.DataType]
    message: bytes  # The serialized schema, which is the first message of an IPC stream.
    is_flat: bool


def _layout_of(schema: pa.Schema, message: bytes) -> _BatchLayout:
    return _BatchLayout(schema=schema, types=schema.types, message=message, is_flat=all(map(_is_flat_field, schema)))


def _is_flat_field(field: pa.Field) -> bool:
    """Return whether a field is flat. An extension type never is, even if this process has not registered it."""
    return is_flat(field.type) and _EXTENSION_KEY not in (field.metadata or {})


class BatchEncoder:
    """A writer of batches as frames, which collects the schemas of one block file."""

    def __init__(self, compression: str) -> None:
        self._compression = compression
        self._layout_numbers: dict[bytes, int] = {}  # By serialized schema.
        self._latest_layout: _BatchLayout | None = None

    @property
    def schemas(self) -> bytes:
        """The encoded list of schemas, which readers need."""
        return msgspec.msgpack.encode(list(self._layout_numbers))

    def write(self, file: PartitionFile, batch: pa.RecordBatch) -> None:
        """Append a batch with at least one row to the current partition of `file`. Raises TaskError."""
        layout = self._layout(batch.schema)
        has_nulls = False
        if layout.is_flat:
            encoder = ColumnEncoder(batch.columns, [0, len(batch)])
            pieces = encoder.pieces(0)
            has_nulls = encoder.has_nulls
        else:
            pieces = [_stream_without_schema(batch)]
        number = self._layout_numbers[layout.message]
        write_frame(file, pieces, layout=number, rows=len(batch), has_nulls=has_nulls, compression=self._compression)

    def _layout(self, schema: pa.Schema) -> _BatchLayout:
        if self._latest_layout is None or not schema.equals(self._latest_layout.schema, check_metadata=True):
            self._latest_layout = _layout_of(schema, schema.serialize().to_pybytes())
            self._layout_numbers.setdefault(self._latest_layout.message, len(self._layout_numbers))
            if len(self._layout_numbers) > LAYOUTS_MAX:
                raise TaskError(f"cannot shuffle batches with more than {LAYOUTS_MAX} different schemas from one task")
        return self._latest_layout


def _stream_without_schema(batch: pa.RecordBatch) -> memoryview:
    stream = memoryview(encode_table(batch))
    schema_bytes = int.from_bytes(stream[4:_MESSAGE_PREFIX_BYTES], "little")
    return stream[_MESSAGE_PREFIX_BYTES + schema_bytes :]


class StoredRuns:
    """The record batches that a task has fetched from one parent stage, decoded on iteration. Raises CorruptData."""

    def __init__(self, runs: Sequence[StoredRun], progress: Callable[[], None]) -> None:
        self._runs = runs
        self._progress = progress

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        for layout, frames in self._groups():
            self._progress()
            yield _decode(frames, layout)

    def _groups(self) -> Iterator[tuple[_BatchLayout, list[Frame]]]:
        """Yield the frames of each batch: a single one, or consecutive small ones with the same flat schema."""
        # Most block files have the same schemas.
        layouts_of = lru_cache(maxsize=1)(_decode_layouts)
        group: list[Frame] = []
        group_layout = None
        group_bytes = 0
        for run in self._runs:
            for frame in run.frames():
                layout = layouts_of(run.schemas)[frame.header.layout]
                size = max(frame.header.size, frame.header.rows)
                is_full = group_bytes + size > _DECODED_BYTES_MAX
                is_same_layout = group_layout is not None and layout.message == group_layout.message
                if group_layout is not None and (is_full or not is_same_layout or not layout.is_flat):
                    yield group_layout, group
                    group = []
                    group_bytes = 0
                group.append(frame)
                group_layout = layout
                group_bytes += size
        if group_layout is not None:
            yield group_layout, group

    @property
    def rows(self) -> int:
        return self._totals[0]

    @property
    def bytes(self) -> int:
        return self._totals[1]

    @cached_property
    def _totals(self) -> tuple[int, int]:
        rows = 0
        size = 0
        for run in self._runs:
            for header in run.headers():
                rows += header.rows
                size += header.size
        return rows, size


def _decode_layouts(schemas: bytes) -> list[_BatchLayout]:
    messages = msgspec.msgpack.decode(schemas, type=list[bytes])
    return [_layout_of(pa.ipc.read_schema(pa.py_buffer(message)), message) for message in messages]


def _decode(frames: list[Frame], layout: _BatchLayout) -> pa.RecordBatch:
    if not layout.is_flat:
        (frame,) = frames
        stream = pa.py_buffer(b"".join([layout.message, frame.body()]))
        return open_ipc_stream(stream).read_next_batch()
    if not layout.types:
        return batch_of({}, sum(frame.header.rows for frame in frames))
    return pa.RecordBatch.from_arrays(decode_columns(frames, layout.types), schema=layout.schema)
