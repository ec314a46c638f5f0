"""The option `schema` of formats and datasets: its conversion to Arrow, and its serialization."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import EnumType
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, TypeAlias, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from jobrunner.data.formats.lazy_imports import pa, row_values, value_texts
from jobrunner.support.error_text import AMBIGUOUS_FLOAT
from jobrunner.support.errors import SpecError

SchemaLike: TypeAlias = "pa.Schema | Mapping[str, object] | type | None"

# Every base64-encoded Arrow message starts with this, and no type alias does.
_SERIALIZED_PREFIX = "/////"

# The Arrow type of each class is inferred from an example value.
_EXAMPLE_VALUES = {
    bool: True, int: 0, float: 0.0, str: "", bytes: b"", Decimal: Decimal(0), UUID: "", date: date.min, time: time.min,
    datetime: datetime.min, timedelta: timedelta(0),
}  # fmt: skip
_PYDANTIC_TYPES = {"AwareDatetime": "timestamp[us, tz=UTC]", "NaiveDatetime": "timestamp[us]"}


def declared_schema(schema: SchemaLike) -> pa.Schema | None:
    """Convert a pyarrow schema, dict of types, TypedDict, dataclass or pydantic model. Raises SpecError."""
    if schema is None or (isinstance(schema, pa.Schema) and len(set(schema.names)) == len(schema)):
        return schema
    try:
        fields = _declared_fields(schema, ())
    except (ValueError, TypeError, NameError) as error:
        raise SpecError(f"schema= is invalid: {error}") from None
    if not fields:
        expected = (
            'a pyarrow.Schema with distinct names, a dict like {"id": "int64"}, a TypedDict, a dataclass or a '
            "pydantic model"
        )
        raise SpecError(f"schema= must be {expected}, not {schema!r:.200}")
    return pa.schema(fields)


def _declared_fields(model: Any, parents: tuple[object, ...]) -> list[pa.Field]:
    """Return the fields of a dict of types, a TypedDict, a dataclass or a pydantic model, or [] for anything else."""
    if any(model is parent for parent in parents):
        raise ValueError("a type cannot contain itself")
    hints: Mapping[str, object] = {}
    if isinstance(model, Mapping):
        hints = model
    elif isinstance(model, type) and hasattr(model, "__required_keys__"):  # A TypedDict, also of typing_extensions.
        hints = get_type_hints(model)
    elif isinstance(model, type) and dataclasses.is_dataclass(model):
        resolved = get_type_hints(model)
        hints = {field.name: resolved[field.name] for field in dataclasses.fields(model)}
    elif isinstance(model, type) and hasattr(model, "model_fields") and hasattr(model, "model_computed_fields"):
        model_hints = {name: field.annotation for name, field in model.model_fields.items() if not field.exclude}
        hints = model_hints | {name: field.return_type for name, field in model.model_computed_fields.items()}
    fields = []
    for name, hint in hints.items():
        try:
            fields.append(pa.field(name, _declared_type(hint, (*parents, model))))
        except (ValueError, TypeError) as error:
            raise ValueError(f"field {name!r}: {error}") from None
    return fields


def _declared_type(hint: Any, parents: tuple[object, ...]) -> pa.DataType:
    hint = _PYDANTIC_TYPES.get(getattr(hint, "__name__", ""), getattr(hint, "__supertype__", hint))
    if isinstance(hint, pa.DataType):
        return hint
    if isinstance(hint, str):
        if hint.lower() == "float":
            raise ValueError(AMBIGUOUS_FLOAT)
        return value_texts.named_type(hint)

    if fields := _declared_fields(hint, parents):
        return pa.struct(fields)
    if isinstance(hint, type) and hint in _EXAMPLE_VALUES:
        return row_values.column_of([_EXAMPLE_VALUES[hint]]).type

    origin = get_origin(hint)
    arguments = [argument for argument in get_args(hint) if argument not in (NoneType, ...)]
    if origin is Literal or isinstance(hint, EnumType):
        return row_values.column_of(arguments or list(hint)).type
    if origin is Annotated or (origin in (Union, UnionType) and len(arguments) == 1):
        return _declared_type(arguments[0], parents)
    if origin in (list, tuple, Sequence) and len(set(arguments)) == 1:
        return pa.list_(_declared_type(arguments[0], parents))
    if origin in (dict, Mapping) and arguments:
        return pa.map_(*(_declared_type(argument, parents) for argument in arguments))
    raise ValueError(f'{hint!r:.200} is not a column type such as "int32", str or list[float]')


def is_serialized_schema(schema: object) -> bool:
    return type(schema) is dict and list(schema) == ["arrow"] and str(schema["arrow"]).startswith(_SERIALIZED_PREFIX)


def serialize_schema(schema: Any) -> object:
    """Serialize a schema as a JSON value, unless it is None or already serialized."""
    if schema is None or is_serialized_schema(schema):
        return schema
    return {"arrow": row_values.encode_arrow_schema(schema)}


def load_schema(schema: Any) -> pa.Schema | None:
    """Undo `serialize_schema`. A schema that is not serialized is returned unchanged."""
    if is_serialized_schema(schema):
        return row_values.decode_arrow_schema(schema["arrow"])
    return schema
