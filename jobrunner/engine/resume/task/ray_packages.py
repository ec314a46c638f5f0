"""Keeps `resume` from reusing a task that has read an outdated file of Ray's runtime environment.

Ray unpacks each version of a package under a new path, and keeps the old versions in its cache. A file that a finished
task has read may therefore be unchanged, although a new task would read another one.
"""

import os
import sys

from jobrunner.data.storage.urls import RAY_PACKAGE


def current_copies(path: str) -> list[str]:
    """Return the files that this process may read in place of `path`. Outside Ray's packages, that is `path` itself."""
    package = RAY_PACKAGE.match(path)
    if package is None:
        return [path]

    roots = {match[0] for entry in sys.path if (match := RAY_PACKAGE.match(os.path.abspath(entry)))}
    relative = path[package.end() :]
    return [root + relative for root in sorted(roots) if os.path.lexists(root + relative)]
