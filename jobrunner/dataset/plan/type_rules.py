"""The types of the results of operations, for `nodes.py`. All functions raise SpecError.

Python values are allowed more than columns, such as lists as keys. So where a rule does not apply to the known fields
of an open schema, the type of the result is unknown, and only the job can tell whether that is an error.
"""

from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import reduce

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns import types as arrow_types
from jobrunner.data.columns.rows import is_struct_with_union
from jobrunner.dataset.expressions.arguments import parse_type
from jobrunner.dataset.expressions.evaluation import result_type
from jobrunner.dataset.expressions.tree import Column, WindowCall, columns_in, declared_type
from jobrunner.dataset.operators.tables.columns import check_order, is_condition, not_boolean_message, not_list_message
from jobrunner.dataset.operators.tables.keys import is_comparable
from jobrunner.dataset.plan.graph import (
    InputUse,
    JoinSpec,
    Key,
    Projection,
    describe_clashes,
    expression_of,
    float_key_message,
    struct_fields,
)
from jobrunner.dataset.plan.lineage import Lineage, RowSchema
from jobrunner.engine.functions import reducers
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.support.errors import SpecError

# Integers up to this width are exact as float64.
_EXACT_FLOAT_BITS = 32


def type_of(field: object, schema: RowSchema) -> pa.DataType | None:
    """Return the type of a column, an expression or, for None, a whole row. With an open schema it may be unknown."""
    if field is None:
        return None if schema.is_open else pa.struct(schema.types)

    expression = expression_of(field)
    if isinstance(expression, Column) and schema.may_have(expression.name):
        return schema.types.get(expression.name)

    names = columns_in(expression)
    known = {name: schema.types[name] for name in names if name in schema.types}
    if schema.is_open and not known:
        return declared_type(expression)
    if len(known) == len(names):
        return result_type(expression, pa.schema(known))

    # This only finds errors. The error for a missing column lists all others.
    result_type(expression, pa.schema(dict.fromkeys(names, pa.null()) | known) if schema.is_open else schema.arrow)
    return declared_type(expression)


def check_use(use: InputUse, schema: RowSchema) -> None:
    """Check the names and types of what a node reads from an input."""
    if use.ranked:
        check_order(use.ranked, schema.arrow)

    for key in use.compared:
        _check_comparable(key, schema)

    # The node's own rule reports these better, or types them anyway.
    if use.is_join_side or use.reads_on_demand:
        return

    for value in (value for key in use.reads for value in key.values):
        data_type = type_of(value, schema)
        if value is use.condition and data_type is not None and not is_condition(data_type):
            raise SpecError(not_boolean_message(value, data_type))


def _check_comparable(key: Key, schema: RowSchema) -> None:
    for field in () if schema.is_open else key.fields:
        if field is None:
            raise SpecError(f"rows have no order of their own; name a key, such as {list(schema.types)[:1]}")

        data_type = type_of(field, schema)
        if not is_comparable(data_type):
            raise SpecError(
                f"the key {field!r} has the type {data_type}, but keys must be numbers, text, bytes, booleans, dates "
                "or times; use .struct.field(), explode() or a key function"
            )


def _updated(types: dict[str, pa.DataType], changes: Mapping[str, pa.DataType | None], *, is_open: bool) -> RowSchema:
    """Return a schema with new or replaced fields, where None is an unknown type."""
    updated = {**types, **changes}
    for name, data_type in changes.items():
        if data_type is None:
            del updated[name]
    return RowSchema(updated, is_open)


def declared_schema(schema: pa.Schema, *, is_of_batches: bool) -> RowSchema:
    for field in () if is_of_batches else schema:
        if arrow_types.contains_type(field.type, arrow_types.is_ordered_categorical):
            raise SpecError(f"schema: {field.name!r}: {arrow_types.LOST_CATEGORY_ORDER}, or use map_batches()")
    return replace(RowSchema.closed(arrow_types.plain_schema(schema)), declared=schema)


def projected_schema(projection: Projection, schema: RowSchema) -> RowSchema:
    for name in projection.reads:
        type_of(name, schema)  # Raises if there is no such column.

    others = projection.other_columns(schema.types, struct_fields)
    computed = {name: type_of(expression, schema) for name, expression in projection.computed.items()}
    return _updated(others, computed, is_open=schema.is_open)


def exploded_schema(name: str, schema: RowSchema) -> RowSchema:
    data_type = type_of(name, schema)
    if data_type is None or pa.types.is_null(data_type):
        return schema
    if not arrow_types.is_list(data_type):
        raise SpecError(not_list_message(name, data_type))
    return _updated(schema.types, {name: data_type.value_type}, is_open=schema.is_open)


def united_schema(schemas: Sequence[RowSchema]) -> RowSchema:
    is_open = any(schema.is_open for schema in schemas)
    if all(schema.types == schemas[0].types for schema in schemas):
        return RowSchema(schemas[0].types, is_open)

    names = dict.fromkeys(name for schema in schemas for name in schema.types)
    problem = "the column {!r} is {} in one dataset and {} in the other; cast() one of them"
    return _updated({}, {name: _common_type(name, schemas, problem) for name in names}, is_open=is_open)


def _common_type(name: str, schemas: Sequence[RowSchema], problem: str) -> pa.DataType | None:
    """Return the type of a column with the values of several inputs. `problem` has places for its name and types."""
    types = [schema.types[name] for schema in schemas if name in schema.types]
    if any(schema.is_open and name not in schema.types for schema in schemas):
        # Whatever the other values are, an ordered categorical must not be sorted as text.
        return next(filter(arrow_types.is_ordered_categorical, types), None)

    try:
        return reduce(arrow_types.wider_type, types)
    except arrow_types.NoCommonType:
        if any(schema.is_open for schema in schemas):
            return None
        raise SpecError(problem.format(name, *types)) from None


# --- aggregates ------------------------------------------------------------------------------------------------------


def aggregated_schema(key: Key, results: Mapping[str, Aggregate], schema: RowSchema) -> RowSchema:
    types = {name: type_of(value, schema) for name, value in zip(key.names, key.values, strict=False)}
    for name, reducer in results.items():
        with suppress(SpecError) if schema.is_open else nullcontext():
            types[name] = reduced_type(f"{name}={reducer}", reducer, schema)

    # The result of a key function need not have an Arrow type.
    lacks_type = key.function is not None or any(data_type is None for data_type in types.values())
    return _updated({}, types, is_open=schema.is_open or lacks_type)


def window_type(window: WindowCall, reducer: Aggregate | None, schema: RowSchema) -> pa.DataType:
    if window.name == "shift":
        return type_of(window.arguments[0], schema)
    if window.name == "cum_sum":
        reducer = reducers.Sum(window.arguments[0])
    if reducer is None:
        return pa.int64()
    if reducer.adds_values and arrow_types.is_tensor(type_of(reducer.field, schema)):
        raise SpecError(f"{window} cannot add tensors; use aggregate(), and join() its result")
    return reduced_type(str(window), reducer, schema)


def reduced_type(shown: str, reducer: Aggregate, schema: RowSchema) -> pa.DataType | None:
    """Return the type of a reducer's result, if it is known. Raises SpecError, which calls the reducer `shown`."""
    data_type = type_of(reducer.field, schema)
    try:
        result = reducer.result_type_for(data_type)
        has_order = data_type is None or is_comparable(data_type) or arrow_types.is_list(data_type)
        if reducer.ranks_values and not has_order:
            raise TypeError(f"cannot compare values of the type {data_type}")
    except TypeError as error:
        problem = str(error)
        if reducer.field is None:
            problem = f"would receive whole rows; name a field, such as {list(schema.types)[-1]!r}"
        raise SpecError(f"{shown} {problem}") from None

    return result if reducer.result_type is None else parse_type(shown, result)


# --- joins -----------------------------------------------------------------------------------------------------------


def _family_name(data_type: pa.DataType) -> str | None:
    """Return the name of a family of mutually comparable types, such as "a number", or None for the null type."""
    data_type = arrow_types.value_type(data_type)
    if pa.types.is_null(data_type):
        return None
    if arrow_types.family(data_type) in arrow_types.NUMBERS | {arrow_types.Family.BOOL}:
        return "a number"
    if arrow_types.family(data_type) is arrow_types.Family.OTHER:
        return str(data_type)
    return arrow_types.family(data_type).value


def key_types(spec: JoinSpec, left: RowSchema, right: RowSchema) -> list[pa.DataType | None]:
    """Return for each key column a type that holds the values of both sides exactly, or None if there is none."""
    common_types: list[pa.DataType | None] = []
    for left_field, right_field in zip(spec.left.fields, spec.right.fields, strict=True):
        side_types = [type_of(left_field, left), type_of(right_field, right)]
        # Only the values of categoricals are matched.
        if side_types[0] != side_types[1]:
            side_types = list(map(arrow_types.value_type, side_types))
        try:
            data_type = arrow_types.wider_type(*side_types)
        except arrow_types.NoCommonType:
            data_type = None
        is_in_result = spec.how == "outer" and isinstance(left_field, str) and left_field in spec.shared_keys
        if data_type == pa.float64() and any(map(_is_long_integer, side_types)) and not is_in_result:
            data_type = None
        common_types.append(data_type)
    return common_types


def with_comparable_uuids(spec: JoinSpec, left: RowSchema, right: RowSchema) -> JoinSpec:
    """Return a join in which a UUID equals its text. Both sides have the same key, and the right one has a schema."""
    # The results of a key function have no type, so text in them cannot be normalized as below.
    if spec.left.function is not None and pa.uuid() in right.types.values():
        return spec

    fields = list(spec.left.fields)
    for position, value in enumerate(spec.left.values):
        # A value of an unknown type may be text.
        types = [type_of(value, left), type_of(value, right)]
        has_text = any(each is None or _family_name(each) == "text" for each in types)
        if has_text and pa.uuid() in types:
            # A column of UUIDs accepts several spellings.
            fields[position] = value.cast("string").str.to_lowercase().str.replace_all("urn:|uuid:|[-{}]", "")

    left_key, right_key = (replace(key, fields=tuple(fields), has_text_uuids=True) for key in (spec.left, spec.right))
    return replace(spec, left=left_key, right=right_key)


def _is_long_integer(data_type: pa.DataType) -> bool:
    return bool(pa.types.is_integer(data_type) and data_type.bit_width > _EXACT_FLOAT_BITS)


def joined_schema(spec: JoinSpec, left: RowSchema, right: RowSchema, *, from_right: Lineage) -> RowSchema:
    is_open = left.is_open or right.is_open
    if not is_open:
        _check_shared_keys(spec, left, right)
    for side, key, schema in (("left", spec.left, left), ("right", spec.right, right)):
        try:
            _check_comparable(key, schema)
        except SpecError as error:
            raise SpecError(f"{side} side: {error.message}") from None
    if not is_open and spec.left.fields and spec.right.fields:
        _check_key_families(spec, left, right)
    if spec.is_semi_or_anti:
        return left

    if not is_open:
        _check_clashes(spec, left, right)
    if spec.how == "outer":
        _check_nullable("left", left.arrow)
    if spec.how != "inner":
        _check_nullable("right", right.arrow)

    added = {new: right.types[old] for new, old in from_right.copies_of(right.types).items()}
    if spec.how == "outer":
        # A key with the same name on both sides has the values of both.
        problem = (
            "the key {!r} is {} on the left and {} on the right, and an outer join needs one type for both; "
            "cast() one side"
        )
        added |= {name: _common_type(name, [left, right], problem) for name in spec.shared_keys}
    return _updated(left.types, added, is_open=is_open)


def _check_clashes(spec: JoinSpec, left: RowSchema, right: RowSchema) -> None:
    clashes = [name for name in right.types if name in left.types and name not in spec.shared_keys]
    if clashes and spec.suffix is None:
        raise SpecError(describe_clashes(clashes))

    for new_name in (f"{name}{spec.suffix}" for name in clashes):
        if new_name in left.types or new_name in right.types:
            raise SpecError(f"suffix={spec.suffix!r} makes the name {new_name!r}, which is taken; choose another")


def _check_nullable(side: str, schema: pa.Schema) -> None:
    """Refuse a column that cannot be null in the rows that have no match."""
    for field in schema:
        if is_struct_with_union(field.type):
            problem = f"the column {field.name!r} is a struct that contains a union, which cannot be null"
            raise SpecError(f"{side} side: {problem}; drop() it, or use an inner join")


def _check_shared_keys(spec: JoinSpec, left: RowSchema, right: RowSchema) -> None:
    for name in spec.shared_keys:
        if name in left.types and name not in right.types:
            names = ", ".join(map(repr, right.types))
            raise SpecError(f"right side: there is no column {name!r}, only {names:.500}; name its key with right_on=")


def _check_floats_beside_decimals(field: object, own_type: pa.DataType, other_type: pa.DataType) -> None:
    own, other = map(arrow_types.value_type, (own_type, other_type))
    if pa.types.is_floating(own) and pa.types.is_decimal(other) and other.scale > 0:
        raise SpecError(float_key_message(field, f"decimal({other.precision}, {other.scale})"))


def _check_key_families(spec: JoinSpec, left: RowSchema, right: RowSchema) -> None:
    for left_field, right_field in zip(spec.left.fields, spec.right.fields, strict=True):
        left_type = type_of(left_field, left)
        right_type = type_of(right_field, right)
        _check_floats_beside_decimals(left_field, left_type, right_type)
        _check_floats_beside_decimals(right_field, right_type, left_type)

        families = (_family_name(left_type), _family_name(right_type))
        if None in families or families[0] == families[1]:
            continue
        fix = "cast() one side"
        if "text" in families:
            field = (left_field, right_field)[families.index("text")]
            fix += f', or read a CSV column as numbers with types={{"{field}": "int64"}}'
        raise SpecError(
            f"the key {left_field!r} is {families[0]} ({left_type}), and {right_field!r} on the right is {families[1]} "
            f"({right_type}), so nothing would match; {fix}"
        )
