"""The evaluation of expressions on record batches.

The type of a result depends only on the types of the operands, so `result_type` simply evaluates an empty batch. There
are no separate type inference rules that could disagree with the evaluation.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, TypeVar

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import NoPythonValue, number_column, python_values
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import ENCODED_TEXT, ColumnTypeError, Family, family, is_ordered_categorical
from jobrunner.dataset.expressions import casts
from jobrunner.dataset.expressions.arguments import shown_value
from jobrunner.dataset.expressions.arrays import Numbers, repeated, take_rows, to_plain
from jobrunner.dataset.expressions.casts import to_float64
from jobrunner.dataset.expressions.constants import adapt_constant, constant_array, is_fractional, round_for_comparison
from jobrunner.dataset.expressions.errors import ExpressionError, Mismatch, NoResult, RowError
from jobrunner.dataset.expressions.exact_numbers import DeferredArray, Operand, as_array
from jobrunner.dataset.expressions.functions import FUNCTIONS, Case, Invocation, OperandForm, suggest_names, type_error
from jobrunner.dataset.expressions.tree import (
    COMPARISONS,
    Call,
    Column,
    Expression,
    FunctionCall,
    KnownColumn,
    Literal,
    columns_in,
    walk,
    without_temporary_names,
)
from jobrunner.engine.functions.timing import reporting_fallbacks

__all__ = ["Evaluator", "ExpressionError", "RowError", "result_type", "to_float64"]


def result_type(expression: Expression, schema: pa.Schema) -> pa.DataType:
    """Return the type of an expression's values, without calling a user's function. Raises ExpressionError.

    The null type is accepted everywhere, so null columns can be used to validate an expression without a schema.
    """
    names = set(columns_in(expression))
    columns = [pa.nulls(0, field.type if field.name in names else pa.null()) for field in schema]
    batch = pa.RecordBatch.from_arrays(columns, names=schema.names)
    (result,) = Evaluator([expression]).evaluate(batch)
    return result.type


class _AppliedRows(msgspec.Struct, frozen=True):
    """The results of a user's function for some rows of a batch."""

    values: pa.Array
    places: Numbers  # For each row of the batch, the position of its result in `values`, or -1.


class _RowSelection:
    """The rows for which an expression is evaluated: a whole batch, or a subset of the rows of `parent`."""

    def __init__(
        self, batch: pa.RecordBatch, parent: "_RowSelection | None" = None, batch_rows: Numbers | None = None
    ) -> None:
        self.batch = batch
        self.length = len(batch if batch_rows is None else batch_rows)
        self.results: dict[int, Operand] = {}  # The values of the nodes that are needed again, by node number.
        # The results of the user's functions, by node number. All selections from one batch share them.
        self.applied: dict[int, _AppliedRows] = parent.applied if parent else {}
        self._columns: dict[int, pa.Array] = {}
        self._parent = parent
        self._batch_rows = batch_rows  # The ascending positions of the rows in `batch`, or None for all rows.

    def subset(self, positions: Numbers) -> "_RowSelection":
        if len(positions) == self.length:
            return self
        if self._batch_rows is not None:
            positions = self._batch_rows[positions]
        return _RowSelection(self.batch, self, positions)

    def cached_result(self, number: int) -> Operand | None:
        """Return a node's values if they have been computed for these rows, or for a superset of them."""
        owner = self
        while number not in owner.results:
            if owner._parent is None:
                return None
            owner = owner._parent
        positions = self._batch_rows
        if owner is not self and positions is not None:
            if owner._batch_rows is not None:
                positions = np.searchsorted(owner._batch_rows, positions)
            self.results[number] = take_rows(as_array(owner.results[number]), positions)
        return self.results[number]

    def column(self, index: int) -> pa.Array:
        if self._batch_rows is None:
            return self.batch.column(index)
        if index not in self._columns:
            self._columns[index] = take_rows(self.batch.column(index), self._batch_rows)
        return self._columns[index]

    def rows_in_batch(self) -> Numbers:
        return np.arange(self.length) if self._batch_rows is None else self._batch_rows


_Result = TypeVar("_Result")
# To avoid recursion, evaluation uses generators, which yield (operand, rows) and are sent the operand's values.
_Steps = Generator[tuple[Expression, _RowSelection], Operand, _Result]


class Evaluator:
    """Computes expressions for the batches of one task. A subexpression that occurs twice is computed once."""

    def __init__(self, expressions: Iterable[Expression]) -> None:
        self._expressions = tuple(expressions)
        self._node_numbers: dict[int, int] = {}  # Maps the id() of each node to a number that equal nodes share.
        self._signatures: dict[object, int] = {}  # Maps what a node computes to that number.
        self._uses: Counter[int] = Counter()  # How often each node's values are needed, by node number.
        self._constants: dict[str, pa.Array] = {}
        self._caches: dict[int, dict[object, Any]] = defaultdict(dict)  # For the kernels, by the id() of the call.
        for expression in self._expressions:
            for node in walk(expression):
                self._node_numbers[id(node)] = self._node_number(node)
            self._uses[self._node_numbers[id(expression)]] += 1

    @cached_property
    def columns(self) -> tuple[str, ...]:
        return columns_in(Call("all", self._expressions))

    def _node_number(self, node: Expression) -> int:
        operands: tuple[int, ...] = ()
        signature: object
        if isinstance(node, Call):
            operands = tuple(self._node_numbers[id(operand)] for operand in node.operands)
            signature = (node.name, operands, repr(node.options))
        elif isinstance(node, Literal):
            signature = ("lit", repr(node.value))
        else:
            signature = str(node)

        # Two calls of a function may have different results.
        if isinstance(node, FunctionCall):
            signature = id(node)
        if signature not in self._signatures:
            self._signatures[signature] = len(self._signatures)
            self._uses.update(operands)
        return self._signatures[signature]

    def evaluate(self, batch: pa.RecordBatch) -> list[pa.Array]:
        """Return one array per expression, with a value of its `result_type` for each row. Schemas may differ by batch.

        Raises ExpressionError, or RowError for the first row that fails. If a user's function has raised, that
        exception is the `__cause__`, and the row is the first for which that function has raised.
        """
        rows = _RowSelection(batch)
        try:
            return self._evaluate_all(rows)
        except RowError as error:
            first_error = error

        # A later operation may fail on an earlier row.
        while first_error.row and first_error.__cause__ is None:
            try:
                self._evaluate_all(rows.subset(np.arange(first_error.row)))
                break
            except RowError as error:
                first_error = error
        raise first_error

    def _evaluate_all(self, rows: _RowSelection) -> list[pa.Array]:
        return [repeated(as_array(self._values(expression, rows)), rows.length) for expression in self._expressions]

    def _values(self, expression: Expression, rows: _RowSelection) -> Operand:
        stack = [self._steps(expression, rows)]
        values: Any = None
        while stack:
            try:
                request = stack[-1].send(values)
            except StopIteration as finished:
                stack.pop()
                values = finished.value
            else:
                stack.append(self._steps(*request))
                values = None
        return values

    def _steps(self, node: Expression, rows: _RowSelection) -> _Steps[Operand]:
        if isinstance(node, Literal):
            return self._constant(node.value, rows)
        if isinstance(node, Column):
            column = rows.column(_index_of(node.name, rows.batch.schema))
            if isinstance(node, KnownColumn) and column.type != node.type:
                # A Python value may outgrow its type, as a sum of integers can.
                with suppress(ColumnTypeError):
                    return conform(column, node.type)
            return column
        assert isinstance(node, Call), node
        number = self._node_numbers[id(node)]
        if isinstance(node, FunctionCall):
            return (yield from self._apply_once(node, number, rows))

        is_cached = self._uses[number] > 1
        if is_cached and (values := rows.cached_result(number)) is not None:
            return values

        values = yield from self._compute(node, rows)
        if is_cached:
            rows.results[number] = values
        return values

    def _compute(self, call: Call, rows: _RowSelection) -> _Steps[Operand]:
        def compute_operand(operand: Expression, positions: Numbers) -> _Steps[pa.Array]:
            return as_array((yield operand, rows.subset(positions)))

        function = FUNCTIONS[call.name]
        if function.operands is OperandForm.ON_DEMAND:
            cases = yield from function.kernel(call, np.arange(rows.length), compute_operand)
            return self._choose(call, cases, rows)

        operands = []
        for operand in call.operands:
            operands.append((yield operand, rows))
        return self._call(call, operands, rows)

    def _apply_once(self, call: FunctionCall, number: int, rows: _RowSelection) -> _Steps[Operand]:
        """Call a user's function for those rows for which no other use of the same `apply` has called it."""
        wanted = rows.rows_in_batch()
        if number not in rows.applied:
            values = as_array((yield from self._compute(call, rows)))
            places = np.full(len(rows.batch), -1)
            places[wanted] = np.arange(rows.length)
            rows.applied[number] = _AppliedRows(values, places)
            return values

        earlier = rows.applied[number]
        missing = np.flatnonzero(earlier.places[wanted] < 0)
        if len(missing):
            values = as_array((yield from self._compute(call, rows.subset(missing))))
            earlier.places[wanted[missing]] = len(earlier.values) + np.arange(len(missing))
            rows.applied[number] = _AppliedRows(pa.concat_arrays([earlier.values, values]), earlier.places)
        return take_rows(rows.applied[number].values, earlier.places[wanted])

    def _constant(self, value: object, rows: _RowSelection) -> pa.Array:
        key = repr(value)
        if key not in self._constants:
            try:
                self._constants[key] = constant_array(value)
            except Mismatch as error:
                raise ExpressionError(str(error)) from None

        # A single value stands for all rows.
        return self._constants[key].slice(0, min(1, rows.length))

    def _plain_operands(self, call: Call, inputs: list[Operand], rows: _RowSelection) -> list[Operand]:
        if check_type := FUNCTIONS[call.name].check_type:
            for operand in inputs:
                check_type(operand.type)

        operands = [operand if isinstance(operand, DeferredArray) else to_plain(operand) for operand in inputs]
        literals = {position: node.value for position, node in enumerate(call.operands) if isinstance(node, Literal)}
        floats = {position for position, value in literals.items() if isinstance(value, float)}
        for position, written in literals.items():
            if not is_fractional(written):
                continue
            other_types = [operand.type for other, operand in enumerate(operands) if other not in floats]
            value = adapt_constant(written, other_types)
            if call.name in COMPARISONS:
                value = round_for_comparison(value, inputs[1 - position].type)
            operands[position] = self._constant(value, rows)
        return operands

    def _call(self, call: Call, operands: list[Operand], rows: _RowSelection) -> Operand:
        function = FUNCTIONS[call.name]
        if function.tests_value and all(isinstance(other, Literal) for other in call.operands[1:]):
            subject, *constants = operands
            if subject.type == ENCODED_TEXT:
                strings = as_array(subject)
                if 0 < len(strings.dictionary) < len(strings):
                    return as_array(self._call(call, [strings.dictionary, *constants], rows)).take(strings.indices)

        kernel: Callable[..., Operand] = function.kernel
        if function.takes_invocation:
            kernel = partial(kernel, Invocation(call, rows.length, self._caches[id(call)]))

        try:
            if function.operands is not OperandForm.STORED:
                operands = self._plain_operands(call, operands, rows)
            if function.operands is not OperandForm.DEFERRED:
                operands = list(map(as_array, operands))
            with reporting_fallbacks(call):
                return kernel(*operands, **call.options)
        except Mismatch as error:
            raise type_error(call, operands, error) from None
        except NoResult as failure:
            raise _row_error(call, operands, rows, failure) from failure.__cause__

    # --- when, coalesce and fill_null --------------------------------------------------------------------------------

    def _choose(self, call: Call, branches: list[Case], rows: _RowSelection) -> pa.Array:
        """Merge the branches. Keep the types that comparisons treat specially: ordered categoricals, and float32."""
        merged = self._merge(call, branches, rows)
        columns = [array for node, _, array in branches if not isinstance(node, Literal)]
        if categories := [array.dictionary for array in columns if is_ordered_categorical(array.type)]:
            labels = pa.concat_arrays([casts.to_branch_type(dictionary, merged.type) for dictionary in categories])
            encoded = pa.concat_arrays([labels, merged]).dictionary_encode()
            return pa.DictionaryArray.from_arrays(encoded.indices[len(labels) :], encoded.dictionary, ordered=True)
        data_types = [array.type for array in columns if family(array.type) is not Family.NULL]
        if data_types and all(map(pa.types.is_float32, data_types)):
            constants: list[Any] = [node.value for node, _, _ in branches if isinstance(node, Literal)]
            with np.errstate(over="ignore"):
                if all(float(np.float32(value)) == value for value in filter(None, constants)):
                    return merged.cast(pa.float32())
        return merged

    def _merge(self, call: Call, branches: list[Case], rows: _RowSelection) -> pa.Array:
        arrays = self._adapt_constants(branches, rows)
        try:
            data_type = casts.branch_type(arrays)
        except Mismatch as error:
            raise type_error(call, arrays, error) from None

        parts = []
        # For each row, its position in the concatenated parts.
        sources = np.empty(rows.length, np.int64)
        start = 0
        for array, (_, positions, _) in zip(arrays, branches, strict=True):
            try:
                part = casts.to_branch_type(array, data_type)
            except Mismatch as error:
                raise type_error(call, arrays, error) from None
            except NoResult as failure:
                raise _row_error(call, [array], rows.subset(positions), failure) from None
            if len(positions) == rows.length:
                return part

            sources[positions] = np.arange(start, start + len(part))
            start += len(part)
            parts.append(part)

        return pa.concat_arrays(parts).take(number_column(sources))

    def _adapt_constants(self, branches: list[Case], rows: _RowSelection) -> list[pa.Array]:
        other_types = [
            to_plain(array.slice(0, 0)).type
            for node, _, array in branches
            if not (isinstance(node, Literal) and isinstance(node.value, float))
        ]
        arrays = []
        for node, positions, array in branches:
            value = None
            if isinstance(node, Literal):
                value = node.value
            adapted = array
            if isinstance(value, float):
                adapted = self._constant(adapt_constant(value, other_types), rows.subset(positions))
            elif type(value) is int and 0 <= value < 2**64 and pa.uint64() in other_types:
                adapted = array.cast(pa.uint64())
            arrays.append(adapted)
        return arrays


# --- names -----------------------------------------------------------------------------------------------------------


def _index_of(name: str, schema: pa.Schema) -> int:
    indices = schema.get_all_field_indices(name)
    if len(indices) > 1:
        raise ExpressionError(f"there are {len(indices)} columns named {name!r}; give them different names")
    if not indices:
        as_text = f"if you meant a constant string, write jr.lit({shown_value(name)})"
        suggestion = suggest_names(name, without_temporary_names(schema.names))
        raise ExpressionError(f"there is no column {name!r}; {suggestion}; {as_text}")
    return int(indices[0])


# --- errors ----------------------------------------------------------------------------------------------------------


def _row_error(call: Call, operands: Sequence[Operand], rows: _RowSelection, failure: NoResult) -> RowError:
    shown = [_shown_cell(as_array(operand), failure.row) for operand in operands]
    subject = str(call)
    if shown:
        subject += f" for {' and '.join(shown)}"
    return RowError(f"{subject}: {failure}", row=int(rows.rows_in_batch()[failure.row]))


def _shown_cell(array: pa.Array, row: int) -> str:
    try:
        (value,) = python_values(array.slice(min(row, len(array) - 1), 1))
    except NoPythonValue:
        return f"a value of type {array.type}"
    return f"{value!r:.100}"
