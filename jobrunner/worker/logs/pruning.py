"""Deleting the logs of ended jobs, when there are too many or the disk is nearly full."""

import asyncio
import contextlib
import logging
import os
import shutil
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path

from jobrunner.support.ids import JobId
from jobrunner.support.system.disk_limit import disk_status

logger = logging.getLogger(__name__)

# A disk is nearly full if less than a tenth of it and less than 1 GiB is free.
_LOW_SPACE_DIVISOR = 10
_LOW_SPACE_BYTES = 1 << 30


async def prune_logs(
    cluster_dir: str,
    jobs_max: int,
    running: Collection[JobId],
    has_ended: Callable[[JobId], Awaitable[bool]],
    *,
    makes_space: bool = True,
) -> None:
    """Delete the logs of the ended jobs that were seen running longest ago. Safe to run concurrently in several agents.

    `running` has the jobs of this agent. Only `has_ended` knows about the others, whose logs were written by another
    worker or before a restart. Raises its errors, and OSError.
    """
    jobs = Path(cluster_dir, "jobs")
    for path in await asyncio.to_thread(_surplus, jobs, jobs_max, running, makes_space=makes_space):
        if await has_ended(JobId(path.name)):
            await asyncio.to_thread(shutil.rmtree, path, ignore_errors=True)
        else:
            # Otherwise every round would ask about this job again.
            await asyncio.to_thread(os.utime, path)


def _surplus(jobs: Path, jobs_max: int, running: Collection[JobId], *, makes_space: bool) -> list[Path]:
    """Return the oldest directories beyond `jobs_max`, and with `makes_space` those that a nearly full disk needs."""
    paths = list(jobs.iterdir())
    for path in paths:
        if path.name in running:
            # Otherwise a long job would lose its logs at the moment when it fails.
            os.utime(path)

    others = [path for path in paths if path.name not in running]
    others.sort(key=lambda path: (path.lstat().st_mtime, path.name))
    count = max(0, len(paths) - jobs_max)
    if makes_space:
        count += _count_for_space(jobs, others[count:])
    return others[:count]


def _count_for_space(jobs: Path, oldest_first: list[Path]) -> int:
    """If the disk is low on bytes or inodes, return how many logs must go until the rest use no more than is free.

    Small logs are thus kept on a disk that is full for other reasons, where deleting them would not help.
    """
    disk = disk_status(jobs)
    free_bytes = disk.f_bavail * disk.f_frsize
    free_inodes = disk.f_favail
    lacks_bytes = free_bytes < min(disk.f_blocks * disk.f_frsize // _LOW_SPACE_DIVISOR, _LOW_SPACE_BYTES)
    lacks_inodes = free_inodes < disk.f_files // _LOW_SPACE_DIVISOR
    if not (lacks_bytes or lacks_inodes):
        return 0

    usages = [_usage(path) for path in oldest_first]
    excess_bytes = sum(size for size, _ in usages) - free_bytes if lacks_bytes else 0
    excess_inodes = sum(inodes for _, inodes in usages) - free_inodes if lacks_inodes else 0

    for count, (size, inodes) in enumerate(usages):
        if excess_bytes <= 0 and excess_inodes <= 0:
            return count
        logger.warning("the disk is nearly full: deleting the logs in %s, if that job has ended", oldest_first[count])

        # Usage shrinks and free space grows by the same amount.
        excess_bytes -= 2 * size
        excess_inodes -= 2 * inodes
    return len(usages)


def _usage(path: Path) -> tuple[int, int]:
    """Return the bytes and the inodes that a directory occupies."""
    size = inodes = 0
    for parent, _, files in os.walk(path):
        for name in (".", *files):
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(parent, name)).st_blocks * 512
                inodes += 1
    return size, inodes
