"""Frees a worker's disk in the background: deletes the files of ended jobs, and then old logs.

Nothing here needs free space, and what cannot be deleted now is retried.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable

from jobrunner.ids import JobId
from jobrunner.files import remove_tree
from jobrunner.worker.logs import prune_logs

logger = logging.getLogger(__name__)

_PERIOD_S = 10.0  # Other programs can fill the disk too.
_STUCK_MAX = 1_000  # Paths that are retried. A restart of the worker deletes the others.


class Janitor:
    """`running` returns the jobs whose logs must stay."""

    def __init__(self, cluster_dir: str, *, jobs_max: int, running: Callable[[], set[JobId]]) -> None:
        self._cluster_dir = cluster_dir
        self._jobs_max = jobs_max
        self._running = running
        self._paths: list[str] = []
        self._due = asyncio.Event()

    def delete(self, paths: Iterable[str]) -> None:
        """Delete these files or directories soon."""
        self._paths += paths
        self._due.set()

    async def run(self) -> None:
        stuck: list[str] = []
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_PERIOD_S):
                    await self._due.wait()
            self._due.clear()
            paths, self._paths = self._paths, []
            left = await asyncio.to_thread(_remove_all, [*paths, *stuck])
            for path in set(left).difference(stuck):
                logger.warning("cannot delete %s; retrying every %g s", path, _PERIOD_S)
            stuck = left[:_STUCK_MAX]
            with contextlib.suppress(OSError):
                # While more is waiting to be deleted, the disk only seems to be full.
                running = None if self._paths else self._running()
                await asyncio.to_thread(prune_logs, self._cluster_dir, self._jobs_max, running)


def _remove_all(paths: list[str]) -> list[str]:
    """Return the paths of which something is left."""
    return [path for path in paths if not remove_tree(path)]
