"""One schema for files with different columns."""

from collections.abc import Iterable

import pyarrow as pa

from jobrunner.data.columns.metadata import ColumnMetadata, common_metadata, metadata_of, with_metadata
from jobrunner.data.columns.types import NoCommonType, plain_schema, wider_type
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError


def unified_schema(schemas: Iterable[tuple[str, pa.Schema]]) -> pa.Schema:
    """Return a schema with the columns of all files in order of appearance, given each file's URL and schema.

    Raises SpecError for a column whose types or metadata conflict. The result has the metadata that all files share.
    """
    types: dict[str, pa.DataType] = {}
    # For errors: the URL of the file that last widened each column.
    origins: dict[str, str] = {}
    metadata_sources: dict[str, list[tuple[str, ColumnMetadata]]] = {}
    previous = pa.schema([])
    for url, schema in schemas:
        if schema is previous or schema.equals(previous, check_metadata=True):
            continue
        previous = schema

        shown = shown_url(url)
        for name, column in metadata_of(schema).items():
            metadata_sources.setdefault(name, []).append((shown, column))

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

    metadata = {name: common_metadata(name, column_sources) for name, column_sources in metadata_sources.items()}
    return with_metadata(pa.schema(types), metadata)
