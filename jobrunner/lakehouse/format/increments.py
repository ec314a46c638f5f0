"""The rows that were appended to a table since a recorded version.

The rows are read from the files that appended them, even after a compaction, because compacted files mix new rows with
old rows. The libraries' own incremental scans are not used, because they silently skip or repeat rows.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from jobrunner.data.storage.filesystem import exists, map_urls
from jobrunner.data.storage.urls import shown_url
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.lakehouse.format.table import (
    BrokenHistoryError,
    HistoryEntry,
    ParquetSnapshot,
    TableAddress,
    as_parquet,
)
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import OnChanged, TablePosition

if TYPE_CHECKING:
    from jobrunner.lakehouse.format.scan import SnapshotScan
    from jobrunner.lakehouse.format.scan_file import ScanFile

logger = logging.getLogger(__name__)

_COMMITS_SHOWN_MAX = 4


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
    address: TableAddress, snapshot: ParquetSnapshot, start: TablePosition, on_changed: OnChanged
) -> SnapshotScan:
    """Return the rows that were appended after `start` and not deleted since, with the columns of `snapshot`.

    Raises BrokenHistoryError if the rows cannot be identified, and SpecError for a deletion if `on_changed` is "fail".
    """
    history = snapshot.history_since(start)
    _check_removals(address, history, on_changed)
    latest = snapshot.scan()

    def files_at(version: int) -> dict[str, ScanFile]:
        return {
            file.url: file for file in as_parquet(load_snapshot(address, version)).scan().files_for_schema_of(latest)
        }

    known_files = {file.url: file for file in latest.files}
    # Newest first: a later version often lists the files of earlier commits too.
    for entry in reversed(history):
        if not all(url in known_files for url in entry.added):
            known_files = files_at(entry.version) | known_files

    # The files to read, each with the version that added it.
    appended = dict[str, int]()
    for number, entry in enumerate(history):
        appended |= dict.fromkeys(entry.added, entry.version)
        if not (entry.removes_rows and appended):
            continue

        before = files_at(history[number - 1].version)
        after = files_at(entry.version)
        changed = {url for url in before if after.get(url) != before[url]}
        if compacted := [known_files[url] for url in appended if url not in before]:
            # Some appended files were compacted. Check whether the deletion touched a file that may have their rows.
            possible_copies = changed.difference(appended, files_at(appended[compacted[0].url]))
            if any(before[url].may_share_partition(file) for url in possible_copies for file in compacted):
                raise BrokenHistoryError(f"was compacted before {entry.name} deleted rows")

        known_files |= after
        appended = {url: version for url, version in appended.items() if url in after or url not in before}

    urls = sorted(appended)
    for url, is_stored in zip(urls, map_urls(exists, urls, urls=[snapshot.location]), strict=True):
        if not is_stored:
            raise BrokenHistoryError(f"has lost the file {shown_url(url)}, as after a vacuum")
    return replace(latest, files=[known_files[url] for url in urls])


def _check_removals(address: TableAddress, history: Sequence[HistoryEntry], on_changed: OnChanged) -> None:
    removals = [entry for entry in history if entry.removes_rows]
    for entry in removals:
        if entry.added:
            raise BrokenHistoryError(f"has changed or rewritten rows in {entry.name}")
    if not removals:
        return
    names = first_few([entry.name for entry in removals], _COMMITS_SHOWN_MAX)
    problem = f"incremental: rows of {address} were deleted by {names}"
    if on_changed == "fail":
        raise SpecError(f'{problem}; to keep them in the output and go on, pass on_changed="skip" (--on-changed skip)')
    logger.warning("%s; the deletion is skipped, so the output keeps them if they were loaded", problem)
