"""The scan (schema and column selection) of a source with its own splits, such as `from_arrow` or a custom format."""

from collections.abc import Sequence
from functools import partial

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.data.columns.metadata import metadata_of
from jobrunner.data.columns.types import plain_schema
from jobrunner.data.formats.inputs import InputFormat, ReadContext
from jobrunner.data.formats.projection import NarrowedSplits
from jobrunner.data.storage.urls import shown_url
from jobrunner.dataset.expressions.tree import Expression
from jobrunner.dataset.scans.interface import PrunedSource, Scan, UnreadableSourceError, local_context
from jobrunner.support.errors import BadInput
from jobrunner.support.settings.structs import InputSection

_LOCAL_SPLIT_BYTES = 1 << 20  # Splits that are read in this process are kept small, because each is copied first.


def open_splits(urls: Sequence[str], format: InputFormat, section: InputSection) -> Scan | None:
    """Return the scan, or None without a schema. Raises UnreadableSourceError, and SpecError for conflicting types."""
    context = local_context(section)
    try:
        schema = format.table_schema((), context)
    except (BadInput, OSError) as error:
        raise UnreadableSourceError(shown_url(f"input: {error}")) from error
    if schema is None:
        return None
    return _SplitScan(urls, format, context, schema)


class _SplitScan(Scan):
    def __init__(self, urls: Sequence[str], format: InputFormat, context: ReadContext, schema: pa.Schema) -> None:
        self.schema = plain_schema(schema)  # Nullable, with types that pyarrow can filter and concatenate.
        self.metadata = metadata_of(schema)
        self._urls = tuple(urls)
        self._format = format
        self._context = context

    def narrow(self, columns: Sequence[str], filters: Sequence[Expression]) -> PrunedSource:
        schema = pa.schema(map(self.schema.field, columns))
        narrowed = self._format.with_columns(schema)
        format = NarrowedSplits(narrowed, bytes(schema.serialize()), partial(narrowed.splits, self._urls))
        return PrunedSource(
            Input(self._urls, format),
            context=replace(self._context, split_bytes=_LOCAL_SPLIT_BYTES),
            measure=partial(self._format._table_size, (), schema, self._context),  # Computes the size on demand.
        )
