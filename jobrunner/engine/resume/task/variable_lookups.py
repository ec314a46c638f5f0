"""Records which environment variables the user's code reads, so that `resume` notices a changed value.

A task that needs a variable of the submitter also fails here. See `shipping/variables.py`.
Python raises no audit event for these lookups, so they need a hook of their own.
"""

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any

from jobrunner.engine.program.modules import is_installed
from jobrunner.engine.shipping.loading.importing import is_worker_importing
from jobrunner.engine.shipping.variables import note_lookup

# jobrunner and Ray set these for a task, so they differ between runs of an unchanged job.
_SET_FOR_TASKS = frozenset(
    {
        *("JOBRUNNER_IN_TASK", "JOBRUNNER_IMPORTING", "PATH", "PYTHONPATH", "VIRTUAL_ENV", "TMPDIR"),
        *("CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "POLARS_MAX_THREADS"),
        *("RAY_ADDRESS", "RAY_JOB_ID", "RAY_NODE_ID", "RAY_RAYLET_PID", "RAY_JOB_CONFIG_JSON_ENV_VAR"),
    }
)
# Functions such as `os.getenv` and `os.path.expandvars` look up a variable on behalf of their caller.
_HELPER_FILES = frozenset(helper.__code__.co_filename for helper in (os.getenv, os.path.expandvars, Mapping.get))

_listeners: list[Callable[[str, FrameType], None]] = []


def listen(on_lookup: Callable[[str, FrameType], None]) -> None:
    """Call `on_lookup` with the name and the frame of each lookup by the user's code, except to copy all variables."""
    if not _listeners:
        _install_hooks()
    _listeners.append(on_lookup)


def _install_hooks() -> None:
    environment_class: Any = type(os.environ)
    get_value = environment_class.__getitem__
    iterate = environment_class.__iter__
    # `dict(os.environ)` and `os.environ.items()` list the names and look them up in one instruction of their caller.
    copying_instructions: set[tuple[object, int]] = set()

    def observed_iterate(environment: object) -> Iterator[object]:
        if caller := _calling_user_frame():
            copying_instructions.add((caller.f_code, caller.f_lasti))
        yield from iterate(environment)

    def observed_get_value(environment: object, key: str | bytes) -> object:
        caller = _calling_user_frame()
        if caller is not None and (caller.f_code, caller.f_lasti) not in copying_instructions:
            name = os.fsdecode(key)
            if name not in _SET_FOR_TASKS:
                for listener in _listeners:
                    listener(name, caller)
                note_lookup(name, is_importing=is_worker_importing())
        return get_value(environment, key)

    environment_class.__iter__ = observed_iterate
    environment_class.__getitem__ = observed_get_value


def _calling_user_frame() -> FrameType | None:
    """Return the frame that is using the environment, or None if it belongs to a library."""
    frame = sys._getframe(1).f_back
    while frame is not None and frame.f_code.co_filename in _HELPER_FILES:
        frame = frame.f_back
    if frame is None or is_installed(frame.f_code.co_filename) or frame.f_code.co_filename.startswith("<frozen "):
        return None
    return frame
