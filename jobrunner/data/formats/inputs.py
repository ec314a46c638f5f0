"""The interfaces of input formats and of their sources. `readers` and `file_checks` call them.

                      in the submitter               in a map task
    InputFormat       splits(urls)                   read_split(split)
    FileInputFormat   validate(), is_splittable()    read(stream, byte_range)

The planner learns everything else from a format's `DataSource`. The default source is derived from the methods above.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, BinaryIO, ClassVar, overload

import msgspec

from jobrunner.data.formats.detection import HEAD_BYTES
from jobrunner.data.formats.file_checks import is_archive, read_heads, refuse_files, warn_if_large
from jobrunner.data.formats.lazy_imports import arrow_types, pa
from jobrunner.data.formats.provenance import Provenance, TableVersion
from jobrunner.data.formats.read_context import ByteRange, InputSplit, ReadContext, planning_of
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.scans import ScanFilter, TableSize
from jobrunner.data.storage.partition_columns import file_column_types, file_columns
from jobrunner.data.storage.read_ahead import RemoteFile
from jobrunner.data.storage.urls import compression_of, shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import UNSIZED, InputFile, TextRanges


class InputFormat:
    """Base class for input that does not consist of files, such as a database table. See also `FileInputFormat`.

    A format object is pickled and ships with the job, like a map function.

    Attributes:
        preload: Modules that workers import once per job, before they fork the processes that run tasks.
    """

    __slots__ = ()
    preload: ClassVar[tuple[str, ...]] = ()

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterable[InputSplit]:
        """Divide `urls`, the job's input, into splits, one per map task. Runs in the submitter.

        A split must pin the version of its data, because every attempt of a task must read the same records.
        `context` has the desired size and number of splits. A dataset may call this method more than once.
        """
        return self.open_source().splits(urls, context)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[Any]:
        """Yield the records of `split`, or Arrow record batches, or return a `RecordReader`.

        It runs in a map task, whose settings and callbacks are in `context`.
        """
        return self.open_source().read_split(split, context)

    def table_schema(self, files: Sequence[InputFile], context: ReadContext) -> pa.Schema | None:
        """Return the columns of all `files` together, or None if the records are not known to be rows of a table.

        It runs in the submitter, for a dataset. The schema omits partition columns that the files do not store. `files`
        is empty for input that does not consist of files. `context` has the job's settings. Raises SpecError or
        OSError.
        """
        return None

    def with_columns(self, schema: pa.Schema) -> InputFormat:
        """Return a format that reads only the columns of `schema`, a possibly empty subset of `table_schema`.

        Its batches may have other columns too, in any order. The caller selects the columns and widens the types, so
        the default of reading everything is correct. A batch that lacks a column fails the job, unless the
        `table_schema` of its file alone, which the task then asks for, lacks it too. Its values are then None.
        """
        return self

    def open_source(self) -> DataSource:
        """Return the source that reads with these options, without any I/O. Override it to receive filters."""
        return DataSource(self)


class ScanSelection(msgspec.Struct, frozen=True, kw_only=True):
    """The part of an input that a dataset reads.

    Attributes:
        splits: Returns the splits, given the context that has their desired size and number.
        measure: Returns the size, or None if it is unknown. A small input may be broadcast in a join.
        format: The format that reads the splits, if it is not the source's own.
        snapshots: Each `TableSnapshot` that was the latest. A job that overwrites its table requires it to stay so.
        files: The number of files that are read.
        stored_bytes: Their size.
        skipped_files: The number of other files, which the filter rules out.
        is_cheap_to_repeat: True if reading again gives the same rows, and costs less than storing them.
    """

    splits: Callable[[ReadContext], Iterable[InputSplit]]
    measure: Callable[[], TableSize | None] = lambda: None
    format: InputFormat | None = None
    snapshots: Sequence[TableVersion] = ()
    files: int = 0
    stored_bytes: int = 0
    skipped_files: int = 0
    is_cheap_to_repeat: bool = False


class TableScan:
    """One version of an input, whose columns are in the attribute `schema`. It stays in the submitter."""

    schema: pa.Schema

    def select(self, columns: Sequence[str], filter: ScanFilter) -> ScanSelection:
        """Plan to read these columns. There may be none, and the batches must then still have the right lengths."""
        raise NotImplementedError

    def with_pruned_structs(self, types: Mapping[str, pa.DataType]) -> TableScan:
        """Return a scan that may skip the nested fields that a dataset does not use. By default, return this one.

        `types` has the types of some columns, in which those fields have the null type. A scan that skips them must
        have these types in its `schema` and in its batches.
        """
        return self


class DataSource:
    """How a format is read. A subclass implements `scan` and `read_split`.

    A source is opened whenever it is needed, in any process, so it holds nothing but its format.

    Attributes:
        format: The format, which holds the options.
        pins_versions: Set it to True if a split's `data` names the version of its rows, so that a later run reads the
            same rows from an equal split. Only then does `resume` reuse the finished tasks of this source.
    """

    pins_versions = False

    def __init__(self, format: InputFormat) -> None:
        self.format = format

    def scan(self, urls: Sequence[str], context: ReadContext) -> TableScan | None:
        """Pin the input's version and find its columns, or return None if they are unknown. Runs in the submitter.

        Raises SpecError or OSError.
        """
        schema = self.format.table_schema((), context)
        return None if schema is None else FormatScan(self.format, urls, schema)

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterable[InputSplit]:
        """Return the splits for a `Job`, which reads all columns and rows."""
        scan = self.scan(urls, context)
        if scan is None:
            raise SpecError(f"input_format: {type(self).__name__} implements neither scan() nor splits()")
        return scan.select(scan.schema.names, ScanFilter()).splits(context)

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[Any]:
        """Yield the record batches of a split, in a task.

        Every attempt must get the same rows in the same order. A batch that lacks a selected column fails the job.
        """
        raise NotImplementedError

    def provenance(self, urls: Sequence[str]) -> Provenance:
        """Describe the input for the guards of a write. Do not read it, since it may be gone when a job is repeated."""
        return Provenance(identity=tuple(urls))

    def is_missing(self, urls: Sequence[str]) -> bool:
        """Return True if the input is a table that has not been created yet. Raises SpecError if that is unknown."""
        return False


class FormatScan(TableScan):
    """The scan of a format that implements `table_schema` and `with_columns`. It ignores filters."""

    def __init__(self, format: InputFormat, urls: Sequence[str], schema: pa.Schema) -> None:
        self.schema = schema
        self._format = format
        self._urls = tuple(urls)

    def select(self, columns: Sequence[str], filter: ScanFilter) -> ScanSelection:
        schema = pa.schema(map(arrow_types.plain_schema(self.schema).field, columns))
        narrowed = self._format.with_columns(schema)
        return ScanSelection(splits=partial(narrowed.splits, self._urls), format=narrowed)


def overrides(format: object, *methods: str) -> bool:
    """Return whether a class of the user's defines one of these methods of a format."""
    format_class: type = type(format)
    return any(method in vars(cls) for cls in _users_classes(format_class) for method in methods)


@lru_cache(maxsize=64)
def _users_classes(format_class: type) -> list[type]:
    """This is asked several times for each file."""
    return [cls for cls in format_class.__mro__ if not cls.__module__.startswith("jobrunner.")]


def has_own_schema(format: InputFormat) -> bool:
    """Return whether `table_schema` describes a format's records. The user's reader may change those of a built-in."""
    if overrides(format, "read", "read_split"):
        return overrides(format, "table_schema")
    return type(format).table_schema is not InputFormat.table_schema


class FileInputFormat(InputFormat):
    """Base class of file formats. A subclass must implement only `read`.

    jobrunner lists the files, plans the splits, checks that the files do not change, decompresses them and adds
    partition columns. It does not call `splits` or `read_split`.

    Attributes:
        decompress: If true, files with an extension such as `.gz` are decompressed, and are not split.
        head_bytes: The size of `head` in `validate` and `is_splittable`. With 0, the submitter opens no file.
        has_large_blocks: True if a small byte range rarely has any records. `TotalOrder()` then samples whole files.
        description: What the format reads, for error messages.
    """

    __slots__ = ()
    decompress: ClassVar[bool] = True
    head_bytes: ClassVar[int] = HEAD_BYTES
    has_large_blocks: ClassVar[bool] = False
    description: ClassVar[str] = ""

    def read(self, stream: BinaryIO, byte_range: ByteRange) -> Iterable[Any]:
        """Yield the records that belong to a byte range, or Arrow record batches, or return a `RecordReader`.

        Args:
            stream: The whole file, buffered and at offset 0. It is seekable unless it is being decompressed.
            byte_range: The part to read. It covers the whole file unless `is_splittable` returned True.

        Raises:
            Exception: Any exception, if the file is truncated or corrupt.
        """
        raise NotImplementedError

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        """Return True if `read` assigns each record to exactly one range, wherever the boundaries fall.

        `head` holds the first bytes of the file. It is empty if the submitter cannot read them.
        """
        return False

    def validate(self, file: InputFile, head: bytes) -> None:
        """Raise ValueError to reject `file`, which starts with the bytes `head`. The message completes "<url> is ...".

        The submitter calls it for every file that is large enough to be split, and up to 500 others (16 if remote),
        except those that are empty or that jobrunner decompresses. So `read` must reject invalid files too.
        """

    def partition_columns(self, file: InputFile) -> dict[str, str]:
        """Return the Hive-style partition columns to add to the rows of `file`, with the names of their Arrow types."""
        return file_column_types(file)

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        """Validate `files` under the settings in `context`, and return the indices of those that cannot be split.

        Override it for checks that involve all files. Raises SpecError.
        """
        compressed = {index for index, file in enumerate(files) if self.decompress and compression_of(file.url)}
        unsplittable = compressed | {index for index, file in enumerate(files) if file.bytes == UNSIZED}
        if planning_of(context).has_read_footers:
            return unsplittable
        problems = []
        heads = read_heads(files, skipped=compressed, head_bytes=self.head_bytes, split_bytes=context.split_bytes)
        for index, head in heads:
            try:
                if head is not None:
                    self.validate(files[index], head)
            except ValueError as error:
                problems.append(f"{shown_url(files[index].url)} is {error}")
                continue
            if not self.is_splittable(files[index], head or b""):
                unsplittable.add(index)
        refuse_files(problems, self.description or f"{type(self).__name__} files")
        read_by_one_task = [files[index] for index in unsplittable if not isinstance(files[index].cut, TextRanges)]
        warn_if_large(read_by_one_task, context)
        return unsplittable

    def open_source(self) -> FileSource:
        return FileSource(self)


class FileSource(DataSource):
    """The source of a file format. It is internal, because jobrunner lists, splits and prunes the files itself.

    Attributes:
        is_cheap_to_repeat: True if reading the files again costs less than storing their rows.
    """

    format: FileInputFormat
    pins_versions = True
    is_cheap_to_repeat = False

    def provenance(self, urls: Sequence[str]) -> Provenance:
        return Provenance(identity=tuple(urls), files=tuple(urls))

    @property
    def may_know_columns(self) -> bool:
        return has_own_schema(self.format)

    def table_size(self, files: Sequence[InputFile], schema: pa.Schema, context: ReadContext) -> TableSize | None:
        """Return upper bounds for some columns of the format's `table_schema`, or None if that would be slow."""
        return None

    def declared_types(self) -> dict[str, pa.DataType]:
        """Return the column types that the options state."""
        return {}

    @property
    def infers_types(self) -> bool:
        """False if text, such as the names of directories, stays text unless its type is declared."""
        return self.may_know_columns

    @property
    def chooses_splits(self) -> bool:
        """True if `split_starts`, not the planner, chooses where files are split."""
        return False

    @property
    def can_seek_to_row(self) -> bool:
        """True if, when tasks divide a file by record numbers, each can find its records without reading them all."""
        return False

    def range_reader(self, byte_range: ByteRange) -> RecordReader | None:
        """Return a range's reader if the format opens files itself. With None, `read` gets the open file."""
        return None

    def prefetch_range(self, stream: RemoteFile, byte_range: ByteRange) -> None:
        """Prefetch the first bytes that `read` will need from a remote file, while earlier files are being read."""
        if byte_range.file.cut is None:
            # The file is split by plain byte ranges.
            stream.range_end = byte_range.end
        if byte_range.start == 0:
            stream.expect_start()

    def split_starts(self, file: InputFile, context: ReadContext) -> Sequence[int]:
        """Return the offsets at which a file's splits start. Called only if `chooses_splits`."""
        raise NotImplementedError

    def path_texts(self, file: InputFile) -> dict[str, str | None]:
        """Return the columns that are derived from a file's path, as text."""
        return file_columns(file)

    def directory_columns(self, file: InputFile) -> Iterable[str]:
        """Return the columns that a file's rows get from its directories."""
        return self.format.partition_columns(file)

    def stored_columns_format(self, file: InputFile, names: set[str], context: ReadContext) -> FileInputFormat | None:
        """Return a format that reads at least these columns as a file stores them, or None if it has none of them."""
        return self.format


class SeekingFormat(FileInputFormat):
    """Base class of the built-in binary formats, which need random access and a known file size."""

    __slots__ = ()
    decompress: ClassVar[bool] = False
    head_bytes: ClassVar[int] = 0

    def is_splittable(self, file: InputFile, head: bytes) -> bool:
        return True

    def check_files(self, files: Sequence[InputFile], context: ReadContext) -> set[int]:
        compressed = [file for file in files if compression_of(file.url) or is_archive(file.url)]
        problems = [f"{shown_url(file.url)} is compressed: unpack it" for file in compressed]
        problems += [f"{shown_url(file.url)} has an unknown size: copy it" for file in files if file.bytes == UNSIZED]
        refuse_files(problems, "files that are not compressed")
        return super().check_files(files, context)


class FormatWrapper:
    """A format that reads some of the columns of another one, for a dataset."""

    __slots__ = ()
    format: InputFormat


@overload
def unwrapped(format: FileInputFormat) -> FileInputFormat: ...
@overload
def unwrapped(format: InputFormat) -> InputFormat: ...
def unwrapped(format: InputFormat) -> InputFormat:
    """Return the user's format, without a dataset's wrappers."""
    return unwrapped(format.format) if isinstance(format, FormatWrapper) else format
