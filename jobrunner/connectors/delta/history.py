"""The files that each commit of a Delta table added and removed, read from the log because deltalake omits them.

Source: Delta Transaction Log Protocol, "Add File and Remove File".
"""

import hashlib
from collections.abc import Callable

import msgspec

from jobrunner.data.storage.filesystem import map_urls, open_input
from jobrunner.lakehouse.format.table import BrokenHistoryError, HistoryEntry
from jobrunner.support.spec.plan_values import TablePosition


class _DeletionVector(msgspec.Struct, frozen=True, rename="camel"):
    path_or_inline_dv: str
    offset: int | None = None


class _FileAction(msgspec.Struct, rename="camel"):
    path: str
    data_change: bool = True  # False for a compaction.
    deletion_vector: _DeletionVector | None = None


class _CommitInfo(msgspec.Struct):
    operation: str | None = None


class _LogAction(msgspec.Struct, rename="camel"):
    add: _FileAction | None = None
    remove: _FileAction | None = None
    commit_info: _CommitInfo | None = None


_Files = set[tuple[str, _DeletionVector | None]]  # The files that a commit adds or removes.
_action_decoder = msgspec.json.Decoder(_LogAction)


def entry_digest(log: str, version: int) -> str:
    """Return a hash of an entry in the directory `log`, or "" if it has expired."""
    try:
        return hashlib.sha256(_read_entry(log, version)).hexdigest()[:32]
    except FileNotFoundError:
        return ""


def read_history(log: str, start: TablePosition, end: int, url_of: Callable[[str], str]) -> list[HistoryEntry]:
    """Return the commits after `start` up to `end` that no RESTORE has undone. `url_of` maps a file path to a URL."""
    digests = {start.digest, entry_digest(log, start.version)} - {""}
    if end < start.version or len(digests) > 1:
        raise BrokenHistoryError("was rolled back, or replaced by a copy with another history")
    versions = range(start.version + 1, end + 1)
    commits: list[tuple[HistoryEntry, _Files]] = []
    for entry, files, is_restore in map_urls(lambda version: _summarize(log, version, url_of), versions, urls=[log]):
        if not is_restore:
            commits.append((entry, files))

        # Drop earlier commits until the restore's file changes are accounted for.
        while is_restore and files:
            if not commits:
                raise BrokenHistoryError(f"was rolled back by {entry.name}")
            _, undone_files = commits.pop()
            files ^= undone_files
    return [entry for entry, _ in commits]


def _read_entry(log: str, version: int) -> bytes:
    with open_input(f"{log}/{version:020d}.json") as file:
        return file.read()


def _summarize(log: str, version: int, url_of: Callable[[str], str]) -> tuple[HistoryEntry, _Files, bool]:
    """Return a commit's history entry, the files that it added or removed, and whether it is a RESTORE."""
    try:
        actions = _action_decoder.decode_lines(_read_entry(log, version))
    except FileNotFoundError:
        raise BrokenHistoryError(f"has lost the history of version {version}, as after a cleanup of its log") from None
    operations = (action.commit_info.operation for action in actions if action.commit_info)
    operation = next(operations, None) or "unknown operation"
    name = f"version {version} ({operation})"
    added = {url_of(action.add.path): action.add for action in actions if action.add and action.add.data_change}
    removed = {url_of(action.remove.path) for action in actions if action.remove and action.remove.data_change}
    if "REPLACE TABLE" in operation or operation == "CLONE":
        raise BrokenHistoryError(f"was replaced by {name}")
    has_vectors = any(action.deletion_vector for action in added.values())
    # A file that gets a deletion vector is removed and added again.
    new_files = sorted(added.keys() - removed)
    entry = HistoryEntry(version=version, name=name, added=new_files, removes_rows=bool(removed) or has_vectors)
    files = filter(None, (action.add or action.remove for action in actions))
    return entry, {(url_of(file.path), file.deletion_vector) for file in files}, operation == "RESTORE"
