"""The rows that were appended to a table since a recorded version.

They are read from the files that the appends wrote, even if a compaction has replaced those since: its files mix new
rows with old ones. The libraries' own incremental scans are not used, because they silently skip or repeat rows.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.lakehouse.formats import load_snapshot
from jobrunner.data.formats.lakehouse.table import BrokenHistoryError, HistoryEntry, TableAddress, TableSnapshot
from jobrunner.data.storage.filesystem import exists, map_urls
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import OnChanged, TablePosition

if TYPE_CHECKING:
    from jobrunner.data.formats.lakehouse.scan import SnapshotScan

logger = logging.getLogger(__name__)

_NAMED_MAX = 4


class TableIncrement(msgspec.Struct, frozen=True):
    """The part of a table that one run of an incremental source reads."""

    address: TableAddress
    location: str
    table_id: str
    start: TablePosition | None  # None for the whole table.
    end: TablePosition
    scan: SnapshotScan
    partition_columns: Sequence[str]


def scan_appended(
    address: TableAddress, snapshot: TableSnapshot, start: TablePosition, on_changed: OnChanged
) -> SnapshotScan:
    """Return the rows that were appended after `start`, with the columns of `snapshot`.

    Raises BrokenHistoryError, and SpecError for a commit that has removed or changed rows.
    """
    history = snapshot.history_since(start)
    _check_removals(address, history, on_changed)
    latest = snapshot.scan()
    known = {file.url: file for file in latest.files}
    for entry in reversed(history):  # In this order, one earlier version has all files that a compaction replaced.
        if not all(url in known for url in entry.added):
            earlier = load_snapshot(address, entry.version).scan()
            known.update((file.url, file) for file in earlier.files_named_as(latest))
    urls = sorted(url for entry in history for url in entry.added)
    for url, is_stored in zip(urls, map_urls(exists, urls, urls=[snapshot.location]), strict=True):
        if not is_stored:
            raise BrokenHistoryError(f"has lost the file {shown_url(url)}, as after a vacuum")
    # Deletions are ignored, so the result does not depend on whether a run came before them.
    files = [replace(known[url], deletion_vector=b"", position_deletes=()) for url in urls]
    return replace(latest, files=files)


def _check_removals(address: TableAddress, history: Sequence[HistoryEntry], on_changed: OnChanged) -> None:
    removals = [entry for entry in history if entry.removes_rows]
    for entry in removals:
        if entry.added:
            raise SpecError(
                f"incremental: {entry.name} of {address} has changed or rewritten rows, which cannot be told from new "
                'ones; read it in full, without incremental, and write with mode="merge", or start again with '
                'mode="overwrite", which also replaces the rows from other sources'
            )
    if not removals:
        return
    names = first_few([entry.name for entry in removals], _NAMED_MAX)
    problem = f"incremental: rows of {address} were deleted by {names}"
    if on_changed == "fail":
        raise SpecError(f'{problem}; to keep them in the output and go on, pass on_changed="skip" (--on-changed skip)')
    logger.warning("%s; that is skipped, so the output keeps them", problem)
