"""The conflict of an append after `skip_existing` with a writer that has added one of its keys meanwhile."""

import io
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from jobrunner.data.formats.dict_rows import rows_of
from jobrunner.data.formats.lazy_imports import pq
from jobrunner.data.formats.tabular.parquet_groups import checked_batches
from jobrunner.data.storage.filesystem import open_input
from jobrunner.lakehouse.commit.terms import key_conflict
from jobrunner.lakehouse.format.table import (
    DataFile,
    LakehouseTarget,
    ParquetSnapshot,
    TableLayout,
    TableSnapshot,
    table_errors,
)
from jobrunner.support.errors import SpecError

# The table's keys are read once for each set of this many new keys.
_KEYS_IN_MEMORY_MAX = 1_000_000


def check_keys_are_new(
    target: LakehouseTarget, layout: TableLayout, files: Sequence[DataFile], snapshot: TableSnapshot | None
) -> None:
    """Raise SpecError if the table has a key of the job's files. Nothing is read if the table is unchanged."""
    key = target.new_key
    if not (key and files) or snapshot is None or snapshot.version == target.skipped_version:
        return
    if snapshot.is_placeholder() or not set(key) <= set(layout.schema.names):
        return
    if not isinstance(snapshot, ParquetSnapshot):
        raise SpecError(f"{target.address} changed after skip_existing() read it: run the job again")

    with table_errors("look for the changes of other writers in", target.address):
        stored = snapshot.contents(key)
        new_keys = _keys_of(_written_rows(snapshot.location, layout, files, key), key)
        while some_keys := set(islice(new_keys, _KEYS_IN_MEMORY_MAX)):
            stored_rows = (row for batch in stored.read() for row in rows_of(batch))
            for values in filter(some_keys.__contains__, _keys_of(stored_rows, key)):
                raise key_conflict(target.address, dict(zip(key, values, strict=True)))


def _written_rows(
    location: str, layout: TableLayout, files: Sequence[DataFile], columns: Sequence[str]
) -> Iterator[dict[str, object]]:
    for file in files:
        # A file may lack its partition columns.
        partition = dict(zip((field.column for field in layout.partition), file.partition, strict=True))
        with open_input(f"{location}/{file.path}") as stream:
            parquet = pq.ParquetFile(io.BufferedReader(stream))  # type: ignore[type-var]
            stored_columns = [name for name in columns if name in parquet.schema_arrow.names]
            for batch in checked_batches(parquet, stored_columns):
                yield from (partition | row for row in rows_of(batch))


def _keys_of(rows: Iterable[dict[str, object]], key: Sequence[str]) -> Iterator[tuple[object, ...]]:
    """Yield the keys that can match, in a hashable form."""
    for row in rows:
        values = [row[name] for name in key]
        if None not in values:
            yield tuple(repr(value) if isinstance(value, list | dict) else value for value in values)
