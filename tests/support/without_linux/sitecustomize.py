"""Hides Linux-only features from every Python process with this directory on PYTHONPATH, to emulate macOS.

jobrunner then uses its fallbacks. Only psutil and threadpoolctl may still read /proc and /sys, since they have other
sources on macOS. The kernel is still Linux.
"""

import errno
import os
import select
import socket
import sys
import time

os.environ["JOBRUNNER_PORTABLE"] = "1"

_MISSING = {
    os: ["waitid", "pidfd_open", "fdatasync", "sched_getaffinity", "sched_setaffinity", "posix_fadvise", "pipe2",
         "posix_fallocate", "copy_file_range", "splice", "memfd_create", "eventfd", "O_DIRECT", "O_TMPFILE", "O_PATH"],
    errno: ["EREMOTEIO"],
    select: ["epoll"],
    # macOS has the first, but not for Unix sockets.
    socket: ["SOCK_SEQPACKET", "TCP_USER_TIMEOUT", "SO_PEERCRED", "AF_NETLINK"],
    time: ["CLOCK_BOOTTIME"],
}  # fmt: skip
_GLIBC = {"prctl", "mallopt", "malloc_trim"}
_readlink = os.readlink


def _check_path(path: object) -> None:
    name = os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else ""
    if not f"{name}/".startswith(("/proc/", "/sys/")):
        return
    frame = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith(("psutil", "threadpoolctl")):
            return
        frame = frame.f_back
    raise FileNotFoundError(errno.ENOENT, "only Linux has this", path)


def _audit(event: str, arguments: tuple) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        _check_path(arguments[0])
    elif event == "ctypes.dlsym" and arguments[1] in _GLIBC:
        raise AttributeError(f"only glibc has {arguments[1]}")
    elif event == "os.fork" and "jobrunner.support.system.portability" not in " ".join(sys.orig_argv):
        raise RuntimeError("fork without exec, in a process that jobrunner.support.system.portability has not started")


def _checked_readlink(path, **options):
    _check_path(path)
    return _readlink(path, **options)


for _module, _names in _MISSING.items():
    for _name in _names:
        vars(_module).pop(_name, None)

# Without sched_getaffinity, the module defines it so.
os.process_cpu_count = os.cpu_count

# readlink raises no audit event.
os.readlink = _checked_readlink

sys.addaudithook(_audit)
