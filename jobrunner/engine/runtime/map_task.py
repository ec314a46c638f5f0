"""Execution of map attempts.

    input split ─────────────┬─► InputReader ─► stage function ─► write_results
    earlier stages' output ──┘

An attempt's pairs form one lazy stream. The points at which the shuffle batches, combines and spills them depend only
on the data, never on timing, so every attempt of a task writes the same output.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec

from jobrunner.data.formats.outputs import BadOutput
from jobrunner.engine.functions.context import Task, running
from jobrunner.engine.functions.keys import UnsupportedKey
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.engine.functions.slot_state import stage_cache
from jobrunner.engine.functions.traits import is_batch, is_stage_function, traits_of
from jobrunner.engine.functions.user_function import BadPair, BadResult, UserFunction, forward, prepare_map, short_name
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.planner.plan import JobPlan, StagePlan
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.adapters import InputReader, map_results
from jobrunner.engine.runtime.inputs import MapInput, SplitInput, StepOutput, fetch_input, new_bad_records, new_task
from jobrunner.engine.runtime.preloading import take_over_preload
from jobrunner.engine.runtime.results import write_results
from jobrunner.engine.runtime.user_code import UserCodeError, name_function_in_errors, source_of_results
from jobrunner.engine.shuffle.reduce_side.fetch import OutputTracker
from jobrunner.engine.shuffle.timing import stopwatch
from jobrunner.protocol.worker import MapResult, OutputResult
from jobrunner.support.errors import BadInput
from jobrunner.support.failpoints import failpoint
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spec.file_counts import RESCANNED
from jobrunner.support.spec.notes import INPUT_LEFT_UNREAD, AttemptNotes
from jobrunner.support.system.files import empty_directory

_OUTPUT_ERRORS = (UnsupportedKey, BadPair, BadValue, BadOutput)


def run_map(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    code: StageFunctions,
    progress: Callable[[], None],
    tracker: OutputTracker | None,
    after_calls: Callable[[], None] = lambda: None,
) -> MapResult | OutputResult:
    """Run a map attempt. `tracker` finds the new location of any upstream output that is lost.

    Raises LostOutput and propagates errors from user code and I/O.
    """
    failpoint("map.start")
    stage = plan.stage(run.start.attempt.stage)
    stopwatch.begin("fetch" if run.outputs else "map")
    task = new_task(run, plan, progress)
    take_over_preload(task)

    # Each of the job's inputs has its own map function.
    if code.maps and stage.reads_splits:
        code = code.for_source(plan.split(plan.split_index(run.start.attempt)).source)
    try:
        records, input_digest = _open_input(
            run, plan, stage, task, tracker, stops_early=traits_of(code.map).stops_early
        )
        with running(task):
            function = prepare_map(code, plan.input.timeout_s)
            mapper = MapRunner(records, function, task, name=_name_of_map(code, stage), has_results=stage.has_results)
            result = write_results(run, plan, code, mapper, input_digest, after_calls)
        stopwatch.add_bytes("read", records.bytes)
        return result
    finally:
        empty_directory(run.scratch)


def _name_of_map(code: StageFunctions, stage: StagePlan) -> str:
    """Return the name under which the calls of a Job's map function are counted, or "" for any other function.

    The name has no line number, because a resumed run adds up the counts of tasks from before and after an edit.
    """
    if code.map is forward or is_stage_function(code.map) or is_batch(code.map):
        return ""
    name = short_name(code.map)
    if code.maps:
        name += f" of input {code.maps.index(code.map) + 1}"
    if stage.name != "map":
        name += f" in {stage.name}"
    return name


def _open_input(
    run: ipc.ExecuteAttempt,
    plan: JobPlan,
    stage: StagePlan,
    task: Task,
    tracker: OutputTracker | None,
    *,
    stops_early: bool,
) -> tuple[MapInput, int]:
    """Return the attempt's records, and the digest of the map output that it reads."""
    bad = new_bad_records(run, plan)
    input_digest = 0
    if run.outputs:  # The outputs of earlier stages that this attempt reads.
        fetched = fetch_input(run, plan, stage.shuffle, task, tracker)
        input_digest = fetched.input_digest
        stopwatch.switch("map")
        if not stage.reads_splits:
            return StepOutput(fetched, bad), input_digest
    else:
        # Free what earlier tasks have built from broadcasts.
        stage_cache.cache_clear()
    split = plan.split(plan.split_index(task.attempt_id))
    limit = dict(plan.split_limits).get(split.number, 0)
    return SplitInput(plan, split, task, bad, limit=limit, stops_early=stops_early), input_digest


class MapRunner:
    """Applies a map function to an attempt's input. With a `name`, the calls of its function are counted."""

    def __init__(
        self, records: MapInput, function: UserFunction, task: Task, *, name: str = "", has_results: bool = False
    ) -> None:
        self.function = function
        self.task = task
        self.gives = function.traits.gives  # The form of the function's results, such as "records" or "batches".
        self.written = 0  # The number of output records, which `write_results` counts.
        self.bad = records.bad
        self._source_of_results = source_of_results("map", function.name, function.traits)
        self._input = records
        self._reader = InputReader(records, task)

        plan = self.bad.plan
        self._policy = ErrorPolicy(plan.on_error, plan.retries, name, plan.timeout_s) if name else None
        self.result_policy = function.traits.result_policy or (self._policy if has_results else None)

    def results(self) -> Iterator[Any]:
        return map_results(self.function, self._reader, self._policy)

    def tally(self) -> tuple[dict[str, int], AttemptNotes]:
        """Return the attempt's nonzero counters, and its notes, such as warnings and bad records."""
        bad = self.bad
        if bad.is_repeated_read:
            return {}, AttemptNotes()

        has_stopped_early = self.function.traits.stops_early and not self._reader.has_reached_end
        if self._input.is_cut_short(has_stopped_early=has_stopped_early):
            self.task.dismissed.add(INPUT_LEFT_UNREAD)

        if bad.plan.bad_records != "fail" and isinstance(self._input, SplitInput):
            key = f"nothing parsed in source {bad.source}"
            if self._reader.records:
                self.task.dismissed.add(key)
            elif message := bad.nothing_parsed_error():
                self.task.provisional_errors[key] = message

        built_in = {**self._input.counters(self._reader.records), "map.output_records": self.written}
        if self.function.traits.is_rescan:
            built_in[RESCANNED] = self._reader.records
        nonzero = {name: count for name, count in built_in.items() if count}
        notes = msgspec.structs.replace(
            self.task.notes(),
            bad_records=bad.by_file,
            calls=bad.counted_calls(),
            reasons=bad.by_reason,
            carrier_rows=bad.store_count + self.task.summary_rows,
            rows_read=self._input.shuffled_rows(self._reader.records),
            undecodable_lines=self._input.undecodable_lines(),
        )
        return {**self.task.counter_values(), **nonzero, **bad.counters}, notes

    @contextmanager
    def locate_errors(self) -> Iterator[None]:
        """Wrap errors in a UserCodeError with the position of the current record.

        Errors about invalid results name the function. An invalid pair has no position, because the cursor has moved
        on by the time that the pair is checked.
        """
        try:
            with name_function_in_errors(self._source_of_results, *_OUTPUT_ERRORS):
                yield
        except BaseException as error:
            if isinstance(error, UnicodeDecodeError) and self.gives == "tables":
                remedy = "set input.encoding correctly, or set input.errors = replace"
                error.add_note(f"a column contains undecodable bytes: {remedy}")
            is_copy = self.function.traits.functions == ()
            if isinstance(error, BadOutput) and is_copy and isinstance(self._input, SplitInput):
                error.add_note(f"the record is from {self._input.describe_opened()}")
            mark = self._reader.cursor.mark(is_durable=False)
            position = mark.position()
            is_detected_late = isinstance(error, _OUTPUT_ERRORS) and not isinstance(error, BadResult)
            if position is None or is_detected_late or isinstance(error, BadInput | GeneratorExit):
                raise
            raise UserCodeError(error, position, mark.shown_record()) from error
