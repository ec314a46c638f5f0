"""Detects whether a job's functions call `hash()`.

Python randomizes the hashes of strings for each interpreter, so tasks may get other values than the submitter.
"""

import builtins
import logging
from typing import Any

from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.shipping.packing.pickling import shipped_functions
from jobrunner.engine.shipping.packing.snapshot import CapturedGlobals
from jobrunner.support.bytecode import (
    global_names,
)
from jobrunner.support.system.hash_seed import has_hash_seed

logger = logging.getLogger(__name__)

# A larger collection holds data, which would take long to search.
_ITEMS_MAX = 1_000


def warn_of_other_hash_seed(job: JobGraph) -> None:
    """Warn if `hash()` matters to a job whose tasks are not forks of this program, and the seeds differ."""
    if not has_hash_seed() and calls_hash(job):
        logger.warning(
            "the job's functions call hash(), whose result for text differs between tasks and this program; "
            "start the program with PYTHONHASHSEED=0, or use a stable hash such as zlib.crc32"
        )


def calls_hash(job: JobGraph) -> bool:
    """Return whether the job's own code uses `hash`, other than to define the hash of an object."""
    search = _HashCallSearch(job)
    return search.has_reference or any(
        "hash" in global_names(code) for code in search.codes if code.co_name != "__hash__"
    )


class _HashCallSearch(CapturedGlobals):
    def __init__(self, job: JobGraph) -> None:
        self.has_reference = False  # Whether `hash` is passed as a value, for example as a dataset's key function.
        super().__init__(shipped_functions(job), job.module)

    def visit(self, value: Any) -> None:
        self.has_reference |= value is hash
        super().visit(value)

    def _represent(self, value: Any) -> Any:
        """Descend into a value, unless it is a large collection, or the namespace that defines `hash`."""
        if value is vars(builtins):
            return None
        if isinstance(value, list | tuple | dict | set | frozenset) and len(value) > _ITEMS_MAX:
            return None
        return super()._represent(value)
