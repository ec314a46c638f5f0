"""Results that cannot be converted, stored or written. Each is a bad record of its function, for its `on_error`.

    function ─► results ─► many at a time ─► conversion ─► error ─► bisection ─► the results that fail alone

Results are converted many at a time, so the search costs nothing until a conversion has failed. Results that only
conflict with each other, such as a number and a text in one column, still fail the job: neither is the wrong one.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from jobrunner.data.formats.outputs import BadOutput
from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.engine.runtime.cursor import CursorMark, RecordCursor
from jobrunner.support.spec.error_policy import ErrorPolicy


def _is_about_result(error: Exception) -> bool:
    from jobrunner.data.columns.types import ColumnTypeError  # Lazy: it imports numpy.

    return isinstance(error, ColumnTypeError | BadOutput | BadValue) or getattr(error, "is_bad_result", False)


class ResultScreen:
    """Sets aside the bad results of one function in one task. `step` is what they fail at, such as "writing".

    Results are counted apart from calls, because one call may have many. The caller adds to `counts.records`.
    """

    def __init__(self, policy: ErrorPolicy, step: str) -> None:
        self._policy = policy
        self._bad_records = task().bad_records
        self._cursor: RecordCursor = task().cursor or RecordCursor()
        self._counted = policy.for_results(step)
        self.counts = self._bad_records.calls_of(self._counted)
        self.set_aside_count = 0
        self._marks: list[CursorMark] = []  # For each result since `start_batch`, the input record that it comes from.

    @property
    def skips(self) -> bool:
        return self._policy.on_error != "fail"

    def each(self, convert: Callable[[Any], Any], results: Iterable[object]) -> Iterator[Any]:
        """Convert results one at a time, and leave out the bad ones."""
        for result in results:
            try:
                converted = convert(result)
            except Exception as error:
                if not _is_about_result(error):
                    raise
                self._set_aside(result, error, self._cursor.mark())
            else:
                yield converted

    def traced(self, results: Iterator[Any]) -> Iterator[Any]:
        """Note where each result comes from, if bad ones are kept. The cursor has moved on when they are found."""
        if self._policy.on_error != "keep":
            return results
        return self._with_marks(results)

    def _with_marks(self, results: Iterator[Any]) -> Iterator[Any]:
        for result in results:
            self._marks.append(self._cursor.mark())
            yield result

    def start_batch(self) -> None:
        self._marks.clear()

    def good_ranges(
        self, count: int, check: Callable[[slice], object], result_at: Callable[[int], object]
    ) -> list[slice]:
        """Return the ranges of a batch that pass `check`, in order, and set aside the results that fail it alone."""
        good = []
        stack = [slice(0, count)]
        while stack:
            rows = stack.pop()
            task().progress()
            try:
                check(rows)
            except Exception as error:
                if not _is_about_result(error):
                    raise
                middle = (rows.start + rows.stop) // 2
                if middle > rows.start:
                    stack += [slice(middle, rows.stop), slice(rows.start, middle)]
                else:
                    mark = self._marks[rows.start] if len(self._marks) == count else CursorMark()
                    self._set_aside(result_at(rows.start), error, mark)
            else:
                good.append(rows)
        return good

    def _set_aside(self, result: object, error: Exception, mark: CursorMark) -> None:
        self.counts.records += 1
        self.set_aside_count += 1
        # Without a record, the cursor knows only a batch.
        position = None if mark.record is msgspec.UNSET else mark.position()
        self._bad_records.failed(self._policy, position, result, str(error), counted_as=self._counted)


def converted_results(convert: Callable[[Any], Any], results: Iterable[object]) -> Iterator[Any]:
    """Convert the last results of a task one at a time, without those that their function's `on_error` sets aside."""
    screen: ResultScreen | None = task().result_screen
    return screen.each(convert, results) if screen and screen.skips else map(convert, results)
