"""The operators of `checks=` and `min_rows=`. A check is a dataset of offending rows, which must be empty.

    each check ─► RecordFindings ─► CheckVerdict, in one task ─(broadcast)─► the stages that write

`CheckVerdict` emits no records. Its broadcast edge keeps the output from being written before all checks have passed,
and makes the masters repeat the checks if lost rows are recomputed differently. `min_rows` needs no stage: it is
compared with a job counter, which `RecordCounter` or `BatchRowCounter` increments.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import islice

from jobrunner.data.formats.lazy_imports import pa
from jobrunner.dataset.operators.chain import OnBatches, Operator
from jobrunner.engine.functions.context import task
from jobrunner.engine.runtime.progress import with_progress
from jobrunner.support.error_text import counted
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.file_counts import ROWS_TO_WRITE

# The check's name, the number of offending rows in one task, and examples.
Finding = tuple[str, int, list[str]]

_SHOWN_ROWS = 3


class RecordFindings(Operator, frozen=True):
    name: str

    def run(self, items: Iterator[object]) -> Iterator[Finding]:
        examples = [f"{record!r:.300}" for record in islice(items, _SHOWN_ROWS)]
        other_rows = sum(1 for _ in with_progress(items, task().progress))
        if examples:
            yield self.name, len(examples) + other_rows, examples


class BatchFindings(RecordFindings, frozen=True):
    takes = "batches"

    def run(self, items: Iterator["pa.RecordBatch"]) -> Iterator[Finding]:
        from jobrunner.dataset.operators.tables.columns import shown_row  # Lazy, because it imports pyarrow.

        rows = 0
        examples = list[str]()
        for batch in items:
            examples_wanted = min(len(batch), _SHOWN_ROWS - len(examples))
            examples += [f"{shown_row(batch, row)!r:.300}" for row in range(examples_wanted)]
            rows += len(batch)
            task().progress()
        if examples:
            yield self.name, rows, examples


class CheckVerdict(Operator, frozen=True):
    """Fail the job if any check has found rows. The message starts with the counts, because it may be truncated."""

    def run(self, items: Iterator[Finding]) -> Iterator[object]:
        counts = Counter[str]()
        examples = defaultdict[str, list[str]](list)
        for name, rows, first_rows in items:
            counts[name] += rows
            examples[name] = (examples[name] + first_rows)[:_SHOWN_ROWS]
        if not counts:
            return iter(())
        failures = ", ".join(f"check {name!r} found {counted(rows, 'row')}" for name, rows in counts.items())
        lines = [f"{failures}, so nothing was committed"]
        if task().plan.attempt.show_record:
            lines += [f"  {name}: {row}" for name in examples for row in examples[name]]
        raise NonRetryableError("\n".join(lines))


class RecordCounter(Operator, frozen=True):
    """Pass the records through, and count them for `min_rows`."""

    def run(self, items: Iterator[object]) -> Iterator[object]:
        rows = 0
        for record in items:
            rows += 1
            yield record
        task().count(ROWS_TO_WRITE, rows)


class BatchRowCounter(OnBatches, frozen=True):
    """Like `RecordCounter`, for batches."""

    def run(self, items: Iterator["pa.RecordBatch"]) -> Iterator["pa.RecordBatch"]:
        for batch in items:
            task().count(ROWS_TO_WRITE, len(batch))
            yield batch
