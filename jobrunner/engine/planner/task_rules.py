"""The rule for the number of tasks of each stage, with the reason for it. `TaskRules.of` makes the decision.

`task_goals.py` applies a rule to the files of a source, and `build.py` to a shuffle. Neither timing nor an inspection
of the code has a say: a function may keep state between records, so its results depend on which of them share a task.
"""

from collections.abc import Callable
from enum import Enum, auto

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.inputs import unwrapped
from jobrunner.data.formats.source_kinds import MemorySource, QuerySource
from jobrunner.engine.functions.traits import is_expensive, is_fused, traits_of, user_functions
from jobrunner.engine.graph.limits import stage_request
from jobrunner.engine.graph.stages import JobGraph, Source, Stage
from jobrunner.engine.planner.model_tasks import ModelInput
from jobrunner.protocol.client import EdgeKind
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.spelling import option

# An interrupted run loses one task per slot, which is then a tenth of the work.
_SMALL_TASKS_PER_SLOT = 10

# Each task may write a file, so a large cluster gets fewer tasks per slot.
_SMALL_TASKS_MAX = 1_000

# Smaller splits would often have no record.
_SMALL_SPLIT_BYTES_MIN = 32


class Sizing(Enum):
    AS_PARENT = auto()
    FIXED = auto()  # The operation needs exactly `TaskRule.tasks`.
    GIVEN = auto()  # The run's `mappers` or `reducers`.
    SMALL = auto()  # Redoing a lost task costs much more than starting an extra one.
    EVERY_SLOT = auto()  # Even a small input may take long.
    BY_SIZE = auto()


class TaskRule(msgspec.Struct, frozen=True):
    sizing: Sizing = Sizing.BY_SIZE
    reason: str = "by the size of the input"
    tasks: int = 0  # The number that is fixed or given. By size, a small input still has work for this many tasks.
    is_for_expensive_calls: bool = False  # Small partitions must then not be merged into fewer tasks.
    model: ModelInput | None = None  # If set, and the number of rows is known, that decides.

    def tasks_min(self, slots: Callable[[], int], input_bytes: int | None = None) -> int | None:
        """Return the tasks that even a small input gets, or None if its size decides. `slots` may ask the masters."""
        if self.sizing in (Sizing.FIXED, Sizing.GIVEN):
            return self.tasks
        if self.sizing is Sizing.SMALL:
            return _small_task_count(slots(), input_bytes)
        return slots() if self.sizing is Sizing.EVERY_SLOT else None


class TaskRules:
    """The rules of one job, given the options `mappers` and `reducers` of its run."""

    def __init__(self, graph: JobGraph, *, mappers: int | None = None, reducers: int | None = None) -> None:
        self._graph = graph
        self._mappers = mappers
        self._reducers = reducers
        self.before_slow_setup = upstream_stages(graph, lambda stage: _has_slow_setup(stage.function))
        self._before_small_tasks = upstream_stages(graph, lambda stage: self._needs_small_tasks(stage, stage.function))

        # For each stage, the first model among the later stages that have the same tasks.
        self._later_models: dict[str, ModelInput] = {}
        for stage in reversed(graph.stages):
            if stage.parents and not stage.is_reduce and (model := self._model_input(stage, stage.function)):
                self._later_models |= dict.fromkeys(stage.parents, replace(model, waits_on_disk=True))

    def of(self, stage: Stage, source: Source | None = None) -> TaskRule:
        """Return the rule of a stage, or of one of its sources. The first condition that holds decides."""
        source = source or next(iter(stage.sources), None)
        if source is None and not stage.is_reduce:
            return TaskRule(Sizing.AS_PARENT, f"one for each task of {stage.parents[0]}")
        if stage.tasks:
            return TaskRule(Sizing.FIXED, f"{stage.tasks}, as the operation demands", stage.tasks)

        function = source.map if source else stage.function
        is_small = stage.name in self._before_small_tasks or self._needs_small_tasks(stage, function)
        if stage.is_reduce:
            # The submitter has sampled the keys for the default number of ranges.
            is_small = is_small and stage.edge_kind is EdgeKind.SHUFFLE and not stage.samples_input
            if self._reducers and not (is_small and stage.is_spread):
                return TaskRule(Sizing.GIVEN, f"as {option('reducers')} says", self._reducers)
        if self._mappers and (source or is_small):
            return TaskRule(
                Sizing.GIVEN, f"as {option('mappers')} says", self._mappers, is_for_expensive_calls=is_small
            )

        if is_small and (model := self._model_input(stage, function)):
            reason = "ten for each slot, or by the number of rows, because of a model"
            return TaskRule(Sizing.SMALL, reason, is_for_expensive_calls=True, model=model)
        if is_small:
            reason = "up to ten for each slot, because of an expensive function"
            return TaskRule(Sizing.SMALL, reason, is_for_expensive_calls=True)
        if source is None:
            return TaskRule(reason="a multiple of the slots, by the size of the job's input; small ones are merged")
        if stage.name in self.before_slow_setup or _has_slow_setup(function):
            return TaskRule(Sizing.EVERY_SLOT, "at least one for each slot, because of an expensive function")
        if _has_unsized_work(source):
            return TaskRule(Sizing.EVERY_SLOT, "at least one for each slot, because the input's size says little")
        return TaskRule(tasks=stage.useful_tasks)

    def is_expensive(self, stage: Stage) -> bool:
        """Return whether a stage calls an expensive function, or one that needs a GPU."""
        functions: list[object] = [source.map for source in stage.sources] or [stage.function]
        return any(self._has_expensive_calls(stage, function) for function in functions)

    def _model_input(self, stage: Stage, function: object) -> ModelInput | None:
        """Describe the first model that gets a stage's rows: a function with GPUs, or with a setup in its own stage."""
        traits = traits_of(function)
        has_gpus = stage_request(stage.resources, self._graph.resources).milli_gpus > 0
        has_own_stage = bool(stage.parents) and not stage.is_reduce and _has_slow_setup(function)
        if (has_gpus or has_own_stage) and self._needs_small_tasks(stage, function):
            # One of those steps is the model itself.
            return ModelInput(traits.batch_rows, may_add_rows=traits.row_adding_steps > 1)
        later = self._later_models.get(stage.name)
        if later is not None and traits.row_adding_steps:
            return replace(later, may_add_rows=True)
        return later

    def _needs_small_tasks(self, stage: Stage, function: object) -> bool:
        """Return whether repeating the calls of a stage's function would cost much more than starting extra tasks.

        If `limit()` follows, extra tasks are not cheap, because each computes as many records as the limit allows.
        """
        return not traits_of(function).stops_early and self._has_expensive_calls(stage, function)

    def _has_expensive_calls(self, stage: Stage, function: object) -> bool:
        traits = traits_of(function)
        if not user_functions(function):
            return False
        limits = stage.functions.limits
        if traits.has_expensive_calls or (limits and limits.is_expensive) or _has_slow_setup(function):
            return True

        has_gpus = stage_request(stage.resources, self._graph.resources).milli_gpus > 0
        if is_fused(function):
            return has_gpus

        # The other options of a Job describe the calls of its map functions.
        if stage.is_reduce or stage.is_inserted or traits.is_stage_function:
            return False
        policy = ErrorPolicy(retries=self._graph.retries, timeout_s=self._graph.timeout_s)
        return has_gpus or is_expensive(function, limits, policy)


def upstream_stages(graph: JobGraph, predicate: Callable[[Stage], bool]) -> set[str]:
    """Return the stages that decide the task count of a later map stage that satisfies `predicate`."""
    upstream = set[str]()
    for stage in reversed(graph.stages):
        if not stage.is_reduce and (stage.name in upstream or predicate(stage)):
            upstream.update(stage.parents)
    return upstream


def _has_slow_setup(function: object) -> bool:
    """Return whether a function is expensive whatever its options: it is async, or has `setup_slot()`."""
    return any(map(is_expensive, user_functions(function)))


def _has_unsized_work(source: Source) -> bool:
    format = unwrapped(source.format)
    return isinstance(format, Files) or isinstance(format.open_source(), MemorySource | QuerySource)


def _small_task_count(slots: int, input_bytes: int | None) -> int:
    """Return the number of tasks for an expensive function, which is a multiple of `slots`."""
    tasks_max = _SMALL_TASKS_MAX
    if input_bytes is not None:
        tasks_max = min(tasks_max, input_bytes // _SMALL_SPLIT_BYTES_MIN)
    return slots * max(1, min(_SMALL_TASKS_PER_SLOT, tasks_max // slots))
