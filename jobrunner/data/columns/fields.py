"""Access to the fields of a row, for datasets and outputs. Submitters import this module, so it avoids slow imports."""

import dataclasses
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import numpy as np

# A row's values by field name. If the row is a dict, the names may be of any type.
Fields = dict[object, object]


class Float32(float):
    """A float that came from a float32 column. It exists only between a dataset's own operators."""

    __slots__ = ()


class MarkedArray:
    """A cell of a column of arrays. Like `Float32`, it exists only between a dataset's own operators. It never changes.

    It stands for nested lists, which would lose the dtype, and need an object for each number. Materialized datasets
    store its pickle.
    """

    __slots__ = ("data", "dtype", "is_stacked", "shape")

    def __init__(self, data: bytes, dtype: str, shape: tuple[int, ...], is_stacked: bool) -> None:
        self.data = data
        self.dtype = dtype
        self.shape = shape
        self.is_stacked = is_stacked  # Whether the lists of its column have fixed sizes.

    def __reduce__(self) -> tuple[object, ...]:
        return MarkedArray, (self.data, self.dtype, self.shape, self.is_stacked)

    def __repr__(self) -> str:
        return repr(self.tolist())

    def to_numpy(self) -> "np.ndarray":
        import numpy as np

        return np.ndarray(self.shape, self.dtype, self.data)

    def tolist(self) -> list[Any]:
        return list(self.to_numpy().tolist())


class MapDict(dict[Any, Any]):
    """A dict that came from a map column. It remembers the column's type, so that it is written as a map again."""

    __slots__ = ("encoded_type",)

    def __init__(self, items: Any = (), encoded_type: bytes = b"") -> None:
        super().__init__(items)
        self.encoded_type = encoded_type  # A serialized schema with one field, or empty if the type is unknown.

    def __reduce__(self) -> tuple[object, ...]:
        return MapDict, (dict(self), self.encoded_type)

    def copy(self) -> "MapDict":
        return MapDict(self, self.encoded_type)


def as_row(record: Any) -> Fields | None:
    """Return the fields of a mapping, a dataclass or a pydantic model, or None for any other record.

    A dict is returned without a copy. A model's fields come from `model_dump()`, so excluded fields are omitted.
    """
    record_type: Any = type(record)
    if record_type is dict:
        return record  # type: ignore[no-any-return]
    if (names := _field_names(record_type)) is not None:
        return {name: getattr(record, name) for name in names}
    if isinstance(record, Mapping):
        return dict(record)
    if hasattr(record_type, "model_dump"):
        dumped = record.model_dump()
        # A root model may hold any value.
        if isinstance(dumped, dict):
            return dumped
    return None


def as_written_row(record: Any) -> Fields | None:
    """Like `as_row`, but also for a named tuple. It is a row in a table or an output, and a tuple everywhere else."""
    if isinstance(record, tuple) and hasattr(record, "_asdict"):
        return record._asdict()  # type: ignore[no-any-return]
    return as_row(record)


@lru_cache(maxsize=256)
def _field_names(record_type: Any) -> tuple[str, ...] | None:
    """Return the fields of a dataclass that is not also a mapping, or None for any other class."""
    if issubclass(record_type, Mapping) or not hasattr(record_type, "__dataclass_fields__"):
        return None
    return tuple(field.name for field in dataclasses.fields(record_type))
