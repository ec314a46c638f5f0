"""Searching the files of a cluster that is still running."""

import contextlib
import os
from pathlib import Path


def files_containing(directory: Path, content: bytes) -> list[Path]:
    """Return the files below `directory` that have `content`, skipping any that is deleted during the search."""
    found = []
    for parent, _, names in os.walk(directory):
        for name in names:
            path = Path(parent, name)
            with contextlib.suppress(FileNotFoundError):
                if path.is_file() and content in path.read_bytes():
                    found.append(path)
    return found
