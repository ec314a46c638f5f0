"""Late decoding: dictionary-encoded Parquet strings stay encoded until their rows have been filtered or grouped."""

from collections.abc import Iterator

import pyarrow as pa

from jobrunner.data.columns.arrow import decoded
from jobrunner.dataset.expressions.tree import columns_in
from jobrunner.dataset.operators.chain import OnBatches, Operator
from jobrunner.dataset.operators.origins import derived
from jobrunner.dataset.operators.tables.aggregation import FoldRows
from jobrunner.dataset.operators.tables.batches import with_columns
from jobrunner.dataset.operators.tables.columns import ProjectColumns, RowsWhere
from jobrunner.dataset.operators.tables.key_filters import ApplyKeyFilter
from jobrunner.dataset.plan.lineage import UNKNOWN_SCHEMA
from jobrunner.engine.functions.context import task


class DecodeText(OnBatches, frozen=True):
    """Allow the stage's source to leave these columns dictionary-encoded, and decode them here."""

    names: tuple[str, ...]

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        task().scan_hints.encoded = self.names
        for batch in items:
            present = set(batch.schema.names).intersection(self.names)
            strings = {name: decoded(batch.column(name)) for name in present}
            # Keep the rows' input positions for errors.
            yield from derived(with_columns(batch, strings), batch)


def with_late_decoding(operators: tuple[Operator, ...], names: tuple[str, ...]) -> tuple[Operator, ...]:
    """Insert a `DecodeText` after any leading operators that accept the columns `names` in encoded form."""
    decode_at = 0
    for position, operator in enumerate(operators):
        if operator.functions or not _keeps_dictionaries(operator, set(names)):
            break
        if not isinstance(operator, ProjectColumns):
            decode_at = position + 1
    if not decode_at:
        return operators
    return (*operators[:decode_at], DecodeText(names), *operators[decode_at:])


def _keeps_dictionaries(operator: Operator, names: set[str]) -> bool:
    """Return whether an operator can take these columns encoded without changing the type of any other column."""
    if isinstance(operator, ProjectColumns):
        return all(
            origin.column == name or names.isdisjoint([name, *columns_in(origin.expression)])
            for name, origin in operator.projection.lineage(UNKNOWN_SCHEMA).named.items()
        )

    # A pre-aggregation may group by these columns, but not aggregate them.
    if isinstance(operator, FoldRows):
        return names.isdisjoint(state.source for state in operator.grouping.states)
    # These only drop rows.
    return isinstance(operator, RowsWhere | ApplyKeyFilter)
