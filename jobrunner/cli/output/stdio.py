"""Handling of standard streams that are closed, on a full disk, or connected to a broken pipe or a terminal.

Everything that a command prints passes through these streams, so control characters are escaped here.
"""

import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, TextIO

from jobrunner.support.encoding.terminal import escape_encoded_controls


def escape_unprintable() -> None:
    """Escape characters that the terminal cannot encode (`\\xe9`) instead of raising an error."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


class _EscapingFile(io.FileIO):
    """A file that escapes control characters, except inside `unescaped_output`."""

    is_escaping: ClassVar[bool] = True
    _pending = b""  # The last byte of the previous write, held back because it may start a two-byte control character.

    def write(self, data: Any) -> int:
        rest = self._pending + bytes(data)
        self._pending = b""
        if self.is_escaping:
            if rest.endswith(b"\xc2"):
                self._pending = rest[-1:]
                rest = rest[:-1]
            rest = escape_encoded_controls(rest)
        while rest:
            rest = rest[os.write(self.fileno(), rest) :]
        return len(data)


class _ErrorIgnoringFile(_EscapingFile):
    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError:
            return len(data)


class _UnescapedFile(_ErrorIgnoringFile):
    is_escaping = False


def unescaped_stderr() -> TextIO:
    """Return a stream to stderr that passes control characters, and survives the closing of the terminal."""
    buffer = io.BufferedWriter(_UnescapedFile(sys.stderr.fileno(), "w", closefd=False))
    return io.TextIOWrapper(buffer, sys.stderr.encoding, errors="backslashreplace")


def guard_streams() -> None:
    """Escape control characters on stderr, and on stdout if it is a terminal. A pipe or file gets the exact result.

    Also ignore write errors on stderr, such as a full disk, so that they do not change the exit status.
    """
    sys.stderr = _reopened(sys.stderr, _ErrorIgnoringFile)
    if sys.stdout.isatty():
        sys.stdout = _reopened(sys.stdout, _EscapingFile)


def _reopened(stream: TextIO, file_class: type[io.FileIO]) -> TextIO:
    if not isinstance(stream, io.TextIOWrapper):
        return stream
    buffer = io.BufferedWriter(file_class(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(buffer, stream.encoding, stream.errors, line_buffering=True)


@contextmanager
def unescaped_output() -> Iterator[None]:
    """Let the user's code, while it runs in this process, draw on the terminal as it would in a script."""
    was_escaping = _EscapingFile.is_escaping
    _EscapingFile.is_escaping = False
    try:
        yield
    finally:
        _EscapingFile.is_escaping = was_escaping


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
