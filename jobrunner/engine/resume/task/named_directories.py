"""The files in a directory that a task's code names, which native code may read without an audit event."""

import os
from collections.abc import Callable, Collection, Iterator
from itertools import islice

# Each task compares them, and lists them in its record.
_ENTRIES_MAX = 200


class NamedDirectory:
    """A directory and its contents at the start of a task."""

    def __init__(self, path: str, version_of: Callable[[str], str]) -> None:
        self.path = path
        self._prefix = os.path.join(os.path.abspath(path), "")
        self._version_of = version_of
        entries = list(islice(_walk(path), _ENTRIES_MAX + 1))
        self._is_too_large = len(entries) > _ENTRIES_MAX
        self._versions = {} if self._is_too_large else {entry: version_of(entry) for entry in entries}

    def dependencies(self, opened: Collection[str]) -> dict[str, str] | None:
        """Return the versions of what the task may have read unobserved, or None if there is too much of it.

        `opened` has the absolute paths that Python has opened. Those explain why the code names the directory,
        so other files with their suffixes do not count. Otherwise correcting one image would repeat all tasks.
        """
        suffixes = {os.path.splitext(path)[1] for path in opened if path.startswith(self._prefix)}
        if self._is_too_large and not suffixes:
            return None
        versions = {}
        for path, version in self._versions.items():
            if os.path.isdir(path):
                # If its names have changed during the task, the job writes there.
                counts = not suffixes and self._version_of(path) == version
            else:
                counts = os.path.splitext(path)[1] not in suffixes
            if counts:
                versions[path] = version
        return versions


def _walk(root: str) -> Iterator[str]:
    """Yield the directories and files from `root` down, except for code, which is compared elsewhere, and logs."""
    for directory, subdirectories, names in os.walk(root, followlinks=True):
        subdirectories[:] = [name for name in subdirectories if name != "__pycache__"]
        yield directory
        yield from (os.path.join(directory, name) for name in names if not name.endswith((".py", ".log")))
