"""The directory for a local run's temporary data, such as its shuffles and its results."""

import os
import tempfile
from contextlib import suppress

from jobrunner.data.storage.mounts import lookup_by_mount, read_mounts
from jobrunner.support.system.files import user_cache

_IN_MEMORY = ("tmpfs", "ramfs")
_VARIABLES = ("TMPDIR", "TEMP", "TMP")


def spill_directory() -> str:
    """Return the temporary directory that the user has named, or else one on a disk.

    Many distributions keep /tmp in memory. Data that spills there would take the memory that it was meant to free.
    """
    usual = tempfile.gettempdir()
    is_named = usual != "/tmp" or any(map(os.environ.get, _VARIABLES))
    if is_named or not _is_in_memory(usual):
        return usual
    for directory in ("/var/tmp", os.path.join(user_cache(), "jobrunner-tmp")):
        with suppress(OSError):
            os.makedirs(directory, mode=0o700, exist_ok=True)
            if os.access(directory, os.W_OK | os.X_OK) and not _is_in_memory(directory):
                return directory
    # This machine has no disk for this user.
    return usual


def _is_in_memory(directory: str) -> bool:
    mount = lookup_by_mount(os.path.realpath(directory), read_mounts())
    return mount is not None and mount.kind in _IN_MEMORY
