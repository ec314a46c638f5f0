"""The operators that keep the types of columns while their rows are Python values.

Usually the plan knows a field's type, and expressions read it as a `KnownColumn`. But after a union, a join with a
suffix or `map_batches`, only the job finds out where a value came from. A float32 is then marked as a `Float32`.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import reduce
from math import isnan
from typing import Any, NamedTuple

from jobrunner.data.columns.fields import Float32, as_row
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, inference, pa, row_values, value_batches
from jobrunner.dataset.fields import blame
from jobrunner.dataset.operators import Operator, ToTypedRows, copied_chunks
from jobrunner.support.errors import Fatal

FieldPath = tuple[str, ...]  # A column's name, and then those of struct fields. It passes through lists of structs.


def float32_paths(data_type: "pa.DataType", path: FieldPath) -> Iterator[FieldPath]:
    """Yield the paths of the float32 values in the field at `path`, and those of lists of such values."""
    if _innermost_type(data_type) == pa.float32():
        yield path
    elif pa.types.is_struct(data_type):
        for field in data_type:
            yield from float32_paths(field.type, (*path, field.name))
    elif arrow_types.is_list(data_type) and pa.types.is_struct(data_type.value_type):
        yield from float32_paths(data_type.value_type, path)


def _innermost_type(data_type: "pa.DataType") -> "pa.DataType":
    return _innermost_type(data_type.value_type) if arrow_types.is_list(data_type) else data_type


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


def _marked_at(value: Any, path: FieldPath) -> Any:
    if not path:
        return _marked_value(value)
    if type(value) is list:
        return [_marked_at(item, path) for item in value]
    if type(value) is dict and path[0] in value:
        return value | {path[0]: _marked_at(value[path[0]], path[1:])}
    return value


def _marked_records(records: Iterable[object], paths: Sequence[FieldPath]) -> Iterator[Any]:
    names = [path[0] for path in paths if len(path) == 1]
    nested_paths = [path for path in paths if len(path) > 1]
    return (reduce(_marked_at, nested_paths, _marked(record, names)) for record in records)


def _unmarked(value: Any, depth: int) -> Any:
    if depth and type(value) is dict:
        return {name: _unmarked(item, depth - 1) for name, item in value.items()}
    if depth and type(value) is list:
        return [_unmarked(item, depth) if type(item) is dict else item for item in value]
    return float(value) if type(value) is Float32 else value


class MarkFloats(Operator, frozen=True):
    paths: tuple[FieldPath, ...]

    def run(self, items: Iterator[object]) -> Iterator[object]:
        return _marked_records(items, self.paths)


class ToMarkedRows(ToTypedRows, frozen=True):
    """Convert batches to dicts, in which every float32 is marked."""

    depth: int  # The length of the longest path to mark.

    def _rows(self, batch: "pa.RecordBatch") -> list[dict[str, object]]:
        rows = super()._rows(batch)
        paths = [path for path in float32_paths(pa.struct(batch.schema), ()) if len(path) <= self.depth]
        return list(_marked_records(rows, paths)) if paths else rows


class UnmarkFloats(Operator, frozen=True):
    """Make marked floats ordinary ones, for the user's code."""

    depth: int  # The length of the longest path to a mark.

    def run(self, items: Iterator[object]) -> Iterator[object]:
        for record in items:
            if type(record) is dict and (self.depth > 1 or Float32 in map(type, record.values())):
                yield _unmarked(record, self.depth)
            else:
                yield record


class CheckZones(Operator, frozen=True):
    """Refuse times in other zones than the columns that they are added to. As columns, both would move to UTC."""

    zones: tuple[tuple[str, str], ...]  # The name and the zone of each column.
    method: str

    def run(self, items: Iterator[object]) -> Iterator[object]:
        checked = set[tuple[str, str]]()
        for record in items:
            for name, zone in self.zones:
                value = (as_row(record) or {}).get(name)
                if isinstance(value, datetime) and value.tzinfo and (zone, str(value.tzinfo)) not in checked:
                    self._check(record, name, zone, found=inference.literal_arrow_type(value).tz)
                    checked.add((zone, str(value.tzinfo)))
            yield record

    def _check(self, record: object, name: str, zone: str, *, found: str) -> None:
        if found != zone and {found, zone} != {"UTC", "+00:00"}:
            problem = f"{name!r} has the time zone {zone} on one side, and {found} on a side without a schema"
            raise blame(Fatal(f"{self.method}: {problem}; cast() both to one zone, or declare a schema"), record)


class JoinedColumn(NamedTuple):
    """A column of a join's right side. It has the second name if the left side has the first."""

    name: str
    suffixed_name: str
    type: "pa.DataType"


def _restored(column: "pa.Array", values: Sequence[object], data_type: "pa.DataType") -> "pa.Array":
    """Give an inferred column a type if its values fit exactly. They may not, if the left side has supplied some."""
    if column.type == pa.null() or arrow_types.family(column.type) is arrow_types.family(data_type):
        with suppress(arrow_types.ColumnTypeError):
            return row_values.column_of(values, data_type)
    return column


class ToKnownTypes(Operator, frozen=True):
    """Convert the records of an output to batches, in which the fields of `schema` have their types again."""

    schema: "pa.Schema"
    joined: tuple[JoinedColumn, ...]

    gives = "batches"

    def run(self, items: Iterator[object]) -> Iterator["pa.RecordBatch"]:
        for records in copied_chunks(items):
            try:
                fields = row_values.transpose(row_values.capture_rows(records))
                yield arrow.batch_of(self._columns(fields), len(records))
            except row_values.InvalidRowError:
                # A join gives pairs if the records of its other side are not rows.
                yield from value_batches.batches_of(records)
            except arrow_types.ColumnTypeError as error:
                raise Fatal(f"write: {error}") from None

    def _columns(self, fields: dict[str, list[Any]]) -> dict[str, "pa.Array"]:
        columns = {name: self._column(name, fields[name]) for name in fields}
        for joined in self.joined:
            name = joined.suffixed_name if joined.suffixed_name in fields else joined.name
            if name in fields:
                columns[name] = _restored(columns[name], fields[name], joined.type)
        return columns

    def _column(self, name: str, values: Sequence[object]) -> "pa.Array":
        # A Python value may outgrow its type, as a sum can.
        with suppress(KeyError, arrow_types.ColumnTypeError):
            return row_values.column_of(values, self.schema.field(name).type, name)
        return row_values.column_of(values, None, name)
