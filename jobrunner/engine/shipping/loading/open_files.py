"""Flushing what a job's functions have written to their own files and logs.

Tasks run in forks, which end without Python's finalization. Whatever they have left in a buffer would be lost.
"""

import gc
import io
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import FrameType, FunctionType, ModuleType

from jobrunner.support.errors import NonRetryableError

# The search runs after every attempt, so it does not go through large data.
_PARTS_MAX = 1_024  # Of one container.
_OBJECTS_MAX = 5_000

_NOT_SEARCHED = (type, ModuleType, FrameType, logging.Logger)
_COMPRESSED_FILES = frozenset({"GzipFile", "BZ2File", "LZMAFile", "ZstdFile"})

_job_globals: Callable[[], Iterable[object]] = tuple


def watch_globals(current_values: Callable[[], Iterable[object]]) -> None:
    """Set the source of the job's globals once it is imported.

    Raises NonRetryableError if they hold a compressed file.
    """
    global _job_globals
    _job_globals = current_values

    for file in open_files():
        if type(file).__name__ in _COMPRESSED_FILES:
            raise NonRetryableError(
                f"a global holds a {type(file).__name__} that is open for writing, which tasks can neither share nor "
                "finish; use a plain file, or open one for each task in setup() and close it in close()"
            )

    # Otherwise every fork would repeat what the import has written.
    flush_job_buffers()


def open_files() -> list[io.IOBase]:
    """Return the writable files that the job's globals hold, also inside objects such as a dict or a `csv.writer`."""
    objects = list(_job_globals())
    seen = set(map(id, objects))
    files = []
    for value in objects:
        # `isinstance` alone would run the code of a proxy object.
        if issubclass(type(value), io.IOBase) and isinstance(value, io.IOBase):
            # The file is closed or detached.
            with suppress(ValueError):
                if value.writable():
                    files.append(value)

        if len(objects) < _OBJECTS_MAX:
            unseen = {id(part): part for part in _parts_of(value) if gc.is_tracked(part) and id(part) not in seen}
            seen.update(unseen)
            objects += unseen.values()
    return files


def _parts_of(value: object) -> list[object]:
    if type(value) is FunctionType:
        return [value.__defaults__, value.__kwdefaults__, value.__closure__]
    if issubclass(type(value), _NOT_SEARCHED):
        return []

    # Listing the items would copy their pages into this fork.
    for container in (dict, list, tuple, set, frozenset):
        if issubclass(type(value), container) and container.__len__(value) > _PARTS_MAX:  # type: ignore[arg-type]
            return []
    return gc.get_referents(value)[:_PARTS_MAX]


def flush_each(buffers: Iterable[io.IOBase | logging.Handler]) -> None:
    """Flush files or handlers, unless they are closed. Raises OSError, for example if the disk is full."""
    for buffer in buffers:
        with suppress(ValueError):
            buffer.flush()


def flush_job_buffers() -> None:
    """Flush the handlers of `logging`, and then the job's `open_files`. Raises OSError."""
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        if isinstance(logger, logging.Logger) and logger.handlers:
            flush_each(logger.handlers)
    flush_each(open_files())
