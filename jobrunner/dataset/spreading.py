"""The operators that divide rows evenly among tasks, in order, together with their places in the input.

    rows ─► Send ─► count, and cut into even ranges ─► Receive ─► the steps that follow

Spreading for an expensive function must not change what that function can do. So both ends may have a `chain`, which
is the steps that follow. The sender runs it for records that cannot leave their task, and sends the results instead.
"""

import os
import pickle
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from datetime import tzinfo
from enum import Enum
from io import BytesIO
from itertools import chain, groupby, pairwise
from operator import attrgetter, itemgetter
from types import FunctionType
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of, binary_column, copy_if_table, number_column, numbers_of
from jobrunner.data.columns.fields import as_row
from jobrunner.data.columns.object_reuse import IMMUTABLE
from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.binary.whole_files import File
from jobrunner.data.formats.inputs import RecordReader
from jobrunner.dataset.fields import FieldStep, KnownFields, add_known_fields, known_fields
from jobrunner.dataset.operators import OnBatches, Operator, chained, run_chain, tracked_records
from jobrunner.dataset.origins import mark_of_row, task_cursor
from jobrunner.dataset.plan import HIDDEN_PREFIX
from jobrunner.dataset.records.chunks import Chunk, chunks_of
from jobrunner.dataset.tables.batches import with_columns
from jobrunner.dataset.tables.exchange import FIELDS_COLUMN
from jobrunner.engine.functions.context import SplitInfo, StoredBatches, UnknownSplit, task
from jobrunner.engine.functions.pickling import RowPickler, load_rows
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.engine.runtime.temporary_files import temporary_names
from jobrunner.support.ids import RecordPosition

_CONTEXT = f"{HIDDEN_PREFIX}context"
_PLACE = f"{HIDDEN_PREFIX}place"
_PICKLE = f"{HIDDEN_PREFIX}pickle"

# The limits of a batch of records.
_RECORDS_MAX = 1_024
_BYTES_MAX = 1 << 20

# These are compared by identity, but a copy is the same object, or as good.
_SAFE_TO_COPY = (type, Enum, FunctionType, tzinfo, BytesIO, File)

# This finds a sentinel such as `MISSING = object()` inside any other object.
_PICKLED_SENTINEL = b"cbuiltins\nobject\n"


class _Context(msgspec.Struct, frozen=True):
    """What the sending task knew about a run of rows."""

    split: SplitInfo | UnknownSplit | None
    whole_split: SplitInfo | UnknownSplit | None
    is_result: bool  # The rows have passed through the chain already.

    def column(self, rows: int) -> pa.Array:
        values = binary_column([pickle.dumps(self)])
        return pa.DictionaryArray.from_arrays(number_column(np.zeros(rows, np.int32)), values)


def _encode_place(position: RecordPosition | None, bad: BadRecords) -> bytes:
    """Encode a position with the index of its source, whose format can turn it into a line number."""
    if position is None:
        return b""
    url = position.url.encode(errors="surrogatepass")
    return msgspec.msgpack.encode((bad.source_of(position.url), url, position.offset, position.row))


class _SentPositions(RecordReader):
    def __init__(self, places: pa.Array) -> None:
        self._places = places
        self._task = task()

    def position(self, record: int) -> RecordPosition | None:
        if not (place := self._places[record].as_py()):
            return None

        source, encoded_url, offset, row = msgspec.msgpack.decode(place)
        url = encoded_url.decode(errors="surrogatepass")
        self._task.bad_records.sent_files[url] = source, self._task.plan.sources[source]
        return RecordPosition(url, offset, row)

    def positions(self, count: int) -> RecordReader:
        return self


# --- sending ---------------------------------------------------------------------------------------------------------


class SendRows(OnBatches, frozen=True):
    keeps_places: bool

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        bad = task().bad_records
        for batch in filter(len, items):
            columns = {_CONTEXT: _Context(task().split, task().whole_split, is_result=False).column(len(batch))}
            if self.keeps_places and (origin := mark_of_row(batch, 0).source):
                columns[_PLACE] = binary_column([_encode_place(origin.position(row), bad) for row in range(len(batch))])
            yield with_columns(batch, columns)


class SendJson(Operator, frozen=True):
    """A faster `SendRecords` for parsed JSON, which has only plain values and no cycles."""

    keeps_places: bool

    takes = "chunks"
    gives = "batches"

    def run(self, items: Iterator[Chunk]) -> Iterator[pa.RecordBatch]:
        pickler = RowPickler()
        bad = task().bad_records
        for chunk in chain.from_iterable(map(Chunk.pieces, filter(len, items))):
            places = [b""] * len(chunk)
            if self.keeps_places:
                places = [_encode_place(mark.position(), bad) for mark in map(chunk.mark, chunk.numbers.tolist())]

            context = _Context(task().split, task().whole_split, is_result=False)
            yield _batch_of_pickles(pickler.dump_immutable(chunk.rows()), places=places, context=context)


class SendRecords(Operator, frozen=True):
    """Pickle records. From the first one that cannot leave the task, pickle the results of `chain` if there is one."""

    keeps_places: bool
    chain: tuple[Operator, ...] = ()
    feeds_output: bool = False  # The results of `chain` are only written, so their classes do not matter.
    used_fields: tuple[str, ...] | None = None  # If known, the only fields of those results whose values are used.

    gives = "batches"

    def start(self, items: Iterator[object], hook_calls: list[Iterator[object]]) -> Iterator[pa.RecordBatch]:
        for context, entries in groupby(self._entries(items, hook_calls), itemgetter(0)):
            places = list[bytes]()
            pickles = list[bytes]()
            size = 0
            for _, place, data in entries:
                if len(pickles) == _RECORDS_MAX or size >= _BYTES_MAX:
                    yield _batch_of_pickles(pickles, places=places, context=context)
                    places, pickles, size = [], [], 0

                places.append(place)
                pickles.append(data)
                size += len(data)
            yield _batch_of_pickles(pickles, places=places, context=context)

    def _entries(
        self, records: Iterator[object], hook_calls: list[Iterator[object]]
    ) -> Iterator[tuple[_Context, bytes, bytes]]:
        """Yield the context, the place and the pickle of each record or result."""
        current = task()
        cursor = task_cursor()
        pickler = _RecordPickler(checks_copies=bool(self.chain))

        def place() -> bytes:
            # Without a record, the cursor knows only the batch from which this one derives.
            if self.keeps_places and (mark := cursor.mark(is_durable=False)).record is not msgspec.UNSET:
                return _encode_place(mark.position(), current.bad_records)
            return b""

        for record in records:
            if (data := pickler.movable(record)) is None:
                for result in run_chain(self.chain, chain([record], records), "records", hook_calls):
                    context = _Context(current.split, current.whole_split, is_result=True)
                    yield context, place(), self._pickled_result(result, pickler)
                return

            yield _Context(current.split, current.whole_split, is_result=False), place(), data

    def _pickled_result(self, result: object, pickler: RowPickler) -> bytes:
        try:
            # The pickle of a slice would include the whole table.
            return pickler.dump(copy_if_table(result))
        except BadValue:
            if self.used_fields is not None and (row := as_row(result)) is not None:
                return pickler.dump({name: row[name] if name in self.used_fields else None for name in row})
            if not self.feeds_output:
                raise
            return pickler.dump(_with_plain_dicts(result))


def _batch_of_pickles(pickles: Sequence[bytes], *, places: Sequence[bytes], context: _Context) -> pa.RecordBatch:
    columns = {_PICKLE: binary_column(pickles, pa.large_binary()), _PLACE: binary_column(places)}
    return batch_of(columns | {_CONTEXT: context.column(len(pickles))}, len(pickles))


class _RecordPickler(RowPickler):
    def __init__(self, *, checks_copies: bool) -> None:
        super().__init__()
        self._checks_copies = checks_copies
        self._temporary_names = temporary_names() if checks_copies else ()
        self._local_names = (_PICKLED_SENTINEL, os.fsencode(task().scratch))

    def movable(self, record: object) -> bytes | None:
        """Return a record's pickle. With `checks_copies`, return None if another task could not use a copy instead."""
        is_flat = IMMUTABLE.issuperset(map(type, (*record, *record.values()) if type(record) is dict else (record,)))
        try:
            data = self.dump_flat(record) if is_flat else self.dump(record)
            if not self._checks_copies:
                return data
            if not is_flat:
                load_rows(data)
                if _relies_on_identity(record):
                    return None
        except Exception:
            # The methods that pickle calls may be the user's code, and raise anything.
            if self._checks_copies:
                return None
            raise

        # A `Path` may be pickled in parts, so any of them counts once the scratch directory is in use.
        if not is_flat and b"pathlib" in data and os.path.exists(task().scratch):
            return None
        return None if max(map(data.find, (*self._local_names, *self._temporary_names))) >= 0 else data


def _relies_on_identity(record: object) -> bool:
    """Return whether a record holds an object without `__eq__`, whose copy would fail `is`, `==` and `in`."""
    pending = [record]
    if _has_only_identity(record) and (attributes := getattr(record, "__dict__", None)):
        # The record's own class only carries its fields.
        pending = [attributes]

    # The values keep their ids from being reused.
    seen: dict[int, object] = {}
    while pending:
        value = pending.pop()
        if type(value) in IMMUTABLE or id(value) in seen or isinstance(value, _SAFE_TO_COPY):
            continue
        if _has_only_identity(value):
            return True

        seen[id(value)] = value
        if isinstance(value, list | tuple | set | frozenset):
            pending += value
        elif (row := as_row(value)) is not None:
            pending += [*row, *row.values()]
    return False


def _has_only_identity(value: object) -> bool:
    return type(value).__eq__ is object.__eq__ and not isinstance(value, _SAFE_TO_COPY)


def _with_plain_dicts(value: object) -> object:
    if (row := as_row(value)) is not None:
        return {name: _with_plain_dicts(field) for name, field in row.items()}
    if type(value) is list or type(value) is tuple:
        return type(value)(map(_with_plain_dicts, value))
    return value


class SendKnownFields(OnBatches, frozen=True):
    """Append a batch with the field names that the task has seen, even in dropped records."""

    steps: tuple[FieldStep, ...]

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        yield from items
        yield batch_of({FIELDS_COLUMN: binary_column([RowPickler().dump(known_fields(self.steps))])}, 1)


# --- receiving -------------------------------------------------------------------------------------------------------


class _Run(msgspec.Struct, frozen=True):
    """Consecutive rows with one context."""

    context: _Context
    rows: pa.RecordBatch

    @property
    def group(self) -> tuple[bool, str]:
        """Equal for the runs that one call of the chain may buffer together, without losing the name of their file."""
        split = self.context.whole_split
        return self.context.is_result, split.path if isinstance(split, SplitInfo) else ""


class Receive(Operator, frozen=True):
    """Restore the rows with their splits and places, and pass them through `chain`."""

    sent_form: str  # "records" or "batches".
    chain: tuple[Operator, ...] = ()

    takes = "stored"

    def start(self, items: Iterator[StoredBatches], hook_calls: list[Iterator[object]]) -> Iterator[object]:
        fields: KnownFields = {}
        runs = _runs_in(chain.from_iterable(items), fields)

        def received_fields() -> KnownFields:
            # Drain the input, because a limit may have stopped before the fields.
            deque(runs, maxlen=0)
            return fields

        task().noted_fields[0] = received_fields
        return self._results(runs, hook_calls) if self.chain else _restored(runs, self.sent_form)

    def _results(self, runs: Iterator[_Run], hook_calls: list[Iterator[object]]) -> Iterator[object]:
        is_empty = True
        for (is_result, _), group in groupby(runs, attrgetter("group")):
            is_empty = False
            first = next(group)
            group_runs = chain([first], group)  # noqa: B031 - the first run is put back
            task().split = task().whole_split = first.context.whole_split

            if is_result:
                results = _restored(group_runs, "records")
                yield from chunks_of(results) if self.gives == "chunks" else results
            else:
                yield from chained(self.chain, _restored(group_runs, self.sent_form), self.sent_form, hook_calls)

        # The first task is empty only if all are. Even then, setup() and close() may give records.
        if is_empty and task().partition == 0:
            yield from chained(self.chain, iter(()), self.sent_form, hook_calls)


class ReceiveBatches(Receive, frozen=True):
    gives = "batches"


class ReceiveChunks(Receive, frozen=True):
    gives = "chunks"


def receiver(sent_form: str, steps: tuple[Operator, ...] = ()) -> Receive:
    """Return the `Receive` that gives the form of the last of `steps`."""
    classes = {"records": Receive, "batches": ReceiveBatches, "chunks": ReceiveChunks}
    return classes[steps[-1].gives if steps else sent_form](sent_form, steps)


def _runs_in(batches: Iterable[pa.RecordBatch], fields: KnownFields) -> Iterator[_Run]:
    """Yield the rows, and add the names from `SendKnownFields` to `fields`."""
    for batch in batches:
        if FIELDS_COLUMN in batch.schema.names:
            for sent_fields in _unpickled(batch.column(FIELDS_COLUMN)):
                add_known_fields(fields, sent_fields)
            continue

        contexts = batch.column(_CONTEXT)
        starts = np.flatnonzero(np.diff(numbers_of(contexts.indices), prepend=-1)).tolist()
        for start, end in pairwise([*starts, len(batch)]):
            yield _Run(pickle.loads(contexts[start].as_py()), batch.drop_columns([_CONTEXT])[start:end])


def _unpickled(pickles: pa.Array) -> list[Any]:
    return load_rows(b"".join(pickles.to_pylist()))


def _restored(runs: Iterator[_Run], form: str) -> Iterator[object]:
    batches = _with_origins(runs)
    if form == "batches":
        return batches
    return tracked_records((batch, _unpickled(batch.column(_PICKLE))) for batch in batches)


def _with_origins(runs: Iterator[_Run]) -> Iterator[pa.RecordBatch]:
    origins = task_cursor().origins
    for run in runs:
        task().split = run.context.split
        batch = run.rows
        if _PLACE in batch.schema.names:
            batch = batch.drop_columns([_PLACE])
            origins[id(batch)] = _SentPositions(run.rows.column(_PLACE))

        try:
            yield batch
        finally:
            origins.pop(id(batch), None)
    task().split = task().whole_split
