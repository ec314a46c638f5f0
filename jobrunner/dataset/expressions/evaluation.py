"""The evaluation of expressions on record batches.

The type of a result depends only on the types of the operands, so `result_type` simply evaluates an empty batch. There
are no separate type inference rules that could disagree with the evaluation.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Sequence
from difflib import get_close_matches
from functools import partial
from typing import Any, TypeVar

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import NoPythonValue, array_of, number_column, python_values
from jobrunner.data.columns.conversion import as_list
from jobrunner.data.columns.types import (
    ENCODED_TEXT,
    NO_CATEGORY_ORDER,
    Family,
    contains_type,
    family,
    is_list,
    is_ordered_categorical,
    is_tensor,
)
from jobrunner.dataset.expressions import arithmetic, casts, comparisons, hashing, parsing, text, times
from jobrunner.dataset.expressions.arguments import shown_value
from jobrunner.dataset.expressions.arrays import Numbers, is_true, repeated, take_rows, to_plain
from jobrunner.dataset.expressions.calls import call_for_rows
from jobrunner.dataset.expressions.casts import to_float64
from jobrunner.dataset.expressions.constants import adapt_constant, constant_array, round_for_comparison
from jobrunner.dataset.expressions.errors import ExpressionError, Mismatch, NoResult, RowError
from jobrunner.dataset.expressions.exact_numbers import DeferredArray, Operand, as_array, to_exact
from jobrunner.dataset.expressions.tree import (
    ARITHMETIC,
    COMPARISONS,
    Call,
    Column,
    Expression,
    FunctionCall,
    Literal,
    columns_in,
    walk,
)
from jobrunner.engine.functions.context import OutsideTask, dismiss, fail_provisionally
from jobrunner.engine.functions.user_function import UserFunction, prepare_callable
from jobrunner.support.error_text import first_few
from jobrunner.support.system.imports import pc

__all__ = ["Evaluator", "ExpressionError", "RowError", "result_type", "to_float64"]

_SHOWN_NAMES = 20
# These tests never fail and map null to null, so they can run on a column's dictionary instead of on each row.
_TEXT_TESTS = frozenset({*COMPARISONS, "is_in", "str.contains", "str.starts_with", "str.ends_with"})


def _as_list_array(array: pa.Array) -> pa.Array:
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), pa.list_(pa.null()))
    array = as_list(array)  # A map is a list of pairs in Python.
    if not is_list(array.type):
        raise Mismatch("the method needs a list; for text there are .str.len_chars() and .str.slice()")
    return array


def _list_length(array: pa.Array) -> pa.Array:
    return pc.list_value_length(_as_list_array(array)).cast(pa.int64())


def _list_item(array: pa.Array, *, index: int) -> pa.Array:
    items = _as_list_array(array).flatten()
    lengths = to_exact(_list_length(array)).units  # A numpy array.
    ends = np.cumsum(lengths)
    starts = ends - lengths
    index = max(-len(items) - 1, min(index, len(items)))
    positions = index + (ends if index < 0 else starts)
    return items.take(array_of(positions, pa.int64(), (starts <= positions) & (positions < ends)))


# Each function takes decoded operands (no dictionaries or extension types), and the call's options as keywords. It
# raises Mismatch for wrong types, and NoResult for a row that it cannot compute. An Operand is an Arrow array, or a
# DeferredArray: numbers that are converted to Arrow only when an operation needs that.
_NUMERIC_FUNCTIONS: dict[str, Callable[..., Operand]] = {
    **{symbol: partial(arithmetic.calculate, symbol) for symbol in ARITHMETIC},
    "negate": arithmetic.negate,
    "abs": arithmetic.absolute,
    "round": arithmetic.round_to,
}
_ARRAY_FUNCTIONS: dict[str, Callable[..., pa.Array]] = {
    **{symbol: partial(comparisons.compare, symbol) for symbol in COMPARISONS},
    "&": lambda left, right, closed=None: comparisons.both(left, right),  # `is_between` passes `closed`.
    "|": comparisons.either,
    "~": comparisons.invert,
    "is_null": lambda values: values.is_null(),
    "is_not_null": lambda values: values.is_valid(),
    "cast": casts.cast,
    "hash": hashing.stable_hash,
    "str.contains": text.contains,
    "str.starts_with": text.starts_with,
    "str.ends_with": text.ends_with,
    "str.to_lowercase": text.to_lowercase,
    "str.to_uppercase": text.to_uppercase,
    "str.strip_chars": text.strip_chars,
    "str.len_chars": text.len_chars,
    "str.slice": text.slice_chars,
    "str.replace_all": text.replace_all,
    "str.extract": text.extract,
    "str.split": text.split,
    "str.to_date": parsing.to_date,
    "str.to_datetime": parsing.to_datetime,
    "dt.year": times.year,
    "dt.month": times.month,
    "dt.day": times.day,
    "dt.hour": partial(times.clock_field, unit="h", count=24),
    "dt.date": times.date,
    "dt.truncate": times.truncate,
    "dt.minute": partial(times.clock_field, unit="m", count=60),
    "dt.weekday": times.weekday,
    "list.get": _list_item,
    "list.len": _list_length,
}


def result_type(expression: Expression, schema: pa.Schema) -> pa.DataType:
    """Return the type of an expression's values, without calling a user's function. Raises ExpressionError.

    The null type is accepted everywhere, so null columns can be used to validate an expression without a schema.
    """
    names = set(columns_in(expression))
    columns = [pa.nulls(0, field.type if field.name in names else pa.null()) for field in schema]
    batch = pa.RecordBatch.from_arrays(columns, names=schema.names)
    (result,) = Evaluator([expression]).evaluate(batch)
    return result.type


class _RowSelection:
    """The rows for which an expression is evaluated: a whole batch, or a subset of the rows of `parent`."""

    def __init__(
        self, batch: pa.RecordBatch, parent: "_RowSelection | None" = None, batch_rows: Numbers | None = None
    ) -> None:
        self.batch = batch
        self.length = len(batch if batch_rows is None else batch_rows)
        self.results: dict[int, Operand] = {}  # The values of the nodes that are needed again, by node number.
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

    def row_in_batch(self, row: int) -> int:
        return row if self._batch_rows is None else int(self._batch_rows[row])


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
        self._value_sets: dict[tuple[int, pa.DataType], comparisons.ValueSet] = {}
        self._functions: dict[int, UserFunction] = {}
        for expression in self._expressions:
            for node in walk(expression):
                self._node_numbers[id(node)] = self._node_number(node)
            self._uses[self._node_numbers[id(expression)]] += 1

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
        if isinstance(node, FunctionCall):  # Two calls of a function may have different results.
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
        while first_error.row and first_error.__cause__ is None:  # A later operation may fail on an earlier row.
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
            return rows.column(_index_of(node.name, rows.batch.schema))
        assert isinstance(node, Call), node
        number = self._node_numbers[id(node)]
        is_cached = self._uses[number] > 1 or isinstance(node, FunctionCall)
        if is_cached and (values := rows.cached_result(number)) is not None:
            return values
        if node.name == "when":
            branches = yield from self._branches_of_when(node, rows)
            values = self._choose(node, branches, rows)
        elif node.name in ("coalesce", "fill_null"):
            branches = yield from self._branches_of_coalesce(node, rows)
            values = self._choose(node, branches, rows)
        else:
            operands = []
            for operand in node.operands:
                operands.append((yield operand, rows))
            values = self._call(node, operands, rows)
        if is_cached:
            rows.results[number] = values
        return values

    def _constant(self, value: object, rows: _RowSelection) -> pa.Array:
        key = repr(value)
        if key not in self._constants:
            try:
                self._constants[key] = constant_array(value)
            except Mismatch as error:
                raise ExpressionError(str(error)) from None
        return self._constants[key].slice(0, min(1, rows.length))  # A single value stands for all rows.

    def _plain_operands(self, call: Call, inputs: list[Operand], rows: _RowSelection) -> list[Operand]:
        if call.name in ("<", "<=", ">", ">=") and any(is_ordered_categorical(operand.type) for operand in inputs):
            raise Mismatch(NO_CATEGORY_ORDER)
        if call.name == "hash" and contains_type(inputs[0].type, is_tensor):  # The storage array lacks the shape.
            raise Mismatch("a tensor has no stable hash; hash another column, or convert it with jr.apply() first")
        operands = [operand if isinstance(operand, DeferredArray) else to_plain(operand) for operand in inputs]
        if len(operands) == 2:
            for position, node in enumerate(call.operands):
                if isinstance(node, Literal) and isinstance(node.value, float):
                    value = adapt_constant(node.value, [operands[1 - position].type])
                    if call.name in COMPARISONS:
                        value = round_for_comparison(value, inputs[1 - position].type)
                    operands[position] = self._constant(value, rows)
        return operands

    def _call(self, call: Call, operands: list[Operand], rows: _RowSelection) -> Operand:
        if call.name in _TEXT_TESTS and all(isinstance(other, Literal) for other in call.operands[1:]):
            subject, *constants = operands
            if subject.type == ENCODED_TEXT:
                strings = as_array(subject)
                if 0 < len(strings.dictionary) < len(strings):
                    return as_array(self._call(call, [strings.dictionary, *constants], rows)).take(strings.indices)
        try:
            if isinstance(call, FunctionCall):
                return self._apply(call, list(map(as_array, operands)), rows)
            if call.name == "is_in":
                return self._is_in(call, as_array(operands[0]))
            if call.name == "struct":
                fields = [repeated(as_array(operand), rows.length) for operand in operands]
                return pa.StructArray.from_arrays(fields, call.options["names"])
            operands = self._plain_operands(call, operands, rows)
            if call.name == "**" and family(operands[0].type) is Family.DECIMAL:
                exponent = call.operands[1]
                if isinstance(exponent, Literal) and type(exponent.value) is int and exponent.value >= 0:
                    return arithmetic.decimal_power(operands[0], exponent.value)
            if call.name in _NUMERIC_FUNCTIONS:
                return _NUMERIC_FUNCTIONS[call.name](*operands, **call.options)
            arrays = list(map(as_array, operands))
            if call.name == "struct.field":
                return _struct_field(call, arrays[0])
            return _ARRAY_FUNCTIONS[call.name](*arrays, **call.options)
        except Mismatch as error:
            raise _type_error(call, operands, error) from None
        except NoResult as failure:
            raise _row_error(call, operands, rows, failure) from failure.__cause__

    def _apply(self, call: FunctionCall, arrays: list[pa.Array], rows: _RowSelection) -> pa.Array:
        if not rows.length:
            return pa.nulls(0, call.options["type"])
        if id(call) not in self._functions:
            self._functions[id(call)] = prepare_callable(call.function, "apply")
        return call_for_rows(self._functions[id(call)], arrays, rows.length, call.options["type"])

    def _is_in(self, call: Call, array: pa.Array) -> pa.Array:
        key = (id(call), array.type)
        values = to_plain(array)
        if key not in self._value_sets:
            constants = [round_for_comparison(value, array.type) for value in call.options["other"]]
            self._value_sets[key] = comparisons.make_value_set(constants, values.type)
        return self._value_sets[key].test(values)

    # --- when, coalesce and fill_null --------------------------------------------------------------------------------

    def _choose(self, call: Call, branches: list["_Branch"], rows: _RowSelection) -> pa.Array:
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

    def _merge(self, call: Call, branches: list["_Branch"], rows: _RowSelection) -> pa.Array:
        arrays = self._adapt_constants(branches, rows)
        try:
            data_type = casts.branch_type(arrays)
        except Mismatch as error:
            raise _type_error(call, arrays, error) from None
        parts = []
        sources = np.empty(rows.length, np.int64)  # For each row, its position in the concatenated parts.
        start = 0
        for array, (_, positions, _) in zip(arrays, branches, strict=True):
            try:
                part = casts.to_branch_type(array, data_type)
            except Mismatch as error:
                raise _type_error(call, arrays, error) from None
            except NoResult as failure:
                raise _row_error(call, [array], rows.subset(positions), failure) from None
            if len(positions) == rows.length:
                return part
            sources[positions] = np.arange(start, start + len(part))
            start += len(part)
            parts.append(part)
        return pa.concat_arrays(parts).take(number_column(sources))

    def _branches_of_when(self, call: Call, rows: _RowSelection) -> _Steps[list["_Branch"]]:
        branches = []
        remaining = np.arange(rows.length)
        for condition, value in zip(call.operands[::2], call.operands[1::2], strict=False):
            condition_values = to_plain(as_array((yield condition, rows.subset(remaining))))
            try:
                is_met = np.broadcast_to(is_true(comparisons.as_condition(condition_values)), len(remaining))
            except Mismatch as error:
                raise _type_error(call, [condition_values], error) from None
            met_rows = np.compress(is_met, remaining)
            remaining = np.compress(~is_met, remaining)
            branches.append((value, met_rows, as_array((yield value, rows.subset(met_rows)))))
        otherwise: Expression = Literal(None)
        if len(call.operands) % 2:
            otherwise = call.operands[-1]
        branches.append((otherwise, remaining, as_array((yield otherwise, rows.subset(remaining)))))
        return branches

    def _branches_of_coalesce(self, call: Call, rows: _RowSelection) -> _Steps[list["_Branch"]]:
        branches = []
        remaining = np.arange(rows.length)
        for value in call.operands[:-1]:
            array = as_array((yield value, rows.subset(remaining)))
            decoded = array if isinstance(array.type, pa.BaseExtensionType) else to_plain(array)
            if decoded.null_count:  # Check after decoding, because a dictionary may have null entries.
                is_present = np.broadcast_to(is_true(decoded.is_valid()), len(remaining))
                branches.append(
                    (value, np.compress(is_present, remaining), take_rows(array, np.flatnonzero(is_present)))
                )
                remaining = np.compress(~is_present, remaining)
            else:
                branches.append((value, remaining, array))
                remaining = remaining[:0]
        last = call.operands[-1]
        branches.append((last, remaining, as_array((yield last, rows.subset(remaining)))))
        return branches

    def _adapt_constants(self, branches: list["_Branch"], rows: _RowSelection) -> list[pa.Array]:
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


_Branch = tuple[Expression, Numbers, pa.Array]  # A node, the positions of the rows that get its values, and the values.


# --- names -----------------------------------------------------------------------------------------------------------


def _index_of(name: str, schema: pa.Schema) -> int:
    indices = schema.get_all_field_indices(name)
    if len(indices) > 1:
        raise ExpressionError(f"there are {len(indices)} columns named {name!r}; give them different names")
    if not indices:
        as_text = f"if you meant a constant string, write jr.lit({shown_value(name)})"
        raise ExpressionError(f"there is no column {name!r}; {_suggest_names(name, schema.names)}; {as_text}")
    return int(indices[0])


def _suggest_names(name: str, names: Sequence[str]) -> str:
    by_lowercase = {other_name.lower(): other_name for other_name in names}
    nearest = get_close_matches(name.lower(), by_lowercase, n=1)
    shown = first_few(list(map(repr, names)), _SHOWN_NAMES) or "none"
    if nearest:
        return f"did you mean {by_lowercase[nearest[0]]!r}? The names are {shown}"
    return f"the names are {shown}"


def _struct_field(call: Call, array: pa.Array) -> pa.Array:
    """Return one field of a struct array.

    The type of Python's dicts is inferred for each batch, so a field may be missing from some batches. It is None
    there, and the job fails only if no batch has it.
    """
    if family(array.type) is Family.NULL:
        return array
    if family(array.type) is not Family.STRUCT:
        raise Mismatch("the method needs a struct; for a map use jr.apply()")
    name = call.options["field"]
    names = [field.name for field in array.type]
    message = f"{call}: no value has the field {name!r}"
    if len(array):
        try:
            if name not in names:
                fail_provisionally(message, f"; {_suggest_names(name, names)}")
                return pa.nulls(len(array))
            dismiss(message)  # The field exists, so cancel the error that any task reports for other batches.
        except OutsideTask:
            pass
    if names.count(name) != 1:
        raise Mismatch(f"there is no single field {name!r}; {_suggest_names(name, names)}")
    return pc.struct_field(array, [names.index(name)])


# --- errors ----------------------------------------------------------------------------------------------------------


def _type_error(call: Call, operands: Sequence[Operand], fix: Mismatch) -> ExpressionError:
    data_types = [str(operand.type) for operand in operands if family(operand.type) is not Family.NULL]
    if not data_types:
        return ExpressionError(f"{call}: {fix}")
    return ExpressionError(f"{call} cannot be computed for {' and '.join(data_types):.300}: {fix}")


def _row_error(call: Call, operands: Sequence[Operand], rows: _RowSelection, failure: NoResult) -> RowError:
    shown = [_shown_cell(as_array(operand), failure.row) for operand in operands]
    subject = str(call)
    if shown:
        subject += f" for {' and '.join(shown)}"
    return RowError(f"{subject}: {failure}", row=rows.row_in_batch(failure.row))


def _shown_cell(array: pa.Array, row: int) -> str:
    try:
        (value,) = python_values(array.slice(min(row, len(array) - 1), 1))
    except NoPythonValue:
        return f"a value of type {array.type}"
    return f"{value!r:.100}"
