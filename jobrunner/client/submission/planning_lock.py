"""Mutual exclusion between threads that inspect or run a job's functions in the submitter.

The current task, the classes registered for pickling, random generators and the working directory are process-wide.
An inline run or an input sample changes this state, and may change globals that another submission would pickle.
"""

import logging
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

logger = logging.getLogger(__name__)

_WARN_AFTER_S = 10.0
# Keyed by pid, because a forked child could inherit a lock that none of its threads will release.
_locks: "dict[int, threading.RLock]" = {}


@contextmanager
def planning_lock() -> Iterator[None]:
    """Hold the process-wide planning lock. It is reentrant, and can be used as a decorator."""
    lock = _locks.setdefault(os.getpid(), threading.RLock())
    if not lock.acquire(timeout=_WARN_AFTER_S):
        logger.warning("waiting for another thread of this process, which is planning a job or running one inline")
        lock.acquire()
    try:
        yield
    finally:
        lock.release()
