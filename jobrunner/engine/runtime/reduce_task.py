"""Execution of reduce attempts.

    map outputs ─► fetch ─► merge ─► stage function ─► write_results

All input is fetched before user code runs, so lost map output is detected before any work is wasted.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa

from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.outputs import BadOutput
from jobrunner.engine.functions.context import Task, running
from jobrunner.engine.functions.keys import UnsupportedKey
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.engine.functions.timing import function_times
from jobrunner.engine.functions.traits import Gives, is_stage_function, traits_of
from jobrunner.engine.functions.user_function import BadPair, function_name, prepare_function
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.planner.plan import JobPlan, StagePlan
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.cursor import RecordCursor
from jobrunner.engine.runtime.inputs import FetchedInput, fetch_input, new_bad_records, new_task
from jobrunner.engine.runtime.outputs import open_outputs
from jobrunner.engine.runtime.progress import StepTimer
from jobrunner.engine.runtime.results import write_results
from jobrunner.engine.runtime.user_code import UserCodeError, name_function_in_errors, raised_by_user, source_of_results
from jobrunner.engine.shuffle.files.merge import merge_all
from jobrunner.engine.shuffle.files.runs import SortedRun, StoredRun, join_small_runs
from jobrunner.engine.shuffle.kernels.groups import NO_KEY, GroupIterator
from jobrunner.engine.shuffle.reduce_side.fetch import OutputTracker
from jobrunner.engine.shuffle.reduce_side.reduce import gives_rows, pairs_of, reduce_partition, reduce_rows
from jobrunner.engine.shuffle.timing import stopwatch
from jobrunner.protocol.worker import MapResult, OutputResult
from jobrunner.support.failpoints import failpoint
from jobrunner.support.spec.notes import AttemptNotes, empty_tally
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.support.system.files import empty_directory


def _write_side_partition(
    run: ipc.ExecuteAttempt, plan: JobPlan, task: Task, fetched: FetchedInput
) -> OutputResult | MapResult:
    """Write the output rows that the previous stage has stored in its block files. Raises BadOutput, OSError."""
    limits = plan.stage(run.start.attempt.stage).shuffle
    with open_outputs(plan, run, task) as outputs:
        for rows in merge_all(_runs_to_merge(fetched.runs, limits, task), limits, Path(run.scratch)):
            outputs.write_side_partition(pairs_of(rows))
        return outputs.finish(fetched.input_digest, empty_tally)


def run_reduce(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StageFunctions,
    progress: Callable[[], None],
    tracker: OutputTracker | None,
    after_calls: Callable[[], None] = lambda: None,
) -> OutputResult | MapResult:
    """Run a reduce attempt. `tracker` finds the new location of any map output that is lost.

    Raises LostOutput and propagates errors from user code and I/O.
    """
    failpoint("reduce.start")
    stopwatch.begin("fetch")
    scratch = Path(run.scratch)
    task = new_task(run, plan, progress)
    task.bad_records = new_bad_records(run, plan)
    stage = plan.stage(run.start.attempt.stage)
    try:
        fetched = fetch_input(run, plan, stage.shuffle, task, tracker)
        failpoint("reduce.fetched")
        stopwatch.switch("reduce")
        with running(task):
            if stage.is_side:
                return _write_side_partition(run, plan, task, fetched)
            reducer = ReduceRunner(fetched, code.reduce, stage, task, scratch)
            return write_results(run, plan, code, reducer, fetched.input_digest, after_calls)
    finally:
        empty_directory(run.scratch)


class ReduceRunner:
    def __init__(self, fetched: FetchedInput, reducer: Any, stage: StagePlan, task: Task, scratch: Path) -> None:
        self.task = task
        task.cursor = RecordCursor()
        self.bad: BadRecords = task.bad_records
        self.written = 0  # The number of output records, which `write_results` sets.
        self.gives: Gives = "records"
        if is_stage_function(reducer):
            self.gives = traits_of(reducer).gives
        elif gives_rows(reducer) and not stage.shuffle.sort_values and not stage.side_partitions:
            self.gives = "shuffle_rows"  # The pairs stay in the shuffle's encoding, and never become Python values.
        self.result_policy = traits_of(reducer).result_policy
        self._fetched = fetched
        self._reducer = reducer
        self._stage = stage
        self._scratch = scratch
        self._groups = GroupIterator(StepTimer(task.progress))

    def results(self) -> Iterator[Any]:
        return chain.from_iterable(self._call())

    def _call(self) -> Iterator[Iterable[Any]]:
        runs = _runs_to_merge(self._fetched.runs, self._stage.shuffle, self.task)
        if traits_of(self._reducer).takes == "stored":
            # The reducer takes the batches as the maps wrote them, without a merge.
            function_times.shuffled_rows = sum(edge.rows for edge in self._fetched.stored)
            function = prepare_function(self._reducer, "reduce")
            yield function.with_setup_and_close(function.call(self._fetched.stored))
        elif self.gives == "shuffle_rows":
            yield reduce_rows(runs, self._reducer, self._stage.shuffle, self._scratch)
        else:
            yield reduce_partition(runs, self._reducer, self._stage.shuffle, self._scratch, self._groups)

    @contextmanager
    def locate_errors(self) -> Iterator[None]:
        """Add the function's name to errors about its results, and the key to MemoryErrors and user code's errors."""
        error_types: tuple[type[Exception], ...] = (BadPair, BadValue, UnsupportedKey)
        if self._stage.has_results:
            # The results are job output, not the input of another function.
            error_types = (BadPair, BadOutput)
        source = source_of_results("reduce", function_name(self._reducer), traits_of(self._reducer))
        with name_function_in_errors(source, *error_types):
            try:
                yield
            except Exception as error:
                key = self._groups.key
                if key is not NO_KEY and isinstance(error, MemoryError):
                    error.args = (f"{error}; at key {key!r:.200}",)
                elif key is not NO_KEY and raised_by_user(error):
                    error.add_note(f"(at key {key!r:.200})")

                # Only rows that a dataset has spread still have a position.
                mark = self.task.cursor.mark(is_durable=False)
                if (position := mark.position()) and not isinstance(error, error_types):
                    raise UserCodeError(error, position, mark.shown_record()) from error
                raise

    def tally(self) -> tuple[dict[str, int], AttemptNotes]:
        counters = self.task.counter_values()
        if self.written:
            counters["reduce.output_records"] = self.written
        notes = msgspec.structs.replace(
            self.task.notes(),
            bad_records=self.bad.by_file,
            calls=self.bad.counted_calls(),
            reasons=self.bad.by_reason,
            carrier_rows=self.bad.store_count + self.task.summary_rows,
            rows_read=function_times.shuffled_rows,
        )
        return counters | self.bad.counters, notes


def _runs_to_merge(runs: Sequence[StoredRun], limits: ShufflePlan, task: Task) -> list[SortedRun]:
    return [ProgressReportingRun(run, task.progress) for run in join_small_runs(runs, limits)]


class ProgressReportingRun:
    """A sorted run of pairs that reports progress for each batch that is read from it."""

    def __init__(self, run: SortedRun, progress: Callable[[], None]) -> None:
        self.peak_bytes = run.peak_bytes
        self._run = run
        self._progress = progress

    def batches(self) -> Iterator[pa.RecordBatch]:
        for batch in self._run.batches():
            self._progress()
            function_times.shuffled_rows += len(batch)
            yield batch
