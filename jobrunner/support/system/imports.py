"""Cheaper imports of large libraries, which take most of a small job's time."""

import gc
import importlib
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from jobrunner.support.system.gc_pause import gc_paused

__all__ = ["LazyModule", "fast_imports", "pa", "pc"]

_BLAS_SPIN = "OPENBLAS_THREAD_TIMEOUT"

# About a millisecond. By default, each new thread spins for a tenth of a second.
_BLAS_SPIN_LOG2_CYCLES = "22"

# If an import creates more objects, they go straight to the oldest GC generation.
_PROMOTED_OBJECTS_MIN = 2_000

_was_frozen = False


@contextmanager
def fast_imports() -> Iterator[None]:
    """Import modules in the user's process without garbage collections, and without NumPy's idle threads spinning."""
    # Changing the environment is not thread-safe.
    is_only_thread = threading.active_count() == 1
    shortens_spin = is_only_thread and "numpy" not in sys.modules and _BLAS_SPIN not in os.environ
    if shortens_spin:
        os.putenv(_BLAS_SPIN, _BLAS_SPIN_LOG2_CYCLES)
    try:
        with gc_paused(freezes=False):
            young_objects = gc.get_count()[0]
            yield
            if gc.get_count()[0] - young_objects > _PROMOTED_OBJECTS_MIN and not _has_frozen_objects():
                # Together, these calls move all objects to the oldest generation without visiting them.
                gc.freeze()
                gc.unfreeze()
    finally:
        if shortens_spin:
            os.unsetenv(_BLAS_SPIN)


def _has_frozen_objects() -> bool:
    # Counting walks every frozen object, so a process that has some is not asked again.
    global _was_frozen
    _was_frozen = _was_frozen or gc.get_freeze_count() > 0
    return _was_frozen


class LazyModule:
    """A module that is imported on first use. After that, an attribute is as fast as a real module's."""

    def __init__(self, name: str) -> None:
        self._module_name = name

    def __getattr__(self, name: str) -> Any:
        # Introspection must not trigger the import.
        if name.startswith("__"):
            raise AttributeError(name)
        with fast_imports():
            value = vars(self)[name] = getattr(importlib.import_module(self._module_name), name)
        return value


if TYPE_CHECKING:
    import pyarrow as pa
    import pyarrow.compute as pc
else:
    pa = LazyModule("pyarrow")
    # As slow to import as pyarrow, and many plans need only schemas.
    pc = LazyModule("pyarrow.compute")
