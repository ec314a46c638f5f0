"""The manifests, and the files within one, that may have rows for a filter."""

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from typing import TypeVar

import pyarrow as pa
from pyiceberg.manifest import DataFile, ManifestEntry, ManifestFile
from pyiceberg.partitioning import PartitionSpec

from jobrunner.connectors.iceberg.file_ranges import file_range, manifest_range, partition_range
from jobrunner.data.formats.scans import ScanFilter
from jobrunner.data.formats.tabular.value_ranges import UNKNOWN, ValueRange, has_bounds
from jobrunner.lakehouse.format.schemas import field_id

Block = TypeVar("Block", DataFile, ManifestFile)

# Testing statistics costs a millisecond, which is not worth the memory of so few entries. The scan tests them later.
_UNTESTED_ENTRIES_MAX = 10


class Pruner:
    def __init__(self, filter: ScanFilter, columns: Sequence[pa.Field], specs: Mapping[int, PartitionSpec]) -> None:
        self._filter = filter
        self._columns = {field.name: field for field in columns}
        self._specs = specs
        self._partition_matches: dict[tuple[int, object], bool] = {}  # By the id of a spec and a partition.

    def manifests(self, files: Sequence[ManifestFile]) -> list[ManifestFile]:
        specs = [self._specs[file.partition_spec_id] for file in files]
        return list(compress(files, self._may_match(files, specs, manifest_range)))

    def entries(self, entries: Sequence[ManifestEntry]) -> list[ManifestEntry]:
        """Test each partition once, and then the statistics of the remaining files."""
        files = [entry.data_file for entry in entries]
        partitions = [(file.spec_id, file.partition) for file in files]
        new = {key: file for key, file in zip(partitions, files, strict=True) if key not in self._partition_matches}
        self._partition_matches.update(zip(new, self._files_may_match([*new.values()], partition_range), strict=True))

        kept = list(compress(entries, map(self._partition_matches.__getitem__, partitions)))
        if len(kept) <= _UNTESTED_ENTRIES_MAX:
            return kept
        return list(compress(kept, self._files_may_match([entry.data_file for entry in kept], file_range)))

    def _files_may_match(
        self, files: Sequence[DataFile], range_of: Callable[[DataFile, PartitionSpec, int, pa.DataType], ValueRange]
    ) -> Sequence[bool]:
        return self._may_match(files, [self._specs[file.spec_id] for file in files], range_of)

    def _may_match(
        self,
        blocks: Sequence[Block],
        specs: Sequence[PartitionSpec],
        range_of: Callable[[Block, PartitionSpec, int, pa.DataType], ValueRange],
    ) -> Sequence[bool]:
        def ranges_of(name: str, data_type: pa.DataType) -> list[ValueRange]:
            # Another table of the source may have added the column, or have a wider type for it.
            if name not in self._columns or self._columns[name].type != data_type or not has_bounds(data_type):
                return [UNKNOWN] * len(blocks)
            column_id = int(field_id(self._columns[name]) or 0)
            return [range_of(block, spec, column_id, data_type) for block, spec in zip(blocks, specs, strict=True)]

        return self._filter.may_match(ranges_of, blocks=len(blocks)) if blocks else []
