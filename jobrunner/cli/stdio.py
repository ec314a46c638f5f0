"""Handling of standard streams that are closed, on a full disk, or connected to a broken pipe."""

import io
import os
import sys
from typing import Any, TextIO


def open_closed() -> None:
    """Open /dev/null in place of any closed standard stream, as left by a supervisor or `<&-`.

    Otherwise the next opened file would reuse the descriptor, and libuv aborts when such a file is closed.
    """
    while (null := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(null, True)
    os.close(null)
    sys.stdin = sys.stdin or os.fdopen(0, closefd=False)
    sys.stdout = sys.stdout or os.fdopen(1, "w", closefd=False)
    sys.stderr = sys.stderr or os.fdopen(2, "w", closefd=False)


def escape_unprintable() -> None:
    """Escape characters that the terminal cannot encode (`\\xe9`) instead of raising an error."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


class _ErrorIgnoringFile(io.FileIO):
    """A file that discards data it cannot write."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data) or 0
        except OSError:
            return len(data)


def ignore_stderr_errors() -> None:
    """Ignore write errors on stderr, such as a full disk, so that they do not change the exit status."""
    if isinstance(sys.stderr, io.TextIOWrapper):
        encoding, errors = sys.stderr.encoding, sys.stderr.errors
        raw = io.BufferedWriter(_ErrorIgnoringFile(sys.stderr.fileno(), "w", closefd=False))
        sys.stderr = io.TextIOWrapper(raw, encoding, errors, line_buffering=True)


def redirect_to_devnull(stream: TextIO) -> None:
    """Redirect `stream` to /dev/null, discarding buffered and future output."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, stream.fileno())
    os.close(null)


def print_outcome(text: str) -> None:
    """Print a job's outcome, ignoring a broken pipe so that the exit status still reflects the job."""
    try:
        print(text, flush=True)
    except BrokenPipeError:
        redirect_to_devnull(sys.stdout)
