"""Reading the Parquet files of a snapshot: splits, deleted rows, and columns that were renamed, added or widened.

A split contains all metadata of its files, so tasks never load the table, and all read the same snapshot.
"""

from __future__ import annotations

import io
import json
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fractions import Fraction
from functools import partial
from itertools import accumulate, groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, cast

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from msgspec.structs import replace

from jobrunner.data.columns.arrow import batch_of, number_column, numbers_of, text_scalar
from jobrunner.data.columns.conversion import child_arrays, conform, with_child_arrays
from jobrunner.data.columns.types import ENCODED_TEXT, children, contains_type, family, is_list, with_fields
from jobrunner.data.formats.read_context import InputSplit, ReadContext, count_skipped_files, planning_of
from jobrunner.data.formats.tabular.columnar import VARIANT, describe_undecoded
from jobrunner.data.formats.tabular.parquet_calendar import ParquetCalendar
from jobrunner.data.formats.tabular.parquet_footers import groups_within
from jobrunner.data.formats.tabular.parquet_groups import (
    RowGroupReader,
    checked_batches,
    open_parquet,
    row_counts,
    rows_between,
)
from jobrunner.data.formats.tabular.value_ranges import Bound, KeyRange, array_of_bounds
from jobrunner.data.storage.filesystem import InputChanged, open_input, reading_ahead, stat_input
from jobrunner.data.storage.read_ahead import RemoteFile, borrowed_buffer
from jobrunner.data.storage.urls import shown_url
from jobrunner.lakehouse.format.equality_deletes import in_tables, matching_positions
from jobrunner.lakehouse.format.scan_file import ScanFile
from jobrunner.lakehouse.format.schemas import FIELD_ID, encode_schema, field_id, map_fields
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.spec.plan_values import InputFile
from jobrunner.support.spec.scan_hints import ScanHints
from jobrunner.support.system.imports import pc

if TYPE_CHECKING:
    import numpy.typing as npt

# In a field's metadata: the names that the field may have in data files.
_NAMES_KEY = b"names"

# In a field's metadata: its encoded value for the files that lack the field.
_DEFAULT_KEY = b"default"

_BATCH_ROWS = 1 << 17
_KEPT_KEY_BYTES_MAX = 64 << 20
_FILE_ROWS_MAX = 1 << 40

# The cost of opening a file, which limits the number of small files in a split.
_OPENING_COST_BYTES = 1 << 16


class SnapshotScan(msgspec.Struct, frozen=True):
    """The files of a snapshot. Each field of the schema says how to find it in a file: see `stored_as`."""

    encoded_schema: bytes
    files: list[ScanFile]
    variants: tuple[str, ...] = ()  # The columns that contain a VARIANT in a Delta table.

    @property
    def stored_schema(self) -> pa.Schema:
        return pa.ipc.read_schema(pa.py_buffer(self.encoded_schema))

    @property
    def schema(self) -> pa.Schema:
        """The schema of the rows."""
        return pa.schema(map(_without_annotations, self.stored_schema))

    def select(self, columns: Sequence[str]) -> SnapshotScan:
        """Return a scan of some columns, or of all if `columns` is empty. Raises SpecError."""
        schema = self.stored_schema
        if missing := [name for name in columns if name not in schema.names]:
            raise SpecError(f"the table has no column {missing[0]!r}; its columns are {', '.join(schema.names)}")
        if not columns:
            return self
        variants = tuple(name for name in self.variants if name in columns)
        return SnapshotScan(encode_schema(pa.schema(map(schema.field, columns))), self.files, variants)

    def files_for_schema_of(self, later: SnapshotScan) -> list[ScanFile]:
        """Return the files for use with the schema of a later version, which may have renamed partition columns."""

        def identity(field: pa.Field) -> object:
            return field_id(field) or field.metadata[_NAMES_KEY]

        later_names = {identity(field): field.name for field in later.stored_schema}
        names = {field.name: later_names.get(identity(field), "") for field in self.stored_schema}
        files = []
        for file in self.files:
            constants = {names[name]: value for name, value in file.constants.items()}
            defaults = {names[name]: value for name, value in file.defaults.items()}
            files.append(replace(file, constants=constants, defaults=defaults))
        return files

    def check_decodable(self) -> None:
        """Raise SpecError if the scan includes a VARIANT column, which jobrunner cannot decode."""
        if self.variants:
            raise SpecError(describe_undecoded(self.variants[0], type_name=VARIANT))


class _ScanSplit(msgspec.Struct, frozen=True):
    scan: SnapshotScan
    shard: int = 0  # A large file is divided into `shards` ranges of row groups. This is the index of the range.
    shards: int = 1
    cuts_groups: bool = False  # If true, a file with fewer row groups than shards is divided by rows.


def make_scan(fields: Sequence[pa.Field], files: Sequence[ScanFile], variants: Sequence[str] = ()) -> SnapshotScan:
    """Return a scan whose order does not depend on the order in which the library listed the files."""
    return SnapshotScan(encode_schema(pa.schema(fields)), sorted(files, key=lambda file: file.url), tuple(variants))


def stored_as(
    field: pa.Field, names: Sequence[str] | None, number: int | None = None, *, default: object = None
) -> pa.Field:
    """Annotate a field with how to find it in a data file: by its field id, `number`, or else by one of `names`.

    If `names` is None, files must have field ids. `default` is the value for files that lack the field.
    """
    metadata = {_NAMES_KEY: json.dumps(names), _DEFAULT_KEY: msgspec.msgpack.encode(default).hex()}
    if number is not None:
        metadata[FIELD_ID] = str(number)
    return pa.field(field.name, field.type, metadata=metadata)


def stored_value(value: pa.Scalar) -> object:
    """Return a partition value as msgpack can store it: dates and times as integers, and decimals as text."""
    if pa.types.is_temporal(value.type):
        return value.value
    if value.is_valid and pa.types.is_decimal(value.type):
        return str(value.as_py())
    return value.as_py()


def stored_bound(value: Any, data_type: pa.DataType) -> Bound:
    """Convert a result of `stored_value` to Arrow's physical form: text to bytes, a decimal to an unscaled integer."""
    if not isinstance(value, str):
        return cast(Bound, value)
    if pa.types.is_decimal(data_type):
        return int(Fraction(value) * 10**data_type.scale)
    return value.encode()


def pack_deletions(is_kept: npt.NDArray[np.bool_]) -> bytes:
    """Return a compressed bitmap of the deleted rows. Rows after its end are kept."""
    return zlib.compress(np.packbits(~is_kept).tobytes())


# --- in the submitter ------------------------------------------------------------------------------------------------


def plan_splits(
    scan: SnapshotScan, name: str, context: ReadContext, tasks: int = 0, *, cuts_groups: bool = True
) -> Iterator[InputSplit]:
    """Divide large files and combine small ones, into splits of the context's size or else into about `tasks` splits.

    With `tasks` and `cuts_groups`, several splits may share a row group, which each of them must decode.
    A split's name consists of its first file and `name`, which describes the snapshot. Raises SpecError.
    """
    scan.check_decodable()
    open_cost_bytes = _OPENING_COST_BYTES
    total_bytes = sum(file.bytes for file in scan.files)
    if tasks:
        split_bytes = max(1, -(-total_bytes // tasks))
        open_cost_bytes = 0
    else:
        split_bytes = context.split_bytes_for(total_bytes)

    def split(files: list[ScanFile], shard: int = 0, shards: int = 1) -> InputSplit:
        content = _ScanSplit(
            SnapshotScan(scan.encoded_schema, files), shard=shard, shards=shards, cuts_groups=cuts_groups and tasks > 0
        )
        data = msgspec.msgpack.encode(content)
        if len(files) > 1:
            suffix = f" and {len(files) - 1} more"
        elif shards > 1:
            suffix = f", {shard + 1} of {shards}"
        else:
            suffix = ""
        return InputSplit(f"{files[0].url}{suffix} ({name})", data, size=sum(file.bytes for file in files) // shards)

    group: list[ScanFile] = []
    group_bytes = 0
    for file in scan.files:
        added_bytes = file.bytes
        # Add the file if half of it fits, to avoid leaving it for an extra task.
        if tasks:
            added_bytes //= 2
        if group and group_bytes + added_bytes > split_bytes:
            yield split(group)
            group = []
            group_bytes = 0
        shards = round(file.bytes / split_bytes)
        if shards > 1:
            for shard in range(shards):
                yield split([file], shard, shards)
        else:
            group.append(file)
            group_bytes += max(file.bytes, open_cost_bytes)
    if group:
        yield split(group)


# --- in a task -------------------------------------------------------------------------------------------------------


def read_split(data: bytes, context: ReadContext) -> Iterator[pa.RecordBatch]:
    return _read(msgspec.msgpack.decode(data, type=_ScanSplit), context)


def read_scan(scan: SnapshotScan) -> Iterator[pa.RecordBatch]:
    """Yield the rows that are not deleted, with the scan's schema. Raises SpecError, BadInput, OSError."""
    scan.check_decodable()
    return _read(_ScanSplit(scan), ReadContext())


def _read(split: _ScanSplit, context: ReadContext) -> Iterator[pa.RecordBatch]:
    hints = planning_of(context).hints
    fields = list(split.scan.stored_schema)
    files = split.scan.files
    for key_range in hints.key_ranges:
        kind = split.scan.stored_schema.field(key_range.column).type
        files = [file for file in files if not _is_partition_outside(file, key_range, kind)]
    if split.shard == 0:
        count_skipped_files(context, len(split.scan.files) - len(files))

    deleted_rows = _deleted_rows(files, split)
    with reading_ahead((file.stored, partial(_prefetch, file, fields, split, hints)) for file in files):
        for file in files:
            try:
                with _damage_errors(file.url):
                    deleted = next(deleted_rows)
                    for row, batch in _read_file(file, fields, split, hints):
                        yield without_rows(batch, deleted, row)
            except (FileNotFoundError, InputChanged) as error:
                error.add_note("(the table lists this file; was its snapshot vacuumed or expired?)")
                raise


@contextmanager
def _damage_errors(url: str) -> Iterator[None]:
    """Convert an error in the content of a file to BadInput."""
    try:
        yield
    except (pa.ArrowException, ValueError, OSError) as error:
        if isinstance(error, OSError) and error.errno is not None:
            # A real I/O error. For corrupt data, Arrow raises OSError without an errno.
            raise
        raise BadInput(f"{shown_url(url)}: {error}", url=url, offset=0) from error


def _is_partition_outside(file: ScanFile, key_range: KeyRange, data_type: pa.DataType) -> bool:
    if key_range.column not in file.constants:
        return False
    return key_range.excludes_constant(_constant_column(file.constants[key_range.column], data_type, 1))


def _prefetch(file: ScanFile, fields: list[pa.Field], split: _ScanSplit, hints: ScanHints, remote: RemoteFile) -> None:
    with borrowed_buffer(remote) as stream:
        source = open_parquet(stream)
        names = stored_names(file, fields, source.schema_arrow)
        rows_by_group = _prune_row_groups(source, _shard_rows(source, file, split), hints, names)
        wanted = _wanted_types(fields, names, source.schema_arrow)
        RowGroupReader(stream, source, list(names.values()), wanted=wanted).prefetch(rows_by_group)


def _read_file(
    file: ScanFile, fields: list[pa.Field], split: _ScanSplit, hints: ScanHints
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Yield the split's rows of a file, including deleted ones. Each batch comes with the position of its first row."""
    schema = pa.schema(map(_without_annotations, fields))
    with _open(file.stored) as stream:
        source = open_parquet(stream)
        footer = source.metadata
        if file.records not in (0, footer.num_rows):
            raise ValueError(f"it has {footer.num_rows} rows, but the table records {file.records}")

        names = stored_names(file, fields, source.schema_arrow)
        constants = file.defaults | file.constants
        rows_by_group = _prune_row_groups(source, _shard_rows(source, file, split), hints, names)
        # These may stay dictionary-encoded.
        encoded = [names[name] for name in hints.encoded if name in names]
        wanted = _wanted_types(fields, names, source.schema_arrow)
        reader = RowGroupReader(stream, source, list(names.values()), encoded, wanted=wanted)

        for row, batch in _batches(reader, source, rows_by_group):
            columns = []
            for field, kind in zip(fields, schema.types, strict=True):
                if field.name in names:
                    column = batch[names[field.name]]
                    stays_encoded = field.name in hints.encoded and column.type == ENCODED_TEXT
                    columns.append(column if stays_encoded else _table_column(column, field))
                else:
                    columns.append(_constant_column(constants.get(field.name, _default_value(field)), kind, len(batch)))
            columns_by_name = dict(zip(schema.names, columns, strict=True))
            yield row, batch_of(columns_by_name, len(batch))


def stored_names(file: ScanFile, fields: Sequence[pa.Field], stored: pa.Schema) -> dict[str, str]:
    """Return a file's own name for each of the table's `fields` that is read from it. Raises ValueError."""
    stored_fields = list(stored)
    names = {}
    for field in fields:
        if field.name not in file.constants and (number := _find_field(field, stored_fields)) is not None:
            names[field.name] = stored_fields[number].name
    return names


def _wanted_types(fields: Sequence[pa.Field], names: dict[str, str], stored: pa.Schema) -> dict[str, pa.DataType]:
    """Return the types in which to read a file's columns that have unused fields. `names` are their `stored_names`."""
    pruned = {names[field.name]: field for field in fields if field.name in names and _has_unused_fields(field)}
    return {name: _wanted_type(stored.field(name).type, field.type) for name, field in pruned.items()}


def _has_unused_fields(field: pa.Field) -> bool:
    return bool(field.type.num_fields) and contains_type(field.type, pa.types.is_null)


def _wanted_type(stored: pa.DataType, pruned: pa.DataType) -> pa.DataType:
    """Give the fields of a table's `pruned` type the names that they have in a file."""
    if is_list(stored) and is_list(pruned):
        return pa.list_(_wanted_type(stored.value_type, pruned.value_type))
    if not (pa.types.is_struct(stored) and pa.types.is_struct(pruned)):
        return pruned

    types = {field.name: pa.null() for field in stored}
    is_incomplete = False
    for field in pruned:
        if (number := _find_field(field, list(stored))) is not None:
            types[stored[number].name] = _wanted_type(stored[number].type, field.type)
        elif field.type != pa.null():
            is_incomplete = True

    # If the file lacks a used field, another one must tell which structs are null, and how long their lists are.
    if is_incomplete:
        types[stored[0].name] = stored[0].type
    return pa.struct(types)


def _batches(
    reader: RowGroupReader, source: pq.ParquetFile, rows_by_group: dict[int, range]
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Yield the batches of a file that belong to a split, each with the position of its first row."""
    starts = [0, *accumulate(row_counts(source.metadata))]
    calendar = ParquetCalendar(source)
    reader.prefetch(rows_by_group)
    for group, rows in rows_by_group.items():
        row = starts[group] + rows.start
        for batch in rows_between(map(calendar.restore, reader.read(group, _BATCH_ROWS)), rows):
            yield row, batch
            row += len(batch)


def _shard_rows(source: pq.ParquetFile, file: ScanFile, split: _ScanSplit) -> dict[int, range]:
    """Return the range of rows that the split's shard reads from each row group, keyed by the group's index."""
    counts = row_counts(source.metadata)
    groups = file.groups or range(len(counts))
    starts = [0, *accumulate(counts[group] for group in groups)]
    if split.cuts_groups and len(groups) < split.shards:
        first = starts[-1] * split.shard // split.shards
        end = starts[-1] * (split.shard + 1) // split.shards
    else:
        first = starts[len(groups) * split.shard // split.shards]
        end = starts[len(groups) * (split.shard + 1) // split.shards]
    rows_by_group = {}
    for group, start in zip(groups, starts, strict=False):
        if rows := range(max(0, first - start), min(counts[group], end - start)):
            rows_by_group[group] = rows
    return rows_by_group


def _prune_row_groups(
    source: pq.ParquetFile, rows: dict[int, range], hints: ScanHints, names: dict[str, str]
) -> dict[int, range]:
    """Omit the row groups whose keys a join cannot match. `names` maps the table's column names to the file's."""
    renamed = [replace(hint, column=names[hint.column]) for hint in hints.key_ranges if hint.column in names]
    return {group: rows[group] for group in groups_within(source, list(rows), renamed)}


def _open(source: str | InputFile) -> Any:
    # Arrow does not continue after a short read.
    return io.BufferedReader(open_input(source))


def _deleted_rows(files: Sequence[ScanFile], split: _ScanSplit) -> Iterator[npt.NDArray[np.int64]]:
    """Yield the positions of each file's deleted rows, in ascending order."""
    # The files of a split tend to have the same delete files, whose keys are then hashed once for all of them.
    read_keys = _DeletedKeys()
    for all_deletes, neighbours in groupby(files, attrgetter("equality_deletes")):
        files_by_start = {number * _FILE_ROWS_MAX: file for number, file in enumerate(neighbours)}
        matches = [np.empty(0, np.int64)]
        for deletes in all_deletes:
            fields = list(SnapshotScan(deletes.encoded_keys, []).stored_schema)
            for keys in in_tables(batch for url in deletes.urls for batch in read_keys(url, fields)):
                matches += matching_positions(keys, _read_numbered(files_by_start, fields, split))
        matched = np.sort(np.concatenate(matches))

        for start, file in files_by_start.items():
            first, end = matched.searchsorted([start, start + _FILE_ROWS_MAX])
            deleted = _deleted_positions(file)
            yield np.union1d(deleted, matched[first:end] - start) if first < end else deleted


def _read_numbered(
    files_by_start: dict[int, ScanFile], fields: list[pa.Field], split: _ScanSplit
) -> Iterator[tuple[int, pa.RecordBatch]]:
    """Like `_read_file`, for several files. Each comes with the position that its first row gets."""
    for start, file in files_by_start.items():
        with _damage_errors(file.url):
            yield from ((start + row, batch) for row, batch in _read_file(file, fields, split, ScanHints()))


class _DeletedKeys:
    """Reads equality delete files, and keeps the first ones for the split's other data files."""

    def __init__(self) -> None:
        self._kept: dict[str, list[pa.RecordBatch]] = {}
        self._bytes_read = 0

    def __call__(self, url: str, fields: list[pa.Field]) -> Iterator[pa.RecordBatch]:
        if url in self._kept:
            yield from self._kept[url]
            return

        file = ScanFile(url, stat_input(url).bytes, records=0)
        batches = []
        with _damage_errors(url):
            for _, batch in _read_file(file, fields, _ScanSplit(make_scan(fields, [file])), ScanHints()):
                self._bytes_read += batch.nbytes
                if self._bytes_read <= _KEPT_KEY_BYTES_MAX:
                    batches.append(batch)
                yield batch
        if self._bytes_read <= _KEPT_KEY_BYTES_MAX:
            self._kept[url] = batches


def _deleted_positions(file: ScanFile) -> npt.NDArray[np.int64]:
    if file.deletion_vector:
        bitmap = np.frombuffer(zlib.decompress(file.deletion_vector), np.uint8)
        return np.flatnonzero(np.unpackbits(bitmap))
    positions = [np.empty(0, np.int64)]
    for url in file.position_deletes:
        with _damage_errors(url), _open(url) as stream:
            for batch in checked_batches(open_parquet(stream), ["file_path", "pos"]):
                is_this_file = pc.equal(batch["file_path"], text_scalar(file.listed_as))
                positions.append(numbers_of(batch["pos"].filter(is_this_file)))
    return np.sort(np.concatenate(positions))


def without_rows(batch: pa.RecordBatch, deleted: npt.NDArray[np.int64], first_row: int) -> pa.RecordBatch:
    """Remove rows from a batch of a file, given their positions in the file in ascending order."""
    start, end = np.searchsorted(deleted, [first_row, first_row + len(batch)])
    if start == end:
        return batch
    is_kept = np.ones(len(batch), bool)
    is_kept[deleted[start:end] - first_row] = False
    if not batch.num_columns:
        return batch.slice(0, int(is_kept.sum()))
    return batch.take(number_column(np.flatnonzero(is_kept)))


def _without_annotations(field: pa.Field) -> pa.Field:
    return map_fields(field, lambda inner: pa.field(inner.name, inner.type))


def _default_value(field: pa.Field) -> object:
    return msgspec.msgpack.decode(bytes.fromhex(field.metadata[_DEFAULT_KEY].decode()))


def _constant_column(value: Any, data_type: pa.DataType, rows: int) -> pa.Array:
    if value is None:
        return pa.nulls(rows, data_type)
    if isinstance(data_type, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(data_type, _constant_column(value, data_type.storage_type, rows))
    if pa.types.is_fixed_size_binary(data_type):
        return _constant_column(value, pa.binary(), rows).cast(data_type)
    return pa.repeat(array_of_bounds([stored_bound(value, data_type)], data_type)[0], rows)


def _find_field(field: pa.Field, stored: Sequence[pa.Field]) -> int | None:
    """Return the index of a table's field among the fields of a file, or None if it was added after the file."""
    ids = [field_id(candidate) for candidate in stored]
    names = json.loads(field.metadata[_NAMES_KEY])
    if field_id(field) and any(ids):
        if field_id(field) in ids:
            return ids.index(field_id(field))
        return None
    if names is None:
        raise ValueError("it has no field ids, and the table does not map its column names")
    for normalize in (str, str.lower):
        for number, candidate in enumerate(stored):
            if normalize(candidate.name) in map(normalize, names):
                return number
    return None


def _table_column(array: pa.Array, field: pa.Field) -> pa.Array:
    """Convert a file's column to the table's type. Raises ValueError if that would alter a value."""
    target = _without_annotations(field).type
    return conform(
        _with_table_names(array, field), target, field.name, is_stored=True, prunes=_has_unused_fields(field)
    )


def _with_table_names(array: pa.Array, field: pa.Field) -> pa.Array:
    """Name the fields of structs at any depth as the table does, and omit those that it has dropped."""
    if not contains_type(array.type, pa.types.is_struct) or family(array.type) is not family(field.type):
        return array
    arrays = child_arrays(array)
    renamed = {}
    for position, child in enumerate(children(field.type)):
        number = _find_field(child, children(array.type)) if pa.types.is_struct(array.type) else position
        if number is not None:
            renamed[child.name] = _with_table_names(arrays[number], child)
        elif child.type != pa.null() and _default_value(child) is not None:
            renamed[child.name] = _constant_column(_default_value(child), child.type, len(array))
    kind = with_fields(array.type, [pa.field(name, child.type) for name, child in renamed.items()])
    return with_child_arrays(array, kind, list(renamed.values()))
