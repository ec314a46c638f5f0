"""The files that each commit of an Iceberg table added and removed, according to the commit's manifests.

Source: Iceberg Table Spec, "Snapshots" and "Manifest Entry Fields".
"""

from functools import partial

from msgspec.structs import replace
from pyiceberg.avro.file import AvroFile
from pyiceberg.manifest import ManifestContent, ManifestEntryStatus, ManifestFile
from pyiceberg.table import Table
from pyiceberg.table.snapshots import Operation, Snapshot

from jobrunner.connectors.iceberg.file_io import url_of
from jobrunner.data.storage.filesystem import map_urls
from jobrunner.lakehouse.format.table import BrokenHistoryError, HistoryEntry


def read_history(table: Table, start: int) -> list[HistoryEntry]:
    """Describe each snapshot after the one with the id `start`, oldest first. Raises BrokenHistoryError."""
    try:
        snapshots = _snapshots_after(table, start)
        entries = list(map_urls(partial(_summarize, table), snapshots, urls=[url_of(table.location())]))
    except FileNotFoundError as error:
        raise BrokenHistoryError(f"has lost a file of its history ({error})") from error
    # pyiceberg commits an overwrite or upsert as a deletion and an append. Do not report it as a mere deletion.
    for number in reversed(range(len(entries) - 1)):
        entry = entries[number]
        if entry.removes_rows and not _is_last_of_commit(table, snapshots[number], child=snapshots[number + 1]):
            entries[number] = replace(entry, added=[*entry.added, *entries[number + 1].added])
    return entries


def _snapshots_after(table: Table, start: int) -> list[Snapshot]:
    unvisited = {snapshot.snapshot_id: snapshot for snapshot in table.snapshots()}
    snapshots = []
    current = table.metadata.current_snapshot_id
    while current != start:
        if current is None:
            raise BrokenHistoryError("was rolled back or replaced")
        if current not in unvisited:
            raise BrokenHistoryError(f"was rolled back, or has lost the history of snapshot {current} by expiry")
        snapshot = unvisited.pop(current)
        snapshots.append(snapshot)
        current = _parent_of(table, snapshot)
    return snapshots[::-1]


def _parent_of(table: Table, snapshot: Snapshot) -> int | None:
    """Return the parent's id. pyiceberg erases an expired parent from the metadata, but not from the manifest list."""
    if snapshot.parent_snapshot_id is not None:
        return snapshot.parent_snapshot_id
    with AvroFile[ManifestFile](table.io.new_input(snapshot.manifest_list)) as file:
        parent = file.header.meta.get("parent-snapshot-id", "")
    return int(parent) if parent.isdecimal() else None


def _summarize(table: Table, snapshot: Snapshot) -> HistoryEntry:
    summary = snapshot.summary
    operation = Operation.OVERWRITE if summary is None else summary.operation
    name = f"snapshot {snapshot.snapshot_id} ({operation.value})"
    if operation == Operation.REPLACE:  # A compaction.
        return HistoryEntry(version=snapshot.snapshot_id, name=name, added=(), removes_rows=False)
    added = []
    removes_rows = summary is not None and int(summary["deleted-data-files"] or 0) > 0
    for manifest in snapshot.manifests(table.io):
        if manifest.added_snapshot_id != snapshot.snapshot_id:
            continue
        has_data = manifest.content == ManifestContent.DATA
        for entry in manifest.fetch_manifest_entry(table.io, discard_deleted=False):
            is_added = entry.status == ManifestEntryStatus.ADDED and entry.snapshot_id == snapshot.snapshot_id
            is_deleted = entry.status == ManifestEntryStatus.DELETED and operation != Operation.APPEND
            if is_added and has_data:
                added.append(url_of(entry.data_file.file_path))
            elif is_added or (is_deleted and has_data):
                removes_rows = True
    return HistoryEntry(version=snapshot.snapshot_id, name=name, added=added, removes_rows=removes_rows)


def _is_last_of_commit(table: Table, snapshot: Snapshot, *, child: Snapshot) -> bool:
    """Return True if the metadata shows that a snapshot and its child belong to separate commits."""
    # "iceberg-version" identifies the Java library, which logs only the last snapshot of each commit.
    if snapshot.summary is not None and snapshot.summary["iceberg-version"]:
        return any(logged.snapshot_id == snapshot.snapshot_id for logged in table.history())
    commit_times = (logged.timestamp_ms for logged in table.metadata.metadata_log)
    return any(snapshot.timestamp_ms <= time_ms < child.timestamp_ms for time_ms in commit_times)
