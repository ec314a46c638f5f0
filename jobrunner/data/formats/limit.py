"""Reading only the first records of a split, for the run option `limit`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping, Sequence
from typing import Any

import msgspec

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.read_context import ReadContext, SkipRecord
from jobrunner.data.formats.readers import open_file_range
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.support.ids import RecordPosition
from jobrunner.support.spec.plan_values import FileRange, InputPlan, PlannedInput


class RecordBudget:
    """A limit on the total number of records that are read from several file ranges."""

    def __init__(self, count: int) -> None:
        self.left = count

    def open_file_range(
        self,
        plan: InputPlan,
        files: Sequence[PlannedInput],
        file_range: FileRange,
        counters: MutableMapping[str, int],
        skip_record: SkipRecord,
        *,
        batches: bool = False,
        progress: Callable[[], None] | None = None,
        scratch_directory: Callable[[], str | None] = lambda: None,
    ) -> RecordReader:
        """Like `formats.readers.open_file_range`, but the reader stops when the budget is used up."""
        bad_records_seen: list[tuple[RecordPosition, str, str]] = []
        # `_LimitedReader` applies the real policy.
        skipping_plan = msgspec.structs.replace(plan, bad_records="skip")
        reader = open_file_range(
            skipping_plan,
            files,
            file_range,
            counters,
            lambda *bad: bad_records_seen.append(bad),
            batches=batches,
            progress=progress,
            scratch_directory=scratch_directory,
        )
        context = ReadContext()
        if plan.bad_records != "fail":
            context = ReadContext(skip_record=skip_record)
        return _LimitedReader(reader, self, bad_records_seen, context)


class _LimitedReader(RecordReader):
    """A reader that stops when the budget is used up. It ignores bad records that were parsed beyond that point."""

    def __init__(
        self,
        reader: RecordReader,
        budget: RecordBudget,
        bad_records_seen: list[tuple[RecordPosition, str, str]],
        context: ReadContext,
    ) -> None:
        self._reader = reader
        self._budget = budget
        self._bad_records_seen = bad_records_seen
        self._context = context

    def __iter__(self) -> Iterator[list[Any]]:
        return self._until_budget_is_used(iter(self._reader))

    def batches(self) -> Iterator[pa.RecordBatch]:
        return self._until_budget_is_used(self._reader.batches())

    def position(self, record: int) -> RecordPosition | None:
        return self._reader.position(record)

    def positions(self, count: int) -> RecordReader:
        return self._reader.positions(count)

    def _until_budget_is_used(self, chunks: Iterator[Any]) -> Iterator[Any]:
        budget = self._budget
        for chunk in chunks:
            count = len(chunk)
            if count >= budget.left:
                remaining = budget.left
                budget.left = 0
                last_position = None
                # Finding a position is slow.
                if self._bad_records_seen:
                    last_position = self._reader.position(remaining - 1)
                self._report_bad_records(last_position)
                yield chunk[:remaining]
                return
            budget.left -= count
            self._report_bad_records(None)
            yield chunk
        self._report_bad_records(None)

    def _report_bad_records(self, last: RecordPosition | None) -> None:
        """Report the bad records, except for those that are known to follow the record at `last`."""
        for position, text, reason in self._bad_records_seen:
            is_later = last is not None and 0 <= last.offset < position.offset
            if not is_later:
                self._context.bad_record(position.url, position.offset, text=text, reason=reason)
        self._bad_records_seen.clear()
