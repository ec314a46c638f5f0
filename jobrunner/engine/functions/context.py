"""The task context available to user code: `task()`, `counter()`, `param()` and `named_output()`.

A process has at most one current task. Map and reduce attempts set it while user code runs, including under
`jobrunner.testing.run_inline`. Without a current task, `task()` raises OutsideTask, while `counter()` and
`param(default=...)` work, so that a test can call a function directly.
"""

import copy
import os
import re
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import InitVar, dataclass, field
from numbers import Number
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, TypeVar, cast, overload

import msgspec

from jobrunner.support.encoding.big_integers import MSGPACK_INTEGERS
from jobrunner.support.errors import JobrunnerError, NonRetryableError, SpecError
from jobrunner.support.ids import AttemptId, JobId
from jobrunner.support.spec.notes import AttemptNotes
from jobrunner.support.spec.params import MISSING, TASK_COUNT, TASK_NUMBER, Params, TaskParams, names_read, read_outside
from jobrunner.support.spec.scan_hints import ScanHints
from jobrunner.support.system.files import make_directories

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")

IN_TASK = "JOBRUNNER_IN_TASK"  # An environment variable, which the programs that a task starts inherit.
PROGRESS_S = 0.2  # Minimum interval between progress messages to the agent.

# All counters must fit in one message.
COUNTERS_MAX = 500

NAME_CHARS_MAX = 200

# Only a stage's first tasks report the `detail` of an error, to keep the masters' log small.
_TASKS_WITH_DETAIL = 4

_BUILT_IN_COUNTERS = re.compile(
    r"jobrunner\..*|(map|reduce)\.output_records|input\.(records|bytes|undecodable_lines|bad_records|bad_records_kept)"
    r"|input\.(unreadable|rescanned)_records|join\.(filtered_rows|skipped_files)"
    r"|output\.(inserted|updated|deleted|merged|rows_to_write)",
    re.DOTALL,
)


def is_built_in(counter_name: str) -> bool:
    return _BUILT_IN_COUNTERS.fullmatch(counter_name) is not None


class OutsideTask(JobrunnerError):
    """Something that needs a running task was called outside a map or reduce function."""


class SplitInfo(msgspec.Struct, frozen=True):
    """The part of an input file that a map task is reading. `start` and `length` are in bytes."""

    path: str
    start: int
    length: int


class UnknownSplit(msgspec.Struct, frozen=True):
    """A placeholder for SplitInfo while a task that reads several files has no current record."""

    files: int  # 0 in the later stages of a dataset.

    def _refuse(self) -> NoReturn:
        remedy = 'pass include_file_paths="file" to the source, or read task().split in the first function after it'
        if not self.files:
            raise NonRetryableError(f"task().split: the file of this record is no longer known; {remedy}")
        raise NonRetryableError(
            f"task().split: this task reads {self.files} files, and has no current record; read it while processing "
            f"a record, or use one task per file with --set input.split_files_max=1; in a dataset, {remedy}"
        )

    path = start = length = property(_refuse)


class StoredBatches(Protocol):
    """The record batches that a task receives from one parent stage, whose function assigns them to partitions."""

    def __iter__(self) -> Iterator["pa.RecordBatch"]:
        """Yield non-empty batches by parent task, then in the order written. Each call starts over.

        Small batches may have been joined, and large ones cut. Raises CorruptData.
        """
        ...

    @property
    def rows(self) -> int: ...

    @property
    def bytes(self) -> int:
        """The size of all batches in memory."""
        ...


class CallContext(msgspec.Struct):
    """The context of a call that may be retried, or that is still running while its task reads later records."""

    split: SplitInfo | UnknownSplit | None
    # Rows for named outputs, which are written in the order of the input. None once the call has returned.
    named_rows: deque[tuple[str, object]] | None


current_call: ContextVar[CallContext | None] = ContextVar("current_call", default=None)


class Counter(msgspec.Struct):
    """A named integer that is summed over all tasks of the job. `value` is the current attempt's share."""

    name: str
    value: int = 0

    def add(self, amount: int = 1) -> None:
        """Add `amount`, which may be negative. Raises NonRetryableError if it is not a whole number."""
        if type(amount) is not int:
            amount = _whole_number(self.name, amount)

        # Keep calls out of this statement: a thread switch could lose an update.
        self.value += amount


def _whole_number(counter_name: str, amount: Any) -> int:
    integer = int(amount)
    # Strings and Arrow scalars never equal an int.
    is_number = isinstance(amount, Number)
    if integer == amount or (not is_number and float(integer) == float(amount)):
        return integer
    raise NonRetryableError(
        f"counter {counter_name!r} can only count whole numbers, not {amount!r:.100}; count in a smaller unit, such as "
        "round(seconds * 1000), or yield the amounts to Sum()"
    )


class _UnboundCounter(Counter):
    """A counter that was created outside a task, for example at the top level of a module.

    It holds no count itself, because a changing global would change the fingerprint that `resume` compares.
    """

    @property  # type: ignore[misc]  # It hides the field.
    def value(self) -> int:
        return self._active_counter().value

    @value.setter
    def value(self, value: int) -> None:
        self._active_counter().value = value

    def add(self, amount: int = 1) -> None:
        self._active_counter().add(amount)

    def _active_counter(self) -> Counter:
        if _current is not None:
            return _current.counter(self.name)
        if IN_TASK in os.environ:
            raise OutsideTask(f"counter {self.name!r}: a child process of a task cannot count; return the amount")
        return _counters_outside_task.setdefault(self.name, Counter(self.name))


class NamedOutput(msgspec.Struct, frozen=True):
    """One of the outputs that `Job(outputs=...)` declares."""

    name: str

    def write(self, row: object) -> None:
        """Write a row (a dict, a dataclass or a pydantic model), or all rows of a pyarrow table or record batch.

        The row is copied. It becomes part of the output only if the other results of this attempt do. Fails the job if
        the name is not declared, or if a combine or partition function calls this.
        """
        call = current_call.get()
        if call is not None and (rows := call.named_rows) is not None:
            rows.append((self.name, copy.deepcopy(row)))
        else:
            task().write_named(self.name, row)


def _refuse_named_row(name: str, row: object) -> None:
    raise NonRetryableError(
        f"named_output({name!r}) was written too early; write in a map or reduce function, setup() or close()"
    )


@dataclass(slots=True)
class Task:
    """The attempt running in this process. Users see only the members that `TaskContext` lists."""

    attempt_id: AttemptId
    given_params: InitVar[Params]
    scratch: str  # Path of `scratch_directory`, which is created on first use.
    on_progress: Callable[[], None] = lambda: None
    counters: dict[str, Counter] = field(default_factory=dict)
    clock: Callable[[], float] = time.monotonic
    plan: Any = None  # The JobPlan.
    parameters: TaskParams = field(init=False)
    # For each broadcast edge of the task's stage, a function that reads its pairs, by source task and then by key.
    broadcasts: dict[str, Callable[[], Iterator[tuple[Any, Any]]]] = field(default_factory=dict, init=False)
    stored_broadcasts: dict[str, StoredBatches] = field(default_factory=dict, init=False)  # Edges that carry batches.
    cache: list[tuple[object, Any]] = field(default_factory=list, init=False)  # The keys and values of `cached`.
    scan_hints: ScanHints = field(default_factory=ScanHints, init=False)
    reader_split: SplitInfo | UnknownSplit | None = field(default=None, init=False)  # `split` outside concurrent calls.
    whole_split: SplitInfo | UnknownSplit | None = field(default=None, init=False)  # `split` if no record is current.
    write_named: Callable[[str, object], None] = field(default=_refuse_named_row, init=False)  # Set by the attempt.
    cursor: Any = field(default=None, init=False)  # The RecordCursor of the attempt.
    bad_records: Any = field(default=None, init=False)  # The BadRecords of the attempt.
    summary_rows: int = field(default=0, init=False)  # Stored rows that describe the others.
    result_screen: Any = field(default=None, init=False)  # The ResultScreen for what the attempt stores or writes.
    mask_secrets: Callable[[str], str] = field(default=str, init=False)  # For the names of the user's counters.
    suspects_gpu: bool = field(default=False, init=False)  # See `Start.suspects_gpu`.
    warnings: set[str] = field(default_factory=set, init=False)  # This field and the next two go to AttemptNotes.
    provisional_errors: dict[str, str] = field(default_factory=dict, init=False)  # See `fail_provisionally`.
    dismissed: set[str] = field(default_factory=set, init=False)
    # For datasets: by operation, a function that returns the field names seen so far. See dataset/operators/fields.py.
    noted_fields: dict[int, Callable[[], dict[object, bool]]] = field(default_factory=dict, init=False)
    hot_keys: dict[str, int] = field(default_factory=dict, init=False)  # Estimated rows, for a shuffle of batches.
    hides_sizes: bool = field(default=False, init=False)  # The masters must not learn the sizes of its partitions.
    cleanup: ExitStack = field(default_factory=ExitStack, init=False)  # It closes when the task ends, even in failure.
    _last_progress_at: float = field(default=0.0, init=False)

    def __post_init__(self, given_params: Params) -> None:
        self.parameters = TaskParams(given_params)
        # The agent already counts the start as progress.
        self._last_progress_at = self.clock()

    @property
    def params(self) -> Params:
        """A copy of all job parameters, as `param` returns them without a default."""
        return dict(self.parameters.read_all())

    @property
    def split(self) -> SplitInfo | UnknownSplit | None:
        """The byte range that contains the current record. None in reduce tasks and in later steps."""
        call = current_call.get()
        if call is None:
            return self.reader_split
        return call.split

    @split.setter
    def split(self, split: SplitInfo | UnknownSplit | None) -> None:
        self.reader_split = split

    @property
    def job(self) -> JobId:
        return self.attempt_id.job

    @property
    def stage(self) -> str:
        return self.attempt_id.stage

    @property
    def partition(self) -> int:
        # A resumed run may then reuse this task's output only under the same number.
        names_read.add(TASK_NUMBER)
        return self.attempt_id.partition

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 0."""
        return self.attempt_id.attempt

    @property
    def rank(self) -> int:
        """The place of the task's rows among those of its stage. This property and the next five are internal."""
        names_read.add(TASK_NUMBER)
        return self.attempt_id.task.rank

    @property
    def stage_tasks(self) -> int:
        """The planned number of tasks of the stage."""
        # A resumed run may then reuse this task's output only if the count is the same.
        names_read.add(TASK_COUNT)
        return int(self.plan.stage(self.stage).tasks)

    @property
    def output_partitions(self) -> int:
        """The number of partitions of this task's output, for stage functions that assign batches to partitions."""
        return int(self.plan.stage(self.stage).output_partitions)

    @property
    def reducers_max(self) -> int:
        """The largest number of partitions of any shuffle of the job. It determines the size of key samples."""
        return max(int(stage.shuffle.reducers) for stage in self.plan.stages)

    @property
    def buffer_bytes(self) -> int:
        """The memory that one operator may hold. It is the same in all attempts of a task."""
        return int(self.plan.stage(self.stage).shuffle.buffer_bytes)

    @property
    def spare_bytes(self) -> int:
        """The memory that the first operator of a stage may use to avoid spilling. It is the same in all attempts."""
        return int(self.plan.stage(self.stage).shuffle.spare_bytes)

    @property
    def scratch_directory(self) -> str:
        """A private directory on the worker's disk, deleted when the attempt finishes."""
        make_directories(self.scratch, levels=3)  # <job>/<slot>/user
        return self.scratch

    def cached(self, key: object, build: Callable[[], T]) -> T:
        """Return the result of `build`, which an earlier task with the same broadcasts may have computed."""
        for cached_key, value in self.cache:
            if cached_key == key:
                return cast(T, value)
        built = build()
        self.cache.append((key, built))
        return built

    def file(self, name: str) -> str:
        if name in _files:
            return _files[name]

        # `name` may be a directory, or a file in a directory or archive.
        for shipped, path in _files.items():
            if shipped.startswith(f"{name}/"):
                return path[: len(name) - len(shipped)]
            if name.startswith(f"{shipped}/"):
                inner_path = path + name.removeprefix(shipped)
                if os.path.exists(inner_path):
                    return inner_path
        names = ", ".join(sorted(_files)[:20]) or "none"
        raise SpecError(
            f"file {name!r} was not shipped with the job (available: {names}); add it with --file or Job(files=[...])"
        )

    def progress(self) -> None:
        now = self.clock()
        if now - self._last_progress_at >= PROGRESS_S:
            self._last_progress_at = now
            self.on_progress()

    def counter(self, name: str) -> Counter:
        """Return the counter `name`. Raises SpecError if the name is invalid or there are too many counters."""
        if type(name) is not str:
            if not isinstance(name, str):
                raise SpecError(f"counter {name!r:.100} needs a name of type str, not {type(name).__name__}")

            # Subclasses such as numpy.str_ cannot be serialized.
            name = str.__str__(name)
        existing = self.counters.get(name)
        if existing is None:
            if is_built_in(name):
                raise SpecError(f"counter {name!r:.100}: the name is reserved for a built-in counter; choose another")
            if len(self.counters) >= COUNTERS_MAX or len(name) > NAME_CHARS_MAX:
                raise SpecError(
                    f"counter {name!r:.100}: a task can have at most {COUNTERS_MAX} counters, "
                    f"whose names have at most {NAME_CHARS_MAX} characters"
                )
            if name != name.encode(errors="replace").decode():
                raise SpecError(f"counter {name!r:.100}: the name has bytes that are not valid UTF-8; use ascii(name)")
            # Another thread may have just added it.
            existing = self.counters.setdefault(name, Counter(name))
        return existing

    def count(self, name: str, amount: int) -> None:
        """Add to a built-in counter, whose name `counter` would refuse."""
        self.counters.setdefault(name, Counter(name)).add(amount)

    def counter_values(self) -> dict[str, int]:
        """Return the nonzero counters by name. Raises NonRetryableError if a counter does not fit in 64 bits."""
        for name, counter in self.counters.items():
            if _whole_number(name, counter.value) not in MSGPACK_INTEGERS:
                raise NonRetryableError(
                    f"counter {name!r} reached a value of {int(counter.value).bit_length()} bits in one task, "
                    "but must stay between -2**63 and 2**64 - 1; count in a larger unit"
                )
        # A function may count errors by their text. Names that differ only in a secret become one.
        values: dict[str, int] = {}
        for name, counter in sorted(self.counters.items()):
            shown = name if is_built_in(name) else self.mask_secrets(name)
            values[shown] = values.get(shown, 0) + int(counter.value)
        return {name: value for name, value in values.items() if value}

    def notes(self) -> AttemptNotes:
        """Return the warnings, parameter reads and provisional errors of the task's functions."""
        return AttemptNotes(
            warnings=tuple(sorted(self.warnings)),
            params_read=self.parameters.reads(),
            params_unset=self.parameters.unset(),
            provisional_errors=dict(self.provisional_errors),
            dismissed=tuple(sorted(self.dismissed)),
        )


_current: Task | None = None
_counters_outside_task: dict[str, Counter] = {}  # Counters used outside a task, as in a unit test.

# The paths of the files that ship with the current job, by name.
_files: dict[str, str] = {}


def set_files(files: dict[str, str]) -> None:
    global _files
    _files = files


def shipped_files() -> list[str]:
    """Return the paths of the files and extracted archives that ship with the current job."""
    return list(_files.values())


def task() -> Task:
    """Return the attempt running in this process. Raises OutsideTask if there is none."""
    if _current is None:
        raise OutsideTask("no task is running in this process: call task() inside a map or reduce function")
    return _current


def fail_provisionally(key: str, message: str, detail: str = "") -> None:
    """Fail the job with this message, unless some task calls `dismiss(key)`.

    `key` identifies the error within the job. The other task must not be downstream of this one.
    """
    current = task()
    if current.attempt_id.partition >= _TASKS_WITH_DETAIL:
        detail = ""
    current.provisional_errors[key] = message + detail


def dismiss(key: str) -> None:
    """Cancel the provisional error with this key, from any task. A warning is its own key. See protocol/tally.py."""
    task().dismissed.add(key)


def counter(name: str) -> Counter:
    """Return a job-wide counter, which starts at 0. Only attempts whose output is used contribute to its total.

    A counter created outside a task adds to whichever task is running when it is used. If no task is running, the count
    is kept in this process, so that a test can check its `value`.

    Args:
        name: The name in `status` and `JobResult.counters`, of at most 200 characters.

    Raises:
        SpecError: The name is invalid or reserved, or the task already has 500 counters.
    """
    if _current is None:
        return _UnboundCounter(name)
    return _current.counter(name)


def named_output(name: str) -> NamedOutput:
    """Return the output that `Job(outputs=...)` declares as `name`. Map and reduce functions `write` rows to it."""
    return NamedOutput(name)


@overload
def param(name: str) -> str: ...
@overload
def param(name: str, default: None) -> str | None: ...
@overload
def param(name: str, default: T) -> T: ...
def param(name: str, default: object = MISSING) -> object:
    """Return a parameter of the run, as set by `params=` or `--param`.

    Outside a task, it returns `default`. This process then refuses to submit a job that sets the parameter.

    Args:
        name: The parameter's name.
        default: The result if the parameter is not set, or is None. Otherwise the value is converted to this type: a
            list, tuple or set from `us,uk` or JSON, and a dict from JSON. Without a default, the result is a string,
            except that True and False from Python stay bools.

    Raises:
        SpecError: The parameter cannot be converted, or is not set and has no default.
    """
    if _current is not None:
        return _current.parameters.read(name, default)
    if IN_TASK in os.environ:
        raise SpecError(f"param {name!r}: a child process of a task cannot read parameters; pass it the value")
    if default is MISSING:
        raise SpecError(f"param {name!r} has no value outside a map or reduce function; give it a default")

    # Remember the caller, for the error if a job then sets this parameter.
    if name not in read_outside:
        caller = sys._getframe(1)
        read_outside[name] = f"{caller.f_code.co_filename}:{caller.f_lineno}"
    return default


@contextmanager
def running(current: Task) -> Iterator[Task]:
    """Make `current` this process's task for the duration of the block."""
    global _current
    assert _current is None, "only one attempt may run in a process"

    # Fail if a parameter that the job sets was read at import time.
    current.parameters.refuse_read_outside_task()
    _current = current
    os.environ[IN_TASK] = "1"
    try:
        with current.cleanup:
            yield current
    finally:
        os.environ.pop(IN_TASK, None)
        _current = None
