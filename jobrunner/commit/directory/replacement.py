"""Passes the protection of an output on to the one that replaces it, and to the staging directory.

A directory gets that of the old one with its name, or else the strictest among the old directories beside it. Rows move
between parts, so a file always gets the strictest among the old files of its directory.
"""

import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, reduce

import msgspec
from msgspec.structs import replace

from jobrunner.commit.directory.disk import Disk, is_directory
from jobrunner.data.storage.concurrency import map_concurrently
from jobrunner.data.storage.protection import Protection


class OldDirectory(msgspec.Struct, frozen=True, eq=False):
    own: Protection
    files: Protection | None  # The strictest among its files.
    directories: dict[str, "OldDirectory"]

    def protections(self) -> Iterator[Protection]:
        yield from filter(None, (self.own, self.files))
        for directory in self.directories.values():
            yield from directory.protections()


def read_old_output(path: str, disk: Disk) -> OldDirectory | None:
    """Return the protections in an output, or None if there are none. Raises OSError, also if it changes meanwhile."""
    own = disk.protection(path) if is_directory(disk.stat(path)) else None
    return None if own is None else _read_directory(path, own, disk)


def _read_directory(path: str, own: Protection, disk: Disk) -> OldDirectory:
    names = disk.list(path)
    protections = map_concurrently(disk.protection, [os.path.join(path, name) for name in names])
    files = []
    directories = {}
    for name, protection in zip(names, protections, strict=True):
        assert protection is not None
        if stat.S_ISDIR(protection.mode):
            directories[name] = _read_directory(os.path.join(path, name), protection, disk)
        elif stat.S_ISREG(protection.mode):
            files.append(replace(protection, mode=protection.mode & ~(stat.S_ISUID | stat.S_ISGID)))
    # The job must be able to fill and delete its own directories.
    return OldDirectory(replace(own, mode=own.mode | stat.S_IRWXU), _strictest(files), directories)


def _strictest(protections: Sequence[Protection]) -> Protection | None:
    return reduce(Protection.narrowed, protections) if protections else None


def staging_protection(old: OldDirectory) -> Protection:
    """Return the protection of a directory with the rows of all parts. Workers need it, so all writers keep theirs."""
    strictest = reduce(Protection.narrowed, old.protections())
    return replace(strictest, mode=strictest.mode | old.own.mode & old.own.writer_bits)


def protect_like(old: OldDirectory, root: str, *, directories: Iterable[str], files: Iterable[str], disk: Disk) -> None:
    """Protect a new output. The paths of its `directories` and `files` are relative to `root`. Raises OSError."""

    @cache
    def model_of(path: str) -> OldDirectory:
        if not path:
            return old
        parent = model_of(os.path.dirname(path))
        model = parent.directories.get(os.path.basename(path)) or any_directory_in(parent)
        return model if model.files else replace(model, files=parent.files)

    any_directory_in = cache(_any_directory_in)
    wanted = [(path, model_of(path).own) for path in ("", *directories)]
    wanted += [(path, protection) for path in files if (protection := model_of(os.path.dirname(path)).files)]
    map_concurrently(lambda entry: disk.protect(os.path.join(root, entry[0]).rstrip("/"), entry[1]), wanted)


def _any_directory_in(parent: OldDirectory) -> OldDirectory:
    """Return the model of a directory that had no namesake: as strict as all its siblings, or else as its parent."""
    siblings = list(parent.directories.values())
    below = [directory for sibling in siblings for directory in sibling.directories.values()]
    return OldDirectory(
        own=_strictest([sibling.own for sibling in siblings]) or parent.own,
        files=_strictest([sibling.files for sibling in siblings if sibling.files]),
        # No directory of an output has such a name, so each gets the strictest of these.
        directories={f"/{number}": directory for number, directory in enumerate(below)},
    )
