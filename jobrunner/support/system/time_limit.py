"""A time limit for tasks that run in the caller's own thread. They check it whenever they report progress."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_deadline = ContextVar("deadline", default=math.inf)


class OutOfTime(KeyboardInterrupt):
    """The limit has passed. Like any interrupt, this ends a run cleanly, and is never blamed on a record."""


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """Make `check_time_limit` raise OutOfTime once the block has run for this long."""
    token = _deadline.set(time.monotonic() + seconds)
    try:
        yield
    finally:
        _deadline.reset(token)


def check_time_limit() -> None:
    if time.monotonic() >= _deadline.get():
        raise OutOfTime
