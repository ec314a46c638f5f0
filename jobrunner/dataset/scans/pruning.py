"""Pruning: finding the files or row groups that may have a row that passes a filter, from their columns' ranges.

A *block* is a file or a row group. For each block, this module computes whether a condition may be true and whether it
may be false. Without statistics, both are possible. Comparisons with the bounds use the same `Evaluator` as the rows
do later, so types are converted in the same way.
"""

from collections.abc import Callable, Sequence
from functools import partial, reduce
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Mask, batch_of, numbers_of
from jobrunner.data.columns.types import value_type
from jobrunner.data.formats.tabular.value_ranges import ValueRange, array_of_bounds, has_bounds
from jobrunner.dataset.expressions.errors import ExpressionError, RowError
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.dataset.expressions.functions import FUNCTIONS
from jobrunner.dataset.expressions.tree import (
    COMPARISONS,
    Call,
    Column,
    Expression,
    Literal,
    columns_in,
    conjuncts,
    disjuncts,
    functions_in,
)

RangesOf = Callable[[str, pa.DataType], Sequence[ValueRange]]  # (column name, type) -> the range in each block.

# A longer list in `is_in` is compared only by its smallest and largest value.
_LISTED_VALUES_MAX = 200

# The deepest nesting of &, | and ~ that is analyzed. Deeper parts rule out nothing.
_DEPTH_MAX = 50


def may_match(filters: Sequence[Expression], schema: pa.Schema, ranges_of: RangesOf, *, blocks: int) -> list[bool]:
    """Return False for each block that certainly has no row for which all filters are true."""
    evaluator = _RangeEvaluator(schema, ranges_of, blocks)
    is_possible = np.ones(blocks, bool)
    for condition in filters:
        if is_possible.any():
            is_possible &= evaluator.outcomes(condition).true
    return [bool(value) for value in is_possible]


class _Outcomes(NamedTuple):
    """The blocks in which a condition may be true, and those in which it may be false. Null is neither."""

    true: Mask
    false: Mask

    def negated(self) -> "_Outcomes":
        return _Outcomes(true=self.false, false=self.true)

    def both(self, other: "_Outcomes") -> "_Outcomes":
        return _Outcomes(true=self.true & other.true, false=self.false | other.false)

    def either(self, other: "_Outcomes") -> "_Outcomes":
        return _Outcomes(true=self.true | other.true, false=self.false & other.false)


class _Bounds:
    """The ranges of a column as arrays. `low` and `high` are null where they are unknown."""

    def __init__(self, ranges: Sequence[ValueRange], data_type: pa.DataType) -> None:
        self.may_have_nulls = np.array([block.may_have_nulls for block in ranges], bool)
        self.may_have_values = np.array([block.may_have_values for block in ranges], bool)
        self.is_constant = np.array([block.is_constant for block in ranges], bool)
        self.may_have_nans = self.may_have_values & pa.types.is_floating(data_type)  # Min/max statistics ignore NaN.
        if has_bounds(data_type):
            self.low = array_of_bounds([block.low for block in ranges], data_type)
            self.high = array_of_bounds([block.high for block in ranges], data_type)
        else:
            self.low = self.high = pa.nulls(len(ranges), data_type)
            self.is_constant &= ~self.may_have_values


class _RangeEvaluator:
    def __init__(self, schema: pa.Schema, ranges_of: RangesOf, blocks: int) -> None:
        self._schema = schema
        self._ranges_of = ranges_of
        self._blocks = blocks
        self._bounds_by_name: dict[str, _Bounds] = {}
        self._unknown = _Outcomes(true=np.ones(blocks, bool), false=np.ones(blocks, bool))

    def outcomes(self, condition: Expression, depth: int = 0) -> _Outcomes:
        if depth > _DEPTH_MAX:
            return self._unknown

        of_part = partial(self.outcomes, depth=depth + 1)
        if isinstance(condition, Call) and condition.name == "&":
            return reduce(_Outcomes.both, map(of_part, conjuncts(condition)))
        if isinstance(condition, Call) and condition.name == "|":
            return reduce(_Outcomes.either, map(of_part, disjuncts(condition)))
        if isinstance(condition, Call) and condition.name == "~":
            return of_part(condition.operands[0]).negated()

        if functions_in(condition):
            # It calls a user's function.
            return self._unknown
        # The blocks in which each column has only one value.
        is_exact = np.ones(self._blocks, bool)
        for name in columns_in(condition):
            is_exact &= self._bounds(name).is_constant
        if not is_exact.any():
            return self._from_bounds(condition)
        exact = self._evaluate(condition, [self._bounds(name).low for name in columns_in(condition)])
        if exact is None:
            return self._from_bounds(condition)

        if is_exact.all():
            return exact
        possible = self._from_bounds(condition)
        return _Outcomes(
            true=np.where(is_exact, exact.true, possible.true), false=np.where(is_exact, exact.false, possible.false)
        )

    def _from_bounds(self, condition: Expression) -> _Outcomes:
        if isinstance(condition, Column):
            return self._from_bounds(Call("==", (condition, Literal(True))))
        if not isinstance(condition, Call) or len(columns_in(condition)) != 1:
            return self._unknown

        bounds = self._bounds(columns_in(condition)[0])
        subject = condition.operands[0]
        if condition.name in ("is_null", "is_not_null") and isinstance(subject, Column):
            is_null = _Outcomes(true=bounds.may_have_nulls, false=bounds.may_have_values)
            if condition.name == "is_null":
                return is_null
            return is_null.negated()

        varying = [operand for operand in condition.operands if columns_in(operand)]
        if len(varying) != 1 or not self._is_monotonic(varying[0]):
            return self._unknown

        if condition.name in COMPARISONS:
            outcomes = self._test_comparison(condition, bounds)
        elif condition.name == "is_in":
            outcomes = self._test_is_in(subject, condition.options["other"])
        elif condition.name == "str.starts_with":
            outcomes = self._test_starts_with(condition, bounds)
        else:
            return self._unknown
        return _Outcomes(true=outcomes.true & bounds.may_have_values, false=outcomes.false & bounds.may_have_values)

    def _is_monotonic(self, expression: Expression) -> bool:
        """Return True for a column, and for a function of it that keeps the order of its values."""
        if not (isinstance(expression, Call) and FUNCTIONS[expression.name].is_monotonic):
            return isinstance(expression, Column)
        zone = getattr(self._bounds(columns_in(expression)[0]).low.type, "tz", None)
        return zone in (None, "UTC") and self._is_monotonic(expression.operands[0])

    def _test_comparison(self, comparison: Call, bounds: _Bounds) -> _Outcomes:
        if comparison.name == "!=":
            return self._test_comparison(Call("==", comparison.operands), bounds).negated()
        at_low = self._evaluate_at(comparison, bounds.low)
        at_high = self._evaluate_at(comparison, bounds.high)
        may_be_false = ~(at_low.true & at_high.true) | bounds.may_have_nans
        if comparison.name == "==":
            return _Outcomes(true=self._may_equal(*comparison.operands), false=may_be_false)
        return _Outcomes(true=~(at_low.false & at_high.false), false=may_be_false)

    def _may_equal(self, left: Expression, right: Expression) -> Mask:
        return self._may_be_at_most(left, right) & self._may_be_at_most(right, left)

    def _may_be_at_most(self, smaller: Expression, larger: Expression) -> Mask:
        """Return the blocks in which `smaller <= larger` may be true. One of the two is constant."""
        comparison = Call("<=", (smaller, larger))
        bounds = self._bounds(columns_in(comparison)[0])
        if columns_in(smaller):
            return ~self._evaluate_at(comparison, bounds.low).false
        return ~self._evaluate_at(comparison, bounds.high).false

    def _test_is_in(self, subject: Expression, listed: Sequence[object]) -> _Outcomes:
        values = [value for value in listed if value is not None]
        # NaN cannot be compared with bounds.
        if any(value != value for value in values):
            return self._unknown
        if len(values) <= _LISTED_VALUES_MAX:
            may_be_true: Mask = np.zeros(self._blocks, bool)
            for value in values:
                may_be_true |= self._may_equal(subject, Literal(value))
            return _Outcomes(true=may_be_true, false=self._unknown.false)
        if set(map(type, values)) not in ({int}, {str}):
            return self._unknown
        ordered = sorted(values)  # type: ignore[type-var]
        may_be_true = self._may_be_at_most(Literal(ordered[0]), subject)
        may_be_true &= self._may_be_at_most(subject, Literal(ordered[-1]))
        return _Outcomes(true=may_be_true, false=self._unknown.false)

    def _test_starts_with(self, condition: Call, bounds: _Bounds) -> _Outcomes:
        """Test a prefix as a range: strings that share a prefix sort consecutively, starting at the prefix itself."""
        subject = condition.operands[0]
        prefix = Literal(condition.options["prefix"])
        starts_early_enough = self._may_be_at_most(subject, prefix) | ~self._evaluate_at(condition, bounds.low).false
        return _Outcomes(true=starts_early_enough & self._may_be_at_most(prefix, subject), false=self._unknown.false)

    def _bounds(self, name: str) -> _Bounds:
        if name not in self._bounds_by_name:
            data_type = value_type(self._schema.field(name).type)
            self._bounds_by_name[name] = _Bounds(self._ranges_of(name, data_type), data_type)
        return self._bounds_by_name[name]

    def _evaluate_at(self, condition: Expression, values: pa.Array) -> _Outcomes:
        """Return where a condition on one column is true and false for `values`. Where unknown, it is neither."""
        outcomes = None
        if values.null_count < len(values):
            outcomes = self._evaluate(condition, [values])
        if outcomes is None:
            return _Outcomes(true=np.zeros(self._blocks, bool), false=np.zeros(self._blocks, bool))
        is_known = numbers_of(values.is_valid()).astype(bool)
        return _Outcomes(true=outcomes.true & is_known, false=outcomes.false & is_known)

    def _evaluate(self, condition: Expression, columns: Sequence[pa.Array]) -> _Outcomes | None:
        """Evaluate a condition, or return None if it raises. The filter itself reports errors for actual rows."""
        schema = pa.schema([(name, column.type) for name, column in zip(columns_in(condition), columns, strict=True)])
        try:
            (result,) = Evaluator([condition]).evaluate(batch_of(columns, self._blocks, schema))
        except ExpressionError, RowError:
            return None
        is_valid = numbers_of(result.is_valid()).astype(bool)
        is_true = np.zeros(self._blocks, bool)
        if is_valid.any():
            is_true[is_valid] = numbers_of(result.drop_null())
        return _Outcomes(true=is_true, false=is_valid & ~is_true)
