"""Blocks that hold record batches of any schema, in the order in which they were written.

Each batch is a frame: a header and a body (`frames.py`). The header's `layout` indexes the block file's schemas. If a
column is not flat (a fixed-width, string or binary type), the body is the batch's messages in an Arrow IPC stream.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, lru_cache, partial
from itertools import pairwise

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of, join_batches
from jobrunner.data.columns.types import contains_type
from jobrunner.data.formats.values.spool import encode_table, open_ipc_stream
from jobrunner.engine.shuffle.files.frames import (
    LAYOUTS_MAX,
    ColumnEncoder,
    Frame,
    decode_columns,
    encode_frame,
    is_flat,
)
from jobrunner.engine.shuffle.files.runs import StoredRun
from jobrunner.engine.shuffle.kernels.batches import cut_batch, with_used_dictionaries
from jobrunner.support.errors import TaskError

# Consecutive frames are decoded into one batch up to this size, because later steps have a fixed cost for each column.
_DECODED_COLUMN_BYTES = 1 << 16
_DECODED_BYTES_MAX = 1 << 22
_VIEWED_BYTES_MIN = 1 << 20  # A smaller frame is copied faster than Arrow can read from `_Pieces`.

# An IPC message starts with a marker and the length of its metadata, of 4 bytes each. A prefix alone ends a stream.
_MESSAGE_PREFIX_BYTES = 8

_EXTENSION_KEY = b"ARROW:extension:name"


class _BatchLayout(msgspec.Struct, frozen=True):
    schema: pa.Schema
    types: list[pa.DataType]
    message: bytes  # The serialized schema, which is the first message of an IPC stream.
    is_flat: bool
    has_dictionaries: bool
    decoded_bytes_max: int


def _layout_of(schema: pa.Schema, message: bytes) -> _BatchLayout:
    other_types = [field.type for field in schema if not _is_flat_field(field)]
    columns = len(schema) + sum(data_type.num_fields for data_type in other_types)
    # Joining different dictionaries would lose the order of their categories.
    is_ordered = any(contains_type(data_type, _is_ordered_dictionary) for data_type in other_types)
    return _BatchLayout(
        schema=schema,
        types=schema.types,
        message=message,
        is_flat=not other_types,
        has_dictionaries=any(map(pa.types.is_dictionary, other_types)),
        decoded_bytes_max=0 if is_ordered else min(max(1, columns) * _DECODED_COLUMN_BYTES, _DECODED_BYTES_MAX),
    )


def _is_ordered_dictionary(data_type: pa.DataType) -> bool:
    return isinstance(data_type, pa.DictionaryType) and data_type.ordered


def _is_flat_field(field: pa.Field) -> bool:
    """Return whether a field is flat. An extension type never is, even if this process has not registered it."""
    return is_flat(field.type) and _EXTENSION_KEY not in (field.metadata or {})


class BatchEncoder:
    """An encoder of batches as frames of limited size, which collects the schemas of one block file."""

    def __init__(self, compression: str, *, rows_max: int, bytes_max: int) -> None:
        self._rows_max = rows_max
        self._bytes_max = bytes_max
        self._compression = compression
        self._layout_numbers: dict[bytes, int] = {}  # By serialized schema.
        self._latest_layout: _BatchLayout | None = None

    @property
    def schemas(self) -> bytes:
        """The encoded list of schemas, which readers need."""
        return msgspec.msgpack.encode(list(self._layout_numbers))

    def encode(self, batch: pa.RecordBatch, bounds: list[int]) -> Iterator[list[bytes | memoryview]]:
        """Yield the bytes of the frames for the rows between each two bounds, which must differ. Raises TaskError."""
        layout = self._layout(batch.schema)
        frame = partial(encode_frame, layout=self._layout_numbers[layout.message], compression=self._compression)
        for (start, end), (body, has_nulls) in zip(pairwise(bounds), _bodies(batch, bounds, layout), strict=True):
            if end - start <= self._rows_max and sum(map(len, body)) <= self._bytes_max:
                yield frame(body, rows=end - start, has_nulls=has_nulls)
                continue

            frames = []
            for piece, _ in cut_batch(
                batch.slice(start, end - start), rows_max=self._rows_max, bytes_max=self._bytes_max
            ):
                ((body, has_nulls),) = _bodies(piece, [0, len(piece)], layout)
                frames += frame(body, rows=len(piece), has_nulls=has_nulls)
            yield frames

    def _layout(self, schema: pa.Schema) -> _BatchLayout:
        if self._latest_layout is None or not schema.equals(self._latest_layout.schema, check_metadata=True):
            self._latest_layout = _layout_of(schema, schema.serialize().to_pybytes())
            self._layout_numbers.setdefault(self._latest_layout.message, len(self._layout_numbers))
            if len(self._layout_numbers) > LAYOUTS_MAX:
                raise TaskError(f"cannot shuffle batches with more than {LAYOUTS_MAX} different schemas from one task")
        return self._latest_layout


def _bodies(batch: pa.RecordBatch, bounds: list[int], layout: _BatchLayout) -> Iterator[tuple[list[memoryview], bool]]:
    """Yield the body for the rows between each two bounds, and whether it has null masks."""
    if layout.is_flat:
        encoder = ColumnEncoder(batch.columns, bounds)
        for number in range(len(bounds) - 1):
            yield encoder.pieces(number), encoder.has_nulls
        return

    for start, end in pairwise(bounds):
        rows = batch.slice(start, end - start)
        stream = memoryview(encode_table(with_used_dictionaries(rows) if layout.has_dictionaries else rows))
        schema_bytes = int.from_bytes(stream[4:_MESSAGE_PREFIX_BYTES], "little")
        yield [stream[_MESSAGE_PREFIX_BYTES + schema_bytes : -_MESSAGE_PREFIX_BYTES]], False


class StoredRuns:
    """The record batches that a task has fetched from one parent stage, decoded on iteration. Raises CorruptData."""

    def __init__(self, runs: Sequence[StoredRun], progress: Callable[[], None]) -> None:
        self._runs = runs
        self._progress = progress

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        for layout, frames in self._groups():
            self._progress()
            yield from _decode(frames, layout)

    def _groups(self) -> Iterator[tuple[_BatchLayout, list[Frame]]]:
        """Yield the frames of each batch: a single one, or consecutive small ones with the same schema."""
        # Most block files have the same schemas.
        layouts_of = lru_cache(maxsize=1)(_decode_layouts)
        group: list[Frame] = []
        group_layout = None
        group_bytes = 0
        for run in self._runs:
            for frame in run.frames():
                layout = layouts_of(run.schemas)[frame.header.layout]
                size = max(frame.header.size, frame.header.rows)
                is_full = group_bytes + size > layout.decoded_bytes_max
                is_same_layout = group_layout is not None and layout.message == group_layout.message
                if group_layout is not None and (is_full or not is_same_layout):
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


class _Pieces:
    """A file of pieces that each hold whole IPC messages. Arrow reads views of them, where joining would copy them."""

    closed = False

    def __init__(self, *pieces: bytes | memoryview) -> None:
        self._pieces = [memoryview(piece).cast("B") for piece in pieces]

    def read(self, size: int) -> memoryview:
        if not self._pieces[0] and len(self._pieces) > 1:
            del self._pieces[0]
        data = self._pieces[0][:size]
        self._pieces[0] = self._pieces[0][size:]
        return data


def _decode(frames: list[Frame], layout: _BatchLayout) -> list[pa.RecordBatch]:
    if not layout.is_flat and len(frames) == 1 and frames[0].header.size >= _VIEWED_BYTES_MIN:
        file = pa.PythonFile(_Pieces(layout.message, frames[0].body()), mode="r")
        options = pa.ipc.IpcReadOptions(use_threads=False, ensure_alignment=pa.ipc.Alignment.DataTypeSpecific)
        return join_batches(list(pa.ipc.open_stream(file, options=options)))
    if not layout.is_flat:
        stream = pa.py_buffer(b"".join([layout.message, *(frame.body() for frame in frames)]))
        return join_batches(list(open_ipc_stream(stream)))
    columns = decode_columns(frames, layout.types)
    return [batch_of(columns, sum(frame.header.rows for frame in frames), layout.schema)]
