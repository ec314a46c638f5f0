"""The evaluation of expressions on record batches.

The type of a result depends only on the types of the operands, so `result_type` evaluates a batch without rows, and no
second set of rules can disagree with the first.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from difflib import get_close_matches
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.data.columns.arrow import NoPythonValue, number_column, python_values
from jobrunner.data.columns.conversion import as_list
from jobrunner.data.columns.types import Family, family
from jobrunner.dataset.expressions import arithmetic, casts, comparisons, parsing, text, times
from jobrunner.dataset.expressions.arguments import shown_value
from jobrunner.dataset.expressions.arrays import Numbers, is_true, plain, repeated, take_rows
from jobrunner.dataset.expressions.calls import call_for_rows
from jobrunner.dataset.expressions.casts import to_float64
from jobrunner.dataset.expressions.constants import constant_array, meaning_beside
from jobrunner.dataset.expressions.errors import ExpressionError, Mismatch, NoResult, RowError
from jobrunner.dataset.expressions.exact_numbers import DeferredArray, Operand, as_array
from jobrunner.dataset.expressions.tree import ARITHMETIC, COMPARISONS, Call, Column, Expression, FunctionCall, Literal
from jobrunner.engine.functions.context import OutsideTask, refute, suspect
from jobrunner.engine.functions.user_function import UserFunction, prepare_callable

__all__ = ["Evaluator", "ExpressionError", "RowError", "result_type", "to_float64"]

_SHOWN_NAMES = 20


def _list_length(array: pa.Array) -> pa.Array:
    if family(array.type) is Family.NULL:
        return pa.nulls(len(array), pa.int64())
    array = as_list(array)  # A map is a list of pairs in Python.
    if family(array.type) is not Family.LIST:
        raise Mismatch("the method needs a list; for text there is .str.len_chars()")
    return pc.list_value_length(array).cast(pa.int64())


# Each takes plain operands, and a call's options as keywords.
_ON_NUMBERS: dict[str, Callable[..., Operand]] = {
    **{symbol: partial(arithmetic.calculate, symbol) for symbol in ARITHMETIC},
    "negate": arithmetic.negate,
    "abs": arithmetic.absolute,
    "round": arithmetic.round_to,
}
_ON_ARRAYS: dict[str, Callable[..., pa.Array]] = {
    **{symbol: partial(comparisons.compare, symbol) for symbol in COMPARISONS},
    "&": lambda left, right, closed=None: comparisons.both(left, right),
    "|": comparisons.either,
    "~": comparisons.invert,
    "is_null": pc.is_null,
    "is_not_null": pc.is_valid,
    "cast": casts.cast,
    "str.contains": text.contains,
    "str.starts_with": text.starts_with,
    "str.ends_with": text.ends_with,
    "str.to_lowercase": text.to_lowercase,
    "str.to_uppercase": text.to_uppercase,
    "str.strip_chars": text.strip_chars,
    "str.len_chars": text.len_chars,
    "str.slice": text.slice_chars,
    "str.replace_all": text.replace_all,
    "str.split": text.split,
    "str.to_date": parsing.to_date,
    "str.to_datetime": parsing.to_datetime,
    "dt.year": times.year,
    "dt.month": times.month,
    "dt.day": times.day,
    "dt.hour": times.hour,
    "dt.date": times.date,
    "dt.truncate": times.truncate,
    "list.len": _list_length,
}


def result_type(expression: Expression, schema: pa.Schema) -> pa.DataType:
    """Return the type of an expression's values, without calling a user's function. Raises ExpressionError.

    The null type is accepted everywhere, so a schema of null columns checks all but the names and types of columns.
    """
    names = set(expression.columns)
    columns = [pa.nulls(0, field.type if field.name in names else pa.null()) for field in schema]
    batch = pa.RecordBatch.from_arrays(columns, names=schema.names)
    (result,) = Evaluator([expression]).evaluate(batch)
    return result.type


class _RowSelection:
    """The rows that reach an expression: a whole batch, or those at `positions` in a `parent`."""

    def __init__(
        self, batch: pa.RecordBatch, parent: "_RowSelection | None" = None, positions: Numbers | None = None
    ) -> None:
        self.batch = batch
        self.length = len(batch if positions is None else positions)
        self.results: dict[int, Operand] = {}  # Of the nodes that are needed again, by their number.
        self._parent = parent
        self._positions = positions

    def subset(self, positions: Numbers) -> "_RowSelection":
        if len(positions) == self.length:
            return self
        return _RowSelection(self.batch, self, positions)

    def known(self, number: int) -> Operand | None:
        """Return a node's values if they have been computed for these rows, or for more."""
        if number not in self.results and self._parent is not None and self._positions is not None:
            values = self._parent.known(number)
            if values is not None:
                self.results[number] = take_rows(as_array(values), self._positions)
        return self.results.get(number)

    def column(self, index: int) -> pa.Array:
        if self._parent is None or self._positions is None:
            return self.batch.column(index)
        return take_rows(self._parent.column(index), self._positions)

    def row_in_batch(self, row: int) -> int:
        if self._parent is None or self._positions is None:
            return row
        return self._parent.row_in_batch(int(self._positions[row]))


class Evaluator:
    """Computes expressions for the batches of one task. A subexpression that occurs twice is computed once."""

    def __init__(self, expressions: Iterable[Expression]) -> None:
        self._expressions = tuple(expressions)
        self._numbers: dict[int, int] = {}  # By the id of a node. Equal nodes have the same number.
        self._signatures: dict[object, int] = {}
        self._uses: Counter[int] = Counter()
        self._constants: dict[str, pa.Array] = {}
        self._members: dict[tuple[int, pa.DataType], comparisons.ValueSet] = {}
        self._functions: dict[int, UserFunction] = {}
        self._uses.update([self._number(expression) for expression in self._expressions])

    def _number(self, node: Expression) -> int:
        if id(node) in self._numbers:
            return self._numbers[id(node)]
        operands: tuple[int, ...] = ()
        signature: object
        if isinstance(node, Call):
            operands = tuple(map(self._number, node.operands))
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
        self._numbers[id(node)] = self._signatures[signature]
        return self._numbers[id(node)]

    def evaluate(self, batch: pa.RecordBatch) -> list[pa.Array]:
        """Return an array of len(batch) and of the `result_type` for each expression. Schemas may differ by batch.

        Raises ExpressionError, or RowError for the first row that fails. If a user's function has raised, that
        exception is the `__cause__`, and the row is the first for which that function has raised.
        """
        rows = _RowSelection(batch)
        try:
            return self._evaluate_all(rows)
        except RowError as error:
            first = error
        while first.row and first.__cause__ is None:  # An operation that has not run yet may fail on an earlier row.
            try:
                self._evaluate_all(rows.subset(np.arange(first.row)))
                break
            except RowError as error:
                first = error
        raise first

    def _evaluate_all(self, rows: _RowSelection) -> list[pa.Array]:
        return [repeated(as_array(self._values(expression, rows)), rows.length) for expression in self._expressions]

    def _values(self, node: Expression, rows: _RowSelection) -> Operand:
        if isinstance(node, Literal):
            return self._constant(node.value, rows)
        number = self._numbers[id(node)]
        values = rows.known(number)
        if values is not None:
            return values
        if isinstance(node, Column):
            values = rows.column(_index_of(node.name, rows.batch.schema))
        else:
            assert isinstance(node, Call), node
            if node.name in ("when", "coalesce", "fill_null"):
                values = self._choose(node, rows)
            else:
                values = self._call(node, self._operands(node, rows), rows)
        if self._uses[number] > 1 or isinstance(node, FunctionCall):
            rows.results[number] = values
        return values

    def _constant(self, value: object, rows: _RowSelection) -> pa.Array:
        key = repr(value)
        if key not in self._constants:
            try:
                self._constants[key] = constant_array(value)
            except Mismatch as error:
                raise ExpressionError(str(error)) from None
        return self._constants[key].slice(0, min(1, rows.length))

    def _operands(self, call: Call, rows: _RowSelection) -> list[Operand]:
        operands = [self._values(operand, rows) for operand in call.operands]
        if isinstance(call, FunctionCall):
            return operands
        operands = [operand if isinstance(operand, DeferredArray) else plain(operand) for operand in operands]
        if len(operands) == 2:
            for position, node in enumerate(call.operands):
                if isinstance(node, Literal) and isinstance(node.value, float):
                    value = meaning_beside(node.value, [operands[1 - position].type])
                    operands[position] = self._constant(value, rows)
        return operands

    def _call(self, call: Call, operands: list[Operand], rows: _RowSelection) -> Operand:
        try:
            if call.name == "**" and family(operands[0].type) is Family.DECIMAL:
                exponent = call.operands[1]
                if isinstance(exponent, Literal) and type(exponent.value) is int and exponent.value >= 0:
                    return arithmetic.decimal_power(operands[0], exponent.value)
            if call.name in _ON_NUMBERS:
                return _ON_NUMBERS[call.name](*operands, **call.options)
            arrays = list(map(as_array, operands))
            if isinstance(call, FunctionCall):
                return self._apply(call, arrays, rows)
            if call.name == "is_in":
                return self._is_in(call, arrays[0])
            if call.name == "struct.field":
                return _struct_field(call, arrays[0])
            return _ON_ARRAYS[call.name](*arrays, **call.options)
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
        if key not in self._members:
            self._members[key] = comparisons.members_of(call.options["other"], array.type)
        return self._members[key].test(array)

    # --- when, coalesce and fill_null --------------------------------------------------------------------------------

    def _choose(self, call: Call, rows: _RowSelection) -> pa.Array:
        """Compute each branch for its own rows only, and merge the results."""
        if call.name == "when":
            branches = self._branches_of_when(call, rows)
        else:
            branches = self._branches_of_coalesce(call, rows)
        arrays = self._adapt_constants(branches, rows)
        try:
            kind = casts.branch_type(arrays)
        except Mismatch as error:
            raise _type_error(call, arrays, error) from None
        parts = []
        sources = np.empty(rows.length, np.int64)  # For each row, its position in the concatenated parts.
        start = 0
        for array, (_, positions, _) in zip(arrays, branches, strict=True):
            try:
                part = casts.to_branch_type(array, kind)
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

    def _branches_of_when(self, call: Call, rows: _RowSelection) -> list["_Branch"]:
        branches = []
        remaining = np.arange(rows.length)
        for condition, value in zip(call.operands[::2], call.operands[1::2], strict=False):
            answers = plain(as_array(self._values(condition, rows.subset(remaining))))
            try:
                holds = np.broadcast_to(is_true(comparisons.as_condition(answers)), len(remaining))
            except Mismatch as error:
                raise _type_error(call, [answers], error) from None
            chosen = np.compress(holds, remaining)
            remaining = np.compress(~holds, remaining)
            branches.append((value, chosen, as_array(self._values(value, rows.subset(chosen)))))
        otherwise: Expression = Literal(None)
        if len(call.operands) % 2:
            otherwise = call.operands[-1]
        branches.append((otherwise, remaining, as_array(self._values(otherwise, rows.subset(remaining)))))
        return branches

    def _branches_of_coalesce(self, call: Call, rows: _RowSelection) -> list["_Branch"]:
        branches = []
        remaining = np.arange(rows.length)
        for value in call.operands[:-1]:
            array = as_array(self._values(value, rows.subset(remaining)))
            if not isinstance(array.type, pa.BaseExtensionType):
                array = plain(array)  # A dictionary may hold nulls too.
            if array.null_count:
                is_present = np.broadcast_to(is_true(array.is_valid()), len(remaining))
                branches.append(
                    (value, np.compress(is_present, remaining), take_rows(array, np.flatnonzero(is_present)))
                )
                remaining = np.compress(~is_present, remaining)
            else:
                branches.append((value, remaining, array))
                remaining = remaining[:0]
        last = call.operands[-1]
        branches.append((last, remaining, as_array(self._values(last, rows.subset(remaining)))))
        return branches

    def _adapt_constants(self, branches: list["_Branch"], rows: _RowSelection) -> list[pa.Array]:
        """Return the values of the branches, with each number in the type that it has beside the others."""
        neighbours = [
            plain(array.slice(0, 0)).type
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
                adapted = self._constant(meaning_beside(value, neighbours), rows.subset(positions))
            elif type(value) is int and 0 <= value < 2**64 and pa.uint64() in neighbours:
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
        as_text = f"for text write jr.lit({shown_value(name)})"
        raise ExpressionError(f"there is no column {name!r}; {_alternatives(name, schema.names)}; {as_text}")
    return int(indices[0])


def _alternatives(name: str, names: Sequence[str]) -> str:
    by_lowercase = {known.lower(): known for known in names}
    nearest = get_close_matches(name.lower(), by_lowercase, n=1)
    shown = ", ".join(map(repr, names[:_SHOWN_NAMES])) or "none"
    if len(names) > _SHOWN_NAMES:
        shown += f" and {len(names) - _SHOWN_NAMES} more"
    if nearest:
        return f"did you mean {by_lowercase[nearest[0]]!r}? The names are {shown}"
    return f"the names are {shown}"


def _struct_field(call: Call, array: pa.Array) -> pa.Array:
    """Return a field of structs.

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
                suspect(message, f"; {_alternatives(name, names)}")
                return pa.nulls(len(array))
            refute(message)
        except OutsideTask:
            pass
    if names.count(name) != 1:
        raise Mismatch(f"there is no single field {name!r}; {_alternatives(name, names)}")
    return pc.struct_field(array, [names.index(name)])


# --- errors ----------------------------------------------------------------------------------------------------------


def _type_error(call: Call, operands: Sequence[Operand], fix: Mismatch) -> ExpressionError:
    kinds = [str(operand.type) for operand in operands if family(operand.type) is not Family.NULL]
    if not kinds:
        return ExpressionError(f"{call}: {fix}")
    return ExpressionError(f"{call}: found {' and '.join(kinds):.300}: {fix}")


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
