"""Lets the resource trackers of multiprocessing and joblib outlive a process that is killed.

A tracker deletes the locks, shared memory and arrays that a process has left in /dev/shm. It does so when the last of
the processes that it serves has ended, and then exits. Killed together with them, it would leave those files for good.
"""

import subprocess
from collections.abc import Sequence
from multiprocessing import util

from jobrunner.support.system.portability.process_control import TRACKER_COMMAND

_spawn = util.spawnv_passfds

# Otherwise Popen would warn that they are still running.
_trackers: list[subprocess.Popen[bytes]] = []


def detach_resource_trackers() -> None:
    """Start all later trackers outside this process's group. See also `process_control.except_trackers`."""
    vars(util)["spawnv_passfds"] = _spawn_detaching_trackers


def _spawn_detaching_trackers(path: bytes, arguments: Sequence[str], kept_fds: Sequence[int]) -> int:
    if TRACKER_COMMAND not in arguments[-1]:
        return _spawn(path, arguments, kept_fds)

    # A tracker would warn of a leak after each task.
    null = subprocess.DEVNULL
    tracker = subprocess.Popen(arguments, pass_fds=kept_fds, stdout=null, stderr=null, start_new_session=True)
    _trackers.append(tracker)
    return tracker.pid
