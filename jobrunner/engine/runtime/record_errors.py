"""The calls of a function with `on_error` or `retries`, for jobs and datasets alike.

    record ─► call ─► all its results ──────────────────────────► the next operator, or the shuffle
               ▲ └─► error ─► no try left ─► "fail": raise
               └─── pause ◄────┘             "skip", "keep": BadRecords

A guard holds the results of a call until it has succeeded, so a failed call emits no partial results. Neither the code
that produces the record nor the code that consumes the results runs in a guard, so their errors are not caught.
"""

import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from jobrunner.data.columns.arrow import copy_if_table
from jobrunner.data.columns.object_reuse import defensive_copy
from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.engine.functions.context import PROGRESS_S, CallContext, current_call, task
from jobrunner.engine.functions.rate_limit import RETRY_DELAY_MAX_S, CallLimits
from jobrunner.engine.runtime.user_code import IsolatedError, RecordCursor, original_error, summary
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.spec.error_policy import ErrorPolicy

_JITTER = 0.25  # The fraction by which a pause may be shortened, so that concurrent calls do not retry together.

_jitter = random.SystemRandom()  # The global generator belongs to the user's functions, whose results depend on it.

Results = Callable[[Any], Iterable[Any]]  # Calls the function for a record, perhaps lazily.


class ErrorGuard:
    """Applies the error policy of one function in one task. `dropped` is emitted in place of a skipped record."""

    def __init__(self, policy: ErrorPolicy, limits: CallLimits, *, dropped: tuple[object, ...] = ()) -> None:
        self.policy = policy
        self._backoff = Backoff(first_s=limits.retry_delay_s, max_s=RETRY_DELAY_MAX_S)
        self._dropped = dropped
        self._task = task()
        self._bad_records: BadRecords = self._task.bad_records
        self._cursor: RecordCursor = self._task.cursor or RecordCursor()
        self._counts = self._bad_records.calls_of(policy)
        self._needs_original = policy.retries > 0 or policy.on_error == "keep"

    def original(self, record: object) -> object:
        """Return a copy of the record if it may be retried or kept, because the function may modify its argument."""
        if self._needs_original:
            return defensive_copy(copy_if_table(record))  # The pickle of a slice would include the whole table.
        return record

    def is_retried(self, error: BaseException, tries: int) -> bool:
        """Return whether to retry a call that has failed `tries` times."""
        return tries <= self.policy.retries and may_be_caused_by_record(error)

    def pauses(self, tries: int) -> Iterator[float]:
        """Yield the backoff after `tries` failures as short sleeps, in seconds, and report progress after each."""
        left_s = self._backoff.pause_s(tries - 1) * _jitter.uniform(1 - _JITTER, 1)
        while left_s > 0:
            yield min(left_s, PROGRESS_S)
            left_s -= PROGRESS_S
            self._task.progress()

    def finish_record(self, original: object, results: Iterable[Any], error: BaseException | None) -> Iterable[Any]:
        """Count the current record after its last try, and return its results. Raises `error` unless it is skipped."""
        self._counts.records += 1
        if error is None:
            return results
        if not may_be_caused_by_record(error):
            raise error
        if self.policy.on_error == "fail":
            if self.policy.retries:
                original_error(error).add_note(f"(the last of {self.policy.retries + 1} tries)")
            raise error
        reason = summary(original_error(error))
        mark = self._cursor.mark(is_durable=False)  # The input record that the task is processing.
        position = None if mark.record is msgspec.UNSET else mark.position()  # A batch has no exact position.
        self._bad_records.failed(self.policy, position, original, reason)
        return self._dropped

    def each(self, results_of: Results, records: Iterable[object]) -> Iterator[Iterable[Any]]:
        """Call a function that is not async for each record, and yield the results of each."""
        for record in records:
            if self.policy.retries:
                yield self._call_with_retries(results_of, record)
            else:
                original = self.original(record)
                yield self.finish_record(original, *self._call_once(results_of, record))

    def _call_with_retries(self, results_of: Results, record: object) -> Iterable[Any]:
        """Call until a try succeeds or none is left. Only the last try writes to named outputs."""
        original = self.original(record)
        named_rows = deque[tuple[str, object]]()
        context = CallContext(self._task.split, named_rows)
        token = current_call.set(context)
        try:
            results, error = self._call_once(results_of, record)
            tries = 1
            while error is not None and self.is_retried(error, tries):
                for pause_s in self.pauses(tries):
                    time.sleep(pause_s)
                named_rows.clear()
                results, error = self._call_once(results_of, defensive_copy(original))
                tries += 1
        finally:
            current_call.reset(token)
            context.named_rows = None
        for name, row in named_rows:
            self._task.write_named(name, row)
        return self.finish_record(original, results, error)

    def _call_once(self, results_of: Results, record: object) -> tuple[list[Any], Exception | None]:
        results = []
        try:
            for result in results_of(record):
                results.append(result)
                self._task.progress()
        except Exception as error:
            return [], error
        return results, None


def may_be_caused_by_record(error: BaseException) -> bool:
    """Return False for an error of the job or the worker. It would recur, so skipping would drop every record."""
    if isinstance(error, IsolatedError):  # The function ran in a child process, and its error is already classified.
        return error.is_record_error
    return isinstance(error, Exception) and not isinstance(error, JobrunnerError | MemoryError | ImportError)
