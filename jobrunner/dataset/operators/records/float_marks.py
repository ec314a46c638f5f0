"""Marking Python floats that came from float32 columns, and removing those marks and `MarkedArray`s.

`known_types.py` has the operators.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import reduce
from math import isnan
from typing import Any

from jobrunner.data.columns.fields import Float32, MarkedArray
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, pa

# A column's name, and then those of struct fields. It passes through lists.
FieldPath = tuple[str, ...]

ALL_MARKS: frozenset[type] = frozenset({Float32, MarkedArray})
_MAY_HOLD_MARKS = ALL_MARKS | {dict, list, tuple}


def float32_paths(data_type: "pa.DataType", path: FieldPath) -> Iterator[FieldPath]:
    """Yield the paths of the float32 values in the field at `path`, and those of lists of such values."""
    data_type = arrow_types.value_type(data_type)
    if data_type == pa.float32():
        yield path
    elif pa.types.is_struct(data_type):
        for field in data_type:
            yield from float32_paths(field.type, (*path, field.name))
    elif arrow_types.is_list(data_type):
        yield from float32_paths(data_type.value_type, path)


def _marked_value(value: Any) -> Any:
    if type(value) is list:
        return arrow.Float32List(value) if float in map(type, value) else list(map(_marked_value, value))
    return Float32(value) if type(value) is float else value


def marked_items(values: Iterable[object]) -> Iterable[object]:
    """Return the items of a list, which are marked if it is a float32 vector."""
    if type(values) is not arrow.Float32List:
        return values

    # A function may have changed the items.
    return [Float32(item) if type(item) is float and _fits_float32(item) else item for item in values]


def _fits_float32(value: float) -> bool:
    return array("f", [value])[0] == value or isnan(value)


def _marked(record: Any, names: Sequence[str]) -> Any:
    if type(record) is not dict:
        return record
    return record | {name: _marked_value(record[name]) for name in names if name in record}


def marked_at(value: Any, path: FieldPath) -> Any:
    """Return a copy of a value in which the floats at `path` are marked."""
    if not path:
        return _marked_value(value)
    if type(value) is list:
        return [marked_at(item, path) for item in value]
    if type(value) is dict and path[0] in value:
        return value | {path[0]: marked_at(value[path[0]], path[1:])}
    return value


def marked_records(records: Iterable[object], paths: Sequence[FieldPath]) -> Iterator[Any]:
    names = [path[0] for path in paths if len(path) == 1]
    nested_paths = [path for path in paths if len(path) > 1]
    return (reduce(marked_at, nested_paths, _marked(record, names)) for record in records)


def _lists_of(array: MarkedArray) -> list[Any]:
    """Return the value that `ToTypedRows` gives for the same cell."""
    return _float32_lists(array.tolist(), len(array.shape)) if array.dtype == "<f4" else array.tolist()


def items_of(array: MarkedArray) -> list[Any]:
    """Return the parts along the first axis. Those that are arrays stay marked."""
    if len(array.shape) == 1:
        return _lists_of(array)
    return [MarkedArray(part.tobytes(), array.dtype, part.shape, array.is_stacked) for part in array.to_numpy()]


def _float32_lists(lists: list[Any], axes: int) -> list[Any]:
    return arrow.Float32List(lists) if axes == 1 else [_float32_lists(item, axes - 1) for item in lists]


def unmarked_value(value: Any, depth: int, marks: frozenset[type] = ALL_MARKS) -> Any:
    if depth and type(value) is dict:
        return {name: unmarked_value(item, depth - 1, marks) for name, item in value.items()}
    if depth and type(value) in (list, tuple) and not _MAY_HOLD_MARKS.isdisjoint(map(type, value)):
        return type(value)(unmarked_value(item, depth, marks) for item in value)
    if type(value) not in marks:
        return value
    return float(value) if type(value) is Float32 else _lists_of(value)


def unmarked_record(record: object, depth: int, marks: frozenset[type] = ALL_MARKS) -> object:
    """Return a record without these `marks`. `depth` is the length of the longest path to a mark."""
    if type(record) is dict and (depth > 1 or not marks.isdisjoint(map(type, record.values()))):
        return unmarked_value(record, depth, marks)

    # A join gives pairs if the records of one side are not rows.
    return unmarked_value(record, depth, marks) if type(record) is tuple else record


def on_unmarked_records(call: Callable[[object], object], depth: int) -> Callable[[object], object]:
    return lambda record: call(unmarked_record(record, depth))
