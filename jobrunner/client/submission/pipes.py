"""Input that can be read only once: standard input, process substitution and named pipes.

It is copied to a large blob at submission, and then planned and read like any other file. A dataset needs the
columns earlier, so it reads the pipe ahead, and the next submission uses that copy.
"""

import logging
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import BinaryIO

from jobrunner.data.storage.blobs import CHUNK_BYTES, BlobSpools
from jobrunner.data.storage.urls import is_local, local_path
from jobrunner.support.errors import SpecError

logger = logging.getLogger(__name__)

_STDIN = "<stdin>"

_read_ahead: dict[str, BlobSpools] = {}  # The copies that `read_pipe_ahead` has made, by pipe name.


def pipe_name(url: str) -> str:
    """Return the name under which a pipe is stored, or "" for any other input."""
    if url in ("-", "/dev/stdin", "/dev/fd/0"):
        return _STDIN
    if not is_local(url):
        return ""
    try:
        mode = os.stat(local_path(url)).st_mode
    except OSError:
        return ""
    # A descriptor may refer to a deleted file, such as a here-document.
    if stat.S_ISFIFO(mode) or (url.startswith("/dev/fd/") and stat.S_ISREG(mode)):
        return f"<{url}>"
    return ""


def read_pipe_ahead(url: str, *, bytes_max: int) -> str:
    """Store a pipe before its job is submitted, unless it is stored already, and return its name. Raises SpecError."""
    name = pipe_name(url)
    if name not in _read_ahead:
        spools = BlobSpools(bytes_max)
        store_pipe(url, spools)
        _read_ahead[name] = spools
    return name


def store_pipe(url: str, spools: BlobSpools) -> str:
    """Read a pipe to its end, unless another input has done so, and return its name. Raises SpecError."""
    name = pipe_name(url)
    if name not in spools.by_name:
        spool = spools.create(name)
        if name in _read_ahead:
            chunks = _stored_chunks(_read_ahead.pop(name), name)
        else:
            chunks = _chunks(url, is_stdin=name == _STDIN)
        try:
            spool.append(chunks)
        except (OSError, ValueError) as error:
            # A closed stream raises ValueError.
            raise SpecError(f"input: {name} cannot be read: {getattr(error, 'strerror', None) or error}") from error
        spool.finish()
    return name


def _stored_chunks(spools: BlobSpools, name: str) -> Iterator[bytes]:
    spool = spools.by_name[name]
    for offset in range(0, spool.size, CHUNK_BYTES):
        yield spool.read_at(offset, CHUNK_BYTES)


def _open_pipe(url: str, *, is_stdin: bool) -> AbstractContextManager[BinaryIO]:
    if not is_stdin:
        return open(local_path(url), "rb")
    if not hasattr(sys.stdin, "buffer"):
        raise SpecError(
            f"cannot read the input {url}, because this program has no standard input; pass a list as items="
        )
    # Do not close standard input.
    return nullcontext(sys.stdin.buffer)


def _chunks(url: str, *, is_stdin: bool) -> Iterator[bytes]:
    with _open_pipe(url, is_stdin=is_stdin) as stream:
        if stream.isatty():
            logger.warning("reading the input from the terminal; end it with Ctrl-D")
        while True:
            chunk = stream.read(CHUNK_BYTES)
            # Fail, rather than let the input end here silently.
            if chunk is None:
                raise OSError("it is in non-blocking mode; pipe it through cat")
            yield chunk
            # A terminal reports EOF only once.
            if not chunk or (stream.isatty() and len(chunk) < CHUNK_BYTES):
                return
