"""The operators of a function with a cache. Rows reach them in the batches of `operators/spreading.py`.

    Send ─► ByCacheKey ──shuffle──► AnswerRange ──shuffle──► ReceiveInOrder ─► DecodeRecords, AddField or AddColumn
    Send ─► AnswerInPlace ────────────────────────────────────────────────► the same, before a limit

Each task of `AnswerRange` owns a range of keys. So equal arguments meet in one task, which reads only its part of the
cache. A row's *home* is the place of its sender among all senders, from 0 to 1, and chooses the task that gets it back.
"""

import random
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import binary_column, number_column, numbers_of, python_values
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.cache.answers import ANSWER_COLUMN, Answers
from jobrunner.dataset.cache.arguments import Arguments, has_pickles, sent_records
from jobrunner.dataset.cache.calls import KEY_COLUMN, CachedApplication
from jobrunner.dataset.cache.encoding import decode_answer, keys_of
from jobrunner.dataset.cache.files import ALL_PREFIXES
from jobrunner.dataset.cache.tables import prefixes_of
from jobrunner.dataset.operators.chain import Operator, slices_of, small_batches
from jobrunner.dataset.operators.origins import derived, mark_of_row, task_cursor, yield_buffered
from jobrunner.dataset.operators.records.chunks import Chunk
from jobrunner.dataset.operators.spreading import PLACE_COLUMN, ReceiveBatches, with_sent_origin
from jobrunner.dataset.operators.tables.batches import GrowingSlices, select_columns, take, with_columns
from jobrunner.dataset.operators.tables.exchange import SUMMARY_COLUMN, Part, Partitioner, first_position, run_name
from jobrunner.dataset.operators.tables.keys import SortKey
from jobrunner.dataset.operators.tables.sorting import sorted_batches
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX
from jobrunner.engine.functions.context import StoredBatches, task
from jobrunner.engine.runtime.bad_results import ResultScreen
from jobrunner.engine.runtime.cursor import CursorMark
from jobrunner.engine.runtime.progress import with_progress
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.error_policy import ErrorPolicy

_PREFIX_COLUMN = f"{HIDDEN_PREFIX}cache_prefix"
_POSITION_COLUMN = f"{HIDDEN_PREFIX}cache_position"
_HOME_COLUMN = f"{HIDDEN_PREFIX}cache_home"

# The answers of this many rows are in memory at once. Each lookup lists the cache, so fewer would be slow.
_LOOKUP_ROWS = 8_192


def _with_keys(batch: pa.RecordBatch, arguments: Arguments) -> pa.RecordBatch:
    # The key of a file takes as long as reading it.
    keys = list(with_progress(keys_of(arguments.of_rows(batch)), task().progress))
    columns = {KEY_COLUMN: binary_column(keys), _PREFIX_COLUMN: number_column(prefixes_of(keys).astype(np.int64))}
    # A sort needs the same columns in all batches, also in those whose origin is unknown.
    if PLACE_COLUMN not in batch.schema.names:
        batch = with_columns(batch, {PLACE_COLUMN: binary_column([b""] * len(batch))})
    return with_columns(batch, columns)


def _is_summary(batch: pa.RecordBatch) -> bool:
    return SUMMARY_COLUMN in batch.schema.names


def _sorted_rows(edges: Iterable[StoredBatches], name: str) -> Iterator[pa.RecordBatch]:
    """Yield the rows in the order of a column, followed by the summaries."""
    summaries = []

    def rows() -> Iterator[pa.RecordBatch]:
        for batch in chain.from_iterable(edges):
            if _is_summary(batch):
                summaries.append(batch)
            else:
                yield batch

    yield from sorted_batches(rows(), [SortKey(name)])
    yield from summaries


# --- adding the answers ----------------------------------------------------------------------------------------------


class ByCacheKey(Partitioner, frozen=True):
    """Partition rows by equal ranges of their keys."""

    arguments: Arguments
    branches: int
    branch: int = 0

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Part]:
        current = task()
        position = first_position(self.branch)
        home = (self.branch + current.rank / current.stage_tasks) / self.branches

        # Two jobs that took the ranges in the same order would both pay for every key. So each run numbers them in its
        # own way, and hides their sizes from the scheduler, which would start with the largest.
        ranges = current.output_partitions
        partition_of_range = np.array(random.Random(run_name()).sample(range(ranges), ranges))
        current.hides_sizes = True

        for batch in small_batches(items):
            if _is_summary(batch):
                yield 0, batch
                continue

            batch = _with_keys(batch, self.arguments)
            positions = number_column(np.arange(position, position + len(batch)))
            position += len(batch)
            columns = {_POSITION_COLUMN: positions, _HOME_COLUMN: number_column(np.full(len(batch), home))}
            numbers = numbers_of(batch.column(_PREFIX_COLUMN)) * ranges // len(ALL_PREFIXES)
            yield partition_of_range[numbers], with_columns(batch, columns)


class AnswerRange(CachedApplication, frozen=True):
    """Add the answers to the rows of one range of keys, and send the rows home."""

    takes = "stored"
    gives = "partitioned"

    def run(self, items: Iterator[StoredBatches]) -> Iterator[Part]:
        answers = None
        for batch in slices_of(_sorted_rows(items, _PREFIX_COLUMN), max(_LOOKUP_ROWS, self.cache.batch_size)):
            if _is_summary(batch):
                yield 0, batch
                continue

            answers = answers or Answers(self, owned=_range_with(batch.column(_PREFIX_COLUMN)[0].as_py()))
            answered = answers.added_to(batch)
            homes = numbers_of(answered.column(_HOME_COLUMN))
            yield (homes * task().output_partitions).astype(np.int64), _for_decoding(answered, self.arguments)


def _range_with(prefix: int) -> range:
    """Return the prefixes that `ByCacheKey` sends to the same task as this one."""
    ranges = task().stage_tasks
    number = prefix * ranges // len(ALL_PREFIXES)
    return range(divide_up(number * len(ALL_PREFIXES), ranges), divide_up((number + 1) * len(ALL_PREFIXES), ranges))


def _for_decoding(batch: pa.RecordBatch, arguments: Arguments) -> pa.RecordBatch:
    """Drop the columns that only the calls need. The answers of `map` replace its records."""
    names = batch.schema.names if arguments.columns else (PLACE_COLUMN, _POSITION_COLUMN, ANSWER_COLUMN)
    dropped = (KEY_COLUMN, _PREFIX_COLUMN, _HOME_COLUMN, *arguments.columns)
    return select_columns(batch, [name for name in batch.schema.names if name in names and name not in dropped])


class ReceiveInOrder(ReceiveBatches, frozen=True):
    def start(self, items: Iterator[Any], hook_calls: list[Iterator[object]]) -> Iterator[object]:
        return super().start(iter([_sorted_rows(items, _POSITION_COLUMN)]), hook_calls)  # type: ignore[list-item]


class AnswerInPlace(CachedApplication, frozen=True):
    """Add the answers without a shuffle, so that a limit can stop the calls."""

    takes = gives = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        answers = Answers(self, owned=ALL_PREFIXES)
        for batch in slices_of(GrowingSlices().slices(items), _LOOKUP_ROWS):
            for answered in filter(len, answers.lazily_added_to(_with_keys(batch, self.arguments))):
                rows = with_sent_origin(_for_decoding(answered, self.arguments))
                # Records are read ahead, so the task may have gone on to another file.
                for unread in yield_buffered(rows) if has_pickles(batch) else [rows]:
                    yield from unread


# --- decoding the answers --------------------------------------------------------------------------------------------


def _decoded(batch: pa.RecordBatch) -> list[object]:
    """Decode each row's answer by itself, so that rows with equal arguments share no object."""
    return list(map(decode_answer, batch.column(ANSWER_COLUMN).to_pylist()))


def _at_their_places(batch: pa.RecordBatch, records: Iterable[object]) -> Iterator[object]:
    """Yield a record for each row. Errors meanwhile name the place of that row in the input."""
    cursor = task_cursor()
    pinned_before = cursor.pinned
    origin = mark_of_row(batch, 0).source
    for row, record in enumerate(records):
        cursor.pinned = CursorMark(origin, row, record)
        yield record
    cursor.pinned = pinned_before


class DecodeRecords(Operator, frozen=True):
    """Give the answers of `map`."""

    takes = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[object]:
        records = (_at_their_places(batch, _decoded(batch)) for batch in small_batches(items))
        return with_progress(chain.from_iterable(records), task().progress)


class AddColumn(Operator, frozen=True):
    """Give the rows with the answers of `apply` as a column. One that does not fit its type is a bad record."""

    name: str
    type: pa.DataType
    policy: ErrorPolicy

    takes = "batches"
    gives = "batches"

    @property
    def policies(self) -> tuple[ErrorPolicy, ...]:
        return () if self.policy.is_default else (self.policy,)

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[object]:
        screen = ResultScreen(self.policy, "converting")
        for batch in slices_of(items, _LOOKUP_ROWS):
            values = _decoded(batch)
            try:
                rows = np.arange(len(batch))
                column = column_of(values, self.type)
            except ColumnTypeError:
                rows = self._fitting_rows(batch, values, screen)
                column = column_of([values[row] for row in rows], self.type)

            screen.counts.records += len(rows)
            task().progress()
            names = [name for name in batch.schema.names if name not in (ANSWER_COLUMN, _POSITION_COLUMN)]
            result = with_columns(take(select_columns(batch, names), rows), {self.name: column})
            yield from derived(result, batch, rows)

    def _fitting_rows(self, batch: pa.RecordBatch, values: list[object], screen: ResultScreen) -> np.ndarray:
        def row_if_fitting(value: object) -> int:
            try:
                column_of([value], self.type)
            except ColumnTypeError as error:
                problem = f"the result {value!r:.200} does not fit type={self.type}: {error.reason or error}"
                raise NonRetryableError(f"apply: {problem}; it stays in the cache", is_bad_result=True) from None
            return task_cursor().mark().index

        traced = _at_their_places(batch, values)
        return np.fromiter(
            screen.each(row_if_fitting, traced) if screen.skips else map(row_if_fitting, traced), np.int64
        )


class AddField(Operator, frozen=True):
    """Turn the batches of `AddColumn` into the records that they carry, with the answer in place of the arguments."""

    name: str
    arguments: tuple[str, ...]

    takes = "batches"
    gives = "chunks"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[object]:
        # A projection follows. If its chunks spanned batches, it would cause calls that a limit does not need.
        return map(self._chunk, filter(len, items))

    def _chunk(self, batch: pa.RecordBatch) -> Chunk:
        rows = sent_records(batch)
        for row, answer in zip(rows, python_values(batch.column(self.name)), strict=True):
            for name in self.arguments:
                del row[name]
            row[self.name] = answer

        origin = mark_of_row(batch, 0).source
        return Chunk(rows, np.arange(len(rows)), lambda row: CursorMark(origin, row, rows[row]), are_dicts=True)
