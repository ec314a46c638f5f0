"""The installed libraries that a program's jobs import, so that its later jobs can inherit them.

    a job's fork server or slot ─Libraries─► agent ─► a library server imports them ─fork─► the next job's fork server

An inherited library must be what the job's own import would have given. So a library is refused if the job has changed
the environment, or if the import leaves something that forked processes must not share. The submitter excludes a job
that may configure a library before importing it: see `client/submission/library_key.py`.
"""

import gc
import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from inspect import getattr_static
from itertools import islice

from jobrunner.data.formats.detection import escape_surrogates
from jobrunner.engine.functions.random_numbers import global_states, has_own_generator
from jobrunner.engine.resume.task.opened_files import observer
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.ipc import package_of
from jobrunner.engine.shipping.distributions import installed_distributions
from jobrunner.engine.shipping.loading.importing import importing, is_installed
from jobrunner.support.system import portability
from jobrunner.support.system.gc_pause import gc_paused

# A slot sets these for every task.
_SLOT_VARIABLES = frozenset({b"TMPDIR", b"POLARS_MAX_THREADS"})


class ImportTracker:
    """Finds the installed modules that a process imports, and the variables that it changes. Children inherit it."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Ignore all that has happened so far."""
        self._module_count = len(sys.modules)
        self._variables = dict(os.environb)

    def take(self) -> ipc.Libraries | None:
        """Return the modules that are new since the last call, with all changed variables, or None."""
        new_count = len(sys.modules) - self._module_count
        self._module_count = len(sys.modules)

        # Touching the names of the older modules would copy their pages into a forked process.
        names = list(islice(reversed(sys.modules), max(0, new_count)))
        files = {name: file for name in reversed(names) if (file := _file_of(name))}
        if not files:
            return None

        changed = {name for name, _ in os.environb.items() ^ self._variables.items()} - _SLOT_VARIABLES
        return ipc.Libraries(files, {name: os.environb.get(name) for name in changed})


import_tracker = ImportTracker()


def import_libraries(libraries: ipc.Libraries, worker_directory: str) -> set[str]:
    """Import these modules. Return the packages that jobs must not inherit, in which case this process is useless."""
    open_before = portability.open_files()

    # `resume` must know the files that the imports read.
    with importing(), observer.observing(worker_directory):
        for name, file in libraries.modules.items():
            if name not in sys.modules and not _import_for_forks(name, open_before):
                return {package_of(name)}
            if _file_of(name) != file:
                return {package_of(name)}
    observer.end_import()
    import_tracker.reset()
    installed_distributions()  # Fills a cache for the jobs.

    # If the libraries have not made these changes, then the job's code has, and the libraries may depend on them.
    has_same_variables = all(os.environb.get(name) == value for name, value in libraries.variables.items())
    if has_same_variables and not observer.reads.reuse_blocker:
        return set()
    return set(map(package_of, libraries.modules))


def _import_for_forks(name: str, open_before: set[tuple[int, int]]) -> bool:
    """Import a module, and return whether processes can be forked from this one afterwards."""
    states_before = global_states()
    try:
        with gc_paused(freezes=False):
            import_module(name)
            # Each task would draw the same numbers from it. Frozen objects, which are the older ones, are not listed.
            has_generator = has_own_generator(gc.get_objects())
            gc.freeze()
    except Exception:
        return False

    # A task's own import would have come after its seeding.
    has_seeded = not states_before.items() <= global_states().items()
    has_helpers = portability.thread_count() > 1 or portability.children()
    return not (has_generator or has_seeded or has_helpers or portability.open_files() - open_before)


def _file_of(name: str) -> str:
    """Return the file of an installed module that was imported under this name, or else ""."""
    module = sys.modules.get(name)
    # Reading an attribute in the usual way would load a lazy module.
    spec = getattr_static(module, "__spec__", None)
    if not isinstance(spec, ModuleSpec) or spec.name != name or not is_installed(spec.origin or ""):
        return ""
    return escape_surrogates(spec.origin or "")
