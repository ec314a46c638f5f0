"""The option `schema` of a format, which is a pyarrow.Schema or None, and its form in plans and manifests."""

from __future__ import annotations

from typing import Any

from jobrunner.data.formats.lazy_imports import pa, row_values


def is_described_schema(schema: object) -> bool:
    return type(schema) is dict and list(schema) == ["arrow"] and type(schema["arrow"]) is str


def describe_schema(schema: Any) -> object:
    """Return the option, in either form, as a JSON value."""
    if schema is None or is_described_schema(schema):
        return schema
    return {"arrow": row_values.encode_arrow_schema(schema)}


def load_schema(schema: Any) -> pa.Schema | None:
    """Return the option, in either form, as the user gave it."""
    if is_described_schema(schema):
        return row_values.decode_arrow_schema(schema["arrow"])
    return schema
