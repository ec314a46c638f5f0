"""Reports of errors in user code, without jobrunner's frames."""

import bdb
import contextlib
import importlib.util
import os
import sysconfig
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from types import TracebackType
from typing import TYPE_CHECKING, Any

import msgspec

import jobrunner
from jobrunner.data.formats.detection import escape_surrogates
from jobrunner.data.formats.read_context import BadRecord
from jobrunner.data.storage.filesystem import InputChanged
from jobrunner.data.storage.retries import parse_retry_after
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.functions.traits import FunctionTraits
from jobrunner.engine.functions.user_function import function_name
from jobrunner.engine.runtime.cursor import TracedBatch, shown_record_of
from jobrunner.engine.shipping.loading.gpus import gpus
from jobrunner.protocol.values import EndCause
from jobrunner.support.error_text import shorten
from jobrunner.support.errors import BadInput, CorruptData, NonRetryableError, RequestRefused, StorageFailed, TaskError
from jobrunner.support.ids import RecordPosition

if TYPE_CHECKING:
    pass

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
_CAUSES_MAX = 20  # A chain may be a cycle.
_TRACEBACK_CHARS_MAX = 16_000
_DEBUGGER_HINT = "a worker has no terminal: for breakpoint(), run the job with --inline, or inline=True"
_NO_MODULE_HINT = (
    "(not installed on this worker: install the package there, or list it in requirements= (--requirements FILE); "
    "your own modules ship with the job if an import statement names them)"
)
_SKIP_HINT = '(on_error="skip" in the source, or --set input.bad_records=skip, drops such records; "keep" stores them)'
_STORAGE_ERRORS = (OSError, StorageFailed, CorruptData, RequestRefused)
_RECORD_ATTRIBUTE = "__jobrunner_record__"
_BATCH_ATTRIBUTE = "__jobrunner_batch__"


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
    is_crash: bool = False  # The functions could not run in a child process, or have broken the CUDA context.


class IsolatedError(Exception):
    """The failure of a function that runs in a child process. `is_record_error` means that `on_error` may apply."""

    def __init__(self, report: FailureReport, *, is_record_error: bool = False, retry_after_s: float = 0.0) -> None:
        super().__init__(report.message)
        self.retry_after_s = retry_after_s
        self.report = report
        self.is_record_error = is_record_error


def source_of_results(role: str, name: str, traits: FunctionTraits) -> str:
    """Return what an error about a stage's results names. A dataset's stage has several functions, or none."""
    if traits.functions is None:
        return f"{role} function {name}"
    if traits.result_policy is not None:
        return f"the results of {traits.result_policy.name}"
    if traits.functions:
        return f"the records after {function_name(traits.functions[-1])}"
    return "the records of the dataset"


@contextmanager
def name_function_in_errors(name: str, *error_types: type[BaseException]) -> Iterator[None]:
    """Prefix the function's name to errors of the given types, which indicate invalid results."""
    try:
        yield
    except error_types as error:
        fields = getattr(error, "fields", {})
        raise type(error)(f"{name}: {error}", **fields) from error.__cause__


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
        error.__dict__.setdefault(_RECORD_ATTRIBUTE, shown_record_of(record))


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
        # Skipping would lose every row that has an accent, although only the encoding is wrong.
        if isinstance(error, BadRecord) and not isinstance(error.__cause__, UnicodeError):
            error.add_note(_SKIP_HINT)

    error = original_error(error)
    record = error.__dict__.get(_RECORD_ATTRIBUTE, record)
    if batch := error.__dict__.pop(_BATCH_ATTRIBUTE, None):
        error.add_note(f"(in the batch of {batch.describe()})")
        position = batch.position() or (position and RecordPosition(position.url, -1))
    if position is not None:
        # The masters keep the position and show it to everyone, and a URL may have a signature.
        position = msgspec.structs.replace(position, url=shown_url(position.url))

    if isinstance(error, IsolatedError):
        return msgspec.structs.replace(error.report, message=summary(error), position=position, record=record)
    if isinstance(error, ModuleNotFoundError):
        error.add_note(_NO_MODULE_HINT)
    if is_debugger_quit(error):
        error.add_note(_DEBUGGER_HINT)
    is_crash = has_broken_cuda(error)
    cause = EndCause.EXITED if is_crash else _cause(error)
    return FailureReport(cause, summary(error), user_traceback(error), position, record, is_crash=is_crash)


def has_broken_cuda(error: BaseException) -> bool:
    """Return whether an error has left this process's GPU unusable. Only a new process helps, as after a crash."""
    return gpus.may_be_broken_by(summary_with_causes(original_error(error)))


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


def summary_with_causes(error: BaseException) -> str:
    """Like `summary`, but also name the first exception of a group and the root of a chain, as a traceback would."""
    chain = _with_inner_errors(error)
    members = [inner for outer, inner in pairwise(chain) if isinstance(outer, BaseExceptionGroup)]
    root = chain[-1:] if len(chain) > 1 else []
    causes = [cause for cause in (*members, *root) if not isinstance(cause, BaseExceptionGroup)]
    return "; caused by ".join(dict.fromkeys(map(summary, [error, *causes])))


def retry_after_s(error: BaseException) -> float:
    """Return the seconds in the header Retry-After of the response that an error or its cause carries, or else 0."""
    if isinstance(error, IsolatedError):
        return error.retry_after_s
    for inner in _with_inner_errors(error):
        # These attributes may be anything, and user code may compute them.
        with suppress(Exception):
            # requests, httpx and the OpenAI client attach the response. urllib and aiohttp copy its headers.
            response: Any = getattr(inner, "response", inner)
            if seconds := parse_retry_after(response.headers.get("Retry-After")):
                return seconds
    return 0.0


def _with_inner_errors(error: BaseException) -> list[BaseException]:
    chain = [error]
    while len(chain) < _CAUSES_MAX and (inner := _inner_error(chain[-1])) is not None:
        chain.append(inner)
    return chain


def _inner_error(error: BaseException) -> BaseException | None:
    if isinstance(error, BaseExceptionGroup):
        return error.exceptions[0]
    if error.__suppress_context__:
        return error.__cause__

    # If jobrunner has caught the context, as before a retry, it belongs to another call.
    trace = getattr(error.__context__, "__traceback__", None)
    is_ours = trace is not None and trace.tb_frame.f_code.co_filename.startswith(_PACKAGE_PATH)
    return None if is_ours else error.__context__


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
