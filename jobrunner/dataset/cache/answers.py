"""The answers of one attempt. Each row is a hit, causes a call, or shares the outcome of an earlier row with its key.

Memory does not depend on the size of the cache or of the task, because nothing is remembered between two batches. The
store and the notes have the outcomes of one batch before the next is looked up.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from functools import cached_property

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import binary_column
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.cache.calls import KEY_COLUMN, CachedApplication, Caller
from jobrunner.dataset.cache.directory import Directory
from jobrunner.dataset.cache.notes import FailureNotes
from jobrunner.dataset.cache.store import Store
from jobrunner.dataset.operators.fields import blame
from jobrunner.dataset.operators.origins import task_cursor
from jobrunner.dataset.operators.spreading import SentPositions
from jobrunner.dataset.operators.tables.batches import take, where, with_columns
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.slot_state import consecutive_failures
from jobrunner.engine.runtime.cursor import CursorMark
from jobrunner.support.errors import StorageFailed
from jobrunner.support.spec.file_counts import CACHE_CALLS, CACHE_HITS

ANSWER_COLUMN = f"{HIDDEN_PREFIX}cache_answer"


class _Lookup(msgspec.Struct, frozen=True):
    """What is known about the rows of one batch."""

    batch: pa.RecordBatch
    keys: Sequence[bytes]  # Of each row.
    answers: dict[bytes, bytes]
    failures: dict[bytes, str]  # The reason for each key whose call has failed.
    misses: dict[bytes, int]  # The first row of each key that had neither, in ascending order.


class Answers:
    """Adds answers to batches with a KEY_COLUMN. The attempt merges the files of the `owned` range of prefixes."""

    def __init__(self, step: CachedApplication, owned: range) -> None:
        assert step.policy is not None
        self._step = step
        self._policy = step.policy
        # No guard has seen the code of `jobrunner replay --code`, so its answers must stay out of the cache.
        self._store = Store(step.cache.directory or task().scratch_directory, owned)
        self._notes = FailureNotes(step.cache.url)
        # What is paid for must be stored even if a later step fails, or a limit stops reading.
        task().cleanup.callback(self._store.close)

    def added_to(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Return the rows with their answers, and set aside those whose call has failed."""
        lookup = self._look_up(batch)
        deque(self._make_calls(lookup), maxlen=0)

        paid = sorted(lookup.misses.keys() & lookup.answers.keys())
        if paid:
            # Another job may have stored an earlier answer meanwhile, which a rerun of this task would get.
            self._store.flush()
            lookup.answers.update(self._store.look_up(paid))
        return self._answered(lookup, range(len(batch)))

    def lazily_added_to(self, batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
        """Like `added_to`, but yield the finished rows before each call, which a limit may then make unnecessary."""
        lookup = self._look_up(batch)
        start = 0
        for row in self._make_calls(lookup):
            yield self._answered(lookup, range(start, row))
            start = row
        self._store.flush()
        yield self._answered(lookup, range(start, len(batch)))

    def _look_up(self, batch: pa.RecordBatch) -> _Lookup:
        keys = batch.column(KEY_COLUMN).to_pylist()
        wanted = sorted(set(keys))
        # A note wins, because another job may have stored an answer since this task has failed.
        failures = self._notes.look_up(wanted)
        answers = self._store.look_up([key for key in wanted if key not in failures])

        misses: dict[bytes, int] = {}
        for row, key in enumerate(keys):
            if key not in answers and key not in failures:
                misses.setdefault(key, row)

        task().count(CACHE_HITS, len(keys) - len(misses))
        task().progress()
        return _Lookup(batch, keys, answers, failures, misses)

    @cached_property
    def _caller(self) -> Caller:
        url = self._step.cache.url
        # A directory of the same name on this host would take the answers, and nobody would find them again.
        if not Directory(f"{url}/_code").sizes():
            fix = "use a directory that all hosts share, or a URL such as s3://bucket/answers"
            raise StorageFailed(f"cache: this worker does not see the submitter's {shown_url(url)}; {fix}", url=url)
        self._store.start_writing()
        return Caller(self._step, self._store)

    def _make_calls(self, lookup: _Lookup) -> Iterator[int]:
        """Add the outcome of each miss to the lookup. Yield the number of its row before waiting for it."""
        outcomes = None
        for key, row in lookup.misses.items():
            yield row
            # Only now is the function prepared, so that hits load no model.
            outcomes = outcomes or self._caller.outcomes(take(lookup.batch, np.array(list(lookup.misses.values()))))

            # Rows that always fail are the only misses of a later run. Among hits, they are no outage.
            if row and lookup.keys[row - 1] in lookup.answers:
                consecutive_failures.pop(self._policy.name, None)

            outcome = self._next_outcome(outcomes, lookup.batch, row)
            if isinstance(outcome, str):
                lookup.failures[key] = outcome
            else:
                lookup.answers[key] = outcome
            task().count(CACHE_CALLS, 1)
            task().progress()

        # The end of the calls checks whether the GPU seems broken.
        deque(outcomes or (), maxlen=0)

    def _next_outcome(self, outcomes: Iterator[bytes | str], batch: pa.RecordBatch, row: int) -> bytes | str:
        try:
            return next(outcomes)
        except Exception as error:
            # The rows of a call for columns come from anywhere in the input.
            if not self._step.cache.batch_format:
                record = self._step.arguments.shown_record(batch[row:])
                task_cursor().pinned = CursorMark(SentPositions(batch), row, record)
                blame(error, record)
            raise

    def _answered(self, lookup: _Lookup, rows: range) -> pa.RecordBatch:
        batch = lookup.batch[rows.start : rows.stop]
        keys = lookup.keys[rows.start : rows.stop]
        bad_records = task().bad_records
        bad_records.calls_of(self._policy).records += len(rows)

        if failed := {row: key for row, key in enumerate(keys) if key in lookup.failures}:
            self._notes.write({key: lookup.failures[key] for key in failed.values() if key in lookup.misses})
            positions = SentPositions(batch)
            for row, key in failed.items():
                record = self._step.arguments.shown_record(batch[row:])
                bad_records.failed(self._policy, positions.position(row), record, lookup.failures[key])
            batch = where(batch, np.array([key not in lookup.failures for key in keys]))

        answers = [lookup.answers[key] for key in keys if key not in lookup.failures]
        return with_columns(batch, {ANSWER_COLUMN: binary_column(answers, pa.large_binary())})
