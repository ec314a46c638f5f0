"""The calls of a function with `on_error` or `retries`, for jobs and datasets alike.

    record ─► call ─► all its results ──────────────────────────► the next operator, or the shuffle
               ▲ └─► error ─► no try left ─► "fail": raise
               └─── pause ◄────┘             "skip", "keep": BadRecords

A guard holds the results of a call until it has succeeded, so a failed call emits no partial results. Neither the code
that produces the record nor the code that consumes the results runs in a guard, so their errors are not caught.

A record is set aside only for its own fault. A failed batch is therefore halved until its bad rows are alone. If the
function has `setup_slot()`, a failure is *suspended* until a later call succeeds, which shows that the slot still
works. If none does, the function is set up again, and the suspended records get another try. A broken GPU
survives that, so a task whose last calls on a GPU have all failed is first retried elsewhere.
"""

import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from jobrunner.data.columns.arrow import copy_if_table
from jobrunner.data.columns.object_reuse import copy_if_mutable, item_bytes
from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.dict_rows import RowConversionError, rows_of
from jobrunner.engine.functions.calls import Application, ResultGroups
from jobrunner.engine.functions.context import PROGRESS_S, CallContext, SplitInfo, UnknownSplit, current_call, task
from jobrunner.engine.functions.rate_limit import RETRY_AFTER_MAX_S, RETRY_DELAY_MAX_S, CallLimits
from jobrunner.engine.functions.slot_state import consecutive_failures, slot_state
from jobrunner.engine.functions.user_function import TimedCalls, UserFunction
from jobrunner.engine.runtime.cursor import CursorMark, RecordCursor, TracedBatch
from jobrunner.engine.runtime.user_code import (
    IsolatedError,
    has_broken_cuda,
    is_debugger_quit,
    original_error,
    retry_after_s,
    summary,
    summary_with_causes,
)
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import JobrunnerError, NonRetryableError, TaskError
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spec.notes import CallCounts

# This many failures cause a setup. The number doubles with each setup that saves no record.
_SUSPENDED_MIN = 3

_SUSPENDED_MAX = 1_000
_SUSPENDED_BYTES_MAX = 128 << 20

# The fraction by which a pause may be shortened, so that concurrent calls do not retry together.
_JITTER = 0.25

# The global generator belongs to the user's functions, whose results depend on it.
_jitter = random.SystemRandom()

Results = Callable[[Any], Iterable[Any]]  # Calls the function for a record, perhaps lazily.

_wait_listeners: list[Callable[[str, float], None]] = []


def report_waits_to(listener: Callable[[str, float], None]) -> None:
    """Set the callback that receives the reason and the seconds of each wait that a service has asked for."""
    _wait_listeners[:] = [listener]


class RecordCall(msgspec.Struct, eq=False):
    """The call of a function for one record or batch, including its retries."""

    record: object  # The argument, or a copy of it if it may be needed again unmodified.
    split: SplitInfo | UnknownSplit | None
    mark: CursorMark | None  # The input record from which the argument comes. None means the cursor's current record.
    retries: int = 0
    items: deque[Any] = msgspec.field(default_factory=deque)
    named_rows: deque[tuple[str, Any]] = msgspec.field(default_factory=deque)  # (output name, row) pairs to write.
    error: BaseException | None = None
    began_at: float = msgspec.field(default_factory=time.monotonic)
    ended_at: float = 0.0  # 0 while it runs.

    def is_retried(self, error: BaseException, tries: int) -> bool:
        """Return whether to try again after `tries` failures."""
        return tries <= self.retries and may_be_caused_by_record(error)

    def deliver(self, cursor: RecordCursor, results: Callable[[], Iterable[Any]]) -> ResultGroups:
        """Write the named rows, and yield the results. Meanwhile, `task().split` and the cursor are the argument's."""
        current = task()
        split_before = current.split
        pinned_before = cursor.pinned
        current.split = self.split
        cursor.pinned = self.mark or pinned_before

        while self.named_rows:
            current.write_named(*self.named_rows.popleft())
        yield results()

        current.split = split_before
        cursor.pinned = pinned_before


class ErrorGuard:
    """Applies the error policy of one function in one task. `dropped` is emitted in place of a skipped record.

    With `gives_reasons`, the failure's reason is emitted instead, and the caller counts and sets aside the records.
    Pass all records to `run`, or else all finished calls to `settle`, followed by `finish`.
    """

    def __init__(
        self,
        policy: ErrorPolicy,
        limits: CallLimits,
        *,
        dropped: tuple[object, ...] = (),
        gives_reasons: bool = False,
        set_up_again: Callable[[], None] | None = None,
    ) -> None:
        self.policy = policy
        # Whoever makes the calls sets these. The first makes one with the given argument, and waits for its end.
        self.make_call: Callable[[RecordCall, object], None]
        self.wait_for_calls: Callable[[], None] = lambda: None

        self._backoff = Backoff(first_s=limits.retry_delay_s, max_s=RETRY_DELAY_MAX_S)
        self._held_until = 0.0  # No call starts before this time, which a service has named.
        self._dropped = dropped
        self._gives_reasons = gives_reasons
        self._task = task()
        self._bad_records: BadRecords = self._task.bad_records
        self._cursor: RecordCursor = self._task.cursor or RecordCursor()
        self._counts = CallCounts() if gives_reasons else self._bad_records.calls_of(policy)

        self._set_up_again = None if policy.on_error == "fail" else set_up_again
        self._set_up_at = 0.0
        self._suspended = deque[RecordCall]()  # Starts with a failure. Concurrent calls may add successes.
        self._repeats_calls = policy.retries > 0 or self._set_up_again is not None
        self._needs_original = self._repeats_calls or policy.on_error == "keep"

    def original(self, record: object) -> object:
        """Return a copy of the record if it may be retried or kept, because the function may modify its argument."""
        if self._needs_original and type(record) is not TracedBatch:
            # The pickle of a slice would include the whole table.
            return copy_if_mutable(copy_if_table(record))
        return record

    def pauses(self, tries: int) -> Iterator[float]:
        """Yield the backoff after `tries` failures as short sleeps, in seconds, and report progress after each."""
        left_s = self._backoff.pause_s(tries - 1) * _jitter.uniform(1 - _JITTER, 1)
        while left_s > 0:
            yield min(left_s, PROGRESS_S)
            left_s -= PROGRESS_S
            self._task.progress()

    def holds(self) -> Iterator[float]:
        """Like `pauses`, for what is left of the time in which the service wants no call."""
        while (left_s := self._held_until - time.monotonic()) > 0:
            yield min(left_s, PROGRESS_S)
            self._task.progress()

    def pauses_after(self, call: RecordCall, error: BaseException, tries: int) -> Iterator[float]:
        """Yield the sleeps that follow a failed try. If the error has a Retry-After, other calls must wait too."""
        is_retried = call.is_retried(error, tries)
        # A call that is set aside waits too. Otherwise the next record or task would be refused at once.
        is_set_aside = self.policy.on_error != "fail" and may_be_caused_by_record(error)
        if self.policy.retries and (is_retried or is_set_aside):
            self._hold(min(retry_after_s(error), RETRY_AFTER_MAX_S))
            if is_retried:
                yield from self.pauses(tries)
            yield from self.holds()

    def _hold(self, seconds: float) -> None:
        if seconds:
            self._held_until = max(self._held_until, time.monotonic() + seconds)
            for listener in _wait_listeners:
                listener(f"the service of {self.policy.name}, which has sent Retry-After: {seconds:.0f}", seconds)

    def run(
        self,
        function: UserFunction,
        calls: TimedCalls,
        apply: Application,
        records: Iterator[object],
        *,
        may_yield: bool = True,
    ) -> ResultGroups:
        """Make all calls of a function that is not concurrent. With `may_yield`, a call can fail after a result."""

        def results_of(call: Callable[..., Any], record: object) -> Iterable[Any]:
            return apply(call, iter((record,)))

        if function.prefetch is None and not may_yield and not self._repeats_calls:
            yield from (self._streamed(partial(apply, call), group) for call, group in calls.runs(records))
        elif function.prefetch is None:
            for call, group in calls.runs(records):
                yield from self.each(partial(results_of, call), group)
        else:
            for succeeded, group in function.prefetch(records):
                if succeeded:
                    # One call without results stands for all of them.
                    yield from self.settle(RecordCall(None, self._task.split, None))
                    self._counts.records += succeeded - 1
                    yield apply(function.call, group)
                else:
                    yield from self.each(partial(results_of, calls.call), group)
        yield from self.finish()

    def _streamed(self, results_of_all: Results, records: Iterator[object]) -> Iterator[object]:
        """Yield the results of calls that need not be held back. One loop makes all calls up to the next failure."""
        in_call: list[object] = []

        def arguments() -> Iterator[object]:
            for record in records:
                in_call.append(record if type(record) is str else self.original(record))
                self._counts.records += 1
                yield record
                in_call.clear()
                consecutive_failures.pop(self.policy.name, None)

        while True:
            try:
                yield from results_of_all(arguments())
                return
            except Exception as error:
                # An error between two calls comes from the code that produces the records.
                if not in_call:
                    raise
                dropped = self._handle_failure(in_call.pop(), error)
            yield from dropped

    def each(self, results_of: Results, records: Iterable[object]) -> ResultGroups:
        """Call a function that is not async for each record."""
        self.make_call = partial(self._call_with_retries, results_of)
        for record in records:
            original = self.original(record)
            if not self._repeats_calls and type(record) is not TracedBatch:
                yield self._finish_record(original, *self._call_once(results_of, record))
                continue

            call = RecordCall(original, self._task.split, None, self.policy.retries)
            self.make_call(call, record)
            if call.error is not None:
                call.mark = self._cursor.mark()
            yield from self.settle(call)

    def settle(self, call: RecordCall) -> ResultGroups:
        """Take the next finished call, and yield the results that are now final. Raises errors that are not skipped."""
        suspended = self._suspended
        if call.error is None:
            suspended.append(call)
            while suspended and (suspended[0].error is None or suspended[0].ended_at <= call.began_at):
                yield from self._deliver(suspended.popleft())
        elif self.policy.on_error == "fail" or not may_be_caused_by_record(call.error):
            yield from self._deliver(call)
        elif isinstance(call.record, TracedBatch) and len(call.record.rows) > 1:
            for half in call.record.halves():
                # Pausing at every level would multiply the time that one bad row takes.
                retries = self.policy.retries if len(half.rows) == 1 else 0
                yield from self.settle(self._repeat(replace(call, record=half), retries=retries))
        elif self._set_up_again is None:
            yield from self._deliver(call)
        elif call.began_at < self._set_up_at:
            yield from self.settle(self._repeat(call))
        else:
            # The frames of the traceback would keep the old model alive.
            call.error.__traceback__ = None
            suspended.append(call)
            if self._is_setup_due():
                yield from self._settle_suspended()

    def finish(self) -> ResultGroups:
        """Yield all remaining results. Raises TaskError if the task should be tried on another GPU."""
        yield from self._settle_suspended()

        failures = consecutive_failures.get(self.policy.name, 0)
        if self._counts.failed and failures >= min(_SUSPENDED_MIN, self._counts.records):
            self._suspect_gpu()

    def _suspect_gpu(self) -> None:
        if self._task.suspects_gpu:
            raise TaskError(f"the GPU may be broken, because {self.policy.name} keeps failing: {self._counts.reason}")

    def _settle_suspended(self) -> ResultGroups:
        """Give the suspended records their last try, and yield all remaining results."""
        if self._suspended:
            self._retry_suspended()
        while self._suspended:
            yield from self._deliver(self._suspended.popleft())

    def _is_setup_due(self) -> bool:
        records = [call.record for call in self._suspended if call.error is not None]
        until_setup = _SUSPENDED_MIN << slot_state().futile_setups.get(self.policy.name, 0)
        until_outage = self._bad_records.plan.consecutive_failures_max - consecutive_failures.get(self.policy.name, 0)
        would_stop_job = self._bad_records.plan.stops_at_outage and len(records) >= until_outage
        if would_stop_job or len(records) >= min(until_setup, _SUSPENDED_MAX):
            return True

        last = records[-1]
        last_bytes: int = last.rows.nbytes if isinstance(last, TracedBatch) else item_bytes(last)
        return len(records) * last_bytes >= _SUSPENDED_BYTES_MAX

    def _retry_suspended(self) -> None:
        """Set the function up again, and repeat the failed calls. The first is last, as it may have done the damage."""
        assert self._set_up_again is not None
        self.wait_for_calls()
        needs_setup = True
        failed_again = list[RecordCall]()  # Since the last setup.
        setups = 0
        saved = 0
        for index, failed in reversed(list(enumerate(self._suspended))):
            if failed.error is None:
                continue
            needs_setup = needs_setup or any(_may_have_caused(later, failed) for later in failed_again)
            if needs_setup and setups < _SUSPENDED_MIN + saved:
                self._set_up_again()
                self._set_up_at = time.monotonic()
                failed_again.clear()
                setups += 1

            repeated = self._suspended[index] = self._repeat(failed)
            saved += repeated.error is None
            # A new error shows that the slot was broken, and this record may have broken it again.
            needs_setup = repeated.error is not None and summary(repeated.error) != summary(failed.error)
            if repeated.error is not None:
                failed_again.append(failed)

        futile_setups = slot_state().futile_setups
        futile_setups[self.policy.name] = 0 if saved else futile_setups.get(self.policy.name, 0) + 1

    def _repeat(self, earlier: RecordCall, *, retries: int = 0) -> RecordCall:
        call = RecordCall(earlier.record, earlier.split, earlier.mark, retries)
        self.make_call(call, self.original(call.record))
        self._task.progress()
        return call

    def _deliver(self, call: RecordCall) -> ResultGroups:
        return call.deliver(self._cursor, lambda: self._finish_record(call.record, call.items, call.error))

    def _finish_record(self, original: object, results: Iterable[Any], error: BaseException | None) -> Iterable[Any]:
        """Count the current record after its last try, and return its results. Raises `error` unless it is skipped."""
        self._counts.records += len(original.rows) if type(original) is TracedBatch else 1
        if error is None:
            consecutive_failures.pop(self.policy.name, None)
            return results
        return self._handle_failure(original, error)

    def _handle_failure(self, original: object, error: BaseException) -> Iterable[Any]:
        if not may_be_caused_by_record(error):
            raise error
        if self.policy.on_error == "fail":
            if self.policy.retries:
                original_error(error).add_note(f"(the last of {self.policy.retries + 1} tries)")
            raise error

        reason = summary_with_causes(original_error(error))
        if self._gives_reasons:
            self._counts.failed += 1
            self._counts.reason = reason
        else:
            self._set_aside(original, reason)
        self._check_for_outage(reason)
        return (reason,) if self._gives_reasons else self._dropped

    def _set_aside(self, record: object, reason: str) -> None:
        if isinstance(record, TracedBatch):
            position = record.position()
            record = _only_row(record)
        else:
            mark = self._cursor.mark(is_durable=False)  # The input record that the task is processing.
            # A batch has no exact position.
            position = None if mark.record is msgspec.UNSET else mark.position()
        self._bad_records.failed(self.policy, position, record, reason)

    def _check_for_outage(self, reason: str) -> None:
        name = self.policy.name
        failures = consecutive_failures[name] = consecutive_failures.get(name, 0) + 1
        plan = self._bad_records.plan
        if failures < plan.consecutive_failures_max:
            return

        self._suspect_gpu()
        if plan.stops_at_outage:
            raise NonRetryableError(
                f"{name} failed for {failures} records in a row, last with {reason}; if this is an outage, resume the "
                "job once it is over, and otherwise raise input.consecutive_failures_max",
                has_too_many_bad_records=True,
            )
        self._task.warnings.add(
            f"{name} failed for at least {plan.consecutive_failures_max} records in a row, which may be an outage; "
            "the next run tries them again"
        )

    def _call_with_retries(self, results_of: Results, call: RecordCall, argument: object) -> None:
        """Call until a try succeeds or none is left. Only the last try writes to named outputs."""
        context = CallContext(call.split, call.named_rows)
        token = current_call.set(context)
        try:
            results, error = self._call_once(results_of, argument)
            tries = 1
            while error is not None:
                for pause_s in self.pauses_after(call, error, tries):
                    time.sleep(pause_s)
                if not call.is_retried(error, tries):
                    break
                call.named_rows.clear()
                results, error = self._call_once(results_of, self.original(call.record))
                tries += 1
        finally:
            current_call.reset(token)
            context.named_rows = None

        call.items.extend(results)
        call.error = error
        call.ended_at = time.monotonic()

    def _call_once(self, results_of: Results, record: object) -> tuple[list[Any], Exception | None]:
        results = []
        try:
            for result in results_of(record):
                results.append(result)
                self._task.progress()
        except Exception as error:
            return [], error
        return results, None


def _may_have_caused(later: RecordCall, earlier: RecordCall) -> bool:
    """Return whether the call for a later record may have overtaken another, and broken the slot for it."""
    assert later.error is not None and earlier.error is not None
    return later.began_at < earlier.ended_at and summary(later.error) != summary(earlier.error)


def _only_row(batch: TracedBatch) -> dict[str, object]:
    """Return the row of a batch of one. A value that Python cannot hold stays an Arrow array."""
    row: dict[str, object] = {}
    for index, name in enumerate(batch.rows.schema.names):
        try:
            row |= rows_of(batch.rows.select([index]))[0]
        except RowConversionError:
            row[name] = batch.rows.column(index)
    return row


def may_be_caused_by_record(error: BaseException) -> bool:
    """Return False for an error of the job or the worker. It would recur, so skipping would drop every record."""
    if isinstance(error, IsolatedError):
        # The function ran in a child process, and its error is already classified.
        return error.is_record_error
    if is_debugger_quit(error) or has_broken_cuda(error):
        return False
    if getattr(error, "is_bad_result", False):
        return True
    return isinstance(error, Exception) and not isinstance(error, JobrunnerError | MemoryError | ImportError)
