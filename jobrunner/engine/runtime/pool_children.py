"""Loading of the job in the new interpreters that a task starts with multiprocessing, or with joblib's loky.

    task ──what it needs to load the job, and the globals that it has changed──► child: loads the job, as a slot does

A pool sends functions and classes by name. Left alone, a child would import them from the submitter's files, which may
be missing or edited, and would lack the submitter's globals. A child of the start method "fork" needs none of this.
"""

import multiprocessing
import os
import pickle
import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any, NoReturn

import cloudpickle

from jobrunner.engine.functions.context import IN_TASK
from jobrunner.engine.program.reach import Place
from jobrunner.engine.program.sources import MAIN_ALIAS
from jobrunner.engine.runtime.interrupts import interrupt
from jobrunner.engine.runtime.user_code import summary
from jobrunner.engine.shipping.loading.changed_globals import apply_changes, pickle_changes
from jobrunner.engine.shipping.variables import temporary_variables
from jobrunner.support.errors import NonRetryableError

_process: Any = multiprocessing.process  # Its stub lacks ORIGINAL_DIR.

_FAILURE_SIGNAL = signal.SIGIO

# The child may find jobrunner only on the task's search path.
_CHILD_EXPRESSION = "exec('import sys; sys.path[:] = path') or loads(start)()"


class _LoadingDirectory(str):
    """Stands in for multiprocessing's ORIGINAL_DIR, and loads the job in the process that unpickles it.

    Neither library has a hook for new processes, but both send this value before anything of the user's.
    """

    load: Callable[[], object]
    code_file: str

    def __reduce__(self) -> tuple[object, ...]:
        start = partial(_start_child, self.load, self.code_file, os.getpid(), *pickle_changes())
        return eval, (_CHILD_EXPRESSION, {"path": sys.path, "loads": pickle.loads, "start": pickle.dumps(start)})


def share_job_with_children(load: Callable[[], object], code_file: str) -> None:
    """Make each new child call `load`, which must be picklable. Call this after the job's import."""
    directory = _LoadingDirectory(_process.ORIGINAL_DIR or "")
    directory.load = load
    directory.code_file = code_file
    _process.ORIGINAL_DIR = directory
    signal.signal(_FAILURE_SIGNAL, lambda *_: _raise_failure_of_child(code_file))

    main = sys.modules["__main__"]
    if main.__name__ == MAIN_ALIAS:
        # As for `__main__`. joblib keeps its children, which would otherwise miss later changes of globals.
        cloudpickle.register_pickle_by_value(main)
    else:
        # A child runs the file of the main module again, unless it has such a name.
        name = f"{main.__package__}.__main__" if main.__package__ else "__main__"
        main.__spec__ = ModuleSpec(name, None)


def _start_child(
    load: Callable[[], object], code_file: str, parent: int, changes: bytes, lost: dict[Place, str]
) -> object:
    """Load the job in a child, and return the child's own ORIGINAL_DIR, which serves its children in turn."""
    fail = partial(_fail_parent, code_file, parent)
    try:
        # The top level of a module may read a parameter's default, which is refused in a task's children.
        with temporary_variables({IN_TASK: None}):
            load()
        apply_changes(changes, lost, fail)
    except BaseException as error:
        traceback.print_exc()
        fail(f"cannot load the job: {summary(error)}")
    return _process.ORIGINAL_DIR


def _fail_parent(code_file: str, parent: int, reason: str) -> NoReturn:
    """Fail the task. If this child only exited, `multiprocessing.Pool` would replace it without end."""
    # Several children may fail at once. The worker deletes these files together with the code.
    draft = Path(f"{code_file}.draft-{os.getpid()}")
    draft.write_text(reason, "utf-8")
    draft.replace(_failure_file(code_file, parent))
    os.kill(parent, _FAILURE_SIGNAL)
    os._exit(1)


def _raise_failure_of_child(code_file: str) -> NoReturn:
    # The signals of further children would interrupt the report of this failure.
    signal.signal(_FAILURE_SIGNAL, signal.SIG_IGN)
    reason = _failure_file(code_file, os.getpid()).read_text("utf-8")
    interrupt(NonRetryableError(f"a child process of the task {reason}"))


def _failure_file(code_file: str, parent: int) -> Path:
    return Path(f"{code_file}.failure-{parent}")
