"""A dataset's filters in the form that sources receive.

The dataset still applies every filter. So a condition may keep more rows than its filter, but never fewer. AND
and OR preserve that property, but NOT does not.
"""

from collections.abc import Callable, Sequence

import pyarrow as pa

from jobrunner.data.formats.scans import ColumnTest, Junction, ScanFilter
from jobrunner.data.formats.tabular.value_ranges import ValueRange
from jobrunner.dataset.expressions import tree
from jobrunner.dataset.expressions.constants import round_for_comparison
from jobrunner.dataset.expressions.tree import columns_in
from jobrunner.dataset.scans.pruning import may_match

_SYMBOLS = {"==": "=", "!=": "<>", "<": "<", "<=": "<=", ">": ">", ">=": ">="}
_MIRRORED = {"==": "=", "!=": "<>", "<": ">", "<=": ">=", ">": "<", ">=": "<="}  # For swapped operands.
_NULL_TESTS = {"is_null": "IS NULL", "is_not_null": "IS NOT NULL"}

# IN lists are limited because every split stores a copy of the condition.
_LISTED_VALUES_MAX = 1_000

# SQLite limits the depth of an expression.
_COMPARISONS_MAX = 100

_ALWAYS = Junction("AND")


class ExpressionFilter(ScanFilter):
    def __init__(self, filters: Sequence[tree.Expression], schema: pa.Schema) -> None:
        self._filters = filters
        self._schema = schema
        self._comparisons_left = _COMPARISONS_MAX
        self.columns = [name for condition in filters for name in columns_in(condition)]
        self.condition = Junction("AND", tuple(map(self._translate, filters)))

    def may_match(self, ranges_of: Callable[[str, pa.DataType], list[ValueRange]], *, blocks: int) -> Sequence[bool]:
        return may_match(self._filters, self._schema, ranges_of, blocks=blocks)

    def _translate(self, condition: tree.Expression) -> ColumnTest | Junction:
        self._comparisons_left -= 1
        if self._comparisons_left < 0:
            return _ALWAYS
        match condition:
            case tree.Call(name="&"):
                return Junction("AND", tuple(map(self._translate, tree.conjuncts(condition))))
            case tree.Call(name="|"):
                return Junction("OR", tuple(map(self._translate, tree.disjuncts(condition))))
            case tree.Column(name=name):
                return self._comparison(name, "=", [True])
            case tree.Call(name=test, operands=(tree.Column(name=name),)) if test in _NULL_TESTS:
                return ColumnTest(name, _NULL_TESTS[test])
            case tree.Call(name="is_in", operands=(tree.Column(name=name),), options=options):
                return self._comparison(name, "IN", options["other"])
            case tree.Call(name=symbol, operands=(tree.Column(name=name), tree.Literal(value=value))):
                return self._comparison(name, _SYMBOLS.get(symbol), [value])
            case tree.Call(name=symbol, operands=(tree.Literal(value=value), tree.Column(name=name))):
                return self._comparison(name, _MIRRORED.get(symbol), [value])
        return _ALWAYS

    def _comparison(self, name: str, symbol: str | None, values: Sequence[object]) -> ColumnTest | Junction:
        non_null = [value for value in values if value is not None]
        if symbol is None or not 0 < len(non_null) <= _LISTED_VALUES_MAX:
            return _ALWAYS
        data_type = self._schema.field(name).type
        return ColumnTest(name, symbol, tuple(round_for_comparison(value, data_type) for value in non_null))
