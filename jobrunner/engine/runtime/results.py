"""The destination of a stage function's results, which is the same for map and reduce attempts.

    results ─┬─► FinalOutputs ─► staged parts ─► OutputResult
             ├─► MapOutputWriter ─► block file of pairs ─► MapResult
             └─► BatchWriter ─► block file of batches ─► MapResult

The form of the results (`gives`), such as Python records or Arrow tables, selects the method that writes them.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from itertools import chain, starmap
from pathlib import Path
from typing import Any, Protocol

import pyarrow as pa

from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.engine.functions.aggregate import is_fold
from jobrunner.engine.functions.context import Task
from jobrunner.engine.functions.reducers import is_built_in_reducer
from jobrunner.engine.functions.timing import reporting_fallbacks
from jobrunner.engine.functions.traits import Gives, traits_of
from jobrunner.engine.functions.user_function import combiner_of
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.planner.plan import JobPlan, StagePlan
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.bad_results import ResultScreen
from jobrunner.engine.runtime.outputs import FinalOutputs, SidePartitions, block_report, open_outputs
from jobrunner.engine.runtime.progress import StepTimer, with_progress
from jobrunner.engine.shuffle.kernels.groups import GroupIterator
from jobrunner.engine.shuffle.map_side.batch_writer import BatchWriter
from jobrunner.engine.shuffle.map_side.writer import NO_ROWS, BlockSummary, MapOutputWriter, write_partitions
from jobrunner.engine.shuffle.repartition import RowForwarder, sampled_range_bounds
from jobrunner.engine.shuffle.timing import stopwatch
from jobrunner.protocol.values import BAD_RECORDS, TaskKind
from jobrunner.protocol.worker import MapResult, OutputResult
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spec.file_counts import ROWS_TO_WRITE
from jobrunner.support.spec.notes import AttemptNotes

_OUTPUT_METHODS: dict[Gives, Callable[[FinalOutputs, Iterable[Any]], int]] = {
    "records": FinalOutputs.write,
    "row_lists": FinalOutputs.write_row_lists,
    "tables": FinalOutputs.write_tables,
    "shuffle_rows": FinalOutputs.write_shuffle_rows,
    "batches": FinalOutputs.write_batches,
}


class TaskRunner(Protocol):
    """The function of a map or reduce attempt, applied to its input."""

    task: Task
    bad: BadRecords
    gives: Gives
    result_policy: ErrorPolicy | None  # That of the user's function whose results are written.
    written: int  # The number of records written. The writer of the results sets it.

    def results(self) -> Iterator[Any]:
        """Return the results. No user code runs before the first is requested."""
        ...

    def locate_errors(self) -> AbstractContextManager[None]:
        """Add the function's name and the current record or key to errors raised in the `with` block."""
        ...

    def tally(self) -> tuple[dict[str, int], AttemptNotes]: ...


def write_results(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StageFunctions,
    runner: TaskRunner,
    input_digest: int,
    after_calls: Callable[[], None],
) -> MapResult | OutputResult:
    """Write all results of an attempt, and return its report. Propagates errors from user code and I/O."""
    stage = plan.stage(run.start.attempt.stage)
    is_reduce = stage.kind is TaskKind.REDUCE
    if runner.result_policy is not None:
        runner.task.result_screen = ResultScreen(runner.result_policy, "writing" if stage.has_results else "storing")
    if stage.has_results:
        # The results are the records of an output, rather than the input of another function.
        write = _OUTPUT_METHODS[runner.gives]
        if traits_of(code.reduce if is_reduce else code.map).runs_program:  # A Hadoop Streaming program.
            write = FinalOutputs.write_columns
        with open_outputs(plan, run, runner.task) as outputs:
            runner.bad.store = partial(outputs.named.write_reserved, BAD_RECORDS)
            with runner.locate_errors(), reporting_fallbacks("write"):
                results = with_progress(runner.results(), runner.task.progress)
                _count_results(runner, write(outputs, results))
            after_calls()
            _discount_unwritten_rows(runner.task)
            runner.bad.flush()
            return outputs.finish(input_digest, runner.tally)

    if is_reduce and runner.gives == "shuffle_rows":
        summary = _store_sorted(run, stage, runner, input_digest)
    else:
        summary = _store(run, plan, code, runner, input_digest, after_calls)

    stopwatch.add_bytes("reduce" if is_reduce else "write", summary.bytes)
    # Weights are the sizes of the largest partitions and keys.
    is_partitioned = not is_reduce or stage.batch_partitions > 0
    has_weights = summary is not NO_ROWS and is_partitioned and not runner.task.hides_sizes
    return block_report(run.start, summary, input_digest, runner.tally, has_weights=has_weights)


def _count_results(runner: TaskRunner, written: int) -> None:
    runner.written = written
    if runner.task.result_screen is not None:
        runner.task.result_screen.counts.records += written


def _discount_unwritten_rows(task: Task) -> None:
    """Correct the count for `min_rows`, which is taken before the writer sets aside the rows that it cannot write."""
    if task.result_screen is not None and ROWS_TO_WRITE in task.counters:
        task.count(ROWS_TO_WRITE, -task.result_screen.set_aside_count)


def _store(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StageFunctions,
    runner: TaskRunner,
    input_digest: int,
    after_calls: Callable[[], None],
) -> BlockSummary:
    stage = plan.stage(run.start.attempt.stage)
    task = runner.task
    side = SidePartitions(plan, run.start, task)
    runner.bad.store = partial(side.named.write_reserved, BAD_RECORDS)

    results = runner.results()
    combines = code.combine is not None or (is_fold(code.reduce) and not is_built_in_reducer(code.reduce))
    if plan.named_outputs and stage.kind is TaskKind.MAP and (combines or code.partition is not None):
        # Combiners and partitioners must not write named outputs.
        results = side.named.allow_only_during(results)

    with ExitStack() as stack:
        writer: BatchWriter | MapOutputWriter
        if runner.gives == "partitioned":
            # Record batches that the function has assigned to partitions itself.
            writer = stack.enter_context(_batch_writer(run, stage, task))
        else:
            writer = _pair_writer(run, stage, code, task)

        with runner.locate_errors():
            _count_results(runner, _add_results(writer, runner, results))
        after_calls()
        task.progress()
        runner.bad.flush()

        side_partitions, has_side_rows = side.partitions()
        # Write no file: readers skip outputs of 0 bytes.
        if writer.empty and not has_side_rows:
            return NO_ROWS

        summary = writer.finish(runner.tally, input_digest, side_partitions)

    # Raises if a partition function has tried to write to a named output.
    side.named.flush()
    return summary


def _add_results(writer: BatchWriter | MapOutputWriter, runner: TaskRunner, results: Iterator[Any]) -> int:
    if isinstance(writer, BatchWriter):
        return sum(starmap(writer.add, results))
    if runner.gives == "records":
        count = writer.add(results, runner.task.progress)
    elif runner.gives == "shuffle_rows":
        count = sum(map(writer.add_rows, results))
    else:
        count = sum(map(writer.add_table, results))
    writer.end()
    return count


def _batch_writer(run: ipc.ExecuteAttempt, stage: StagePlan, task: Task) -> BatchWriter:
    return BatchWriter(
        scratch_dir=Path(run.scratch),
        path=Path(run.block_file),
        attempt=run.start.attempt,
        token=run.start.token,
        partitions=stage.batch_partitions,
        header_partitions=stage.header_partitions,
        plan=stage.shuffle,
        progress=task.progress,
        hot_keys=task.hot_keys,
    )


def _pair_writer(run: ipc.ExecuteAttempt, stage: StagePlan, code: StageFunctions, task: Task) -> MapOutputWriter:
    scratch = run.scratch
    range_bounds = stage.shuffle.range_bounds
    if stage.kind is TaskKind.REDUCE:
        # `code` and `range_bounds` describe the stage's input shuffle, not its output.
        scratch += "/given"
        code = StageFunctions()
        range_bounds = None
    elif isinstance(code.map, RowForwarder) and code.map.by_range:
        range_bounds = sampled_range_bounds(stage.output_partitions)

    return MapOutputWriter(
        scratch_dir=scratch,
        path=run.block_file,
        attempt=run.start.attempt,
        token=run.start.token,
        reducers=stage.output_partitions,
        plan=stage.shuffle,
        combine=combiner_of(code),
        partition_fn=None if range_bounds is not None else code.partition,
        is_reduced=code.reduce is not None,
        range_bounds=range_bounds,
        groups=GroupIterator(StepTimer(task.progress)),
    )


def _store_sorted(run: ipc.ExecuteAttempt, stage: StagePlan, runner: TaskRunner, input_digest: int) -> BlockSummary:
    """Stream a reducer's shuffle rows to the block file. They are already sorted, so they need no buffer."""

    def counted_batches() -> Iterator[pa.RecordBatch]:
        for rows in runner.results():
            runner.written += len(rows)
            yield rows

    path = Path(run.block_file)
    start = run.start
    batches = counted_batches()
    with runner.locate_errors():
        first = next(batches, None)
        if first is None:
            return NO_ROWS
        partitions = [chain((first,), batches)]
        return write_partitions(path, partitions, stage.shuffle, start.attempt, start.token, input_digest, runner.tally)
