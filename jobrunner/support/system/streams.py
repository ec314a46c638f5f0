"""The standard output and standard error of a process in which user code runs."""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from typing import TextIO, cast


def reopen_closed_streams() -> None:
    """Open /dev/null in place of any closed standard stream, as left by a supervisor or `<&-`.

    Otherwise one of our sockets would reuse the descriptor. A child then loses it when it redirects the stream, and
    libuv aborts when it is closed.
    """
    while (null := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(null, True)
    os.close(null)

    for number, name in enumerate(["stdin", "stdout", "stderr"]):
        if getattr(sys, name) is None:
            # A file that the program has opened meanwhile may have the descriptor. Such a file is not inheritable.
            fd = number if os.get_inheritable(number) else os.open(os.devnull, os.O_RDWR)
            # A forked child reuses descriptors, so this object must not close one when it is replaced.
            setattr(sys, name, os.fdopen(fd, "w" if number else "r", closefd=False))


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
