"""The check that a new output is not inside another output or a table, on any store.

Readers of the outer output would miss the new rows, although the directories look like one dataset. Replacing that
output, or vacuuming an outer table, would delete them.
"""

import contextlib
from functools import partial

from jobrunner.commit.directory.paths import SUCCESS
from jobrunner.commit.manifest import decode_manifest
from jobrunner.data.storage.concurrency import concurrently
from jobrunner.data.storage.filesystem import NOT_FOUND_ERRORS, open_input
from jobrunner.data.storage.globs import is_hidden
from jobrunner.data.storage.listing import list_names
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import CorruptData, SpecError

# Ancestors may be unreadable.
_IGNORED_ERRORS = (*NOT_FOUND_ERRORS, IsADirectoryError, PermissionError, CorruptData)

_TABLE_FIX = 'write to the table itself, for example with {}(mode="append"), or choose a directory outside it'


def refuse_nested(output: str, *, is_table: bool = False) -> None:
    """Raise SpecError if an ancestor of this canonical URL is an output or a table. Raises OSError."""
    ancestors = []
    checks = []
    parent, _, child = output.rpartition("/")
    while parent and not parent.endswith("/"):
        ancestors += [parent, parent]  # Once for each of the two checks.
        checks += [partial(_describe_output, parent), partial(_describe_table, parent, child, is_table=is_table)]
        parent, _, child = parent.rpartition("/")
    for ancestor, description in zip(ancestors, concurrently(output, *checks), strict=True):
        if description:
            raise SpecError(f"output: {shown_url(output)} is inside {shown_url(ancestor)}, {description}")


def _describe_output(url: str) -> str:
    with contextlib.suppress(*_IGNORED_ERRORS), open_input(f"{url}/{SUCCESS}") as file:
        return f"the output of {decode_manifest(file.read(), where=url).job}; choose a directory outside it"
    return ""


def has_iceberg_metadata(url: str) -> bool:
    return any(name.endswith(".metadata.json") for name in list_names(f"{url}/metadata"))


def _describe_table(url: str, child: str, *, is_table: bool) -> str:
    # A vacuum skips hidden directories.
    if not is_hidden(child) and list_names(f"{url}/_delta_log"):
        return f"a Delta table; {_TABLE_FIX.format('Delta')}"
    # An unrelated directory named metadata may be large, so list it only for a table, or for what looks like its data.
    is_data = child == "data" or "=" in child
    if (is_table or is_data) and has_iceberg_metadata(url):
        return f"an Iceberg table; {_TABLE_FIX.format('Iceberg')}"
    return ""
