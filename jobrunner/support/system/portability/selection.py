"""The choice between Linux and the fallback, and the constants that depend on it."""

import errno
import os
import sys
from functools import cache
from pathlib import Path
from typing import Any

LINUX = sys.platform == "linux" and os.environ.get("JOBRUNNER_PORTABLE", "") in ("", "0")
if not LINUX:
    try:
        import psutil  # noqa: F401 - the other modules then find it
    except ImportError as error:
        raise ImportError(
            "on non-Linux systems or with JOBRUNNER_PORTABLE, jobrunner needs psutil: pip install psutil"
        ) from error

CAN_FORK_USER_CODE = LINUX
REMOTE_IO_ERROR = errno.EREMOTEIO if LINUX else errno.EREMOTE

# Their files describe processes and devices.
KERNEL_DIRECTORIES = ("/proc/", "/sys/") if LINUX else ()

# The mount table, in fstab format. May be empty.
MOUNTS = Path("/proc/self/mounts" if LINUX else os.devnull)

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


@cache
def libc() -> Any:
    """Load libc. Call this before forking, since another thread may hold the loader's lock during the fork."""
    import ctypes

    return ctypes.CDLL(None, use_errno=True)
