"""The result schema of each operation, given the schemas of its inputs. All functions raise SpecError."""

from collections.abc import Container, Iterable, Mapping, Sequence

import pyarrow as pa

from jobrunner.data.columns import types as arrow_types
from jobrunner.data.columns.rows import is_struct_with_union
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.expressions.evaluation import result_type
from jobrunner.dataset.expressions.tree import Call, Column, Expression, columns_in
from jobrunner.dataset.plan import Node
from jobrunner.dataset.tables.columns import check_order, is_condition, not_boolean_message, not_list_message
from jobrunner.dataset.tables.keys import is_comparable
from jobrunner.engine.functions import reducers
from jobrunner.support.errors import SpecError

_EXACT_FLOAT_BITS = 32  # Integers up to this width are exact as float64.


def schema_of(node: Node, inputs: Sequence[pa.Schema | None]) -> pa.Schema | None:
    """Return the schema of a node, or None if it is unknown. Check the node against the schemas that are known."""
    if isinstance(node, nodes.JoinNode):
        return _join_schema(node.spec, *inputs)
    schema = inputs[0]
    if isinstance(node, nodes.CheckedNode):  # Its first input is the result. The others are data checks.
        return schema
    if isinstance(node, nodes.UnionNode):
        if any(source is None for source in inputs):
            return None
        return _union_schema(inputs)
    derived = None
    if schema is not None:
        derived = _unary_schema(node, schema)
    if isinstance(node, nodes.MapNode | nodes.MapGroupsNode) and node.schema is not None:
        for field in node.schema:
            has_ordered_categories = arrow_types.contains_type(field.type, arrow_types.is_ordered_categorical)
            if has_ordered_categories and node.call.method != "map_batches":
                raise SpecError(f"schema: {field.name!r}: {arrow_types.LOST_CATEGORY_ORDER}, or use map_batches()")
        return arrow_types.plain_schema(node.schema)
    return derived


def retained_types(node: Node, inputs: Sequence[pa.Schema]) -> pa.Schema:
    """For a node without a schema, return the columns that would compare differently as plain Python values.

    These are float32 and ordered categoricals. Columns that are missing from `inputs` get the null type.
    """
    if isinstance(node, nodes.AggregateNode):  # Omit the key and the reducers that take whole records.
        key = nodes.Key(node.key.method) if node.key.columns is None else node.key
        column_reducers = {name: reducer for name, reducer in node.reducers.items() if reducer.field is not None}
        node = nodes.AggregateNode(node.call, node.inputs, key, column_reducers)
    fields: Iterable[pa.Field] = ()
    if isinstance(node, nodes.UnionNode):
        fields = [field for schema in inputs for field in schema if _survives_union(field, inputs)]
    elif isinstance(node, nodes.JoinNode):
        left, right = inputs
        fields = [field for field in left if node.spec.how != "outer" or field.name not in node.spec.shared_keys]
        # With a suffix, the right fields' names are unknown.
        if not node.spec.is_semi_or_anti and not node.spec.suffix:
            fields += [field for field in right if field.name not in node.spec.shared_keys]
    elif node.reads is not None:  # The node reads named columns, not whole records.
        types = {field.name: field.type for field in inputs[0]}
        fields = _unary_schema(node, pa.schema(dict.fromkeys(nodes.named_fields(node), pa.null()) | types)) or ()
        untyped = {name for name, source in _computed_from(node).items() if not _has_known_type(source, types)}
        fields = [field for field in fields if field.name not in untyped]
    elif nodes.drops_or_reorders(node):
        fields = inputs[0]
    return pa.schema({field.name: field.type for field in fields if _is_retained(field)})


def _is_retained(field: pa.Field) -> bool:
    return field.type == pa.float32() or arrow_types.is_ordered_categorical(field.type)


def _computed_from(node: Node) -> Mapping[str, Expression]:
    """Return the expression behind each column that a node computes or reduces, by the column's name."""
    if isinstance(node, nodes.ProjectNode):
        return node.projection.computed
    if not isinstance(node, nodes.AggregateNode):
        return {}
    sources: dict[str, object] = dict(zip(node.key.names, node.key.fields, strict=True))
    sources |= {name: reducer.field for name, reducer in node.reducers.items()}
    return {name: source for name, source in sources.items() if isinstance(source, Expression)}


def _survives_union(field: pa.Field, inputs: Sequence[pa.Schema]) -> bool:
    return arrow_types.is_ordered_categorical(field.type) or all(field in list(schema) for schema in inputs)


def _has_known_type(expression: Expression, known_names: Container[str]) -> bool:
    is_cast = isinstance(expression, Call) and expression.name in ("cast", "apply")
    return is_cast or all(name in known_names for name in columns_in(expression))


def _unary_schema(node: Node, schema: pa.Schema) -> pa.Schema | None:
    check_order(ordered_fields(node), schema)
    match node:
        case nodes.ProjectNode(projection=projection):
            for name in projection.reads:
                type_of(name, schema)  # Raises if there is no such column.
            outputs = projection.outputs(schema)
            return pa.schema({name: type_of(expression, schema) for name, expression in outputs.items()})
        case nodes.FilterNode(condition=condition):
            if not is_condition(type_of(condition, schema)):
                raise SpecError(not_boolean_message(condition, type_of(condition, schema)))
            return schema
        case nodes.ExplodeNode(name=name):
            return _explode_schema(name, schema)
        case nodes.AggregateNode():
            return _aggregate_schema(node, schema)
        case nodes.DistinctNode(key=key):
            _types_of(key, schema)  # Raises if the key reads an unknown column.
            return schema
        case nodes.SortNode(key=key):
            _check_comparable(key, schema)
            return schema
        case nodes.MapGroupsNode():
            _check_comparable(node.key, schema)
            if node.order is not None:
                _check_comparable(node.order, schema)
        case nodes.MapNode(method="filter") | nodes.LimitNode() | nodes.SampleNode() | nodes.ShuffleNode():
            return schema
    return None


def ordered_fields(node: Node) -> tuple[Expression, ...]:
    """Return the columns and expressions whose values a node ranks, as a sort or `Max` does."""
    fields: Sequence[object] = ()
    match node:
        case nodes.SortNode(key=key) | nodes.MapGroupsNode(order=nodes.Key() as key):
            fields = key.fields
        case nodes.AggregateNode():
            fields = [
                reducer.field
                for reducer in node.reducers.values()
                if isinstance(reducer, reducers.Min | reducers.Max | reducers.TopK | reducers.Quantile)
            ]
    return tuple(nodes.expression_of(field) for field in fields if isinstance(field, str | Expression))


def type_of(field: object, schema: pa.Schema) -> pa.DataType:
    """Return the type of a column or an expression, or the type of a whole row if `field` is None."""
    if field is None:
        return pa.struct(list(schema))
    expression = nodes.expression_of(field)
    if isinstance(expression, Column) and schema.get_field_index(expression.name) >= 0:
        return schema.field(expression.name).type
    return result_type(expression, schema)


def _types_of(key: nodes.Key, schema: pa.Schema) -> list[pa.DataType]:
    return [type_of(field, schema) for field in key.fields]


def _check_comparable(key: nodes.Key, schema: pa.Schema) -> None:
    for field, data_type in zip(key.fields, _types_of(key, schema), strict=True):
        if field is None:
            raise SpecError(f"rows have no order of their own; name a key, such as {schema.names[:1]}")
        if not is_comparable(data_type):
            raise SpecError(
                f"the key {field!r} has the type {data_type}, but keys must be numbers, text, bytes, booleans, dates "
                "or times; use .struct.field(), explode() or a key function"
            )


def _explode_schema(name: str, schema: pa.Schema) -> pa.Schema:
    data_type = type_of(name, schema)
    if pa.types.is_null(data_type):
        return schema
    if not arrow_types.is_list(data_type):
        raise SpecError(not_list_message(name, data_type))
    return schema.set(schema.get_field_index(name), pa.field(name, data_type.value_type))


def _union_schema(schemas: Iterable[pa.Schema]) -> pa.Schema:
    types: dict[str, pa.DataType] = {}
    for schema in schemas:
        for field in schema:
            earlier_type = types.get(field.name, pa.null())
            try:
                types[field.name] = arrow_types.wider_type(earlier_type, field.type)
            except arrow_types.NoCommonType:
                problem = f"the column {field.name!r} is {earlier_type} in one dataset and {field.type} in the other"
                raise SpecError(f"{problem}; cast() one of them") from None
    return pa.schema(types)


# --- aggregates ------------------------------------------------------------------------------------------------------


def _aggregate_schema(node: nodes.AggregateNode, schema: pa.Schema) -> pa.Schema | None:
    _check_comparable(node.key, schema)
    results = {name: _reduced_type(name, reducer, schema) for name, reducer in node.reducers.items()}
    if node.key.function is not None:
        return None
    keys = dict(zip(node.key.names, _types_of(node.key, schema), strict=True))
    return pa.schema(keys | results)


def _reduced_type(name: str, reducer: reducers.Reducer, schema: pa.Schema) -> pa.DataType:
    data_type = type_of(reducer.field, schema)
    if isinstance(reducer, reducers.Count | reducers.Distinct):
        return pa.int64()
    if isinstance(reducer, reducers.First):
        return data_type
    if isinstance(reducer, reducers.Collect):
        return pa.list_(data_type)
    if reducer.field is None:
        raise SpecError(f"{name}={reducer} would receive whole rows; name a field, such as {schema.names[-1]!r}")
    if isinstance(reducer, reducers.Sum | reducers.Mean | reducers.Std | reducers.Quantile):
        return _numeric_result_type(name, reducer, arrow_types.value_type(data_type))
    if not (is_comparable(data_type) or arrow_types.is_list(data_type)):
        raise SpecError(f"{name}={reducer} cannot compare values of the type {data_type}")
    if isinstance(reducer, reducers.TopK):
        return pa.list_(data_type)
    return data_type


def _numeric_result_type(
    name: str, reducer: reducers.Sum | reducers.Mean | reducers.Std | reducers.Quantile, data_type: pa.DataType
) -> pa.DataType:
    # Keep the null type, because in another run the column may be a duration or a decimal.
    if pa.types.is_null(data_type) and isinstance(reducer, reducers.Sum | reducers.Mean):
        return data_type
    if pa.types.is_duration(data_type) and isinstance(reducer, reducers.Sum | reducers.Mean):
        if isinstance(reducer, reducers.Mean) and data_type.unit != "ns":
            return pa.duration("us")
        return data_type
    is_unordered = isinstance(reducer, reducers.Quantile) and pa.types.is_boolean(data_type)
    if _family_name(data_type) not in ("a number", None) or is_unordered:
        fix = "cast() it"
        if _family_name(data_type) == "text" and isinstance(reducer.field, str):
            fix += ', or if a CSV column is text because of values such as NA, pass null_values=["NA"] to read_csv'
        raise SpecError(f"{name}={reducer} needs numbers, and cannot take values of the type {data_type}; {fix}")
    if not isinstance(reducer, reducers.Sum) or pa.types.is_floating(data_type):
        return pa.float64()
    if not pa.types.is_decimal(data_type):
        return pa.int64()
    if data_type.precision <= arrow_types.DIGITS_MAX:
        return pa.decimal128(arrow_types.DIGITS_MAX, data_type.scale)
    return pa.decimal256(arrow_types.WIDE_DIGITS_MAX, data_type.scale)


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


def key_types(spec: nodes.JoinSpec, left: pa.Schema, right: pa.Schema) -> list[pa.DataType | None]:
    """Return for each key column a type that holds the values of both sides exactly, or None if there is none."""
    common_types: list[pa.DataType | None] = []
    for left_field, right_field in zip(spec.left.fields, spec.right.fields, strict=True):
        side_types = [type_of(left_field, left), type_of(right_field, right)]
        if side_types[0] != side_types[1]:  # Only the values of categoricals are matched.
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


def _is_long_integer(data_type: pa.DataType) -> bool:
    return bool(pa.types.is_integer(data_type) and data_type.bit_width > _EXACT_FLOAT_BITS)


def _join_schema(spec: nodes.JoinSpec, left: pa.Schema | None, right: pa.Schema | None) -> pa.Schema | None:
    if left is not None and right is not None:
        _check_shared_keys(spec, left, right)
    for side, key, schema in (("left", spec.left, left), ("right", spec.right, right)):
        if schema is not None:
            try:
                _check_comparable(key, schema)
            except SpecError as error:
                raise SpecError(f"{side} side: {error.message}") from None
    if left is not None and right is not None and spec.left.fields and spec.right.fields:
        _check_key_families(spec, left, right)
    if spec.is_semi_or_anti:
        return left
    if left is not None and spec.how == "outer":
        _check_nullable("left", left)
    if right is not None and spec.how in ("left", "outer"):
        _check_nullable("right", right)
    if left is None or right is None:
        return None
    types = dict(zip(left.names, left.types, strict=True))
    if spec.how == "outer":  # A shared key (one with the same name on both sides) has the values of both.
        for name in spec.shared_keys:
            try:
                types[name] = arrow_types.wider_type(types[name], right.field(name).type)
            except arrow_types.NoCommonType:
                problem = f"the key {name!r} is {types[name]} on the left and {right.field(name).type} on the right"
                raise SpecError(f"{problem}, and an outer join needs one type for both; cast() one side") from None
    right_types = {new: right.field(old).type for new, old in spec.right_names(left, right).items()}
    return pa.schema(types | right_types)


def _check_nullable(side: str, schema: pa.Schema) -> None:
    """Refuse a column that cannot be null in the rows that have no match."""
    for field in schema:
        if is_struct_with_union(field.type):
            problem = f"the column {field.name!r} is a struct that contains a union, which cannot be null"
            raise SpecError(f"{side} side: {problem}; drop() it, or use an inner join")


def _check_shared_keys(spec: nodes.JoinSpec, left: pa.Schema, right: pa.Schema) -> None:
    for name in spec.shared_keys:
        if name in left.names and name not in right.names:
            names = ", ".join(map(repr, right.names))
            raise SpecError(f"right side: there is no column {name!r}, only {names:.500}; name its key with right_on=")


def _check_key_families(spec: nodes.JoinSpec, left: pa.Schema, right: pa.Schema) -> None:
    for left_field, right_field in zip(spec.left.fields, spec.right.fields, strict=True):
        left_type = type_of(left_field, left)
        right_type = type_of(right_field, right)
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
