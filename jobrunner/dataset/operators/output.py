"""The operators that end a final stage, and give its records the form that the output takes."""

import base64
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, groupby, islice
from typing import Any

import msgspec

from jobrunner.data.columns.fields import as_row, as_written_row
from jobrunner.data.formats.lazy_imports import object_reuse, pa
from jobrunner.data.formats.textual.text import WHOLE_LINE, RecordCount
from jobrunner.dataset.operators.chain import OnBatches, Operator
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.pickling import RowPickler, class_names, class_order
from jobrunner.engine.runtime.bad_results import converted_results
from jobrunner.support.error_text import DROP_RECORDS
from jobrunner.support.errors import NonRetryableError

_LINE_BYTES = 1 << 18
_RECORDS_PER_LINE = 256
_SCALARS = frozenset({int, float, bool, str, bytes, type(None)})


class ToOutput(Operator, frozen=True):
    """Pass the records through, after checking that the first is a row or a pair."""

    prefers_pairs: bool = False  # The format cannot write rows, so a named tuple of two is a pair.

    def run(self, items: Iterator[object]) -> Iterator[object]:
        check = _checked if self.prefers_pairs else row_or_pair
        return chain(islice(converted_results(check, items), 1), items)


def row_or_pair(record: object) -> object:
    # An output takes all records for rows if the first is one, and would take a named tuple of two for a pair.
    if isinstance(record, tuple):
        record = as_written_row(record) or record
    return _checked(record)


def _checked(record: object) -> object:
    if record is None:
        raise NonRetryableError(f"write: a record is None: {DROP_RECORDS}", is_bad_result=True)
    if _is_line(record) and not object_reuse.is_row(record):
        shown = f"{record!r:.200} of type {type(record).__name__}"
        fix = 'give it a name with map(lambda value: {"name": value}), or use write_text()'
        raise NonRetryableError(
            f"write: a record must be a dict, a dataclass, a pydantic model or a tuple of two, not {shown}; {fix}",
            is_bad_result=True,
        )
    return record


class ToLines(Operator, frozen=True):
    """Prepare records for a text format. A record that is neither a pair nor a row is written as a whole line."""

    def run(self, items: Iterator[object]) -> Iterator[object]:
        for first in islice(items, 1):
            records = chain((first,), items)
            if _is_line(first):
                yield from map(_whole_line, records)
            else:
                yield from records


def _is_line(record: object) -> bool:
    if type(record) is str:
        return True
    is_pair = isinstance(record, tuple) and len(record) == 2
    return not is_pair and as_row(record) is None


def _whole_line(record: object) -> tuple[object, str]:
    if type(record) is not str and not _is_line(record):
        raise NonRetryableError(f"write_text: cannot write {record!r:.200} among lines of text; convert it with map()")
    return record, WHOLE_LINE


class ToCount(Operator, frozen=True):
    """Emit one line with the number of records."""

    def run(self, items: Iterator[object]) -> Iterator[tuple[str, str]]:
        last = deque(enumerate(items, 1), maxlen=1)  # Counts without a Python loop.
        total = 0
        if last:
            total, _ = last.pop()
        yield str(total), ""


class BatchesToCount(ToCount, frozen=True):
    takes = "batches"

    def run(self, items: Iterator[Any]) -> Iterator[tuple[str, str]]:
        yield str(sum(map(len, items))), ""


class BatchesToOutput(OnBatches, frozen=True):
    def run(self, items: Iterator["pa.RecordBatch"]) -> Iterator["pa.RecordBatch"]:
        return items


class ToPickles(Operator, frozen=True):
    """Emit lines that have the pickles of many records, in Base64. The first line also describes the job's classes."""

    def run(self, items: Iterator[object]) -> Iterator[tuple[bytes, RecordCount]]:
        # Pickles refer to the job's classes by number. Clients of 0.1.0 expect a header of three items.
        writer = "\t".join([task().job, *class_names()])
        prefix = msgspec.json.encode([writer, *class_order()]) + b" "
        for some_rows in _rows_by_line(chain.from_iterable(_pickled_runs(items))):
            yield prefix + base64.b64encode(b"".join(some_rows)), RecordCount(len(some_rows))
            prefix = b""


def _rows_by_line(rows: Iterable[bytes]) -> Iterator[list[bytes]]:
    line = list[bytes]()
    size = 0
    for row in rows:
        line.append(row)
        size += len(row)
        # A line is copied several times on its way, so large records must not share one.
        if size >= _LINE_BYTES or len(line) == _RECORDS_PER_LINE:
            yield line
            line = []
            size = 0
    if line:
        yield line


def _pickled_runs(records: Iterator[object]) -> Iterator[Iterable[bytes]]:
    """Pickle scalars many at a time. Any other record is pickled at once, since its function may change it later."""
    pickler = RowPickler()
    for kind, run in groupby(records, type):
        if kind in _SCALARS:
            while scalars := list(islice(run, _RECORDS_PER_LINE)):
                yield pickler.dump_immutable(scalars)
        else:
            yield converted_results(pickler.dump, run)
