"""Detects whether a job's functions call `hash()`.

Python randomizes the hashes of strings for each interpreter, so tasks may get other values than the submitter.
"""

import logging

from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.program.reach import reach_of
from jobrunner.engine.shipping.packing.local_modules import local_files
from jobrunner.engine.shipping.packing.pickling import shipped_functions
from jobrunner.support.system.hash_seed import has_hash_seed

logger = logging.getLogger(__name__)


def warn_of_other_hash_seed(job: JobGraph) -> None:
    """Warn if `hash()` matters to a job whose tasks are not forks of this program, and the seeds differ."""
    if not has_hash_seed() and calls_hash(job):
        logger.warning(
            "the job's functions call hash(), whose result for text differs between tasks and this program; "
            "start the program with PYTHONHASHSEED=0, or use a stable hash such as zlib.crc32"
        )


def calls_hash(job: JobGraph) -> bool:
    """Return whether the job's own code uses `hash`, other than to define the hash of an object."""
    return reach_of(shipped_functions(job), job.module, local_files, skips_data=True).uses_hash
