"""The scan of a table or query in a database. Filters are pushed down as SQL where that cannot lose a row.

The dataset still applies every filter. So a condition in SQL may keep more rows than its filter, but never fewer. AND
and OR preserve that property, but NOT does not.
"""

from collections.abc import Mapping, Sequence
from functools import partial

from jobrunner.client.job import Input
from jobrunner.data.formats.database.format import Database, input_relations
from jobrunner.data.formats.database.reading import open_source, plan_splits
from jobrunner.data.formats.database.source import ALWAYS, DatabaseSource, SourceColumn, schema_of
from jobrunner.data.formats.inputs import InputSplit, ReadContext
from jobrunner.data.formats.projection import NarrowedSplits
from jobrunner.data.formats.registry import require_extras
from jobrunner.dataset.expressions import tree
from jobrunner.dataset.expressions.constants import round_for_comparison
from jobrunner.dataset.expressions.tree import columns_in
from jobrunner.dataset.scans.interface import PrunedSource, Scan, UnreadableSourceError
from jobrunner.support.errors import SpecError

_SYMBOLS = {"==": "=", "!=": "<>", "<": "<", "<=": "<=", ">": ">", ">=": ">="}
_MIRRORED = {"==": "=", "!=": "<>", "<": ">", "<=": ">=", ">": "<", ">=": "<="}  # For swapped operands.
_NULL_TESTS = {"is_null": "IS NULL", "is_not_null": "IS NOT NULL"}
_LISTED_VALUES_MAX = 1_000  # IN lists are limited because every split stores a copy of the condition.
_COMPARISONS_MAX = 100  # SQLite limits the depth of an expression.


def open_database(urls: Sequence[str], format: Database) -> Scan:
    """Return the scan of a table or query. Raises UnreadableSourceError."""
    try:
        require_extras([format])
        with open_source(format._address, input_relations(format, urls)[0]) as source:
            columns = source.columns(format.columns)
    except SpecError as error:
        raise UnreadableSourceError(error.message) from error
    return _DatabaseScan(urls, format, columns)


class _DatabaseScan(Scan):
    def __init__(self, urls: Sequence[str], format: Database, columns: Sequence[SourceColumn]) -> None:
        self.schema = schema_of(columns)
        self._urls = tuple(urls)
        self._format = format
        self._columns = {column.name: column for column in columns}

    def narrow(self, columns: Sequence[str], filters: Sequence[tree.Expression]) -> PrunedSource:
        """Push down columns and filters. The result is not marked as repeatable: a second query may see other rows."""
        selected = [self._columns[name] for name in columns]
        make_splits = partial(self._splits, selected, filters)
        format = NarrowedSplits(self._format, bytes(schema_of(selected).serialize()), make_splits)
        return PrunedSource(Input(self._urls, format), context=ReadContext(), measure=lambda: None)  # Size unknown.

    def _splits(
        self, columns: Sequence[SourceColumn], filters: Sequence[tree.Expression], context: ReadContext
    ) -> list[InputSplit]:
        relations = input_relations(self._format, self._urls)
        tasks = -(-context.tasks // len(relations))  # Rounded up.
        filter_columns = [self._columns[name] for condition in filters for name in columns_in(condition)]
        splits = []
        for relation in relations:
            with open_source(self._format._address, relation) as source:
                if change := source.changed_column([*columns, *filter_columns]):
                    raise SpecError(f"input: {change}; all tables of a source must have the same columns")
                condition = _Translator(source, self._columns).all_of(filters) or ALWAYS
                partition_on = self._format.partition_on
                splits += plan_splits(source, columns, partition_on=partition_on, tasks=tasks, condition=condition)
        return splits


class _Translator:
    """Translates filters to SQL. None stands for a condition that keeps every row."""

    def __init__(self, source: DatabaseSource, columns: Mapping[str, SourceColumn]) -> None:
        self._source = source
        self._columns = columns
        self._comparisons_left = _COMPARISONS_MAX

    def all_of(self, conditions: Sequence[tree.Expression]) -> str | None:
        parts = filter(None, map(self._translate, conditions))
        return " AND ".join(f"({part})" for part in parts) or None

    def _any_of(self, conditions: Sequence[tree.Expression]) -> str | None:
        parts = list(map(self._translate, conditions))
        if None in parts:
            return None
        return " OR ".join(f"({part})" for part in parts)

    def _translate(self, condition: tree.Expression) -> str | None:
        self._comparisons_left -= 1
        if self._comparisons_left < 0:
            return None
        match condition:
            case tree.Call(name="&"):
                return self.all_of(tree.conjuncts(condition))
            case tree.Call(name="|"):
                return self._any_of(tree.disjuncts(condition))
            case tree.Column(name=name):
                return self._comparison(name, "=", [True])
            case tree.Call(name=test, operands=(tree.Column(name=name),)) if test in _NULL_TESTS:
                return f"{self._columns[name].sql} {_NULL_TESTS[test]}"
            case tree.Call(name="is_in", operands=(tree.Column(name=name),), options=options):
                return self._comparison(name, "IN", options["other"])
            case tree.Call(name=symbol, operands=(tree.Column(name=name), tree.Literal(value=value))):
                return self._comparison(name, _SYMBOLS.get(symbol), [value])
            case tree.Call(name=symbol, operands=(tree.Literal(value=value), tree.Column(name=name))):
                return self._comparison(name, _MIRRORED.get(symbol), [value])
        return None

    def _comparison(self, name: str, symbol: str | None, values: Sequence[object]) -> str | None:
        non_null = [round_for_comparison(value, self._columns[name].kind) for value in values if value is not None]
        if symbol is None or not 0 < len(non_null) <= _LISTED_VALUES_MAX:
            return None
        return self._source.comparison(self._columns[name], symbol, non_null)
