"""Filters on the partitions of an incremental source that is a table.

The output records only a version of that table, so the partitions that a filter leaves out count as loaded too. That is
right as long as the filter stays the same. So a load that leaves some out also records its filter, among the names of
the table's position, and a load with another filter is refused.
"""

from msgspec.structs import replace

from jobrunner.client.submission.work_digests import unordered_digest
from jobrunner.dataset.expressions.errors import ExpressionError
from jobrunner.dataset.expressions.tree import Expression, columns_in, conjuncts
from jobrunner.dataset.plan.filter_digests import expression_digest
from jobrunner.engine.graph.stages import Source
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.lakehouse.format.increments import TableIncrement
from jobrunner.lakehouse.format.table import as_parquet
from jobrunner.lakehouse.loads.load import new_input
from jobrunner.support.errors import SpecError


def with_partition_filters(source: Source, condition: Expression) -> Source:
    """Return a source whose tables record their filters. Raises SpecError if one differs from the recorded one."""
    options = new_input(source)
    if options is None:
        return source
    tables = [_with_filter(table, condition, may_change=options.on_changed == "skip") for table in options.tables]
    return replace(source, incremental=replace(options, tables=tables))


def _with_filter(table: TableIncrement, condition: Expression, *, may_change: bool) -> TableIncrement:
    terms = [term for term in conjuncts(condition) if not set(columns_in(term)).isdisjoint(table.partition_columns)]
    # With the id, two tables never share this name, which would mean that one has replaced the other.
    prefix = f"filter of {table.table_id}: "
    name = prefix + unordered_digest(map(expression_digest, terms))
    recorded = [each for each in (table.start.names if table.start else ()) if each.startswith(prefix)]
    if recorded and name not in recorded and not may_change:
        raise SpecError(
            f"incremental: an earlier load with another filter left out partitions of {table.address}, and their rows "
            'count as loaded; give each filter its own output, or run this job once with mode="overwrite" to load all '
            'that it selects, or with on_changed="skip" to go on without those rows'
        )
    if name in recorded or (terms and _leaves_out_files(table, terms)):
        return replace(table, end=replace(table.end, names=(*table.end.names, name)))
    return table


def _leaves_out_files(table: TableIncrement, terms: list[Expression]) -> bool:
    from jobrunner.dataset.scans.filters import ExpressionFilter
    from jobrunner.lakehouse.format.selection import ScannedTable  # Lazy, because they import pyarrow.

    scanned = ScannedTable(table.address, as_parquet(load_snapshot(table.address)), table.scan)
    # Statistics cannot decide a term that has a user's function, or a column that the table lacks.
    if not all(set(columns_in(term)).issubset(scanned.schema.names) for term in terms):
        return bool(table.scan.files)
    try:
        return len(scanned.select_files(ExpressionFilter(terms, scanned.schema))) < len(table.scan.files)
    except ExpressionError:
        # Compiling the plan reports it, with the line of the call.
        return False
