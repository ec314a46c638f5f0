"""`map_groups` with `batch_format=`, whose function gets each group as one table."""

from collections.abc import Iterable, Iterator
from itertools import chain, groupby
from types import GeneratorType
from typing import Any

import pyarrow as pa

from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.data.formats.values.batches import BatchConversionError, batch_of_rows, batches_of
from jobrunner.dataset.expressions.arguments import BatchFormat
from jobrunner.dataset.expressions.frames import batches_in, to_batch_format
from jobrunner.dataset.operators import Group, is_frame
from jobrunner.dataset.records.copies import copied_lists
from jobrunner.dataset.records.grouping import MapGroups, is_table
from jobrunner.dataset.tables.batches import full_batches
from jobrunner.engine.functions.context import task
from jobrunner.support.errors import NonRetryableError

# A task must hold a group, its conversion, the function's result, and a copy of that.
_COPIES = 4

_RESULT_ROWS = 4_096  # The results of small groups are combined up to this size.


class MapWholeGroups(MapGroups, frozen=True):
    """Its input groups consist of record batches, or of records that have the `record_schema`."""

    batch_format: BatchFormat = "arrow"
    record_schema: pa.Schema | None = None
    result_schema: pa.Schema | None = None
    starts_small: bool = False

    gives = "batches"

    def start(self, items: Iterator[Group], hook_calls: list[Iterator[object]]) -> Iterator[pa.RecordBatch]:
        results = super().start(items, hook_calls)
        return results if self.starts_small else full_batches(results, _RESULT_ROWS)

    def group_argument(self, key: object, records: Iterable[Any]) -> object:
        batches = records if self.record_schema is None else _to_batches(records, self.record_schema)
        return to_batch_format(_whole_group(key, batches), self.batch_format, method=self.method)

    def items_in(self, result: object) -> Iterator[pa.RecordBatch]:
        if is_table(result):
            yield from batches_in(result, self.result_schema, method=self.method)
        elif isinstance(result, GeneratorType | chain | list):
            for are_frames, items in groupby(result, is_frame):
                if are_frames:
                    yield from chain.from_iterable(map(self.items_in, items))
                else:
                    yield from _to_batches(items, self.result_schema)
        else:
            yield from _to_batches(super().items_in(result), self.result_schema)


def _to_batches(records: Iterable[object], schema: pa.Schema | None) -> Iterator[pa.RecordBatch]:
    for copies in copied_lists(iter(records)):
        rows = copies.records()
        try:
            batches = list(batches_of(rows)) if schema is None else [batch_of_rows(rows, schema)]
        except (BatchConversionError, ColumnTypeError) as error:
            raise NonRetryableError(f"map_groups: batch_format= needs rows that fit a table: {error}") from None
        yield from batches


def _whole_group(key: object, batches: Iterable[pa.RecordBatch]) -> pa.Table:
    """Return a group as one table. Raises NonRetryableError, which is not retried, if it is too large."""
    context = task()
    requested_bytes = context.plan.stage(context.stage).resources.memory_bytes
    bytes_max = requested_bytes // _COPIES or max(context.buffer_bytes, context.spare_bytes // 2)

    # Beyond the limit, the rows are only counted.
    kept = []
    rows = size = 0
    for batch in batches:
        context.progress()
        rows += len(batch)
        size += batch.nbytes
        if size <= bytes_max:
            kept.append(batch)

    if size > bytes_max:
        raise NonRetryableError(
            f"map_groups: the group {key!r:.200} has {rows:,} rows and {size:,} bytes, but a task can take "
            f'{bytes_max:,} bytes as one table; select() fewer columns, pass memory="{(size * _COPIES >> 30) + 1}GiB", '
            "or leave out batch_format= to get the rows one at a time"
        )
    return pa.Table.from_batches(kept)
