"""The arguments of a cached function, from the batches in which `operators/spreading.py` sends rows."""

from typing import Any

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.expressions.frames import to_batch_format
from jobrunner.dataset.expressions.tree import without_temporary_names
from jobrunner.dataset.operators.chain import dict_rows
from jobrunner.dataset.operators.records.float_marks import unmarked_record
from jobrunner.dataset.operators.spreading import PICKLE_COLUMN
from jobrunner.dataset.operators.tables.batches import select_columns
from jobrunner.dataset.operators.tables.packing import unpacked
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX
from jobrunner.support.errors import NonRetryableError


def has_pickles(batch: pa.RecordBatch) -> bool:
    """Return whether a batch carries records without a schema."""
    return PICKLE_COLUMN in batch.schema.names


def sent_records(batch: pa.RecordBatch) -> list[Any]:
    """Return the records of a batch, as new objects."""
    if has_pickles(batch):
        return unpacked(batch.column(PICKLE_COLUMN))
    names = (name for name in batch.schema.names if not name.startswith(HIDDEN_PREFIX))
    return dict_rows(select_columns(batch, names))


class Arguments(msgspec.Struct, frozen=True):
    """What a function gets of each row: the values of `columns`, or without any, the whole record."""

    columns: tuple[str, ...]
    mark_depth: int  # See `records/known_types.py`.

    def of_rows(self, batch: pa.RecordBatch) -> list[tuple[object, ...]]:
        if not self.columns:
            return [(record,) for record in sent_records(batch)]

        rows = sent_records(batch if has_pickles(batch) else select_columns(batch, self.columns))
        if self.mark_depth:
            rows = [unmarked_record(row, self.mark_depth) for row in rows]
        return [tuple(map(row.get, self.columns)) for row in rows]

    def as_columns(self, batch: pa.RecordBatch, batch_format: str) -> tuple[object, ...]:
        """Return the arguments of one call for all rows."""
        if has_pickles(batch):
            batch = self._inferred_columns(sent_records(batch))
        table = to_batch_format(select_columns(batch, self.columns), batch_format, method="apply")
        return tuple(table[name] for name in self.columns)

    def _inferred_columns(self, rows: list[Any]) -> pa.RecordBatch:
        try:
            return batch_of({name: column_of([row[name] for row in rows]) for name in self.columns}, len(rows))
        except ColumnTypeError as error:
            raise NonRetryableError(f"apply: {error}; batch_format= needs values that Arrow can hold") from None

    def shown_record(self, batch: pa.RecordBatch) -> object:
        """Return the first record of a batch as the user knows it, for an error or a kept record."""
        (record,) = sent_records(batch[:1])
        if not self.columns:
            return record
        row: Any = unmarked_record(record, self.mark_depth)
        return {name: row[name] for name in without_temporary_names(row)}
