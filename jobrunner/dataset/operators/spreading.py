"""The operators that take rows to another stage as batches, with their field names, and their places in the input.

rows ─► Send ─► SendSummary ─► store, gather, or cut into even ranges ─► Receive ─► the steps that follow
"""

import pickle
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, pairwise
from operator import attrgetter

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of, binary_column, number_column, numbers_of
from jobrunner.data.columns.object_reuse import IMMUTABLE
from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.dataset.operators.chain import OnBatches, Operator, chained, tracked_records
from jobrunner.dataset.operators.fields import FieldStep, KnownFields, add_known_fields, known_fields
from jobrunner.dataset.operators.origins import mark_of_row, task_cursor
from jobrunner.dataset.operators.records.chunks import Chunk
from jobrunner.dataset.operators.records.summaries import Summary
from jobrunner.dataset.operators.tables.batches import with_columns
from jobrunner.dataset.operators.tables.exchange import SUMMARY_COLUMN
from jobrunner.dataset.operators.tables.packing import unpacked
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX
from jobrunner.engine.functions.context import SplitInfo, StoredBatches, UnknownSplit, task
from jobrunner.engine.functions.pickling import RowPickler
from jobrunner.engine.runtime.bad_results import converted_results
from jobrunner.support.ids import RecordPosition

_CONTEXT = f"{HIDDEN_PREFIX}context"
PLACE_COLUMN = f"{HIDDEN_PREFIX}place"
_KEPT = f"{HIDDEN_PREFIX}kept"
PICKLE_COLUMN = f"{HIDDEN_PREFIX}pickle"

# The limits of a batch of records.
_RECORDS_MAX = 1_024
_BYTES_MAX = 1 << 20


class _Context(msgspec.Struct, frozen=True):
    """What the sending task knew about a run of rows."""

    split: SplitInfo | UnknownSplit | None
    whole_split: SplitInfo | UnknownSplit | None

    def column(self, rows: int) -> pa.Array:
        values = binary_column([pickle.dumps(self)])
        return pa.DictionaryArray.from_arrays(number_column(np.zeros(rows, np.int32)), values)


def _encode_place(position: RecordPosition | None, bad: BadRecords) -> bytes:
    """Encode a position with the index of its source, whose format can turn it into a line number."""
    if position is None:
        return b""
    url = position.url.encode(errors="surrogatepass")
    return msgspec.msgpack.encode((bad.source_of(position.url), url, position.offset, position.row))


class SentPositions(RecordReader):
    def __init__(self, sent: pa.RecordBatch) -> None:
        self._places = sent.column(PLACE_COLUMN)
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


class Send(Operator, frozen=True):
    keeps_splits: bool  # Whether the receiver restores `task().split`.
    keeps_places: bool

    gives = "batches"

    def context(self) -> _Context | None:
        return _Context(task().split, task().whole_split) if self.keeps_splits else None

    def batch_of_pickles(
        self, pickles: Sequence[bytes], places: Sequence[bytes], context: _Context | None
    ) -> pa.RecordBatch:
        columns = {PICKLE_COLUMN: binary_column(pickles, pa.large_binary())}
        if self.keeps_places:
            columns[PLACE_COLUMN] = binary_column(places)
        return _with_context(batch_of(columns, len(pickles)), context)


def _with_context(batch: pa.RecordBatch, context: _Context | None) -> pa.RecordBatch:
    return batch if context is None else with_columns(batch, {_CONTEXT: context.column(len(batch))})


class SendRows(Send, frozen=True):
    takes = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        bad = task().bad_records
        for batch in filter(len, items):
            if self.keeps_places and (origin := mark_of_row(batch, 0).source):
                places = [_encode_place(origin.position(row), bad) for row in range(len(batch))]
                batch = with_columns(batch, {PLACE_COLUMN: binary_column(places)})
            yield _with_context(batch, self.context())


class SendJson(Send, frozen=True):
    """A faster `SendRecords` for parsed JSON, which has only plain values and no cycles."""

    takes = "chunks"

    def run(self, items: Iterator[Chunk]) -> Iterator[pa.RecordBatch]:
        pickler = RowPickler()
        bad = task().bad_records
        for chunk in chain.from_iterable(map(Chunk.pieces, filter(len, items))):
            marks = map(chunk.mark, chunk.numbers.tolist()) if self.keeps_places else ()
            places = [_encode_place(mark.position(), bad) for mark in marks]
            yield self.batch_of_pickles(pickler.dump_immutable(chunk.rows()), places, self.context())


class SendRecords(Send, frozen=True):
    """Pickle records of any type."""

    starts_small: bool = False  # A later limit may need only a few records.

    def run(self, items: Iterator[object]) -> Iterator[pa.RecordBatch]:
        pickler = RowPickler()

        def dump(record: object) -> bytes:
            parts = (*record, *record.values()) if type(record) is dict else (record,)
            return pickler.dump_flat(record) if IMMUTABLE.issuperset(map(type, parts)) else pickler.dump(record)

        records_max = 1 if self.starts_small else _RECORDS_MAX
        for context, records in groupby(items, lambda _: self.context()) if self.keeps_splits else [(None, items)]:
            places = list[bytes]()
            pickles = list[bytes]()
            size = 0
            for data in converted_results(dump, records):
                if self.keeps_places:
                    places.append(_current_place())
                pickles.append(data)

                size += len(data)
                if len(pickles) == records_max or size >= _BYTES_MAX:
                    yield self.batch_of_pickles(pickles, places, context)
                    places, pickles, size = [], [], 0
                    records_max = min(2 * records_max, _RECORDS_MAX)

            if pickles:
                yield self.batch_of_pickles(pickles, places, context)


def _current_place() -> bytes:
    mark = task_cursor().mark(is_durable=False)
    # Without a record, the cursor knows only the batch from which this one derives.
    return b"" if mark.record is msgspec.UNSET else _encode_place(mark.position(), task().bad_records)


class SendSummary(OnBatches, frozen=True):
    """Append a `Summary` with the field names that the task has seen, even in dropped records."""

    steps: tuple[FieldStep, ...]

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        yield from items
        task().summary_rows += 1
        yield Summary(known=known_fields(self.steps)).to_batch()


class SendKeptRecords(OnBatches, frozen=True):
    """Pass the task's kept bad records to the next stage, together with its rows.

    A side stage would read them from all tasks, as in a shuffle. The loss of a worker would then repeat the calls of
    tasks whose rows are already written, and fail the job if these gave other results.
    """

    stores_results = True

    def start(self, items: Iterator[pa.RecordBatch], hook_calls: list[Iterator[object]]) -> Iterator[pa.RecordBatch]:
        kept = deque[list[dict[str, str]]]()
        task().bad_records.store = kept.append

        def kept_batches() -> Iterator[pa.RecordBatch]:
            while kept:
                # The stage counts each row that it stores as a result.
                if screen := task().result_screen:
                    screen.counts.records -= 1
                yield batch_of({_KEPT: binary_column([msgspec.msgpack.encode(kept.popleft())])}, 1)

        for batch in items:
            yield batch
            yield from kept_batches()
        task().bad_records.flush()
        yield from kept_batches()


# --- receiving -------------------------------------------------------------------------------------------------------


class _Run(msgspec.Struct, frozen=True):
    """Consecutive rows with one context."""

    context: _Context
    rows: pa.RecordBatch

    @property
    def path(self) -> str:
        """The input file, if known. One call of the chain may buffer the runs of a file without losing its name."""
        split = self.context.whole_split
        return split.path if isinstance(split, SplitInfo) else ""


class Receive(Operator, frozen=True):
    """Restore the rows with their splits and places, and pass them through `chain`, one file at a time."""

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
        for _, group in groupby(runs, attrgetter("path")):
            is_empty = False
            first = next(group)
            group_runs = chain([first], group)  # noqa: B031 - the first run is put back
            task().split = task().whole_split = first.context.whole_split
            yield from chained(self.chain, _restored(group_runs, self.sent_form), self.sent_form, hook_calls)

        # The first task is empty only if all are. Even then, setup() and close() may give records.
        if is_empty and task().rank == 0:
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
    """Yield the rows, and add the names from `SendSummary` to `fields`."""
    for batch in batches:
        if SUMMARY_COLUMN in batch.schema.names:
            add_known_fields(fields, Summary.merged([batch]).known)
            continue

        if _KEPT in batch.schema.names:
            for rows in batch.column(_KEPT).to_pylist():
                task().bad_records.store(msgspec.msgpack.decode(rows))
            continue

        if _CONTEXT not in batch.schema.names:
            yield _Run(_Context(task().whole_split, task().whole_split), batch)
            continue

        contexts = batch.column(_CONTEXT)
        starts = np.flatnonzero(np.diff(numbers_of(contexts.indices), prepend=-1)).tolist()
        for start, end in pairwise([*starts, len(batch)]):
            yield _Run(pickle.loads(contexts[start].as_py()), batch.drop_columns([_CONTEXT])[start:end])


def _restored(runs: Iterator[_Run], form: str) -> Iterator[object]:
    batches = _with_origins(runs)
    if form == "batches":
        return batches
    return tracked_records((batch, unpacked(batch.column(PICKLE_COLUMN))) for batch in batches)


def _with_origins(runs: Iterator[_Run]) -> Iterator[pa.RecordBatch]:
    for run in runs:
        task().split = run.context.split
        yield from with_sent_origin(run.rows)
    task().split = task().whole_split


def with_sent_origin(sent: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Yield a batch without the column of places, which meanwhile are its origin. See `origins.py`."""
    origins = task_cursor().origins
    batch = sent
    if PLACE_COLUMN in sent.schema.names:
        batch = sent.drop_columns([PLACE_COLUMN])
        origins[id(batch)] = SentPositions(sent)

    try:
        yield batch
    finally:
        origins.pop(id(batch), None)
