"""Reading databases in this process, and the checks that both kinds of database must pass."""

import operator

import pyarrow as pa

import jobrunner as jr
from jobrunner.data.formats.read_context import ReadContext
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.dataset.scans.factory import open_scan
from tests.support.formats.scans import table_of

_COMPARISONS = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)


def scan_of(url, **options):
    format = jr.Database(url, **options)
    return open_scan(jr.Input(format.open_source().default_urls, format), None)


def read_here(url, **options):
    return table_of(scan_of(url, **options))


def rows_by_range(url, *, tasks, change):
    """Plan ranges of the column c of the table t, call `change`, and return the column id of each range."""
    format = jr.Database(url, partition_on="c", columns=["id"])
    context = ReadContext(tasks=tasks)
    splits = list(format.splits(["t"], context))
    assert len(splits) <= tasks
    change()
    return [[id for batch in format.read_split(split, context) for id in batch["id"].to_pylist()] for split in splits]


def check_filters(url, constants):
    """Compare columns of the table t with constants in every way. Return those for which the database dropped rows."""
    scan = scan_of(url, table="t")
    whole = table_of(scan).combine_chunks().to_batches()[0]

    def drops_rows(condition):
        (matches,) = Evaluator([condition]).evaluate(whole)
        wanted = set(whole["id"].filter(matches.cast(pa.bool_())).to_pylist())
        read = set(table_of(scan, ["id"], [condition])["id"].to_pylist())
        assert wanted <= read, str(condition)
        return len(read) < len(whole)

    pushed = set()
    for name, values in constants.items():
        column = jr.col(name)
        assert drops_rows(column.is_null())
        conditions = [compare(column, value) for value in values for compare in _COMPARISONS]
        conditions += [jr.lit(values[0]) < column, column.is_in([None, *values]), column.is_in(values[:1])]
        conditions += [~(column > values[0]), (column > values[0]) | ~column.is_null()]
        conditions.append((column == values[0]) | ((jr.col("id") > 2) & ~column.is_null()))
        if sum(map(drops_rows, conditions)):
            pushed.add(name)
    return pushed
