"""The snapshots that the planning of one job shares, so that it loads each table once.

Planning may use a version that is no longer the latest, because the commit checks everything again. Commits never use
this cache. Every submitter imports this module, so it imports nothing that only tables need.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from jobrunner.data.formats.lakehouse.table import TableSnapshot

_snapshots: "ContextVar[dict[bytes, TableSnapshot | None]]" = ContextVar("snapshots")


@contextmanager
def sharing_snapshots() -> Iterator[None]:
    token = _snapshots.set({})
    try:
        yield
    finally:
        _snapshots.reset(token)


def shared_snapshot(key: bytes, load: "Callable[[], TableSnapshot | None]") -> "TableSnapshot | None":
    """Call `load`, unless this thread has done so for `key` within `sharing_snapshots`."""
    snapshots = _snapshots.get({})
    if key not in snapshots:
        snapshots[key] = load()
    return snapshots[key]


def forget_snapshots() -> None:
    _snapshots.get({}).clear()
