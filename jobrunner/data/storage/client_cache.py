"""A fresh view of a path on a network file system, whose client caches names and sizes.

A client can show a file that another host has deleted or replaced, and miss one that it has created. Call `refresh`
before deciding anything by a file's existence or size. Each directory on the path may be stale, so all are refreshed:

    NFS, SMB              Opening a file or directory revalidates it (close-to-open consistency).
    GlusterFS, MooseFS    Opening does not, but listing a directory updates its entries.

See findings/gluster_client_caches.sh. Other file systems are coherent, or cannot be refreshed, and are left alone.
"""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import lru_cache
from itertools import islice

from jobrunner.data.storage.mounts import GLUSTERFS, MOOSEFS, lookup_by_mount, read_mounts

_REFRESHED_BY_OPENING = frozenset({"nfs", "nfs4", "cifs", "smb3"})
_REFRESHED_BY_LISTING = frozenset({GLUSTERFS, MOOSEFS})

# Listing more would take about as long as these clients cache a name.
_ENTRIES_MAX = 5_000

# By default, the client and the kernel each cache a name for one second.
_EXPIRY_S = 3.0
_POLL_S = 0.05

# Within `refreshing_once`, the directories that are already fresh, with their names if they were listed.
_fresh_directories: ContextVar[dict[str, frozenset[str]]] = ContextVar("fresh_directories")


def refresh(path: str, *, with_size: bool = False) -> bool:
    """Make this host see a path as the server has it now. Return False if the path is not cached, as on a local disk.

    `with_size` also refreshes the size and times of a file that was changed in place. That opens the file, which
    releases this process's POSIX locks on it, such as SQLite's. Errors are left to the caller's next operation.
    """
    kinds = _mount_kinds(second=int(time.monotonic()))
    if not kinds:
        return False

    # A symbolic link may be stale itself, so it is resolved only after the first pass.
    absolute = os.path.abspath(path)
    is_cached = _refresh_directories(absolute, kinds)
    real = os.path.realpath(path)
    if real != absolute:
        is_cached |= _refresh_directories(real, kinds)

    is_opened = lookup_by_mount(real, kinds) in _REFRESHED_BY_OPENING
    if is_opened and (os.path.isdir(real) or (with_size and os.path.isfile(real))):
        _open_and_close(real)
    return is_cached


@contextmanager
def refreshing_once() -> Iterator[None]:
    """Refresh each directory only once in the block, which sees at least the changes from before its start."""
    token = _fresh_directories.set({})
    try:
        yield
    finally:
        _fresh_directories.reset(token)


@lru_cache(maxsize=1)
def _mount_kinds(*, second: int) -> dict[str, str]:
    """Return the type of each mount point, or {} if none needs refreshing. `second` is only a cache key."""
    kinds = {point: mount.kind for point, mount in read_mounts().items()}
    if (_REFRESHED_BY_OPENING | _REFRESHED_BY_LISTING).isdisjoint(kinds.values()):
        return {}
    return kinds


def _refresh_directories(path: str, kinds: dict[str, str]) -> bool:
    """Refresh the directories above an absolute path, from the top. Return whether the path is on a caching mount."""
    fresh = _fresh_directories.get({})
    directory = "/"
    kind = kinds.get("")
    for name in filter(None, path.split("/")):
        if kind in _REFRESHED_BY_LISTING:
            with suppress(OSError):
                _list_until_consistent(directory, name, fresh)
        elif kind in _REFRESHED_BY_OPENING and directory not in fresh:
            _open_and_close(directory, flags=os.O_DIRECTORY)
            fresh[directory] = frozenset()

        directory = os.path.join(directory, name)
        kind = kinds.get(directory, kind)
    return kind in _REFRESHED_BY_OPENING or kind in _REFRESHED_BY_LISTING


def _open_and_close(path: str, *, flags: int = 0) -> None:
    with suppress(OSError):
        os.close(os.open(path, os.O_RDONLY | flags))


def _list_until_consistent(directory: str, name: str, fresh: dict[str, frozenset[str]]) -> None:
    """List a directory, and wait until a lookup of `name` agrees with the listing."""

    def is_consistent() -> bool:
        # Look up even before the first listing, so that the client drops the name if it has expired.
        is_found = os.path.lexists(os.path.join(directory, name))
        names = fresh.get(directory)
        return names is not None and (is_found == (name in names) or len(names) == _ENTRIES_MAX)

    # The directory may change between a listing and the lookup.
    for _ in range(2):
        if is_consistent():
            return
        with os.scandir(directory) as entries:
            fresh[directory] = frozenset(entry.name for entry in islice(entries, _ENTRIES_MAX))

    # A name that is gone must expire. After a rename, each further listing would renew the old name too.
    deadline = time.monotonic() + _EXPIRY_S
    while not is_consistent() and time.monotonic() < deadline:
        time.sleep(_POLL_S)
