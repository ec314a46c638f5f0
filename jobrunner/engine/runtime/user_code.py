"""Support for calling user code: progress tracking, record positions, and error reports without jobrunner's frames."""

import bdb
import contextlib
import gc
import importlib.util
import os
import re
import sys
import sysconfig
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, compress, repeat
from operator import length_hint
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn

import msgspec

import jobrunner
from jobrunner.data.formats.detection import escape_surrogates
from jobrunner.data.formats.read_context import BadRecord
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.storage.filesystem import InputChanged
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.functions.context import SplitInfo, Task, UnknownSplit, task
from jobrunner.engine.functions.user_function import AWAIT_HINT
from jobrunner.protocol.values import EndCause
from jobrunner.support.error_text import shorten
from jobrunner.support.errors import BadInput, CorruptData, NonRetryableError, RequestRefused, StorageFailed, TaskError
from jobrunner.support.ids import RecordPosition

if TYPE_CHECKING:
    import pyarrow as pa

_PACKAGE_PATH = os.path.dirname(os.path.abspath(jobrunner.__file__)) + os.sep
_INTERNAL_PATHS = (_PACKAGE_PATH, "<frozen ", contextlib.__file__)  # Code through which jobrunner calls user code.
_LIBRARY_PATHS = (
    "<frozen ",
    # Cython frames have relative file names, such as pyarrow/ipc.pxi.
    *("fsspec/", "numpy/", "pyarrow/"),
    *(
        os.path.dirname(spec.origin) + os.sep
        for spec in map(importlib.util.find_spec, ("fsspec", "numpy", "pyarrow"))  # Does not import them.
        if spec is not None and spec.origin
    ),
)
_STDLIB_DIRECTORY = sysconfig.get_paths()["stdlib"] + os.sep
_MESSAGE_CHARS_MAX = 2_000
_TRACEBACK_CHARS_MAX = 16_000
RECORD_CHARS_MAX = 500
_DEBUGGER_HINT = "a worker has no terminal: for breakpoint(), run the job with --inline, or inline=True"
_NO_MODULE_HINT = (
    "(not installed on this worker: install the package there, or list it in requirements= (--requirements FILE); "
    "your own modules ship with the job if an import statement names them)"
)
_SKIP_HINT = '(on_error="skip" in the source, or --set input.bad_records=skip, drops such records; "keep" stores them)'
_STORAGE_ERRORS = (OSError, StorageFailed, CorruptData, RequestRefused)
_RECORD_ATTRIBUTE = "__jobrunner_record__"
_BATCH_ATTRIBUTE = "__jobrunner_batch__"
_UNAWAITED = re.compile("coroutine .* was never awaited")
_UNAWAITED_FILTER = ("error", _UNAWAITED, RuntimeWarning, None, 0)

# A faster step (the records between two progress reports) doubles the step size.
_FAST_STEP_S = 0.001

# A slower step resets the step size to 1.
_SLOW_STEP_S = 0.05

_STEP_MAX = 4_096

_memory_interrupt: MemoryError | None = None


class UserCodeError(Exception):
    """A wrapper for an error raised while mapping the record at `position`. `record` is a prefix of that record."""

    def __init__(self, error: BaseException, position: RecordPosition, record: str = "") -> None:
        super().__init__(summary(error))
        self.error = error
        self.position = position
        self.record = record


class FailureReport(msgspec.Struct, frozen=True):
    """An error as reported to the masters and the user."""

    cause: EndCause
    message: str
    traceback: str
    position: RecordPosition | None = None
    record: str = ""
    is_crash: bool = False  # The functions could not run in a child process. The masters treat this like a crash.


class IsolatedError(Exception):
    """The failure of a function that runs in a child process. `is_record_error` means that `on_error` may apply."""

    def __init__(self, report: FailureReport, *, is_record_error: bool = False) -> None:
        super().__init__(report.message)
        self.report = report
        self.is_record_error = is_record_error


# --- progress --------------------------------------------------------------------------------------------------------
#
# Records flow through `map`, `chain` and `compress`, which run in C, because per-record Python code would cost more
# than many map functions do. Records are therefore processed in steps. A step is a short iterator whose length hint is
# the number of remaining items, from which the record count and the current record can be derived at any time.


def with_progress(items: Iterable[Any], progress: Callable[[], None]) -> Iterator[Any]:
    """Yield `items`, and call `progress` after each step."""

    def steps() -> Iterator[Iterable[bool]]:
        # `compress` has already taken the first item, which may have been slow.
        progress()

        end_step = StepTimer(progress)
        size = 1
        while True:
            yield repeat(True, size)
            size = end_step(size)

    return compress(items, chain.from_iterable(steps()))


class CursorMark(msgspec.Struct, frozen=True, gc=False):
    """A saved position of a RecordCursor. Each record that is read ahead needs a mark, so it must be cheap."""

    source: RecordReader | None = None
    index: int = 0  # The record's position in the source's latest record list.
    record: object = msgspec.UNSET  # Unset for a batch.

    def position(self) -> RecordPosition | None:
        if self.source is None:
            return None
        return self.source.position(max(0, self.index))

    def shown_record(self) -> str:
        if self.record is msgspec.UNSET:
            return ""
        return _shown_record(self.record)


class BatchPositions(RecordReader):
    """The file positions of the rows in a source's current batch, saved once and shared by all slices of the batch."""

    def __init__(self, source: RecordReader, rows: int) -> None:
        self._source = source
        self._rows = rows
        self._saved: RecordReader | None = None

    def position(self, record: int) -> RecordPosition | None:
        return self._source.position(record)

    def positions(self, count: int) -> RecordReader:
        if self._saved is None:
            self._saved = self._source.positions(self._rows)
        return self._saved


class TracedBatch(msgspec.Struct, frozen=True):
    """The argument of a `map_batches` function, and where its rows come from."""

    rows: "pa.RecordBatch"
    rows_before: int  # The rows in the function's earlier batches in this task.
    origin: RecordReader  # The input positions of the rows, from the index `start` on.
    start: int = 0

    def halves(self) -> "tuple[TracedBatch, TracedBatch]":
        middle = len(self.rows) // 2
        first = TracedBatch(self.rows.slice(0, middle), self.rows_before, self.origin, self.start)
        second = TracedBatch(self.rows.slice(middle), self.rows_before + middle, self.origin, self.start + middle)
        return first, second

    def position(self, row: int = 0) -> RecordPosition | None:
        return self.origin.position(self.start + row)

    def describe(self) -> str:
        first = self.position()
        last = self.position(len(self.rows) - 1)
        if first and last and first.url == last.url and first.row and last.row:
            return f"rows {first.row} to {last.row} of the file"

        numbers = f"rows {self.rows_before + 1} to {self.rows_before + len(self.rows)} of this task"
        if first and last:
            return f"{numbers}, from {shown_url(str(first))} to {shown_url(str(last))}"
        return numbers


class RecordCursor:
    """The position of the record that the map function is processing."""

    def __init__(self) -> None:
        self._source: RecordReader | None = None
        self._end = 0  # End index of the current step in the source's latest record list.
        self._step: Iterator[object] = iter(())
        self._records: list[object] = []  # Records of the current step.
        self._count = 0  # The length of the source's latest record list.
        self._positions: RecordReader | None = None  # That list's file positions, for marks that outlive the list.
        self.pinned: CursorMark | None = None  # If set, errors name this record instead of the one read last.
        self.origins: dict[int, RecordReader] = {}  # The positions of the rows of batches in use, by the batch's id.

    def enter(self, source: RecordReader, count: int = 1) -> None:
        """Start a new batch, or a list of `count` records, from `source`."""
        self._source = source
        self._end = 0
        self._step = iter(())
        self._records = []
        self._count = count
        self._positions = None

    def leave(self) -> None:
        """Clear the current record until the next `enter`."""
        self._source = None
        self._step = iter(())

    def step(self, records: list[object], end: int) -> Iterator[object]:
        """Return an iterator over a slice of the record list that ends at index `end`."""
        self._end = end
        self._step = iter(records)
        self._records = records
        return self._step

    def mark(self, is_durable: bool = True) -> CursorMark:
        """Return a mark for the current record. Unless `is_durable`, it is valid only until the cursor advances."""
        if self.pinned is not None:
            return self.pinned
        if self._source is None:
            return CursorMark()
        if self._positions is None and is_durable:
            self._positions = self._source.positions(self._count)
        source = self._positions if is_durable else self._source
        from_end = length_hint(self._step) + 1
        if from_end > len(self._records):
            return CursorMark(source, self._end - from_end)
        return CursorMark(source, self._end - from_end, self._records[-from_end])

    def traced(
        self, records: Iterator[object], marks: list[CursorMark], splits: list[SplitInfo | UnknownSplit | None]
    ) -> Iterator[object]:
        """Yield records that derive from the cursor's, and append the `mark()` and the task's split of each.

        Calling `mark()` for each record would take as long as a cheap user function.
        """
        context = task()
        step = source = None
        for record in records:
            if step is self._step and self.pinned is None:
                last = ~length_hint(step)
                mark = CursorMark(source, self._end + last, self._records[last])
            else:
                mark = self.mark()
                is_in_step = self.pinned is None and mark.record is not msgspec.UNSET
                step = self._step if is_in_step else None
                source = mark.source

            marks.append(mark)
            splits.append(context.reader_split)
            yield record


def _shown_record(record: object) -> str:
    try:
        if isinstance(record, str):
            text = record[:RECORD_CHARS_MAX]
        else:
            text = repr(record)
    except Exception:
        # __repr__ may be user code.
        return ""
    return escape_surrogates(text[:RECORD_CHARS_MAX])


class StepTimer:
    """A callback that reports progress after each step and returns the next step size."""

    def __init__(self, progress: Callable[[], None]) -> None:
        self._progress = progress
        self._started = time.monotonic()

    def __call__(self, size: int) -> int:
        now = time.monotonic()
        started = self._started
        self._started = now
        self._progress()
        return next_step(size, now - started)


class Steps:
    """Cuts lists of records into steps, and reports progress after each. The steps shrink if the records are slow."""

    def __init__(self, current: Task | None = None) -> None:
        self._task = current or task()
        self._size = 1

    def of(self, lists: Iterable[list[Any]]) -> Iterator[list[Any]]:
        clock = self._task.clock
        for records in lists:
            end = 0
            while end < len(records):
                started = clock()
                step = records[end : end + self._size]
                end += len(step)
                yield step
                self._task.progress()
                self._size = next_step(self._size, clock() - started)


def next_step(size: int, seconds: float) -> int:
    """Return the next step size, given that `size` items took `seconds`. Slow items are processed one at a time."""
    if seconds < _FAST_STEP_S:
        return min(size * 2, _STEP_MAX)
    if seconds > _SLOW_STEP_S:
        return 1
    return size


# --- errors ----------------------------------------------------------------------------------------------------------


@contextmanager
def name_function_in_errors(name: str, *error_types: type[BaseException]) -> Iterator[None]:
    """Prefix the function's name to errors of the given types, which indicate invalid results."""
    try:
        yield
    except error_types as error:
        fields = getattr(error, "fields", {})
        raise type(error)(f"{name}: {error}", **fields) from error.__cause__


@contextmanager
def detecting_unawaited_coroutines() -> Iterator[None]:
    """Raise NonRetryableError after the block if synchronous code in it has dropped a coroutine without running it.

    This finds coroutines anywhere in a record, at no cost per record: Python warns when it deletes one. Async code is
    exempt, because libraries drop coroutines harmlessly when a call is cancelled. So is a coroutine that the garbage
    collector finds, unless the block has created it.
    """
    thread = threading.get_ident()
    dropped: list[str] = []
    previous_hook = sys.unraisablehook
    previous_depth = sys.get_coroutine_origin_tracking_depth()
    is_collecting = False

    def on_collection(phase: str, details: object) -> None:
        nonlocal is_collecting
        is_collecting = phase == "start"

    def on_unraisable(unraisable: "sys.UnraisableHookArgs") -> None:
        # Newer versions of Python do not pass the coroutine, so only the text of the warning describes it.
        # That text includes an origin if the coroutine was created while the block tracked origins.
        message, _, origin = str(unraisable.exc_value).partition("\n")
        is_unawaited = unraisable.exc_type is RuntimeWarning and _UNAWAITED.match(message)
        is_ours = threading.get_ident() == thread and (origin or not is_collecting)
        if not is_unawaited or not is_ours or _is_in_event_loop():
            previous_hook(unraisable)
        elif not dropped:
            dropped.append(message)

    warnings.filters.insert(0, _UNAWAITED_FILTER)  # type: ignore[attr-defined]
    sys.unraisablehook = on_unraisable
    sys.set_coroutine_origin_tracking_depth(1)
    gc.callbacks.append(on_collection)
    try:
        yield
    finally:
        gc.callbacks.remove(on_collection)
        sys.set_coroutine_origin_tracking_depth(previous_depth)
        sys.unraisablehook = previous_hook
        # User code has reset the filters.
        with contextlib.suppress(ValueError):
            warnings.filters.remove(_UNAWAITED_FILTER)  # type: ignore[attr-defined]
    if dropped:
        raise NonRetryableError(f"{dropped[0]}, so it never ran: {AWAIT_HINT}")


def interrupt_for_memory(message: str) -> NoReturn:
    """Raise MemoryError, and fail the attempt even if its code catches that. The process must run no further one."""
    global _memory_interrupt
    _memory_interrupt = MemoryError(message)
    raise _memory_interrupt


@contextmanager
def failing_if_interrupted() -> Iterator[None]:
    """After `interrupt_for_memory`, end the block with that error, whatever the block returns or raises.

    User code may take the error for the fault of a record, and libraries turn it into errors of their own.
    """
    try:
        yield
    except BaseException as error:
        if _memory_interrupt is None or original_error(error) is _memory_interrupt:
            raise
    if _memory_interrupt is not None:
        raise _memory_interrupt


def _is_in_event_loop() -> bool:
    asyncio = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None


def original_error(error: BaseException) -> BaseException:
    """Return the error that user code raised, without wrappers.

    Python converts a StopIteration that escapes a generator into a RuntimeError, whose traceback lacks the user's line.
    """
    if isinstance(error, UserCodeError):
        error = error.error
    cause = error.__cause__
    if isinstance(cause, StopIteration) and str(error) == "generator raised StopIteration":
        return cause
    return error


def blame_record(error: BaseException, record: object) -> None:
    """Make the failure report show `record`, the failed call's argument, instead of the stage's input record."""
    if isinstance(record, TracedBatch):
        error.__dict__.setdefault(_BATCH_ATTRIBUTE, record)
    else:
        error.__dict__.setdefault(_RECORD_ATTRIBUTE, _shown_record(record))


def describe_failure(error: BaseException) -> FailureReport:
    position = None
    record = ""
    if isinstance(error, UserCodeError):
        position = error.position
        record = error.record
        if not record and _RECORD_ATTRIBUTE in original_error(error).__dict__:
            # Only the offset of the batch's first row is known.
            position = RecordPosition(position.url, -1)
    elif isinstance(error, BadInput):
        position = RecordPosition(error.fields["url"], error.fields["offset"])
        if isinstance(error, BadRecord):
            error.add_note(_SKIP_HINT)

    error = original_error(error)
    record = error.__dict__.get(_RECORD_ATTRIBUTE, record)
    if batch := error.__dict__.pop(_BATCH_ATTRIBUTE, None):
        error.add_note(f"(in the batch of {batch.describe()})")
        position = batch.position() or (position and RecordPosition(position.url, -1))

    if isinstance(error, IsolatedError):
        return msgspec.structs.replace(error.report, message=summary(error), position=position, record=record)
    if isinstance(error, ModuleNotFoundError):
        error.add_note(_NO_MODULE_HINT)
    if is_debugger_quit(error):
        error.add_note(_DEBUGGER_HINT)
    return FailureReport(
        cause=_cause(error), message=summary(error), traceback=user_traceback(error), position=position, record=record
    )


def is_debugger_quit(error: BaseException) -> bool:
    """Return whether an error comes from quitting pdb, which a worker does at once, because it has no input."""
    error = original_error(error)
    if not isinstance(error, SystemExit):
        return isinstance(error, bdb.BdbQuit)

    # Since Python 3.14, quitting at a breakpoint calls sys.exit().
    return any(frame.f_globals.get("__name__") == "pdb" for frame, _ in traceback.walk_tb(error.__traceback__))


def summary(error: BaseException) -> str:
    """Return the last line that Python prints for an error."""
    if isinstance(error, IsolatedError):
        return "\n".join([error.report.message, *getattr(error, "__notes__", ())])
    try:
        text = "".join(traceback.format_exception_only(error)).strip()
        if type(error).__module__.partition(".")[0] == "jobrunner":
            text = text.removeprefix(f"{type(error).__module__}.")
        if text == "StopIteration":
            text += ": next() found nothing; next(items, None) would return None"
    except Exception:
        # The error's __str__ may be user code.
        text = type(error).__name__
    return escape_surrogates(shorten(text, _MESSAGE_CHARS_MAX))


def user_traceback(error: BaseException) -> str:
    """Return the traceback, starting at the first frame outside jobrunner.

    It is empty if no user code was running (as with `map=len`), for errors about invalid results, and for errors of
    the storage that jobrunner itself uses.
    """
    first_frame = first_external_frame(error)
    if first_frame is None or (isinstance(error, (TaskError, *_STORAGE_ERRORS)) and not raised_by_user(error)):
        return ""
    try:
        shown = traceback.TracebackException(type(error), error, first_frame)
        # Drop the frames of param() and of the memory signal handler.
        while shown.stack[-1].filename.startswith(_PACKAGE_PATH):
            shown.stack.pop()
        text = "".join(shown.format())
    except Exception:
        return summary(error)
    if len(text) > _TRACEBACK_CHARS_MAX:
        half = _TRACEBACK_CHARS_MAX // 2
        text = text[:half] + "\n... (shortened)\n" + text[-half:]
    return escape_surrogates(text)


def _cause(error: BaseException) -> EndCause:
    if isinstance(error, MemoryError):
        return EndCause.MEMORY
    if isinstance(error, NonRetryableError) or is_debugger_quit(error):
        return EndCause.FATAL
    if isinstance(error, InputChanged):
        return EndCause.INPUT_CHANGED
    if isinstance(error, _STORAGE_ERRORS) and not raised_by_user(error):
        return EndCause.STORAGE
    return EndCause.EXCEPTION


def first_external_frame(error: BaseException) -> TracebackType | None:
    """Return the first frame that belongs neither to jobrunner, nor to Python's import system or contextlib."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith(_INTERNAL_PATHS):
        trace = trace.tb_next
    return trace


def raised_by_user(error: BaseException) -> bool:
    """Return whether jobrunner was calling user code, not one of its own libraries, when the error was raised."""
    trace = first_external_frame(error)
    if trace is None:
        return False
    file = trace.tb_frame.f_code.co_filename
    is_stdlib = file.startswith(_STDLIB_DIRECTORY) and "-packages" not in file
    return not is_stdlib and not file.startswith(_LIBRARY_PATHS)
