"""Format wrappers that select a source's columns and convert them to one schema. See `dataset/scans/`.

The list of chosen files stays in the submitter. The rest of the format ships with the job and does not depend on the
files, so `--resume` can reuse the tasks of unchanged files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import schema_of
from jobrunner.data.columns.conversion import conform_batch, without_null_categories
from jobrunner.data.columns.types import ENCODED_TEXT, ColumnTypeError
from jobrunner.data.formats.inputs import (
    DataSource,
    FileInputFormat,
    FileSource,
    FormatWrapper,
    InputFormat,
    overrides,
    unwrapped,
)
from jobrunner.data.formats.provenance import Provenance, TableVersion
from jobrunner.data.formats.read_context import (
    ByteRange,
    InputSplit,
    ReadContext,
    ScanWork,
    count_skipped_files,
    planning_of,
)
from jobrunner.data.formats.readers import open_range, open_split, path_value
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.registry import is_built_in
from jobrunner.data.formats.source_kinds import ListedFileSource
from jobrunner.data.storage.listing import Listing
from jobrunner.data.storage.read_ahead import RemoteFile
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import BadInput
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.plan_values import UNSIZED, InputFile


class NarrowedFiles(FormatWrapper, FileInputFormat):
    """A wrapper that reads only the columns of `encoded_schema`. The `path_columns` come from the files' paths."""

    def __init__(
        self,
        format: FileInputFormat,
        encoded_schema: bytes,
        path_columns: tuple[str, ...] = (),
        listing: Listing | None = None,
        work: ScanWork | None = None,
    ) -> None:
        self.format: FileInputFormat = format
        self.encoded_schema = encoded_schema
        self.path_columns = path_columns
        self.listing = listing
        self.work = work  # The estimated cost of the scan, which determines the number of tasks.

    @classmethod
    def concatenated(cls, parts: Sequence[NarrowedFiles]) -> NarrowedFiles:
        """Return a wrapper for the files of several that differ in nothing else."""
        listings = [part.listing for part in parts if part.listing]
        files = tuple(file for listing in listings for file in listing.files)
        warnings = [warning for listing in listings for warning in listing.warnings]

        work = None
        if works := [part.work for part in parts if part.work]:
            work = ScanWork(
                share=max(each.share for each in works),
                groups=sum(each.groups for each in works),
                rows=sum(each.rows for each in works),
                opening_bytes=sum(each.opening_bytes for each in works),
            )

        first = parts[0]
        return cls(first.format, first.encoded_schema, first.path_columns, Listing(files, warnings=warnings), work)

    def __reduce__(self) -> tuple[object, ...]:
        return NarrowedFiles, (self.format, self.encoded_schema, self.path_columns)

    def open_source(self) -> FileSource:
        return _NarrowedFileSource(self)


class _NarrowedFileSource(ListedFileSource):
    format: NarrowedFiles

    def __init__(self, format: NarrowedFiles) -> None:
        super().__init__(format)
        self.work = format.work
        self.listing = format.listing

    def prefetch_range(self, stream: RemoteFile, byte_range: ByteRange) -> None:
        if not self._is_excluded(byte_range):
            self.format.format.open_source().prefetch_range(stream, byte_range)

    def _is_excluded(self, byte_range: ByteRange) -> bool:
        """Return True if the file can be skipped, because a join has no match for a partition value in its path."""
        format = unwrapped(self.format)
        for key_range in planning_of(byte_range.context).hints.key_ranges:
            if key_range.column in self.format.path_columns and key_range.column in format.open_source().path_texts(
                byte_range.file
            ):
                data_type = schema_of(self.format.encoded_schema).field(key_range.column).type
                if key_range.excludes_constant(path_value(format, byte_range.file, key_range.column, data_type)):
                    return True
        return False

    def range_reader(self, byte_range: ByteRange) -> RecordReader:
        if self._is_excluded(byte_range):
            if byte_range.start == 0:
                count_skipped_files(byte_range.context, 1)
            return _NoRecords()

        context = msgspec.structs.replace(byte_range.context, batches=True, partitioned=False)
        reader = open_range(self.format.format, msgspec.structs.replace(byte_range, context=context))
        return _ConformingReader(reader, self.format.encoded_schema, byte_range.file, unwrapped(self.format), context)


class NarrowedSplits(FormatWrapper, InputFormat):
    """A wrapper that reads only the columns of `encoded_schema` from an input that does not consist of files.

    `plan_splits` returns the splits. `snapshots` are the table versions to read, unless the user has pinned a version.
    """

    def __init__(
        self,
        format: InputFormat,
        encoded_schema: bytes,
        plan_splits: Callable[[ReadContext], Iterable[InputSplit]] | None = None,
        snapshots: Sequence[TableVersion] = (),
    ) -> None:
        self.format = format
        self.encoded_schema = encoded_schema
        self._plan_splits = plan_splits
        self.snapshots = snapshots

    def __reduce__(self) -> tuple[object, ...]:
        return NarrowedSplits, (self.format, self.encoded_schema)

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterable[InputSplit]:
        assert self._plan_splits is not None
        return self._plan_splits(context)

    def read_split(self, split: InputSplit, context: ReadContext) -> RecordReader:
        reader = open_split(self.format, split, msgspec.structs.replace(context, batches=True))
        return _ConformingReader(reader, self.encoded_schema, InputFile(split.name, UNSIZED, -1), self.format, context)

    def open_source(self) -> DataSource:
        return _NarrowedSplitSource(self)


class _NarrowedSplitSource(DataSource):
    format: NarrowedSplits

    def provenance(self, urls: Sequence[str]) -> Provenance:
        of_input = self.format.format.open_source().provenance(urls)
        return msgspec.structs.replace(of_input, snapshots=tuple(self.format.snapshots))


class _NoRecords(RecordReader):
    def batches(self) -> Iterator[pa.RecordBatch]:
        return iter(())


class _ConformingReader(RecordReader):
    def __init__(
        self, reader: RecordReader, encoded_schema: bytes, file: InputFile, format: InputFormat, context: ReadContext
    ) -> None:
        self._reader = reader
        self._context = context
        self._hints = planning_of(context).hints
        self._schema = schema_of(encoded_schema)
        self._file = file
        self._format = format
        self._constants: dict[str, pa.Scalar] = {}  # The values of the columns that come from the file's path.
        self._absent = set[str]()  # The columns that are known to be None.

    def batches(self) -> Iterator[pa.RecordBatch]:
        for batch in self._reader.batches():
            if missing := set(self._schema.names).difference(batch.schema.names, self._constants, self._absent):
                self._find_values(missing, batch)
            try:
                conformed = conform_batch(batch, self._schema_for(batch), self._constants)
            except ColumnTypeError as error:
                raise BadInput(f"{shown_url(self._file.url)}: {error}", url=self._file.url, offset=0) from error
            yield without_null_categories(conformed)

    def _find_values(self, missing: set[str], batch: pa.RecordBatch) -> None:
        """Take the columns that a batch lacks from the file's path, or accept them as None. Raises BadInput."""
        if isinstance(self._format, FileInputFormat):
            for name in missing.intersection(self._format.open_source().path_texts(self._file)):
                self._constants[name] = path_value(self._format, self._file, name, self._schema.field(name).type)[0]
        self._absent |= missing.difference(self._constants)

        if self._absent and (required := self._absent.intersection(self._required_columns())):
            raise BadInput(
                f"{shown_url(self._file.url)}: {type(self._format).__name__} gave a batch without the column "
                f"{min(required)!r} of its schema; it has {batch.schema.names!r:.200}",
                url=self._file.url,
                offset=0,
            )

    def _required_columns(self) -> Sequence[str]:
        # The built-in formats omit only what one of several files or tables lacks.
        if not isinstance(self._format, FileInputFormat):
            return () if is_built_in(self._format) else self._schema.names
        if not overrides(self._format, "table_schema"):
            return ()
        of_file = self._format.table_schema([self._file], self._context)
        return () if of_file is None else of_file.names

    def _schema_for(self, batch: pa.RecordBatch) -> pa.Schema:
        """Return the target schema, in which text stays dictionary-encoded if the scan allows that."""
        schema = self._schema
        for name in set(self._hints.encoded).intersection(batch.schema.names):
            if batch.schema.field(name).type == ENCODED_TEXT:
                schema = schema.set(schema.get_field_index(name), pa.field(name, ENCODED_TEXT))
        return schema

    def position(self, record: int) -> RecordPosition | None:
        return self._reader.position(record)

    def positions(self, count: int) -> RecordReader:
        return self._reader.positions(count)
