"""The functions of expressions. Each is one record in `FUNCTIONS`, with its kernel and what the planner may assume.

A kernel takes its operands, and the options of its call as keywords. It raises Mismatch for wrong types, and NoResult
for a row that it cannot compute. An operand of length 1 may be a constant, which stands for all rows.
"""

from collections.abc import Callable, Generator, Sequence
from difflib import get_close_matches
from enum import Enum, auto
from functools import partial
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.types import (
    NO_CATEGORY_ORDER,
    Family,
    contains_type,
    family,
    is_ordered_categorical,
    is_tensor,
)
from jobrunner.dataset.expressions import (
    arithmetic,
    casts,
    comparisons,
    formatting,
    hashing,
    mathematics,
    nested,
    parsing,
    text,
    times,
)
from jobrunner.dataset.expressions.arrays import Numbers, convert_or_null, is_true, repeated, take_rows, to_plain
from jobrunner.dataset.expressions.calls import call_for_columns, call_for_rows
from jobrunner.dataset.expressions.constants import adapt_constant, constant_array, is_fractional, round_for_comparison
from jobrunner.dataset.expressions.errors import ExpressionError, Mismatch, NoResult
from jobrunner.dataset.expressions.exact_numbers import Operand
from jobrunner.dataset.expressions.polars_expressions import PolarsFunction
from jobrunner.dataset.expressions.tree import POLARS, Call, Expression, FunctionCall, Literal, walk
from jobrunner.engine.functions.context import OutsideTask, dismiss, fail_provisionally
from jobrunner.engine.functions.user_function import prepare_callable
from jobrunner.support.error_text import MISSPELLED, describe_missing_field, first_few
from jobrunner.support.system.imports import pc

_SHOWN_NAMES = 20

# One branch of a conditional: its expression, the positions of the rows that take it, and its values for those rows.
Case = tuple[Expression, Numbers, pa.Array]

# Returns a generator that computes an operand for the rows at some positions.
Compute = Callable[[Expression, Numbers], Generator[Any, Operand, pa.Array]]


class OperandForm(Enum):
    """The form in which a kernel takes its operands."""

    STORED = auto()  # Arrow arrays of any type.
    DECODED = auto()  # Arrow arrays without dictionaries or extension types.
    DEFERRED = auto()  # The same, or DeferredArrays: numbers that have not been converted to Arrow yet.
    ON_DEMAND = auto()  # The kernel computes each operand only for the rows that need it, and returns `Case`s.


class ExpressionFunction(msgspec.Struct, frozen=True):
    """A function or an operator. Each default is the one that lets the planner assume least."""

    kernel: Callable[..., Any]
    operands: OperandForm = OperandForm.DECODED
    takes_invocation: bool = False  # The kernel's first argument is an `Invocation`.
    check_type: Callable[[pa.DataType], None] | None = None  # Sees the type of each operand before it is decoded.
    can_fail: bool = True  # False if no row can make it raise, whatever the types of the operands.
    # It tests a value, however that is stored. It never fails and maps null to null, so it can run on a dictionary.
    tests_value: bool = False
    is_monotonic: bool = False  # It preserves order, except when clocks are set back.
    tests_null: bool = False
    replaces_null: bool = False


class Invocation(msgspec.Struct, frozen=True):
    """One evaluation of a call, for the kernels that need more than their operands."""

    call: Call
    length: int  # The number of rows.
    cache: dict[object, Any]  # Belongs to this call, and lasts as long as the task.


def can_fail(expression: Expression) -> bool:
    """Return False only if no row can make the expression raise, whatever the types of the columns."""
    return any(FUNCTIONS[node.name].can_fail for node in walk(expression) if isinstance(node, Call))


def type_error(call: Call, operands: Sequence[Operand], fix: Mismatch) -> ExpressionError:
    data_types = [str(operand.type) for operand in operands if family(operand.type) is not Family.NULL]
    if not data_types:
        return ExpressionError(f"{call}: {fix}")
    return ExpressionError(f"{call} cannot be computed for {' and '.join(data_types):.300}: {fix}")


def suggest_names(name: str, names: Sequence[str]) -> str:
    by_lowercase = {other_name.lower(): other_name for other_name in names}
    nearest = get_close_matches(name.lower(), by_lowercase, n=1)
    shown = first_few(list(map(repr, names)), _SHOWN_NAMES) or "none"
    if nearest:
        return f"did you mean {by_lowercase[nearest[0]]!r}? The names are {shown}"
    return f"the names are {shown}"


# --- kernels without a module of their own ---------------------------------------------------------------------------


def _json_decode(array: pa.Array, *, type: pa.DataType, strict: bool = True) -> pa.Array:
    if strict:
        return nested.json_decode(array, type=type)
    return convert_or_null(partial(nested.json_decode, type=type), text.only_matching(text.as_text(array), r"\S"))


def _list_contains(invocation: Invocation, array: pa.Array, item: pa.Array) -> pa.Array:
    # A float constant means the same as in `==`, also beside decimals and float32.
    written = invocation.call.operands[1]
    if isinstance(written, Literal) and is_fractional(written.value):
        item_type = nested.as_list_array(array).type.value_type
        value = round_for_comparison(adapt_constant(written.value, [item_type]), item_type)
        item = constant_array(value)[: len(item)]
    return nested.list_contains(array, item)


def _concat_list(invocation: Invocation, *arrays: pa.Array) -> pa.Array:
    for operand, array in zip(invocation.call.operands, arrays, strict=True):
        if len(array) and family(array.type) is Family.NULL and not isinstance(operand, Literal):
            raise NoResult(0, f"{operand} has no type, so its None may be a list or an item; use cast() or fill_null()")
    return nested.concat_list(*arrays)


def _map_get(invocation: Invocation, array: pa.Array, key: pa.Array) -> pa.Array:
    # Without a schema, Python's dicts are structs with the keys that occur in the batch.
    written = invocation.call.operands[1]
    if family(array.type) is Family.STRUCT and isinstance(written, Literal) and isinstance(written.value, str):
        position = array.type.get_field_index(written.value)
        return pa.nulls(len(array)) if position < 0 else pc.struct_field(array, [position])
    return nested.map_get(array, key)


def _struct_field(invocation: Invocation, array: pa.Array, *, field: str) -> pa.Array:
    """Return one field of a struct array.

    The type of Python's dicts is inferred for each batch, so a field may be missing from some batches. It is None
    there, and the job fails only if no batch has it.
    """
    if family(array.type) is Family.NULL:
        return array
    if family(array.type) is not Family.STRUCT:
        raise Mismatch("the method needs a struct; for a map use .map.get()")
    names = [member.name for member in array.type]
    key = f"field {invocation.call}"
    if len(array):
        try:
            if field not in names:
                message = f"{invocation.call}: {describe_missing_field(field, names)}"
                fail_provisionally(key, message, "" if MISSPELLED in message else f"; {suggest_names(field, names)}")
                return pa.nulls(len(array))

            # The field exists, so cancel the error that any task reports for other batches.
            dismiss(key)
        except OutsideTask:
            pass
    if names.count(field) != 1:
        raise Mismatch(f"there is no single field {field!r}; {suggest_names(field, names)}")
    return pc.struct_field(array, [names.index(field)])


def _struct(invocation: Invocation, *arrays: pa.Array, names: Sequence[str]) -> pa.Array:
    return pa.StructArray.from_arrays([repeated(array, invocation.length) for array in arrays], names)


def _power(invocation: Invocation, base: Operand, exponent: Operand) -> Operand:
    written = invocation.call.operands[1]
    constant = written.value if isinstance(written, Literal) else None
    if family(base.type) is Family.DECIMAL and type(constant) is int and constant >= 0:
        return arithmetic.decimal_power(base, constant)
    return arithmetic.calculate("**", base, exponent)


def _apply(
    invocation: Invocation,
    *arrays: pa.Array,
    type: pa.DataType,
    batch_format: str | None = None,
    expensive: bool = False,
) -> pa.Array:
    if not invocation.length:
        return pa.nulls(0, type)

    if "function" not in invocation.cache:
        assert isinstance(invocation.call, FunctionCall)
        invocation.cache["function"] = prepare_callable(invocation.call.function, "apply")
    if batch_format is not None:
        return call_for_columns(invocation.cache["function"], arrays, invocation.length, type, batch_format)
    return call_for_rows(invocation.cache["function"], arrays, invocation.length, type)


def _polars(invocation: Invocation, *arrays: pa.Array) -> pa.Array:
    assert isinstance(invocation.call, FunctionCall)
    function = invocation.call.function
    assert isinstance(function, PolarsFunction)

    types = tuple(array.type for array in arrays)
    if types not in invocation.cache:
        invocation.cache[types] = function.result_type([array[:0] for array in arrays])
    return _apply(invocation, *arrays, type=invocation.cache[types], batch_format="arrow")


def _is_in(invocation: Invocation, array: pa.Array, *, other: Sequence[object]) -> pa.Array:
    values = to_plain(array)
    if array.type not in invocation.cache:
        constants = [value if type(value) is int else round_for_comparison(value, array.type) for value in other]
        invocation.cache[array.type] = comparisons.make_value_set(constants, values.type)
    return invocation.cache[array.type].test(values)


def _when(call: Call, remaining: Numbers, compute: Compute) -> Generator[Any, Operand, list[Case]]:
    cases = []
    for condition, value in zip(call.operands[::2], call.operands[1::2], strict=False):
        condition_values = to_plain((yield from compute(condition, remaining)))
        try:
            is_met = np.broadcast_to(is_true(comparisons.as_condition(condition_values)), len(remaining))
        except Mismatch as error:
            raise type_error(call, [condition_values], error) from None

        met_rows = np.compress(is_met, remaining)
        remaining = np.compress(~is_met, remaining)
        cases.append((value, met_rows, (yield from compute(value, met_rows))))

    otherwise = call.operands[-1] if len(call.operands) % 2 else Literal(None)
    return [*cases, (otherwise, remaining, (yield from compute(otherwise, remaining)))]


def _coalesce(call: Call, remaining: Numbers, compute: Compute) -> Generator[Any, Operand, list[Case]]:
    cases = []
    *values, last = call.operands
    for value in values:
        array = yield from compute(value, remaining)

        # Look for nulls after decoding, because a dictionary may have null entries.
        decoded = array if isinstance(array.type, pa.BaseExtensionType) else to_plain(array)
        if decoded.null_count:
            is_present = np.broadcast_to(is_true(decoded.is_valid()), len(remaining))
            cases.append((value, np.compress(is_present, remaining), take_rows(array, np.flatnonzero(is_present))))
            remaining = np.compress(~is_present, remaining)
        else:
            cases.append((value, remaining, array))
            remaining = remaining[:0]

    return [*cases, (last, remaining, (yield from compute(last, remaining)))]


def _refuse_ordered_categorical(data_type: pa.DataType) -> None:
    if is_ordered_categorical(data_type):
        raise Mismatch(NO_CATEGORY_ORDER)


def _refuse_tensor(data_type: pa.DataType) -> None:
    # The storage array lacks the shape.
    if contains_type(data_type, is_tensor):
        raise Mismatch("a tensor has no stable hash; hash another column, or convert it with jr.apply() first")


# --- the records -----------------------------------------------------------------------------------------------------

_test = partial(ExpressionFunction, can_fail=False, tests_value=True)

FUNCTIONS = {
    "+": ExpressionFunction(partial(arithmetic.calculate, "+"), OperandForm.DEFERRED),
    "-": ExpressionFunction(partial(arithmetic.calculate, "-"), OperandForm.DEFERRED),
    "*": ExpressionFunction(partial(arithmetic.calculate, "*"), OperandForm.DEFERRED),
    "/": ExpressionFunction(partial(arithmetic.calculate, "/"), OperandForm.DEFERRED),
    "//": ExpressionFunction(partial(arithmetic.calculate, "//"), OperandForm.DEFERRED),
    "%": ExpressionFunction(partial(arithmetic.calculate, "%"), OperandForm.DEFERRED),
    "**": ExpressionFunction(_power, OperandForm.DEFERRED, takes_invocation=True),
    "negate": ExpressionFunction(arithmetic.negate, OperandForm.DEFERRED),
    "abs": ExpressionFunction(arithmetic.absolute, OperandForm.DEFERRED),
    "round": ExpressionFunction(arithmetic.round_to, OperandForm.DEFERRED),
    "floor": ExpressionFunction(partial(arithmetic.to_whole, is_upward=False), OperandForm.DEFERRED),
    "ceil": ExpressionFunction(partial(arithmetic.to_whole, is_upward=True), OperandForm.DEFERRED),
    "sqrt": ExpressionFunction(partial(mathematics.real_function, "sqrt")),
    "exp": ExpressionFunction(partial(mathematics.real_function, "exp")),
    "log": ExpressionFunction(mathematics.logarithm),
    "is_nan": ExpressionFunction(mathematics.is_nan, can_fail=False),
    "min_horizontal": ExpressionFunction(partial(mathematics.extreme, "<"), check_type=_refuse_ordered_categorical),
    "max_horizontal": ExpressionFunction(partial(mathematics.extreme, ">"), check_type=_refuse_ordered_categorical),
    "==": _test(partial(comparisons.compare, "==")),
    "!=": _test(partial(comparisons.compare, "!=")),
    "<": _test(partial(comparisons.compare, "<"), check_type=_refuse_ordered_categorical),
    "<=": _test(partial(comparisons.compare, "<="), check_type=_refuse_ordered_categorical),
    ">": _test(partial(comparisons.compare, ">"), check_type=_refuse_ordered_categorical),
    ">=": _test(partial(comparisons.compare, ">="), check_type=_refuse_ordered_categorical),
    "is_in": _test(_is_in, OperandForm.STORED, takes_invocation=True),
    # `is_between` passes `closed`.
    "&": ExpressionFunction(lambda left, right, closed=None: comparisons.both(left, right), can_fail=False),
    "|": ExpressionFunction(comparisons.either, can_fail=False),
    "~": ExpressionFunction(comparisons.invert, can_fail=False),
    "is_null": ExpressionFunction(lambda values: values.is_null(), can_fail=False, tests_null=True),
    "is_not_null": ExpressionFunction(lambda values: values.is_valid(), can_fail=False, tests_null=True),
    "fill_null": ExpressionFunction(_coalesce, OperandForm.ON_DEMAND, replaces_null=True),
    "coalesce": ExpressionFunction(_coalesce, OperandForm.ON_DEMAND, replaces_null=True),
    "when": ExpressionFunction(_when, OperandForm.ON_DEMAND),
    "apply": ExpressionFunction(_apply, OperandForm.STORED, takes_invocation=True),
    POLARS: ExpressionFunction(_polars, OperandForm.STORED, takes_invocation=True),
    "cast": ExpressionFunction(casts.cast_stored, OperandForm.STORED),
    "hash": ExpressionFunction(hashing.stable_hash, check_type=_refuse_tensor),
    "str.contains": _test(text.contains),
    "str.starts_with": _test(text.starts_with),
    "str.ends_with": _test(text.ends_with),
    "str.to_lowercase": ExpressionFunction(text.to_lowercase),
    "str.to_uppercase": ExpressionFunction(text.to_uppercase),
    "str.to_titlecase": ExpressionFunction(text.to_titlecase),
    "str.pad_start": ExpressionFunction(text.pad_start),
    "str.strip_chars": ExpressionFunction(text.strip_chars),
    "str.replace_all": ExpressionFunction(text.replace_all),
    "str.extract": ExpressionFunction(text.extract),
    "str.split": ExpressionFunction(text.split),
    "str.len_chars": ExpressionFunction(text.len_chars, can_fail=False),
    "str.slice": ExpressionFunction(text.slice_chars, can_fail=False),
    "str.to_date": ExpressionFunction(parsing.to_date),
    "str.to_datetime": ExpressionFunction(parsing.to_datetime),
    "str.json_decode": ExpressionFunction(_json_decode),
    "concat_str": ExpressionFunction(nested.concat_str, OperandForm.STORED),
    "dt.year": ExpressionFunction(times.year, can_fail=False, is_monotonic=True),
    "dt.month": ExpressionFunction(times.month, can_fail=False),
    "dt.day": ExpressionFunction(times.day, can_fail=False),
    "dt.weekday": ExpressionFunction(times.weekday, can_fail=False),
    "dt.hour": ExpressionFunction(partial(times.clock_field, unit="h", count=24), can_fail=False),
    "dt.minute": ExpressionFunction(partial(times.clock_field, unit="m", count=60), can_fail=False),
    "dt.second": ExpressionFunction(partial(times.clock_field, unit="s", count=60), can_fail=False),
    "dt.week": ExpressionFunction(times.week, can_fail=False),
    "dt.quarter": ExpressionFunction(times.quarter, can_fail=False),
    "dt.date": ExpressionFunction(times.date, is_monotonic=True),
    "dt.truncate": ExpressionFunction(times.truncate, is_monotonic=True),
    "dt.strftime": ExpressionFunction(formatting.strftime),
    "dt.epoch": ExpressionFunction(times.epoch),
    "dt.offset_by": ExpressionFunction(times.offset_by),
    "dt.convert_time_zone": ExpressionFunction(times.convert_time_zone, can_fail=False),
    "from_epoch": ExpressionFunction(times.from_epoch),
    "list.get": ExpressionFunction(nested.list_item, can_fail=False),
    "list.len": ExpressionFunction(nested.list_length, can_fail=False),
    "list.contains": ExpressionFunction(_list_contains, takes_invocation=True, can_fail=False),
    "list.join": ExpressionFunction(nested.list_join),
    "list.slice": ExpressionFunction(nested.list_slice, can_fail=False),
    "concat_list": ExpressionFunction(_concat_list, takes_invocation=True),
    "map.get": ExpressionFunction(_map_get, takes_invocation=True),
    "map.keys": ExpressionFunction(nested.map_keys, can_fail=False),
    "map.values": ExpressionFunction(nested.map_values, can_fail=False),
    "struct": ExpressionFunction(_struct, OperandForm.STORED, takes_invocation=True, can_fail=False),
    "struct.field": ExpressionFunction(_struct_field, takes_invocation=True, can_fail=False),
}
