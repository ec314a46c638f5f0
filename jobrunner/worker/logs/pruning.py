"""Deleting the logs of the oldest jobs, when there are too many or the disk is nearly full."""

import contextlib
import logging
import os
import shutil
from collections.abc import Container

logger = logging.getLogger(__name__)

# A disk is nearly full if less than a tenth of it and less than 1 GiB is free.
_LOW_SPACE_DIVISOR = 10
_LOW_SPACE_BYTES = 1 << 30


def prune_logs(cluster_dir: str, jobs_max: int, running: Container[str] | None = None) -> None:
    """Delete the logs of all but the newest jobs. Job ids sort by time. Safe to run concurrently in several agents.

    If `running` is given, also delete the logs of jobs outside it if the disk is nearly full. Raises OSError.
    """
    jobs = os.path.join(cluster_dir, "jobs")
    try:
        names = sorted(os.listdir(jobs))
    except FileNotFoundError:
        return

    surplus = max(0, len(names) - jobs_max)
    for name in names[:surplus]:
        shutil.rmtree(os.path.join(jobs, name), ignore_errors=True)
    if running is not None:
        _make_space(jobs, [os.path.join(jobs, name) for name in names[surplus:] if name not in running])


def _make_space(jobs: str, oldest_first: list[str]) -> None:
    """If the disk is low on bytes or inodes, delete logs until the rest use no more than the free space.

    Small logs are thus kept on a disk that is full for other reasons, where deleting them would not help.
    """
    disk = os.statvfs(jobs)
    free_bytes = disk.f_bavail * disk.f_frsize
    free_inodes = disk.f_favail
    lacks_bytes = free_bytes < min(disk.f_blocks * disk.f_frsize // _LOW_SPACE_DIVISOR, _LOW_SPACE_BYTES)
    lacks_inodes = free_inodes < disk.f_files // _LOW_SPACE_DIVISOR
    if not (lacks_bytes or lacks_inodes):
        return

    usages = [_usage(path) for path in oldest_first]
    excess_bytes = sum(size for size, _ in usages) - free_bytes if lacks_bytes else 0
    excess_inodes = sum(inodes for _, inodes in usages) - free_inodes if lacks_inodes else 0

    for path, (size, inodes) in zip(oldest_first, usages, strict=True):
        if excess_bytes <= 0 and excess_inodes <= 0:
            return
        logger.warning("the disk is nearly full: deleting the logs in %s", path)
        shutil.rmtree(path, ignore_errors=True)

        # Usage shrinks and free space grows by the same amount.
        excess_bytes -= 2 * size
        excess_inodes -= 2 * inodes


def _usage(path: str) -> tuple[int, int]:
    """Return the bytes and the inodes that a directory occupies."""
    size = inodes = 0
    for parent, _, files in os.walk(path):
        for name in (".", *files):
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(parent, name)).st_blocks * 512
                inodes += 1
    return size, inodes
