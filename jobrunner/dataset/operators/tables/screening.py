"""The operators that apply the `on_error` of a Delta or Iceberg table to rows that would fail its writer or a merge.

Rows are converted many at a time, and a range that fails is bisected to isolate the bad rows. A column that the
table lacks is a schema problem rather than a bad row, so it is left to the writer.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, TypeVar

import msgspec
import pyarrow as pa

from jobrunner.data.columns import rows as row_values
from jobrunner.data.columns.arrow import batch_of
from jobrunner.data.columns.conversion import conform
from jobrunner.data.columns.types import ColumnTypeError, field_error
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.outputs import part_sink
from jobrunner.data.formats.values.known_columns import KnownColumns
from jobrunner.data.formats.values.text_types import TextParseError, infer_type, parse_texts
from jobrunner.dataset.expressions.arrays import is_true
from jobrunner.dataset.operators.chain import Operator
from jobrunner.dataset.operators.origins import task_cursor
from jobrunner.dataset.operators.records.copies import copied_lists
from jobrunner.dataset.operators.tables.batches import columns_of
from jobrunner.dataset.operators.tables.columns import shown_row
from jobrunner.engine.functions.context import dismiss, fail_provisionally, task
from jobrunner.engine.runtime.cursor import CursorMark
from jobrunner.lakehouse.format.formats import planned_output
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.error_policy import BAD_ROW_FIX, ErrorPolicy

T = TypeVar("T")

_NO_VALUE_FITS_KEY = "misfit {}"


class RecordScreen(Operator, frozen=True):
    """Keep the records that fit the table, and apply the error policy to the others."""

    policy: ErrorPolicy
    rule: MergeRule | None  # None unless the rows are merged into the table.
    fixed_names: tuple[str, ...] | None  # The columns whose types were not inferred from CSV. None means all.

    @property
    def policies(self) -> tuple[ErrorPolicy, ...]:
        return (self.policy,)

    def run(self, items: Iterator[object]) -> Iterator[object]:
        check = _RowCheck(self.rule, self.fixed_names)
        cursor = task_cursor()
        # The position in the input of each record of the current chunk.
        marks: list[CursorMark] = []

        def records_with_marks() -> Iterator[object]:
            for record in items:
                marks.append(cursor.mark())
                yield record

        for copies in copied_lists(records_with_marks()):
            records = copies.records()
            mark_of = partial(_mark_of_record, marks, records)
            for part in self._valid_ranges(check, partial(check.records, records), len(records), mark_of):
                yield from part
            marks.clear()

    def _valid_ranges(
        self, check: "_RowCheck", check_range: Callable[[slice], T], count: int, mark_of: Callable[[int], CursorMark]
    ) -> Iterator[T]:
        """Yield `check_range(rows)` for each range of valid rows, in order, and report the invalid rows."""
        bad_records = task().bad_records
        bad_records.calls_of(self.policy).records += count

        stack = [slice(0, count)]
        while stack:
            rows = stack.pop()
            task().progress()
            try:
                part = check_range(rows)
            except ColumnTypeError as error:
                middle = (rows.start + rows.stop) // 2
                if middle > rows.start:
                    stack += [slice(middle, rows.stop), slice(rows.start, middle)]
                else:
                    mark = mark_of(rows.start)
                    if self.policy.on_error == "fail":
                        # The failure report then points at this row.
                        task_cursor().pinned = mark
                        raise NonRetryableError(f"{error}, in the row {mark.record!r:.300}; {BAD_ROW_FIX}") from None
                    check.note_rejected(mark.record)
                    bad_records.failed(self.policy, mark.position(), mark.record, str(error))
            else:
                yield part


class BatchScreen(RecordScreen, frozen=True):
    """Like `RecordScreen`, for batches. It also parses the CSV strings in the `unparsed` columns."""

    unparsed: tuple[str, ...]

    takes = "batches"
    gives = "batches"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        check = _RowCheck(self.rule, self.fixed_names)
        for batch in filter(len, items):
            check_range = partial(check.batch, batch, self.unparsed)
            yield from self._valid_ranges(check, check_range, len(batch), partial(_mark_of_row, batch))


def _mark_of_record(marks: list[CursorMark], records: list[object], row: int) -> CursorMark:
    mark = marks[row]
    if mark.record is msgspec.UNSET:
        # The cursor pointed at a batch, so the record's position is unknown.
        return CursorMark(record=records[row])
    return CursorMark(mark.source, mark.index, records[row])


def _mark_of_row(batch: pa.RecordBatch, row: int) -> CursorMark:
    return CursorMark(task_cursor().origins.get(id(batch)), row, shown_row(batch, row))


class _RowCheck:
    """Checks rows against the job's table. `records` and `batch` return the given range, or raise ColumnTypeError."""

    def __init__(self, rule: MergeRule | None, fixed_names: tuple[str, ...] | None) -> None:
        self._rule = rule or MergeRule(on=())
        format = planned_output(task().plan.output)
        table_columns = part_sink(format).known_columns()
        fields = {field.name: field for field in (table_columns.type if table_columns else ())}
        fields |= {name: pa.field(name, pa.bool_()) for name in [self._rule.delete_if] if name}
        self._required_names = [name for name, field in fields.items() if not field.nullable]
        columns = KnownColumns(
            pa.schema(fields.values()), can_grow=True, shows_rows=False, checked=format.checked_columns
        )
        self._columns = columns.all_optional()
        # One bad cell changes the inferred type of a whole column. To avoid rejecting every row because of that, the
        # job fails unless at least one value of each inferred column fits.
        self._names_without_valid_value = set[str]() if fixed_names is None else fields.keys() - fixed_names

    def note_rejected(self, row: Any) -> None:
        for name in sorted(self._names_without_valid_value.intersection(row)):
            try:
                self._note_fitting(self._columns.convert_rows(row_values.capture_rows([{name: row[name]}])))
            except ColumnTypeError:
                message = f"no value of {name!r} fits the table; declare its type in read_csv with types="
                fail_provisionally(_NO_VALUE_FITS_KEY.format(name), message)

    def _note_fitting(self, converted: pa.StructArray) -> None:
        for name in list(self._names_without_valid_value):
            if converted.field(name).null_count < len(converted):
                self._names_without_valid_value.remove(name)
                dismiss(_NO_VALUE_FITS_KEY.format(name))

    def records(self, records: list[object], rows: slice) -> list[object]:
        # The writer refuses anything else.
        if all(isinstance(record, dict) for record in records[rows]):
            self._check(self._columns.convert_rows(row_values.capture_rows(records[rows])))
        return records[rows]

    def batch(self, batch: pa.RecordBatch, unparsed: tuple[str, ...], rows: slice) -> pa.RecordBatch:
        columns = columns_of(batch[rows])
        for name in unparsed:
            columns[name] = _parsed(columns[name], self._columns.type.field(name))
        part = batch_of(columns, rows.stop - rows.start)
        (captured,) = row_values.capture_table(part)
        self._check(self._columns.convert(captured))
        return part

    def _check(self, converted: pa.StructArray) -> None:
        row_values.check_text(converted)
        self._note_fitting(converted)
        columns = columns_of(pa.RecordBatch.from_struct_array(converted))
        for name in self._rule.on:
            if name not in columns or columns[name].null_count:
                raise field_error(name, "the key is missing or None")
        for name in self._required_names:
            is_missing = is_true(columns[name].is_null())
            if self._rule.delete_if is not None:
                is_missing = is_missing & ~is_true(columns[self._rule.delete_if])
            if is_missing.any():
                raise field_error(name, "it is missing or None, but the table does not allow nulls")


def _parsed(strings: pa.Array, field: pa.Field) -> pa.Array:
    """Parse strings to a field's type as leniently as a CSV source does, which accepts "3.0" for an integer."""
    try:
        return parse_texts(strings, field.type, is_inferred=True)
    except TextParseError:
        return conform(parse_texts(strings, infer_type(strings)), field.type, field.name)
