"""`map_groups` with `batch_format=`, whose function gets each group as one table."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, islice
from types import GeneratorType
from typing import Any

import pyarrow as pa

from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.data.formats.values.batches import BatchConversionError, batch_of_rows, batches_of
from jobrunner.dataset.expressions.arguments import BatchFormat
from jobrunner.dataset.expressions.frames import batches_in, to_batch_format
from jobrunner.dataset.operators.chain import Group
from jobrunner.dataset.operators.fields import blame
from jobrunner.dataset.operators.functions import is_frame
from jobrunner.dataset.operators.keys import with_original_zones
from jobrunner.dataset.operators.records.copies import BATCH_RECORDS, copied_lists
from jobrunner.dataset.operators.records.grouping import MapGroups, is_table
from jobrunner.dataset.operators.tables.batches import full_batches
from jobrunner.engine.functions.context import task
from jobrunner.support.errors import NonRetryableError

# A task must hold a group, its conversion, the function's result, and a copy of that.
_COPIES = 4

_RESULT_ROWS = 4_096  # The results of small groups are combined up to this size.

_NO_GROUP = object()  # Stands for the key during setup() and close().


class MapWholeGroups(MapGroups, frozen=True):
    """Its input groups consist of record batches, or of records that have the `record_schema`."""

    batch_format: BatchFormat = "arrow"
    record_schema: pa.Schema | None = None
    result_schema: pa.Schema | None = None
    starts_small: bool = False

    gives = "batches"

    def start(self, items: Iterator[Group], hook_calls: list[Iterator[object]]) -> Iterator[pa.RecordBatch]:
        rows = _ResultRows(self.result_schema, first_size=1 if self.starts_small else BATCH_RECORDS)
        results = super().start(rows.watch(items), hook_calls)
        runs = groupby(results, lambda item: isinstance(item, pa.RecordBatch))
        batches = chain.from_iterable(run if are_batches else rows.to_batches(run) for are_batches, run in runs)
        return batches if self.starts_small else full_batches(batches, _RESULT_ROWS)

    def group_argument(self, key: object, records: Iterable[Any]) -> object:
        if self.record_schema is not None:
            lists = copied_lists(iter(records))
            records = chain.from_iterable(_to_batches(copies.records(), self.record_schema) for copies in lists)
        return to_batch_format(_whole_group(key, records), self.batch_format, method=self.method)

    def items_in(self, result: object) -> Iterable[object]:
        """Return the tables in a result as record batches, and its rows as they are."""
        if is_table(result):
            return batches_in(result, self.result_schema, method=self.method)
        if isinstance(result, dict):
            return (result,)

        items = result if isinstance(result, GeneratorType | chain | list) else super().items_in(result)
        return chain.from_iterable(self.items_in(item) if is_frame(item) else (item,) for item in items)


class _ResultRows:
    """Converts the result rows of many groups at once, since a conversion takes far longer than a small group."""

    def __init__(self, schema: pa.Schema | None, *, first_size: int) -> None:
        self._schema = schema
        self._first_size = first_size
        self._key = _NO_GROUP
        self._keys_of_rows: list[object] = []  # For each row that is not converted yet.

    def watch(self, groups: Iterator[Group]) -> Iterator[Group]:
        """Pass on the input of the function, to know where each row comes from."""
        for key, records in groups:
            self._key = key
            yield key, records
        self._key = _NO_GROUP

    def to_batches(self, rows: Iterator[object]) -> Iterator[pa.RecordBatch]:
        for copies in copied_lists(self._with_keys_noted(rows), first_size=self._first_size):
            records = copies.records()
            try:
                batches = _to_batches(records, self._schema)
            except NonRetryableError:
                batches = list(self._convert_group_by_group(records))
            self._keys_of_rows.clear()
            yield from batches

    def _with_keys_noted(self, rows: Iterator[object]) -> Iterator[object]:
        for row in rows:
            self._keys_of_rows.append(self._key)
            yield row

    def _convert_group_by_group(self, rows: list[object]) -> Iterator[pa.RecordBatch]:
        """Yield the batches of each group. Raises NonRetryableError, which names the group of a row that is unfit."""
        for _, pairs in groupby(zip(self._keys_of_rows, rows, strict=True), lambda pair: id(pair[0])):
            keys, group_rows = zip(*pairs, strict=True)
            try:
                yield from _to_batches(group_rows, self._schema)
            except NonRetryableError as error:
                if keys[0] is not _NO_GROUP:
                    blame(error, f"in the group {with_original_zones(keys[0])!r}")
                raise


def _to_batches(rows: Sequence[object], schema: pa.Schema | None) -> list[pa.RecordBatch]:
    try:
        return list(batches_of(rows)) if schema is None else [batch_of_rows(rows, schema)]
    except (BatchConversionError, ColumnTypeError) as error:
        raise NonRetryableError(f"map_groups: batch_format= needs rows that fit a table: {error}") from None


def _whole_group(key: object, batches: Iterable[pa.RecordBatch]) -> pa.Table:
    """Return a group as one table. Raises NonRetryableError, which is not retried, if it is too large."""
    # A group within one batch is in memory already, and measuring it would take longer than many functions do.
    batches = iter(batches)
    first_batches = list(islice(batches, 2))
    if len(first_batches) == 1:
        return pa.Table.from_batches(first_batches)

    context = task()
    requested_bytes = context.plan.stage(context.stage).resources.memory_bytes
    bytes_max = requested_bytes // _COPIES or max(context.buffer_bytes, context.spare_bytes // 2)

    # Beyond the limit, the rows are only counted.
    kept = []
    rows = size = 0
    for batch in chain(first_batches, batches):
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
