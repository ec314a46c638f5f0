"""The MemoryError with which a slot stops an attempt that exceeds its limit."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NoReturn

from jobrunner.engine.runtime.user_code import original_error

if TYPE_CHECKING:
    pass


_memory_interrupt: MemoryError | None = None


def interrupt_for_memory(message: str) -> NoReturn:
    """Raise MemoryError, and fail the attempt even if its code catches that. The process must run no further one."""
    global _memory_interrupt
    _memory_interrupt = MemoryError(message)
    raise _memory_interrupt


@contextmanager
def failing_if_interrupted() -> Iterator[None]:
    """After `interrupt_for_memory`, end the block with that error, whatever the block returns or raises.

    User code may take the error for the fault of a record, and libraries turn it into errors of their own.
    """
    try:
        yield
    except BaseException as error:
        if _memory_interrupt is None or original_error(error) is _memory_interrupt:
            raise
    if _memory_interrupt is not None:
        raise _memory_interrupt
