"""Measures what a worker's host has left: memory, disk and processors."""

import asyncio
import os
import shutil

from jobrunner.protocol.values import WorkerLoad
from jobrunner.worker.master_session import MasterSession
from jobrunner.worker.memory import tree_bytes

_PAUSE_S = 5.0  # Between measurements.


async def watch_load(session: MasterSession, directory: str, memory_max_bytes: int) -> None:
    """Send the load of this host with some heartbeats, for ever. No heartbeat waits for it."""
    while True:
        session.load = await asyncio.to_thread(measure_load, directory, memory_max_bytes)
        await asyncio.sleep(_PAUSE_S)


def measure_load(directory: str, memory_max_bytes: int) -> WorkerLoad:
    """Return the load of this process's host. `directory` is the worker's. A value that is not known is 0.

    This may take long if the disk does not answer. So the agent's loop must not call it.
    """
    try:
        disk = shutil.disk_usage(directory)
        free_bytes, total_bytes = disk.free, disk.total
    except OSError:
        free_bytes = total_bytes = 0
    load = round(os.getloadavg()[0], 2)
    return WorkerLoad(tree_bytes(os.getpid()), memory_max_bytes, free_bytes, total_bytes, load)
