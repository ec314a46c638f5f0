"""The standard output and standard error of a process in which user code runs."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from typing import TextIO, cast


def flush_stdio() -> None:
    for stream in (sys.stdout, sys.stderr):
        # User code may have closed or replaced it.
        with suppress(Exception):
            stream.flush()


@contextmanager
def printing_to_stderr() -> Iterator[None]:
    """Send what this thread writes to `sys.stdout` to standard error. Other threads still reach standard output.

    Only one thread at a time may use this.
    """
    with redirect_stdout(cast(TextIO, _DivertedStdout())):
        yield


class _DivertedStdout:
    def __init__(self) -> None:
        self._stdout = sys.stdout
        self._diverted_thread = threading.get_ident()

    def __getattr__(self, name: str) -> object:
        is_diverted = threading.get_ident() == self._diverted_thread
        return getattr(sys.stderr if is_diverted else self._stdout, name)
