"""The interface of a scan, and what its implementations share. See `factory.py`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.job import Input
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.read_context import AmbiguousText, ByteRange, ReadContext, ignore_record
from jobrunner.data.formats.readers import open_range, open_split, reading_ranges
from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.scans import TableSize, UnreadableSourceError
from jobrunner.data.formats.source_kinds import scan_listing_of
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import InputSection

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner.data.columns.metadata import ColumnMetadata
    from jobrunner.data.formats.used_paths import UsedPath
    from jobrunner.dataset.expressions.tree import Expression


class EmptySourceError(UnreadableSourceError):
    """A source has no schema because it is empty. The job can still run."""


class PrunedSource(msgspec.Struct, frozen=True, dict=True):
    """A source that is narrowed to some columns, and skips filtered rows where possible.

    input:              The input for a stage. Its batches have exactly the selected columns.
    context:            The context with which this process reads it.
    measure:            Computes `size`.
    files:              The number of files that are read.
    stored_bytes:       Their size.
    skipped_files:      The number of other files, which the filters rule out.
    is_cheap_to_repeat: True if reading the input again costs less than storing its rows.
    """

    input: Input
    context: ReadContext
    measure: Callable[[], TableSize | None]
    files: int = 0
    stored_bytes: int = 0
    skipped_files: int = 0
    is_cheap_to_repeat: bool = False

    @cached_property
    def size(self) -> TableSize | None:
        """An upper bound on the row count and a high estimate of the size in memory, or None if unknown."""
        return self.measure()

    def read(self) -> Iterator[pa.RecordBatch]:
        """Yield the batches in this process, in order and lazily. Raises what a task would, such as BadInput."""
        format = input_format(self.input.format)
        listing = scan_listing_of(format)
        if isinstance(format, FileInputFormat) and listing:
            # An unknown size is -1.
            ranges = [ByteRange(file, 0, abs(file.bytes), self.context) for file in listing.files]
            # Do not prefetch yet, because the first file often has enough rows.
            for byte_range in ranges[:1]:
                yield from open_range(format, byte_range).batches()
            with reading_ranges((format, byte_range) for byte_range in ranges[1:]):
                for byte_range in ranges[1:]:
                    yield from open_range(format, byte_range).batches()
        else:
            for split in format.splits((), self.context):
                yield from open_split(format, split, self.context).batches()


class Scan:
    """A source with known columns. All of them are nullable, and the schema has no metadata."""

    schema: pa.Schema
    metadata: Mapping[str, ColumnMetadata] = {}
    inferred: Mapping[str, pa.DataType] = {}  # The types that depend on which files were read.
    absent: Sequence[str] = ()  # The columns of the output table that no file has, and that no option declares.
    notations: Mapping[str, str] = {}  # The date formats and decimal marks of CSV columns.
    ambiguous: Mapping[str, AmbiguousText] = {}
    unopened_files = 0  # Files that the hints of `open_scan` have ruled out. The schema may lack some of their columns.

    def narrow(self, columns: Sequence[str], filters: Sequence[Expression]) -> PrunedSource:
        """Return the input with these columns, in this order. It may skip rows that do not pass all `filters`."""
        raise NotImplementedError

    def with_pruned_structs(self, types: Mapping[str, pa.DataType]) -> Scan:
        """Return a scan whose columns may have these types, in which the unused nested fields have the null type."""
        return self

    def with_used_paths(self, paths: tuple[UsedPath, ...]) -> Scan:
        """Return a scan with the same types, whose values may be incomplete outside these paths."""
        return self


def local_context(section: InputSection) -> ReadContext:
    """Return the context in which this process reads a source. Bad records that a job would skip are skipped."""
    skip_record = None
    if section.bad_records != "fail":
        skip_record = ignore_record
    return ReadContext(
        encoding=section.encoding, errors=section.errors, line_bytes_max=section.line_bytes_max, skip_record=skip_record
    )


def absent_column_error(url: str, name: str) -> SpecError:
    return SpecError(
        f"input: the new files of {shown_url(url)} lack the column {name!r}, which decides which rows are kept; check "
        f'its name, or if it is optional, give it a type and a default, as in col("{name}").fill_null(...)'
    )


def warn_of_absent(url: str, names: Sequence[str]) -> None:
    for name in names:
        logging.getLogger(__name__).warning("%s: the new files lack the column %r, so it is None", shown_url(url), name)
