"""Mutual exclusion between threads that inspect or run a job's functions in the submitter.

The current task, the registered classes, the random number generators and the working directory belong to the process.
An inline run or an input sample changes them, and also the globals that another submission would pickle.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

_lock = threading.RLock()


@contextmanager
def exclusive() -> Iterator[None]:
    """Wait until no other thread is in such a block. It is reentrant, and can be used as a decorator."""
    with _lock:
        yield
