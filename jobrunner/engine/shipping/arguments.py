"""The program's command line, which tasks and a worker's import find in `sys.argv`.

An argument may be a password, so the arguments travel like the values of `env=`. The bundle has the program's name.
"""

import os
import sys
from collections.abc import Mapping

from jobrunner.data.storage.blobs import ARGUMENTS_BLOB, BlobSpools
from jobrunner.engine.shipping.bundle import Bundle
from jobrunner.engine.shipping.variables import store_secret, stored_secret
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.ids import Hash

# Among the files that a task has read, this stands for the arguments.
COMMAND_LINE = "the command line in sys.argv"


def program_name() -> bytes:
    return os.fsencode(sys.argv[0]) if sys.argv else b""


def store_arguments(spools: BlobSpools) -> None:
    if arguments := sys.argv[1:]:
        store_secret(ARGUMENTS_BLOB, [os.fsencode(str(argument)) for argument in arguments], spools)


def stored_command_line(bundle: Bundle, large_blobs: Mapping[str, Hash]) -> list[str]:
    """Return the submitter's `sys.argv`. Raises NonRetryableError if the functions need arguments that are gone."""
    arguments = stored_secret(ARGUMENTS_BLOB, large_blobs)
    if arguments is None and ARGUMENTS_BLOB in large_blobs and bundle.reads_arguments:
        raise NonRetryableError(
            "the job's functions read sys.argv, which neither a backup nor a finished job keeps; run the program again"
        )
    return list(map(os.fsdecode, [bundle.program, *(arguments or ())]))
