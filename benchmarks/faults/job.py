"""The faults, and the functions that every system calls for each row.

A function takes a moment, logs the call, and returns its argument. The last call of one function does not return
until the fault has happened. So every system meets the fault in the same state, with one unfinished task in that stage.

The functions run in other processes than the code that injects the fault, so they communicate through files.
"""

import time
from array import array
from collections.abc import Callable
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from benchmarks.runner.definition import Trial

PARTS = 8

_ID_BYTES = 8
_POLL_S = 0.2
# Without a duration, whichever worker is ready first would get most tasks, and a kill would measure that race.
_CALL_S = 0.002


class Action(Enum):
    KILL_WORKER = auto()
    RAISE = auto()
    KILL_DRIVER = auto()


class Fault(NamedTuple):
    title: str
    action: Action
    stage: str  # The function whose last call waits for the fault.
    # If false, the job is only the first function, and writes a new directory, which suits every checkpoint.
    shuffles: bool = True


FAULTS = {
    "worker": Fault("Worker killed", Action.KILL_WORKER, stage="second"),
    "error": Fault("Function raises", Action.RAISE, stage="second"),
    "driver-early": Fault("Driver killed early", Action.KILL_DRIVER, stage="first"),
    "driver-late": Fault("Driver killed late", Action.KILL_DRIVER, stage="second"),
    "map-only": Fault("Driver killed, map only", Action.KILL_DRIVER, stage="first", shuffles=False),
}


class Calls(NamedTuple):
    """The files of one function's calls."""

    directory: Path
    stage: str

    @property
    def log(self) -> Path:
        return self.directory / f"{self.stage}.calls"

    def hold_file(self, row_id: int | str) -> Path:
        """While this file exists, all calls for a row wait. It contains the pid of the first call's worker."""
        return self.directory / f"{self.stage}.holds-{row_id}"

    @property
    def error_file(self) -> Path:
        """While this file exists, a held call raises."""
        return self.directory / f"{self.stage}.raises"

    def find_hold_file(self) -> Path | None:
        return next(self.directory.glob(self.hold_file("*").name), None)

    def row_ids(self) -> list[int]:
        """Return the argument of each call so far, in order."""
        return array("q", self.log.read_bytes()).tolist()


def row_function(trial: Trial, stage: str, worker_pid: Callable[[], int]) -> Callable[[int], int]:
    """Return the function of a stage. `worker_pid` tells which process is the worker of the task that calls it."""
    calls = Calls(trial.output.parent, stage)
    held_call = trial.size if FAULTS[trial.workload].stage == stage else None

    def call(row_id: int) -> int:
        time.sleep(_CALL_S)
        with calls.log.open("ab", buffering=0) as log:
            log.write(array("q", [row_id]))
            call_number = log.tell() // _ID_BYTES

        hold_file = calls.hold_file(row_id)
        if call_number == held_call:
            hold_file.write_text(str(worker_pid()))
        while hold_file.exists():
            if calls.error_file.exists():
                raise ValueError(f"cannot process row {row_id}")
            time.sleep(_POLL_S)
        return int(row_id)

    call.__name__ = stage
    return call
