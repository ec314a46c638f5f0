"""The fields of a row, as datasets and outputs both see them. Submitters import this module, so it is light."""

import dataclasses
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

Fields = dict[object, object]  # The values of a row by name. A dict's names need not be strings.


def as_row(record: Any) -> Fields | None:
    """Return the fields of a mapping, a dataclass or a pydantic model, or None for any other record.

    A dict is returned itself. A model has the fields of its `model_dump()`, which leaves out those that it excludes.
    """
    kind: Any = type(record)
    if kind is dict:
        return record  # type: ignore[no-any-return]
    if isinstance(record, Mapping):
        return dict(record)
    if hasattr(kind, "__dataclass_fields__"):
        return {name: getattr(record, name) for name in _field_names(kind)}
    if hasattr(kind, "model_dump"):
        dumped = record.model_dump()
        if isinstance(dumped, dict):  # A root model may hold any value.
            return dumped
    return None


@lru_cache(maxsize=256)
def _field_names(kind: Any) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(kind))
