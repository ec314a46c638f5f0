"""Execution of reduce attempts, and of merge attempts for split partitions.

    map outputs ─► fetch ─► merge ─┬─► reduce() ─┬─► final output, staged ─► OutputDone
                                   │             └─► block file ─► MapDone   (another step follows)
                                   └─► fold ─► block file ─► MapDone         (part of a split partition)

All input is fetched before user code runs, so lost map output is detected before any work is wasted.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import pyarrow as pa

from jobrunner.failpoints import failpoint
from jobrunner.formats.outputs import BadOutput
from jobrunner.functions.context import Task, running
from jobrunner.functions.decorators import gives_of, takes_of, takes_task
from jobrunner.functions.keys import UnsupportedKey
from jobrunner.functions.reducers import BadValue, BuiltinReducer
from jobrunner.functions.user_function import BadPair, function_name, prepare_function
from jobrunner.graph.stages import StageFunctions
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import MapDone, OutputDone
from jobrunner.runtime import ipc
from jobrunner.runtime.inputs import FILES, FetchedInput, TaskStorage, fetch_input
from jobrunner.runtime.outputs import FinalOutputs, SidePartitions, open_outputs
from jobrunner.runtime.results import store_batches
from jobrunner.runtime.user_code import ProgressMeter, StepTimer, name_function_in_errors, raised_by_user
from jobrunner.shuffle.files.blocks import block_path
from jobrunner.shuffle.files.merge import merge_all
from jobrunner.shuffle.files.runs import Run
from jobrunner.shuffle.kernels.columns import plain_cells, plain_columns
from jobrunner.shuffle.kernels.groups import NO_KEY, Groups
from jobrunner.shuffle.map_side.writer import NO_ROWS, MapOutputWriter, write_block
from jobrunner.shuffle.reduce_side.reduce import gives_rows, pairs_of, reduce_partition, reduce_rows, reduce_tables
from jobrunner.shuffle.timing import stopwatch
from jobrunner.spec.notes import AttemptNotes, empty_tally
from jobrunner.spec.plan_values import ShufflePlan
from jobrunner.system.files import empty_directory


def _limits(plan: JobPlan, run: ipc.ExecuteAttempt) -> ShufflePlan:
    """Return the plan of the shuffle that a reduce or merge attempt reads."""
    start = run.start
    if start.kind is TaskKind.MERGE:  # The masters add merge stages, so the plan does not have them.
        return plan.stage(start.inputs[0].stage).shuffle
    return plan.stage(start.attempt.stage).shuffle


def _write_side_partition(
    run: ipc.ExecuteAttempt, plan: JobPlan, task: Task, on_fetched: Callable[[], None], storage: TaskStorage
) -> OutputDone | MapDone:
    """Write the rows that the previous stage has stored for a side stage. Raises BadOutput, LostOutput, OSError."""
    stage = plan.stage(run.start.attempt.stage)
    fetched = fetch_input(run, plan, stage.shuffle, task)
    on_fetched()
    stopwatch.switch("reduce")
    with open_outputs(plan, run, task, storage) as outputs:
        for rows in merge_all(_watched(fetched.runs, task), stage.shuffle, Path(run.scratch), None):
            outputs.write_side_partition(pairs_of(rows))
        return outputs.finish(fetched.input_digest, empty_tally)


def run_reduce(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StageFunctions,
    progress: Callable[[], None],
    on_fetched: Callable[[], None],
    *,
    storage: TaskStorage = FILES,
) -> OutputDone | MapDone:
    """Run a reduce attempt, calling `on_fetched` once all input is fetched.

    Raises LostOutput and propagates errors from user code and I/O.
    """
    failpoint("reduce.start")
    stopwatch.begin("fetch")
    scratch = Path(run.scratch)
    task = Task(run.start.attempt, plan.params, str(scratch / "user"), on_progress=progress, plan=plan)
    try:
        if plan.stage(run.start.attempt.stage).is_side:
            with running(task):  # A custom format may use task() and param().
                return _write_side_partition(run, plan, task, on_fetched, storage)
        fetched = fetch_input(run, plan, _limits(plan, run), task)
        failpoint("reduce.fetched")
        stopwatch.switch("reduce")
        on_fetched()
        with running(task):
            if plan.stage(run.start.attempt.stage).has_results:
                return _reduce_to_output(run, plan, code, task, fetched, storage)
            if plan.stage(run.start.attempt.stage).batch_partitions:
                return _reduce_to_batches(run, plan, code, task, fetched)
            return _reduce_to_block(run, plan, code, task, fetched, scratch)
    finally:
        empty_directory(run.scratch)


def run_merge(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StageFunctions,
    progress: Callable[[], None],
    on_fetched: Callable[[], None],
) -> MapDone:
    """Merge the rows of a split partition from a range of maps into one block file.

    Only partitions with built-in reducers are split, because their partial results can be folded again, in map order.
    """
    failpoint("merge.start")
    attempt = run.start.attempt
    token = run.start.token
    scratch = Path(run.scratch)
    task = Task(attempt, plan.params, str(scratch / "user"), on_progress=progress)
    assert isinstance(code.reduce, BuiltinReducer)
    stopwatch.begin("fetch")
    try:
        fetched = fetch_input(run, plan, _limits(plan, run), task)
        failpoint("merge.fetched")
        on_fetched()
        stopwatch.switch("merge")
        with name_function_in_errors(f"reduce function {function_name(code.reduce)}"):
            batches = merge_all(_watched(fetched.runs, task), _limits(plan, run), scratch, code.reduce)
            path = block_path(Path(run.directory, "blocks"), attempt, token)
            summary = write_block(path, batches, _limits(plan, run), attempt, token, fetched.input_digest)
        return MapDone(
            attempt=attempt,
            token=token,
            digest=summary.digest,
            rows=summary.rows,
            bytes=summary.bytes,
            counters={},
            input_digest=fetched.input_digest,
        )
    finally:
        empty_directory(run.scratch)


@contextmanager
def _name_key_in_errors(groups: Groups) -> Iterator[None]:
    """Add the current key to MemoryErrors and to errors raised by the reduce function."""
    try:
        yield
    except Exception as error:
        if groups.key is NO_KEY:
            raise
        if isinstance(error, MemoryError):
            error.args = (f"{error}; at key {groups.key!r:.200}",)
        elif raised_by_user(error):
            error.add_note(f"(at key {groups.key!r:.200})")
        raise


class _RowCounter:
    """A row counter for a stream of record batches."""

    def __init__(self) -> None:
        self.rows = 0

    def watch(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            self.rows += len(batch)
            yield batch


def _reduce_to_output(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StageFunctions,
    task: Task,
    fetched: FetchedInput,
    storage: TaskStorage,
) -> OutputDone | MapDone:
    limits = _limits(plan, run)
    scratch = Path(run.scratch)
    runs = _watched(fetched.runs, task)
    groups = Groups(StepTimer(task.progress))
    with open_outputs(plan, run, task, storage) as outputs:
        with (
            name_function_in_errors(f"reduce function {function_name(code.reduce)}", BadOutput, BadPair),
            _name_key_in_errors(groups),
        ):
            if gives_rows(code.reduce) and not limits.sort_values:
                records = _write_rows(outputs, reduce_rows(runs, code.reduce, limits, scratch))
            elif takes_task(code.reduce):
                records = outputs.write_columns(reduce_tables(runs, code.reduce, limits, scratch))
            elif gives_of(code.reduce) == "batches":
                results = _results(fetched, code, task, limits, scratch, groups)
                records = outputs.write_batches(ProgressMeter(task.progress).watch(results))
            else:
                results = _results(fetched, code, task, limits, scratch, groups)
                records = outputs.write(ProgressMeter(task.progress).watch(results))
        return outputs.finish(fetched.input_digest, lambda: _tally(task, records))


def _results(
    fetched: FetchedInput, code: StageFunctions, task: Task, limits: ShufflePlan, scratch: Path, groups: Groups
) -> Iterator[Any]:
    if takes_of(code.reduce) == "stored":
        results: Iterable[Any] = prepare_function(code.reduce).call(fetched.stored)
        return iter(results)
    return reduce_partition(_watched(fetched.runs, task), code.reduce, limits, scratch, groups)


def _reduce_to_batches(
    run: ipc.ExecuteAttempt, plan: JobPlan, code: StageFunctions, task: Task, fetched: FetchedInput
) -> MapDone:
    output = _RowCounter()
    groups = Groups(StepTimer(task.progress))

    def fill(add: Callable[[Iterable[Any]], int], side: SidePartitions) -> None:
        with _name_key_in_errors(groups):
            output.rows = add(_results(fetched, code, task, _limits(plan, run), Path(run.scratch), groups))

    return store_batches(run, plan, task, fill, fetched.input_digest, lambda: _tally(task, output.rows))


def _reduce_to_block(
    run: ipc.ExecuteAttempt, plan: JobPlan, code: StageFunctions, task: Task, fetched: FetchedInput, scratch: Path
) -> MapDone:
    """Write the output for the next step: a block file with one partition, ordered by key."""
    attempt = run.start.attempt
    token = run.start.token
    limits = _limits(plan, run)
    path = block_path(Path(run.directory, "blocks"), attempt, token)
    output = _RowCounter()
    side = SidePartitions(plan, run.start, task)
    runs = _watched(fetched.runs, task)
    groups = Groups(StepTimer(task.progress))

    def tally() -> tuple[dict[str, int], AttemptNotes]:
        return _tally(task, output.rows)

    with (
        name_function_in_errors(f"reduce function {function_name(code.reduce)}", BadPair, BadValue, UnsupportedKey),
        _name_key_in_errors(groups),
    ):
        if gives_rows(code.reduce) and not limits.sort_values and not plan.stage(attempt.stage).side_partitions:
            rows = output.watch(reduce_rows(runs, code.reduce, limits, scratch))
            summary = write_block(path, rows, limits, attempt, token, fetched.input_digest, tally)
        else:
            writer = MapOutputWriter(
                scratch_dir=scratch / "given",
                path=path,
                attempt=attempt,
                token=token,
                reducers=1,
                plan=limits,
                is_reduced=False,
            )
            if takes_task(code.reduce):
                output.rows = sum(map(writer.add_table, reduce_tables(runs, code.reduce, limits, scratch)))
            else:
                output.rows = writer.add(_results(fetched, code, task, limits, scratch, groups), task.progress)
            side_partitions, has_side_rows = side.partitions()
            if writer.empty and not has_side_rows:
                summary = NO_ROWS
            else:
                summary = writer.finish(tally, fetched.input_digest, side_partitions)
    stopwatch.moved("reduce", summary.bytes)
    counters, notes = tally()
    return MapDone(
        attempt=attempt,
        token=token,
        digest=summary.digest,
        rows=summary.rows,
        bytes=summary.bytes,
        counters=counters,
        notes=notes,
        input_digest=fetched.input_digest,
    )


def _tally(task: Task, output_records: int) -> tuple[dict[str, int], AttemptNotes]:
    counters = task.counted()
    if output_records:
        counters["reduce.output_records"] = output_records
    return counters, task.notes()


def _watched(runs: Sequence[Run], task: Task) -> list[Run]:
    return [WatchedRun(run, task.progress) for run in runs]


def _write_rows(outputs: FinalOutputs, batches: Iterator[pa.RecordBatch]) -> int:
    """Write shuffle rows as pairs, in columnar form if the format supports it, and return their number."""
    first = next(filter(len, batches), None)
    if first is None:
        return outputs.write(())
    with outputs.writing_pairs() as writer:
        for rows in chain((first,), batches):
            if writer.accepts_cells:
                cells = plain_cells(rows)
                if cells and writer.write_cells(*cells):
                    continue
            columns = plain_columns(rows)
            if columns is None or not writer.write_columns(*columns):
                writer.write_pairs(pairs_of(rows))
    return writer.records


class WatchedRun:
    """A run that reports progress for each batch that is read from it."""

    def __init__(self, run: Run, progress: Callable[[], None]) -> None:
        self._run = run
        self._progress = progress

    @property
    def peak(self) -> int:
        return self._run.peak

    def batches(self) -> Iterator[pa.RecordBatch]:
        for batch in self._run.batches():
            self._progress()
            yield batch
