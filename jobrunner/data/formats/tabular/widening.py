"""One schema for files with different columns."""

from collections.abc import Iterable

import pyarrow as pa

from jobrunner.data.columns.types import NoCommonType, plain_schema, wider_type
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError


def united_schema(schemas: Iterable[tuple[str, pa.Schema]]) -> pa.Schema:
    """Return the plain schema of all columns in order of appearance, given each file's URL and schema.

    Raises SpecError for a column whose types conflict.
    """
    types: dict[str, pa.DataType] = {}
    origins: dict[str, str] = {}
    previous = pa.schema([])
    for url, schema in schemas:
        if schema.equals(previous):
            continue
        previous = schema
        for field in plain_schema(schema):
            known = types.get(field.name, pa.null())
            try:
                types[field.name] = wider_type(known, field.type)
            except NoCommonType:
                raise SpecError(
                    f"input: column {field.name!r} is {known} in {shown_url(origins[field.name])}, but {field.type} in "
                    f"{shown_url(url)}; omit it with columns=..., or read the files separately and cast it"
                ) from None
            if types[field.name] != known:
                origins[field.name] = url
    return pa.schema(types)
