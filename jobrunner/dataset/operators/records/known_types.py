"""The operators that keep the types of columns while their rows are Python values.

Usually the plan knows a field's type, and expressions read it as a `KnownColumn`. But after a union, a join with a
suffix or `map_batches`, only the job finds out where a value came from. A float32 is then marked as a `Float32`,
and an array as a `MarkedArray`.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import reduce
from typing import Any, ClassVar, NamedTuple

from jobrunner.data.columns.fields import Float32, MarkedArray, as_row
from jobrunner.data.formats.lazy_imports import arrow, arrow_types, inference, ndarrays, pa, row_values, value_batches
from jobrunner.dataset.operators.chain import Operator, ToTypedRows
from jobrunner.dataset.operators.fields import blame
from jobrunner.dataset.operators.functions import Filter
from jobrunner.dataset.operators.records.copies import copied_lists
from jobrunner.dataset.operators.records.float_marks import (
    ALL_MARKS,
    FieldPath,
    float32_paths,
    marked_records,
    on_unmarked_records,
    unmarked_record,
)
from jobrunner.support.errors import NonRetryableError


class MarkFloats(Operator, frozen=True):
    paths: tuple[FieldPath, ...]

    def run(self, items: Iterator[object]) -> Iterator[object]:
        return marked_records(items, self.paths)


class ToMarkedRows(ToTypedRows, frozen=True):
    """Convert batches to dicts, in which every float32 is marked, and so are the cells of columns of arrays."""

    depth: int  # The length of the longest path to mark.

    def _rows(self, batch: "pa.RecordBatch") -> list[dict[str, object]]:
        arrays: dict[str, dict[int, MarkedArray]] = {}
        for position, field in enumerate(batch.schema):
            if ndarrays.needs_marks(field.type):
                arrays[field.name], others = ndarrays.marked_arrays(batch.column(position))
                batch = batch.set_column(position, field.name, others)

        rows = super()._rows(batch)
        for name, cells in arrays.items():
            for row, cell in cells.items():
                rows[row][name] = cell

        paths = [path for path in float32_paths(pa.struct(batch.schema), ()) if len(path) <= self.depth]
        return list(marked_records(rows, paths)) if paths else rows


class UnmarkFloats(Operator, frozen=True):
    """Make marked floats ordinary ones, and marked arrays lists, for the user's code."""

    depth: int  # The length of the longest path to a mark.

    marks: ClassVar[frozenset[type]] = ALL_MARKS

    def run(self, items: Iterator[object]) -> Iterator[object]:
        return (unmarked_record(record, self.depth, self.marks) for record in items)


class UnmarkForBatches(UnmarkFloats, frozen=True):
    """Leave the arrays marked, so that they become the columns that they were."""

    marks = frozenset({Float32})


class UnmarkForText(UnmarkFloats, frozen=True):
    """Leave the floats marked, so that they are written with fewer digits."""

    marks = frozenset({MarkedArray})


class FilterMarkedRows(Filter, frozen=True):
    """A filter whose function sees ordinary floats, while the rows that pass keep their marks."""

    depth: int = 1  # The length of the longest path to a mark.

    def apply(self, call: Callable[..., object], items: Iterator[object]) -> Iterator[object]:
        return super().apply(on_unmarked_records(call, self.depth), items)

    def argument_for(self, item: object) -> object:
        return unmarked_record(item, self.depth)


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
            raise blame(
                NonRetryableError(f"{self.method}: {problem}; cast() both to one zone, or declare a schema"), record
            )


class MixedInColumn(NamedTuple):
    """A typed column that a union, or a join with a suffix, has added to rows without a schema."""

    names: tuple[str, ...]  # It is the first of these fields that the rows have.
    type: "pa.DataType"


def _restored(column: "pa.Array", types: Sequence["pa.DataType"]) -> "pa.Array":
    """Give an inferred column its known types, unless values from rows without a schema do not fit them exactly."""
    with suppress(arrow_types.NoCommonType, pa.ArrowException):
        data_type = reduce(arrow_types.wider_type, types)
        if column.type == pa.null():
            return pa.nulls(len(column), data_type)

        if _differs_only_in_size(column.type, data_type):
            return column.cast(data_type, safe=True)
    return column


def _differs_only_in_size(inferred: "pa.DataType", known: "pa.DataType") -> bool:
    """Return whether a safe cast between two types keeps every value, or else fails."""
    if pa.types.is_struct(inferred) and pa.types.is_struct(known):
        has_same_names = [field.name for field in inferred] == [field.name for field in known]
        return has_same_names and all(_differs_only_in_size(inferred[field.name].type, field.type) for field in known)
    if arrow_types.is_list(inferred) and arrow_types.is_list(known):
        return _differs_only_in_size(inferred.value_type, known.value_type)

    # A cast would round floats. Those that were float32 are marked, and so inferred as such.
    if inferred == pa.null() or pa.types.is_floating(known) or known.num_fields:
        return inferred in (known, pa.null())
    return arrow_types.family(inferred) is arrow_types.family(known)


class ToKnownTypes(Operator, frozen=True):
    """Convert the records of an output to batches, in which the fields of `schema` have their types again."""

    schema: "pa.Schema"
    mixed_in: tuple[MixedInColumn, ...]

    gives = "batches"

    def run(self, items: Iterator[object]) -> Iterator["pa.RecordBatch"]:
        for copies in copied_lists(items):
            try:
                fields = copies.columns() or row_values.transpose(list(map(row_values.as_dict, copies.records())))
                yield arrow.batch_of(self._columns(fields), len(copies))
            except row_values.InvalidRowError:
                # A join gives pairs if the records of its other side are not rows.
                yield from value_batches.batches_of(copies.records())
            except arrow_types.ColumnTypeError as error:
                raise NonRetryableError(f"write: {error}") from None

    def _columns(self, fields: dict[str, list[Any]]) -> dict[str, "pa.Array"]:
        columns = {name: self._column(name, fields[name]) for name in fields}

        types = defaultdict(list)
        for column in self.mixed_in:
            name = next(filter(fields.__contains__, column.names), None)
            if name is not None and self.schema.get_field_index(name) < 0:
                types[name].append(column.type)

        return columns | {name: _restored(columns[name], types[name]) for name in types}

    def _column(self, name: str, values: Sequence[object]) -> "pa.Array":
        # A Python value may outgrow its type, as a sum can.
        with suppress(KeyError, arrow_types.ColumnTypeError):
            return row_values.field_column(values, self.schema.field(name).type, name)
        return row_values.field_column(values, None, name)
