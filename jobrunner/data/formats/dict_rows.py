"""Conversion of columns to one dict for each row."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any, cast

from jobrunner.data.formats.lazy_imports import arrow, ndarrays, pa
from jobrunner.support.errors import TaskError


class RowConversionError(TaskError):
    """A record batch that cannot be converted to dicts. The field `is_duplicate` is true if column names repeat."""


def rows_of(batch: pa.RecordBatch) -> list[dict[str, Any]]:
    """Convert a record batch to dicts without loss. Raises RowConversionError."""
    if not batch.num_columns:
        return [{} for _ in range(len(batch))]
    if repeated := repeated_name(list(batch.schema)):
        raise RowConversionError(f"has two columns named {repeated}, and a row can hold only one", is_duplicate=True)
    names = batch.schema.names
    columns = []
    for name, column in zip(names, batch.columns, strict=True):
        try:
            convert = ndarrays.cells_of if ndarrays.is_held(column.type) else arrow.python_values
            columns.append(convert(column))
        except arrow.NoPythonValue as error:
            raise RowConversionError(f"column {name}: {error}", is_duplicate=False) from error
    return dicts_of(names, columns)


def dicts_of(names: Sequence[str], columns: Sequence[Iterable[object]]) -> list[dict[str, Any]]:
    """Return one dict per row, given a column of values for each name. There must be at least one column."""
    return _dict_builder(len(names))(zip(*columns, strict=True), *names)


@lru_cache(maxsize=64)
def _dict_builder(width: int) -> Callable[..., list[dict[str, Any]]]:
    """Compile a row builder with a dict literal, twice as fast as dict(zip()). Column names never reach `eval`."""
    names = "".join(f"k{number}, " for number in range(width))
    values = "".join(f"v{number}, " for number in range(width))
    items = ", ".join(f"k{number}: v{number}" for number in range(width))
    source = f"lambda rows, {names}: [{{{items}}} for {values} in rows]"
    return cast(Callable[..., Any], eval(source, {}))


def repeated_name(fields: list[pa.Field]) -> str:
    """Return the first duplicate field name at any depth, quoted, or ""."""
    names = set()
    for field in fields:
        if field.name in names:
            return repr(field.name)
        names.add(field.name)
        children = [field.type.field(number) for number in range(field.type.num_fields)]
        if nested_duplicate := repeated_name(children):
            return f"{nested_duplicate} in {field.name!r}"
    return ""
