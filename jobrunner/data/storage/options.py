"""The credentials and options with which one job reaches its stores.

Whoever acts for a job holds its `StorageOptions`, and applies them for the duration of a call. They follow that call in
its `contextvars` context, so a format needs only a URL to open a file, and other threads and tasks are unaffected.
"""

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import cached_property
from itertools import repeat
from typing import Any, TypeVar

from jobrunner.support.settings.structs import StorageSection

T = TypeVar("T")
Sections = Mapping[str, dict[str, Any]]  # The arguments of fsspec's file systems, by protocol.

_applied = ContextVar["StorageOptions"]("storage_options")


class StorageOptions:
    """The fsspec configuration in `storage.config_dir`, or fsspec's own if that is empty."""

    def __init__(self, settings: StorageSection) -> None:
        self.directory = settings.config_dir and os.path.abspath(os.path.expanduser(settings.config_dir))

    def __reduce__(self) -> tuple[object, ...]:
        # The credentials that have been read must not travel.
        return StorageOptions, (StorageSection(config_dir=self.directory),)

    @property
    def sections(self) -> Sections:
        """The options. `FSSPEC_*` variables override the files. Raises OSError, or ValueError for invalid JSON."""
        from fsspec.config import conf

        return self._own_sections if self.directory else conf

    @cached_property
    def _own_sections(self) -> Sections:
        from fsspec.config import set_conf_env, set_conf_files

        sections: dict[str, dict[str, Any]] = {}
        set_conf_files(self.directory, sections)
        set_conf_env(sections)
        return sections

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Use these options for the files that the block opens. A generator must not yield within it."""
        token = _applied.set(self)
        try:
            yield
        finally:
            _applied.reset(token)

    def iterate(self, read: Callable[[], Iterable[T]]) -> Iterator[T]:
        """Apply these options to `read` and while it produces each item, but not while the caller consumes one."""
        context = copy_context()
        context.run(_applied.set, self)
        items = context.run(lambda: iter(read()))
        return map(context.run, repeat(next), repeat(items))

    def dedicate_process(self) -> None:
        """Also give these options to the user's own calls of fsspec, in a process that serves only this job."""
        _applied.set(self)
        if not self.directory:
            return

        os.environ["FSSPEC_CONFIG_DIR"] = self.directory

        # fsspec reads that variable only when it is imported.
        if config := sys.modules.get("fsspec.config"):
            config.conf.clear()
            config.conf.update(self.sections)


DEFAULT_STORAGE = StorageOptions(StorageSection())


def current_storage() -> StorageOptions:
    """Return the options that the caller has applied, or else `DEFAULT_STORAGE`."""
    return _applied.get(DEFAULT_STORAGE)
