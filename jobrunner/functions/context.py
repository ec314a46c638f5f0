"""`task()`, `counter()` and `param()`: what user code can ask about the attempt that it runs in.

A process has at most one current task. Map and reduce tasks set it while user code runs, also in
`jobrunner.testing.run_inline`. Without a current task, all three functions raise OutsideTask.
"""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import InitVar, dataclass, field
from numbers import Number
from typing import Any, NoReturn

import msgspec

from jobrunner.big_integers import MSGPACK_INTEGERS
from jobrunner.errors import Fatal, JobrunnerError, SpecError
from jobrunner.files import make_directories
from jobrunner.ids import AttemptId, JobId
from jobrunner.spec.params import MISSING, TaskParams

PROGRESS_S = 0.2  # Between two messages to the agent at least.
COUNTERS_MAX = 500  # All of them must fit into one message.
NAME_CHARS_MAX = 200
_BUILT_IN = re.compile(  # The names of jobrunner's own counters.
    r"jobrunner\..*|(map|reduce)\.output_records|input\.(records|bytes|bad_records_kept)"
    r"|input\.(undecodable_lines|bad_records)(: .*)?",
    re.DOTALL,
)


def is_built_in(counter_name: str) -> bool:
    """Return True for the name of one of jobrunner's own counters."""
    return _BUILT_IN.fullmatch(counter_name) is not None


class OutsideTask(JobrunnerError):
    """`task()`, `counter()` or `param()` was called where no map or reduce function runs."""


class SplitInfo(msgspec.Struct, frozen=True):
    """The part of an input file that a map task is reading, in bytes."""

    path: str
    start: int
    length: int


class SharedSplit(msgspec.Struct, frozen=True):
    """Takes the place of SplitInfo while a task that reads several files is at none of their records."""

    files: int

    def _refuse(self) -> NoReturn:
        raise Fatal(
            f"task().split: this task reads {self.files} files, and is at none of their records now; ask for it with "
            "each record, or give each file a task of its own with --set input.split_files_max=1"
        )

    path = start = length = property(_refuse)


class Counter(msgspec.Struct):
    """A whole number that is summed over all tasks of the job. Attempts whose output does not count are left out."""

    name: str
    value: int = 0

    def add(self, amount: int = 1) -> None:
        """Add a whole number. Raises Fatal for a fraction."""
        self.value += amount if type(amount) is int else self.whole(amount)

    def whole(self, amount: Any) -> int:
        """Return an amount as an int. Raises Fatal if that would drop a fraction."""
        whole = int(amount)
        is_number = isinstance(amount, Number)  # Text and Arrow's scalars never equal an int.
        if whole == amount or (not is_number and float(whole) == float(amount)):
            return whole
        raise Fatal(
            f"counter {self.name!r}: found {amount!r:.100}, allowed: whole numbers; count in a smaller unit, such as "
            "round(seconds * 1000), or yield the amounts to Sum()"
        )


@dataclass(slots=True)
class Task:
    """The attempt that runs in this process."""

    attempt_id: AttemptId
    param_texts: InitVar[dict[str, str]]
    scratch: str  # Path of `scratch_directory`, which is made when it is first used.
    split: SplitInfo | SharedSplit | None = None  # None in a reduce task and in a later step.
    on_progress: Callable[[], None] = lambda: None
    counters: dict[str, Counter] = field(default_factory=dict)
    clock: Callable[[], float] = time.monotonic
    parameters: TaskParams = field(init=False)
    _progress_at: float = field(default=0.0, init=False)

    def __post_init__(self, param_texts: dict[str, str]) -> None:
        self.parameters = TaskParams(param_texts)
        self._progress_at = self.clock()  # The agent knows that the attempt has just begun.

    @property
    def params(self) -> dict[str, str]:
        """A copy of all parameters of the job, as text."""
        return dict(self.parameters.read_all())

    @property
    def job(self) -> JobId:
        return self.attempt_id.job

    @property
    def stage(self) -> str:
        return self.attempt_id.stage

    @property
    def partition(self) -> int:
        return self.attempt_id.partition

    @property
    def attempt(self) -> int:
        """0 for the first try."""
        return self.attempt_id.attempt

    @property
    def scratch_directory(self) -> str:
        """A directory on the worker's disk for this attempt alone, deleted when the attempt ends."""
        make_directories(self.scratch, levels=3)  # <job>/<slot>/user
        return self.scratch

    def file(self, name: str) -> str:
        """Return the path of a file, or of an unpacked archive, that the job brought along: Job(files=...) or --file.

        Raises SpecError if the job has no such file.
        """
        if name in _files:
            return _files[name]
        for brought, path in _files.items():  # `name` may be a directory, or a file in a directory or archive.
            if brought.startswith(f"{name}/"):
                return path[: -len(brought) + len(name)]
            if name.startswith(f"{brought}/") and os.path.exists(path + name[len(brought) :]):
                return path + name[len(brought) :]
        known = ", ".join(sorted(_files)[:20]) or "none"
        raise SpecError(f"file {name!r} is not one of the job's: {known}; bring it with --file or Job(files=[...])")

    def progress(self) -> None:
        """Report that a long computation goes on, so that it does not count as a hang. Cheap: call it often."""
        now = self.clock()
        if now - self._progress_at >= PROGRESS_S:
            self._progress_at = now
            self.on_progress()

    def counter(self, name: str) -> Counter:
        """Return the counter `name`. Raises SpecError if there are too many, or if the name is not allowed."""
        if type(name) is not str:
            if not isinstance(name, str):
                found = f"found a name of type {type(name).__name__}"
                raise SpecError(f"counter {name!r:.100}: {found}, allowed: text, such as str(name)")
            name = str.__str__(name)  # Messages cannot carry a subclass, such as numpy's str_.
        known = self.counters.get(name)
        if known is None:
            if is_built_in(name):
                raise SpecError(f"counter {name!r:.100}: the name is reserved for a built-in counter; choose another")
            if len(self.counters) >= COUNTERS_MAX or len(name) > NAME_CHARS_MAX:
                raise SpecError(
                    f"counter {name!r:.100}: at most {COUNTERS_MAX} counters, with names of {NAME_CHARS_MAX} characters"
                )
            if name != name.encode(errors="replace").decode():
                raise SpecError(f"counter {name!r:.100}: the name has bytes that are not valid UTF-8; use ascii(name)")
            known = self.counters[name] = Counter(name)
        return known

    def counted(self) -> dict[str, int]:
        """Return the counters that are not 0, by name, and those that record which parameters were read.

        Raises Fatal if a counter does not fit 64 bits.
        """
        for name, one in self.counters.items():
            if one.whole(one.value) not in MSGPACK_INTEGERS:
                raise Fatal(
                    f"counter {name!r}: found a value of {int(one.value).bit_length()} bits in one task, "
                    "allowed: -2**63 to 2**64 - 1; count in a larger unit"
                )
        counted = {name: int(one.value) for name, one in sorted(self.counters.items()) if one.value}
        return counted | self.parameters.counters()


_current: Task | None = None
_files: dict[str, str] = {}  # Paths of the files that this process's job brought along, by name.


def set_files(files: dict[str, str]) -> None:
    """Set the files that `Task.file` finds: paths by name."""
    global _files
    _files = files


def task() -> Task:
    """Return the attempt that runs in this process. Raises OutsideTask if there is none."""
    if _current is None:
        raise OutsideTask("no task runs in this process: call task(), counter() and param() inside a map or reduce")
    return _current


def counter(name: str) -> Counter:
    """Return the counter `name` of the running attempt. It begins at 0."""
    return task().counter(name)


def param(name: str, default: Any = MISSING) -> Any:
    """Return the job's parameter `name`: text, or a value of the type of `default` if there is one.

    If `default` is a list, tuple or set, the text is `us,uk` or JSON. If it is a dict, the text is JSON.
    Raises SpecError if the parameter is not set and has no default, or cannot be converted.
    """
    return task().parameters.read(name, default)


@contextmanager
def running(current: Task) -> Iterator[Task]:
    """Make `current` the task of this process inside the block."""
    global _current
    assert _current is None, "one attempt a process"
    _current = current
    try:
        yield current
    finally:
        _current = None
