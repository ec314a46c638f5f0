"""The delete files that apply to each data file.

Source: Iceberg Table Spec, "Scan Planning" and "Equality Delete Files".
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import chain

import numpy as np
import pyarrow as pa
from pyiceberg.manifest import DataFile, DataFileContent, FileFormat, ManifestEntry
from pyiceberg.table import Table
from pyiceberg.table.delete_file_index import DeleteFileIndex
from pyiceberg.table.deletion_vector import deletion_vectors_from_puffin_file
from pyiceberg.table.puffin import PuffinFile
from pyiceberg.transforms import VoidTransform
from pyiceberg.typedef import Record

from jobrunner.connectors.iceberg.file_io import StorageFileIO, url_of
from jobrunner.connectors.iceberg.file_ranges import are_disjoint, recorded_range
from jobrunner.data.formats.tabular.value_ranges import ValueRange
from jobrunner.data.storage.filesystem import map_urls
from jobrunner.lakehouse.format.scan import pack_deletions
from jobrunner.lakehouse.format.scan_file import EqualityDeletes
from jobrunner.lakehouse.format.schemas import encode_schema
from jobrunner.lakehouse.format.table import TableAddress
from jobrunner.support.errors import SpecError

_Scope = tuple[int, Record] | None  # A partition spec's id and a partition, or None for the whole table.


class _KeyedDeletes:
    """The equality delete files of one scope that have the same key columns."""

    def __init__(self, ids: tuple[int, ...], fields: list[pa.Field]) -> None:
        self._ids = ids
        self._types = [field.type for field in fields]
        self._encoded_keys = encode_schema(pa.schema(fields))
        self._files: list[tuple[int, str, list[ValueRange]]] = []  # The sequence number, URL and key ranges.

    def add(self, entry: ManifestEntry) -> None:
        file = entry.data_file
        self._files.append((entry.sequence_number or 0, url_of(file.file_path), self._key_ranges(file)))

    def of(self, entry: ManifestEntry) -> EqualityDeletes:
        """Return those that may delete a row of a data file. A delete spares the rows of its own commit."""
        own_sequence = entry.sequence_number or 0
        own_ranges = self._key_ranges(entry.data_file)
        later = ((url, ranges) for sequence, url, ranges in self._files if sequence > own_sequence)
        urls = (url for url, ranges in later if not any(map(are_disjoint, ranges, own_ranges)))
        return EqualityDeletes(self._encoded_keys, tuple(sorted(urls)))

    def _key_ranges(self, file: DataFile) -> list[ValueRange]:
        return [recorded_range(file, id, data_type) for id, data_type in zip(self._ids, self._types, strict=True)]


class Deletes:
    """An index of delete files. `key_field` describes the column with an id. Raises SpecError."""

    def __init__(
        self,
        address: TableAddress,
        table: Table,
        entries: Iterable[ManifestEntry],
        key_field: Callable[[int], pa.Field],
    ) -> None:
        self._specs = table.specs()
        self._key_field = key_field
        self._positions = DeleteFileIndex()
        self._equalities = defaultdict[_Scope, dict[tuple[int, ...], _KeyedDeletes]](dict)

        puffin_paths = set[str]()
        for entry in entries:
            file = entry.data_file
            if file.file_format == FileFormat.PUFFIN:
                puffin_paths.add(file.file_path)
            elif file.file_format != FileFormat.PARQUET:
                raise SpecError(
                    f"{address} has deletes in {file.file_format.name.title()} files, which jobrunner cannot apply: "
                    "compact the table with another engine, and remove its dangling delete files"
                )
            elif file.content == DataFileContent.EQUALITY_DELETES:
                self._add_equality_delete(entry)
            else:
                self._positions.add_delete_file(entry, _partition_key(file))

        # A file may still hold a superseded vector. The current vector deletes more rows, so it sorts last.
        vectors = chain.from_iterable(map_urls(_read_vectors, sorted(puffin_paths), urls=[url_of(table.location())]))
        self._vectors = {path: packed for _, path, packed in sorted(vectors)}

    def _add_equality_delete(self, entry: ManifestEntry) -> None:
        file = entry.data_file
        if not file.equality_ids:
            raise ValueError(f"the equality delete file {file.file_path} names no key column")
        ids = tuple(sorted(file.equality_ids))
        is_global = all(isinstance(field.transform, VoidTransform) for field in self._specs[file.spec_id].fields)
        by_keys = self._equalities[None if is_global else (file.spec_id, _partition_key(file))]
        if ids not in by_keys:
            by_keys[ids] = _KeyedDeletes(ids, list(map(self._key_field, ids)))
        by_keys[ids].add(entry)

    def vector_of(self, entry: ManifestEntry) -> bytes:
        return self._vectors.get(entry.data_file.file_path, b"")

    def positions_of(self, entry: ManifestEntry) -> tuple[str, ...]:
        file = entry.data_file
        deletes = self._positions.for_data_file(entry.sequence_number or 0, file, _partition_key(file))
        return tuple(sorted(url_of(delete_file.file_path) for delete_file in deletes))

    def equalities_of(self, entry: ManifestEntry) -> tuple[EqualityDeletes, ...]:
        file = entry.data_file
        scopes = (None, (file.spec_id, _partition_key(file))) if self._equalities else ()
        by_keys = (self._equalities.get(scope, {}) for scope in scopes)
        candidates = (groups[ids].of(entry) for groups in by_keys for ids in sorted(groups))
        return tuple(deletes for deletes in candidates if deletes.urls)


def _read_vectors(path: str) -> list[tuple[int, str, bytes]]:
    """Return the deletion vectors of a Puffin file: the number of deleted rows, the data file, and the bitmap."""
    vectors = []
    for vector in deletion_vectors_from_puffin_file(PuffinFile(StorageFileIO().new_input(path).open().read(-1))):
        deleted = vector.to_vector().to_numpy()
        vectors.append((len(deleted), vector.referenced_data_file, pack_deletions(np.bincount(deleted) == 0)))
    return vectors


def _partition_key(file: DataFile) -> Record:
    """Return a file's partition with NaN made comparable. See findings/iceberg_deletes_in_nan_partitions.sh."""
    values = (file.partition[number] for number in range(len(file.partition)))
    return Record(*("NaN" if isinstance(value, float) and math.isnan(value) else value for value in values))
