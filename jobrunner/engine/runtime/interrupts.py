"""The errors with which a signal stops an attempt: it exceeds its memory limit, or a child cannot load the job."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from jobrunner.engine.runtime.user_code import original_error

_interrupt: Exception | None = None


def interrupt(error: Exception) -> NoReturn:
    """Raise `error`, and fail the attempt even if its code catches that. The process must run no further one."""
    global _interrupt
    _interrupt = error
    raise error


@contextmanager
def failing_if_interrupted() -> Iterator[None]:
    """After `interrupt`, end the block with that error, whatever the block returns or raises.

    User code may take the error for the fault of a record, and libraries turn it into errors of their own.
    """
    try:
        yield
    except BaseException as error:
        if _interrupt is None or original_error(error) is _interrupt:
            raise
    if _interrupt is not None:
        raise _interrupt
