"""The manifests of a new Iceberg snapshot.

pyiceberg's own writers have no operation "replace", add files only to the current partitioning, merge manifests only in
appends, and retry a commit after a conflict. This module replaces them.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import count
from typing import Final
from uuid import UUID

from pyiceberg import manifest
from pyiceberg.io import FileIO
from pyiceberg.manifest import ManifestContent, ManifestEntry, ManifestFile
from pyiceberg.table import TableProperties
from pyiceberg.table.locations import load_location_provider
from pyiceberg.table.metadata import TableMetadata
from pyiceberg.table.snapshots import Operation, Snapshot, SnapshotSummaryCollector, Summary, update_snapshot_summaries
from pyiceberg.transforms import IdentityTransform, UnknownTransform
from pyiceberg.types import DoubleType, FloatType
from pyiceberg.utils.bin_packing import ListPacker
from pyiceberg.utils.properties import property_as_bool

from jobrunner.connectors.iceberg.file_io import StorageFileIO, url_of
from jobrunner.data.storage.filesystem import map_urls

ListedFiles = Mapping[ManifestFile, set[manifest.DataFile]]  # Files, by the manifest that lists them.

# Small manifests are merged once there are this many, as in Iceberg's Java library.
_MERGED_COUNT_MIN = 100

# The target size. It is below Java's, as pyiceberg is slow and slow commits risk conflicts.
_MERGED_BYTES = 1 << 20

# Iceberg's default, which it calls gzip. A table's own choice may have a name that pyiceberg does not know.
_CODEC: Final = "deflate"


def is_rewritable(metadata: TableMetadata, spec_id: int) -> bool:
    """Return True if pyiceberg can rewrite the manifests of a partition spec without changing their values."""
    schema = metadata.schema()
    for field in metadata.specs()[spec_id].fields:
        if field.source_id not in schema.field_ids or isinstance(field.transform, UnknownTransform):
            return False
        is_float = isinstance(schema.find_type(field.source_id), DoubleType | FloatType)
        if is_float and isinstance(field.transform, IdentityTransform):
            # pyiceberg rounds doubles to 32 bits. See findings/iceberg_doubles_read_as_floats.sh.
            return False
    return True


def live_entries(file: ManifestFile, io: FileIO) -> list[ManifestEntry]:
    """Return the entries of a manifest's live files. Raises ValueError if it has fewer than its list records."""
    entries = file.fetch_manifest_entry(io)
    recorded = (file.added_files_count or 0) + (file.existing_files_count or 0)
    if len(entries) < recorded:
        raise ValueError(f"the manifest {file.manifest_path} is damaged: it has {len(entries)} of {recorded} files")
    return entries


class IcebergSnapshotWriter:
    """A writer of the table's next snapshot. The names of its files contain the transaction's id."""

    def __init__(
        self, metadata: TableMetadata, transaction: UUID, *, added: Sequence[manifest.DataFile], removed: ListedFiles
    ) -> None:
        self._metadata = metadata
        self._transaction = transaction
        self._added = added
        self._changed_manifests = removed.keys()
        self._removed = {file for files in removed.values() for file in files}
        self._snapshot_id = metadata.new_snapshot_id()
        self._parent = metadata.current_snapshot()
        self._io = StorageFileIO()
        self._locations = load_location_provider(metadata.location, metadata.properties)
        self._manifest_numbers = count()

    def write(self, operation: Operation, properties: Mapping[str, str]) -> Snapshot:
        manifests = []
        for spec_id in sorted({file.spec_id for file in self._added}):
            manifests.append(self._write_manifest(spec_id, added=[f for f in self._added if f.spec_id == spec_id]))
        manifests += self._inherited_manifests()
        path = self._locations.new_metadata_location(f"snap-{self._snapshot_id}-0-{self._transaction}.avro")
        parent_id = self._parent.snapshot_id if self._parent else None
        sequence = self._metadata.next_sequence_number()
        version = self._metadata.format_version
        file = self._io.new_output(path)
        with manifest.write_manifest_list(version, file, self._snapshot_id, parent_id, sequence, _CODEC) as writer:
            writer.add_manifests(manifests)
        return Snapshot(  # type: ignore[call-arg]
            snapshot_id=self._snapshot_id,
            parent_snapshot_id=parent_id,
            manifest_list=path,
            sequence_number=sequence,
            summary=Summary(operation, **self._statistics(), **properties),
            schema_id=self._metadata.current_schema_id,
        )

    def _inherited_manifests(self) -> list[ManifestFile]:
        """Return the parent's manifests. Rewrite those that list removed files, and merge many small manifests."""
        parent_manifests = self._parent.manifests(self._io) if self._parent else []
        live = [file for file in parent_manifests if file.has_added_files() or file.has_existing_files()]

        settings = self._metadata.properties
        may_merge = property_as_bool(settings, TableProperties.MANIFEST_MERGE_ENABLED, True)
        count_min = max(2, int(settings.get(TableProperties.MANIFEST_MIN_MERGE_COUNT, _MERGED_COUNT_MIN)))
        bytes_max = int(settings.get(TableProperties.MANIFEST_TARGET_SIZE_BYTES, _MERGED_BYTES))
        packer = ListPacker[ManifestFile](target_weight=bytes_max, lookback=1, largest_bin_first=False)

        replaced = set(self._changed_manifests)
        rewritten = []
        for spec_id in self._metadata.specs():
            spec_manifests = [
                file for file in live if file.partition_spec_id == spec_id and file.content == ManifestContent.DATA
            ]
            small = [file for file in spec_manifests if file.manifest_length < bytes_max // 2]
            if may_merge and len(small) >= count_min and is_rewritable(self._metadata, spec_id):
                replaced.update(small)

            to_rewrite = [file for file in spec_manifests if file in replaced]
            for group in packer.pack(to_rewrite, lambda file: file.manifest_length):
                rewritten.append(self._write_manifest(spec_id, old=group))

        return rewritten + [manifest_file for manifest_file in live if manifest_file not in replaced]

    def _write_manifest(
        self, spec_id: int, *, added: Iterable[manifest.DataFile] = (), old: Sequence[ManifestFile] = ()
    ) -> ManifestFile:
        path = self._locations.new_metadata_location(f"{self._transaction}-m{next(self._manifest_numbers)}.avro")
        old_entries = list(map_urls(lambda file: live_entries(file, self._io), old, urls=[url_of(path)]))
        version = self._metadata.format_version
        spec = self._metadata.specs()[spec_id]
        output = self._io.new_output(path)
        schema = self._metadata.schema()
        with manifest.write_manifest(version, spec, schema, output, self._snapshot_id, _CODEC) as writer:
            for file in added:
                writer.add(ManifestEntry.from_args(data_file=file))
            for entry in (entry for entries in old_entries for entry in entries):
                if entry.data_file in self._removed:
                    writer.delete(entry)
                else:
                    writer.existing(entry)
        return writer.to_manifest_file()

    def _statistics(self) -> dict[str, str]:
        schema = self._metadata.schema()
        specs = self._metadata.specs()
        limit = int(self._metadata.properties.get(TableProperties.WRITE_PARTITION_SUMMARY_LIMIT, 0))
        collector = SnapshotSummaryCollector(partition_summary_limit=limit)
        for file in self._added:
            collector.add_file(file, schema, specs[file.spec_id])
        for file in self._removed:
            collector.remove_file(file, schema, specs[file.spec_id])
        # pyiceberg computes no totals for "replace".
        changes = Summary(Operation.OVERWRITE, **collector.build())
        return update_snapshot_summaries(changes, self._parent.summary if self._parent else None).additional_properties
