"""Immutable job definitions. Constructing them starts nothing and performs no I/O."""

import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal, InvalidOperation
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal, cast

import msgspec

from jobrunner.errors import SpecError
from jobrunner.formats.inputs import InputFormat
from jobrunner.formats.outputs import OutputFormat
from jobrunner.formats.registry import input_format, output_format
from jobrunner.formats.textual.text import Text
from jobrunner.functions.decorators import (
    has_slot_setup,
    is_async,
    is_batch,
    is_fused,
    takes_blocks,
    takes_split,
    user_functions,
)
from jobrunner.functions.rate_limit import CONCURRENCY_MAX, RATE_MAX, RATE_MIN, CallLimits
from jobrunner.functions.reducers import BuiltinReducer, Count, Distinct, Each, First, Max, Min, Sum, refuse_field
from jobrunner.functions.total_order import TotalOrder
from jobrunner.functions.user_function import function_name
from jobrunner.protocol.run_options import Urls
from jobrunner.protocol.values import MAIN_OUTPUT, OUTPUT_NAME, OUTPUT_NAMES, ResourceRequest
from jobrunner.shuffle.kernels.words import WordCounter

if TYPE_CHECKING:
    from jobrunner.spec.job import StageNode

# --- per-task resource requests: CPUs, memory and GPUs ---------------------------------------------------------------

CPUS_MAX = 10_000
GPUS_MAX = 1_000
MEMORY_MAX = 1 << 50
_SIZE = re.compile(r"\s*(?P<number>\d+(\.\d+)?)\s*(?P<unit>[a-z]*)\s*", re.IGNORECASE)
_UNITS = {"": 1, "b": 1} | {
    name: base**power
    for power, letter in enumerate("kmgt", 1)
    for name, base in ((f"{letter}ib", 1024), (f"{letter}i", 1024), (f"{letter}b", 1000))
}


def read_resource_request(
    cpus: float | None = None, memory: int | str | None = None, gpus: int | None = None
) -> ResourceRequest:
    """Validate and return a task's resource request. None means one slot's share. Raises SpecError."""
    return ResourceRequest(
        _milli_cpus(cpus) if cpus is not None else 0, _bytes(memory) if memory is not None else 0, _gpus(gpus)
    )


def _milli_cpus(cpus: object) -> int:
    if isinstance(cpus, bool) or not isinstance(cpus, int | float) or not 0.001 <= cpus <= CPUS_MAX:
        raise SpecError(f"cpus: found {cpus!r}, allowed: a number of CPUs from 0.001 to {CPUS_MAX}")
    return round(cpus * 1000)


def _gpus(gpus: object) -> int:
    if gpus is None:
        return 0
    if isinstance(gpus, bool) or not isinstance(gpus, int) or not 0 <= gpus <= GPUS_MAX:
        raise SpecError(f"gpus: found {gpus!r}, allowed: an integer from 0 to {GPUS_MAX}")
    return gpus


def _bytes(memory: object) -> int:
    """Convert `memory`, a byte count or a string such as "4 GiB", to bytes."""
    match = None
    if isinstance(memory, int | str) and not isinstance(memory, bool):
        match = _SIZE.fullmatch(str(memory))
    unit = None
    if match:
        unit = _UNITS.get(match["unit"].lower())
    try:
        size = 0
        if match and unit:
            size = int(Decimal(match["number"]) * unit)
    except InvalidOperation:
        size = 0
    if not 1 << 20 <= size <= MEMORY_MAX:
        raise SpecError(f"memory: found {memory!r}, allowed: at least 1 MiB, as 4GiB, 500MB or a number of bytes")
    return size


# --- job definitions -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """A map followed by an optional reduce. Chain steps with `Job(steps=[Step(...), Step(...)])`.

    map:         `map(record)` yields (key, value) pairs, or returns a list of pairs or None.
    reduce:      `reduce(key, values)` yields output pairs; `values` is a single-pass iterator. May also be a built-in
                 reducer: Sum(), Count(), Min(), Max(), Mean(), Distinct(), TopK(n), First(), Collect(), Each().
    combine:     Like `reduce`, but applied to one map task's output before the shuffle. May run zero or more times.
    partition:   `partition(key, reducers)` returns the zero-based index of the key's reducer. Pass TotalOrder() to
                 sort the output across all parts.
    sort_values: Pass each key's values to `reduce` in sorted order. The values must have valid key types.
    concurrency: Calls of an `async def` map function that may be in flight in each task. Defaults to 16.
    rate_limit:  Calls of `map` per second, in all tasks together, including retries and speculative attempts.

    Each function may also be a callable object, or a class with `setup`, `__call__` and `close` methods, all three of
    which may yield pairs. Its `setup_slot` method runs once in each process, and the attributes that it assigns are set
    on the object of every task. `map` may be async; its results keep the order of the input.

    The job's last function may yield rows instead of pairs: dicts, dataclasses or pydantic models.

    Raises SpecError if an argument is invalid or the arguments are incompatible.
    """

    map: Callable[..., Any]
    reduce: Any = None
    combine: Any = None
    partition: Callable[..., int] | TotalOrder | None = None
    sort_values: bool = False
    concurrency: int | None = None
    rate_limit: float | None = None

    def __post_init__(self) -> None:
        if not callable(self.map):
            raise _invalid("map", self.map, "a function of one record")
        if is_batch(self.map) and takes_split(self.map):
            raise SpecError("map: found both @batch and @whole_split, allowed: one of them")
        if self.reduce is not None and not _can_reduce(self.reduce):
            raise _invalid("reduce", self.reduce, "a function of key and values, a built-in reducer, or None")
        if self.combine is not None and not _can_reduce(self.combine):
            raise _invalid("combine", self.combine, "a function of key and values, a built-in reducer, or None")
        if self.partition is not None and not callable(self.partition) and not isinstance(self.partition, TotalOrder):
            allowed = "a function of key and number of reducers, TotalOrder(), or None"
            raise _invalid("partition", self.partition, allowed)
        for key in ("reduce", "combine", "partition"):
            if is_async(getattr(self, key)):
                raise SpecError(f"{key}: found an async function, allowed: only as map; add a Step that maps the pairs")
        self._check_builtin_reducers()
        if isinstance(self.map, WordCounter) and (
            self.reduce is None or (isinstance(self.reduce, BuiltinReducer) and not isinstance(self.reduce, Sum))
        ):
            raise _invalid(
                "reduce", self.reduce, "Sum(), or a function that adds, because count_words() gives partial counts"
            )
        if self.reduce is None:
            for key, value in (("combine", self.combine), ("partition", self.partition)):
                if value is not None:
                    raise SpecError(f"{key}: given without reduce, allowed: only together with a reduce function")
            if self.sort_values:
                raise SpecError("sort_values: found True without reduce, allowed: only together with a reduce function")

    def _check_builtin_reducers(self) -> None:
        """Reject combinations that would pass one reducer's partial results to a different function as values."""
        refuse_field("reduce", self.reduce)
        refuse_field("combine", self.combine)
        if self.sort_values and isinstance(self.reduce, BuiltinReducer):
            reason = "allowed: only with a reduce function, or Collect()"
            raise SpecError(f"sort_values: found True with {self.reduce}, whose values have no order; {reason}")
        if isinstance(self.combine, BuiltinReducer) and self.combine != self.reduce:
            if not isinstance(self.combine, Sum | Count | Min | Max | First):
                allowed = "a function, Sum(), Count(), Min(), Max() or First()"
                raise SpecError(f"combine: found {self.combine} with another reduce, allowed: {allowed}")
            if self.sort_values:
                raise SpecError(f"combine: found {self.combine} with sort_values, allowed: a function")


@dataclass(frozen=True, slots=True)
class Input:
    """A fixed job input with its own format and map function, such as `Input("users.csv", Csv(), map=users)`.

    urls:   Files, globs, directories or URLs, as for the `input` of `Job.run`.
    format: Input format, as for the `input_format` of Job.
    map:    Map function for these files. Defaults to the job's.
    """

    urls: Urls
    format: InputFormat | str = "text"
    map: Callable[..., Any] | None = None

    @classmethod
    def from_items(cls, items: Iterable[Any], map: Callable[..., Any] | None = None) -> "Input":
        """Return an input whose records are picklable values, as for the `items` of `Job.run`. Raises SpecError."""
        from jobrunner.formats.values.items import ITEMS_URL, Items

        return cls(ITEMS_URL, Items(items), map)


def _calling_module() -> str:
    """Return the name of the module that is constructing a Job, or "" for code run by `exec`."""
    frame = sys._getframe(1)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("jobrunner."):
        frame = frame.f_back
    name = str(frame.f_globals.get("__name__"))
    if getattr(sys.modules.get(name), "__dict__", None) is frame.f_globals:
        return name
    return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobDefinition:
    """The fields of a `Job`, which documents them. Submission needs only these, so it does not depend on `Job.run`."""

    map: Callable[..., Any] | None = None
    reduce: Any = None
    combine: Any = None
    name: str = ""
    partition: Callable[..., int] | TotalOrder | None = None
    sort_values: bool = False
    input_format: InputFormat | str = "text"
    output_format: OutputFormat | str = "text"
    outputs: Mapping[str, OutputFormat | str] = field(default_factory=dict, hash=False)
    steps: Sequence[Step] = ()
    inputs: Sequence[Input] = ()
    files: Sequence[str | PathLike[str]] = ()
    archives: Sequence[str | PathLike[str]] = ()
    requirements: str | PathLike[str] | Sequence[str] = ()
    depends_on: Sequence[str | PathLike[str]] = ()
    on_error: Literal["fail", "skip", "keep"] = "fail"
    cpus: float | None = None
    memory: int | str | None = None
    gpus: int | None = None
    reuse_processes: bool = False
    concurrency: int | None = None
    rate_limit: float | None = None
    _module: str = field(default_factory=_calling_module, repr=False, compare=False)  # Workers import it first.
    _graph: "tuple[StageNode, ...]" = field(default=(), repr=False)  # How `steps` connect. Set by GraphBuilder.
    # Settings that a front end derives from its own options, as {"section.key": value}. They override all others.
    _settings: Mapping[str, object] = field(default_factory=dict, repr=False, compare=False)
    _named: dict[tuple[int, str], InputFormat] = field(default_factory=dict, init=False, repr=False, compare=False)
    _chain: tuple[Step, ...] = field(default=(), init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        read_resource_request(self.cpus, self.memory, self.gpus)
        output_format(self.output_format)
        if self.on_error not in ("fail", "skip", "keep"):
            raise _invalid("on_error", self.on_error, "'fail', 'skip' or 'keep'")
        if not all(isinstance(source, Input) for source in self.inputs):
            raise _invalid("inputs", self.inputs, "a list of Input(...)")
        if self.inputs and self.input_format != "text":
            raise SpecError("input_format: given together with inputs, allowed: in each Input(..., format)")
        functions = (self.map, self.reduce, self.combine, self.partition, self.sort_values or None)
        if self.steps and any(value is not None for value in functions):
            keys = "map, reduce, combine, partition or sort_values"
            raise SpecError(f"steps: given together with {keys}, allowed: one or the other")
        if not all(isinstance(step, Step) for step in self.steps):
            raise _invalid("steps", self.steps, "a list of Step(...)")
        object.__setattr__(self, "_chain", tuple(self.steps) or (self._only_step(),))
        for source in self.sources:
            if not self._graph:
                replace(self.first, map=cast(Any, source.map))  # Validates this map against the step's other functions.
            if takes_blocks(source.map) and type(source.format) is not Text:
                name = type(source.map).__name__
                raise SpecError(f"input_format: found {source.format}, allowed: 'text', because {name} reads text")
            if is_batch(source.map) and cast(InputFormat, source.format).one_record_per_file:
                raise SpecError("map: found @batch with Files(), allowed: a function of one file, or @whole_split")
        for key, paths in (("files", self.files), ("archives", self.archives), ("depends_on", self.depends_on)):
            if isinstance(paths, str | bytes | PathLike) or not all(isinstance(path, str | PathLike) for path in paths):
                raise _invalid(key, paths, "a list of paths")
        roots = {stage.step for stage in self._graph if not stage.parents}
        for number, step in enumerate(self.chain[1:], 2):
            _check_later_step(step, number, reads_files=number - 1 in roots)
        maps = [source.map for source in self.sources] + [step.map for step in self.chain[1:]]
        if any(map(is_fused, maps)):
            self._check_dataset()
        self._check_limits()
        if self.on_error != "fail" and any(is_batch(function) or takes_split(function) for function in maps):
            reason = "because a map function takes many records at once"
            raise SpecError(f"on_error: found {self.on_error!r}, allowed: 'fail', {reason}")
        self._check_outputs()

    def _check_dataset(self) -> None:
        for name in ("concurrency", "rate_limit"):
            if getattr(self, name) is not None:
                raise SpecError(f"{name}: given for a whole dataset, allowed: for one call, as in map(fn, {name}=10)")
        if self.on_error != "fail":
            fix = "catch the error in a flat_map() function; for unreadable records, set input.bad_records"
            raise SpecError(f"on_error: found {self.on_error!r}, allowed: 'fail' for a dataset; {fix}")

    def _check_outputs(self) -> None:
        last = self.chain[-1].reduce
        reason = output_format(self.output_format).rows_required()
        if reason and not self._graph and isinstance(last, BuiltinReducer | Each):
            fix = "a reduce function that yields rows, or a further step whose map turns each pair into a row"
            raise SpecError(f"reduce: found {last}, which gives (key, value) pairs, but {reason}; allowed: {fix}")
        if not isinstance(self.outputs, Mapping):
            raise _invalid("outputs", self.outputs, 'a dict of names and formats, such as {"rejects": "jsonl"}')
        taken = {MAIN_OUTPUT, *(stage.output for stage in self._graph)}
        for name, format in self.named_outputs.items():
            if not isinstance(name, str) or not OUTPUT_NAME.fullmatch(name) or name in taken:
                raise _invalid("outputs", name, f"names other than {MAIN_OUTPUT!r}, of {OUTPUT_NAMES}")
            if not format.writes_rows():
                found = f"{name!r} with the format {type(format).__name__}, which writes only pairs"
                raise SpecError(f'outputs: found {found}, allowed: a format for rows, such as "jsonl" or "parquet"')

    @property
    def named_outputs(self) -> dict[str, OutputFormat]:
        """The `outputs` with their formats resolved."""
        return {name: output_format(format) for name, format in self.outputs.items()}

    def _check_limits(self) -> None:
        maps = self._maps()
        check_call_limits(self.concurrency, self.rate_limit, [function for some in maps for function in some])
        for step, functions in zip(self.chain, maps, strict=True):
            check_call_limits(step.concurrency, step.rate_limit, functions)
            if step.rate_limit is not None and self.rate_limit is not None:
                raise SpecError("rate_limit: given for both the job and a step, allowed: one or the other")

    def _maps(self) -> list[list[Any]]:
        """Return the map functions of each step. The first has one for each input."""
        maps: list[list[Any]] = [[step.map] for step in self.chain]
        if self._graph:
            return maps
        return [[source.map for source in self.sources], *maps[1:]]

    def limits_of(self, number: int) -> CallLimits | None:
        """Return the limits on the map function of the step with this index, or None if it has none."""
        step = self.chain[number]
        concurrency = step.concurrency or self.concurrency or 0
        if step.rate_limit is not None:
            return CallLimits(concurrency, float(step.rate_limit), group=number + 1)
        if self.rate_limit is not None:
            has_async = any(is_async(function) for some in self._maps() for function in some)
            return CallLimits(concurrency, float(self.rate_limit), is_async_only=has_async)
        if not concurrency:
            return None
        return CallLimits(concurrency)

    @property
    def keeps_processes(self) -> bool:
        """True if a process may run several tasks although the job's functions keep state."""
        others = [(step.reduce, step.combine, step.partition) for step in self.chain]
        functions = (one for some in (*self._maps(), *others) for function in some for one in user_functions(function))
        return self.reuse_processes or any(map(has_slot_setup, functions))

    @property
    def first(self) -> Step:
        """The step that reads the job's input."""
        return self.chain[0]

    @property
    def sources(self) -> tuple[Input, ...]:
        """The `inputs` with formats and map functions resolved, or a single Input without URLs if there are none."""
        if not self.inputs:
            return (Input((), self._format_of(0, self.input_format), self.first.map),)
        return tuple(
            Input(one.urls, self._format_of(index, one.format), one.map or self.first.map)
            for index, one in enumerate(self.inputs)
        )

    def _format_of(self, index: int, format: InputFormat | str) -> InputFormat:
        """Resolve an input's format. A name is resolved once, so that the object that plans the splits also ships."""
        if not isinstance(format, str):
            return input_format(format)
        if (index, format) not in self._named:
            self._named[index, format] = input_format(format)
        return self._named[index, format]

    @property
    def has_uniform_inputs(self) -> bool:
        """True if all inputs have the same format and the same map function."""
        first, *others = self.sources
        if others and self._graph:  # Each input belongs to a different stage.
            return False
        given = [source.format for source in self.inputs]  # Each input with a name has its own format object.
        is_same = all(other.format == first.format for other in others) or given.count(given[0]) == len(given)
        return is_same and all(other.map is first.map for other in others)

    @property
    def chain(self) -> tuple[Step, ...]:
        """The job's steps in order; never empty."""
        return self._chain

    def _only_step(self) -> Step:
        function = self.map or next((source.map for source in self.inputs if source.map is not None), None)
        if function is None or (self.map is None and not all(source.map for source in self.inputs)):
            raise SpecError("map: not given, allowed: a function of one record")
        return Step(
            map=function,
            reduce=self.reduce,
            combine=self.combine,
            partition=self.partition,
            sort_values=self.sort_values,
        )

    @property
    def stages(self) -> "tuple[StageNode, ...]":
        """The job's stage graph, in topological order. Each step is a map stage, and a reduce stage if it has one."""
        return self._with_sampling()[0]

    @property
    def added_steps(self) -> tuple[Step, ...]:
        """The steps of the stages that sample keys for TotalOrder(). Their indices follow those of `chain`."""
        return self._with_sampling()[1]

    @property
    def samples_input(self) -> bool:
        """True if the submitter samples the input for the first step's TotalOrder(), which saves three stages."""
        return isinstance(self.first.partition, TotalOrder) and self.has_uniform_inputs and not self._graph

    def _with_sampling(self) -> "tuple[tuple[StageNode, ...], tuple[Step, ...]]":
        steps = list(self.chain)
        stages = dict[str, "StageNode"]()
        declared = len(steps)
        for stage in self._graph or self._linear_stages():
            is_sorted = stage.is_reduce and isinstance(steps[stage.step].partition, TotalOrder)
            if is_sorted and not (stage.step == 0 and self.samples_input):
                stage = _add_sampling(stage, stages, steps)
            stages[stage.name] = stage
        return tuple(stages.values()), tuple(steps[declared:])

    def _linear_stages(self) -> "tuple[StageNode, ...]":
        from jobrunner.spec.job import StageNode  # Workers import Job too, and do not need this.

        steps = self.chain
        stages = list[StageNode]()
        for number, step in enumerate(steps):
            prefix = f"{number + 1}-" if len(steps) > 1 else ""
            label = label_of(*([step.map] if number else [source.map for source in self.sources]), step.combine)
            stages.append(StageNode(f"{prefix}map", number, parents=(stages[-1].name,) if stages else (), label=label))
            if step.reduce is not None:
                stages.append(reduce_node(f"{prefix}reduce", step, number, (stages[-1].name,)))
        return (*stages[:-1], msgspec.structs.replace(stages[-1], output=MAIN_OUTPUT))


def reduce_node(name: str, step: Step, number: int, parents: tuple[str, ...]) -> "StageNode":
    """Return the reduce stage of `step`, whose index among the job's steps is `number`."""
    from jobrunner.spec.job import StageNode

    return StageNode(
        name, number, True, parents, sort_values=step.sort_values, has_partitioner=step.partition is not None,
        has_builtin_reducer=isinstance(step.reduce, BuiltinReducer), label=label_of(step.reduce),
    )  # fmt: skip


def label_of(*functions: Any) -> str:
    """Return the names under which `status` shows the functions of a stage. None is skipped."""
    given = (function for function in functions if function is not None)
    return ", ".join(dict.fromkeys(repr(one) if _is_built_in(one) else function_name(one) for one in given))


def _add_sampling(reduce: "StageNode", stages: "dict[str, StageNode]", steps: list[Step]) -> "StageNode":
    """Add the stages that partition the input of `reduce` by range, and return it with those as its parents.

    See shuffle/repartition.py.
    """
    from jobrunner.shuffle.repartition import ForwardRows, SampleKeys, merge_samples
    from jobrunner.spec.job import StageNode

    step = steps[reduce.step]
    number = len(steps)
    name = reduce.name[:22]
    steps.append(Step(map=SampleKeys(isinstance(step.reduce, Distinct)), reduce=merge_samples))
    # A function has already run.
    folds = None
    if isinstance(step.combine, BuiltinReducer):
        folds = step.combine
    steps.append(Step(map=ForwardRows(by_range=True), reduce=step.reduce, combine=folds, sort_values=step.sort_values))
    if len(reduce.parents) == 1:
        suffixes = [""]
    else:
        suffixes = [str(position + 1) for position in range(len(reduce.parents))]
    samples, ranges = (tuple(f"{name}.{role}{suffix}" for suffix in suffixes) for role in ("sample", "ranges"))
    cuts = f"{name}.cuts"
    for parent, sample in zip(reduce.parents, samples, strict=True):
        if not stages[parent].is_reduce:  # Its combine function expects sorted values.
            stages[parent] = msgspec.structs.replace(stages[parent], sort_values=reduce.sort_values)
        stages[sample] = StageNode(sample, number, parents=(parent,), label="a sample of the keys")
    stages[cuts] = StageNode(cuts, number, True, samples, tasks=1, label="the choice of key ranges")
    for parent, one in zip(reduce.parents, ranges, strict=True):
        stages[one] = StageNode(one, number + 1, parents=(parent,), broadcasts=(cuts,), label="partitioning by range")
    return msgspec.structs.replace(reduce, step=number + 1, parents=ranges)


def check_call_limits(concurrency: object, rate_limit: object, functions: Sequence[Any]) -> None:
    """Raise SpecError unless these limits are valid for at least one of the map functions. None means no limit."""
    if concurrency is not None:
        if isinstance(concurrency, bool) or not isinstance(concurrency, int) or not 1 <= concurrency <= CONCURRENCY_MAX:
            raise _invalid("concurrency", concurrency, f"an integer from 1 to {CONCURRENCY_MAX}")
        if not any(is_async(function) and not takes_split(function) for function in functions):
            raise SpecError(
                f"concurrency: found {concurrency}, allowed: only with an `async def` function of a record or a batch; "
                "it can run blocking code with `await asyncio.to_thread(function, record)`"
            )
    if rate_limit is not None:
        is_number = isinstance(rate_limit, int | float) and not isinstance(rate_limit, bool)
        if not (is_number and RATE_MIN <= cast(float, rate_limit) <= RATE_MAX):
            raise _invalid("rate_limit", rate_limit, f"calls per second, from {RATE_MIN:g} to {RATE_MAX:g}")
        if any(map(takes_split, [function for function in functions if is_async(function)] or functions)):
            raise SpecError("rate_limit: found a @whole_split function, allowed: a function of a record or a batch")


def _check_later_step(step: Step, number: int, *, reads_files: bool) -> None:
    if takes_blocks(step.map) and not reads_files:
        name = type(step.map).__name__
        raise SpecError(f"steps: step {number} has {name}, which reads text, allowed: in step 1 only")


def _can_reduce(value: Any) -> bool:
    return callable(value) or _is_built_in(value)


def _is_built_in(reducer: Any) -> bool:
    return type(reducer).__module__ == "jobrunner.functions.reducers"


def _invalid(key: str, found: object, allowed: str) -> SpecError:
    return SpecError(f"{key}: found {found!r}, allowed: {allowed}")
