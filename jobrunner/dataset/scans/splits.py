"""The scan of a source that plans its own splits, such as a table, a database or `from_arrow`."""

from collections.abc import Mapping, Sequence
from copy import copy

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.data.columns.metadata import metadata_of
from jobrunner.data.columns.types import plain_schema
from jobrunner.data.formats.inputs import InputFormat, TableScan
from jobrunner.data.formats.projection import NarrowedSplits
from jobrunner.data.formats.read_context import ReadContext
from jobrunner.data.formats.scans import UnreadableSourceError
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.expressions.tree import Expression
from jobrunner.dataset.scans.filters import ExpressionFilter
from jobrunner.dataset.scans.interface import PrunedSource, Scan
from jobrunner.support.errors import BadInput

# A split without files may hold a copy of its rows, so keep it small in this process.
_LOCAL_SPLIT_BYTES = 1 << 20


def open_splits(urls: Sequence[str], format: InputFormat, context: ReadContext) -> Scan | None:
    """Return the scan, or None without a schema. Raises UnreadableSourceError, and SpecError for conflicting types."""
    try:
        scan = format.open_source().scan(urls, context)
    except (BadInput, OSError) as error:
        raise UnreadableSourceError(shown_url(f"input: {error}")) from error
    if scan is None:
        return None
    return _SplitScan(urls, format, context, scan)


class _SplitScan(Scan):
    def __init__(self, urls: Sequence[str], format: InputFormat, context: ReadContext, scan: TableScan) -> None:
        self.schema = plain_schema(scan.schema)  # Nullable, with types that pyarrow can filter and concatenate.
        self.metadata = metadata_of(scan.schema)
        self._scan = scan
        self._urls = tuple(urls)
        self._format = format
        self._context = context

    def with_pruned_structs(self, types: Mapping[str, pa.DataType]) -> Scan:
        scan = copy(self)
        scan._scan = self._scan.with_pruned_structs(types)
        scan.schema = plain_schema(scan._scan.schema)
        return scan

    def narrow(self, columns: Sequence[str], filters: Sequence[Expression]) -> PrunedSource:
        schema = pa.schema(map(self.schema.field, columns))
        selection = self._scan.select(columns, ExpressionFilter(filters, self.schema))
        reader = selection.format or self._format
        format = NarrowedSplits(reader, bytes(schema.serialize()), selection.splits, selection.snapshots)
        return PrunedSource(
            Input(self._urls, format),
            context=self._context if selection.files else replace(self._context, split_bytes=_LOCAL_SPLIT_BYTES),
            measure=selection.measure,
            files=selection.files,
            stored_bytes=selection.stored_bytes,
            skipped_files=selection.skipped_files,
            is_cheap_to_repeat=selection.is_cheap_to_repeat,
        )
