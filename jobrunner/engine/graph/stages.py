"""The immutable classes that describe a stage graph. `builder.py` creates their instances."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from os import PathLike
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.outputs import OutputFormat, TransactionalFormat
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.source_kinds import urls_or_default
from jobrunner.engine.functions.aggregate import is_fold
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.traits import has_slot_setup, is_batch, is_stage_function, traits_of, user_functions
from jobrunner.engine.graph.limits import StepResources
from jobrunner.engine.graph.load import ChosenInput, Load
from jobrunner.protocol.client import EdgeKind
from jobrunner.protocol.run_options import Urls, parse_urls
from jobrunner.protocol.values import MAIN_OUTPUT, ResourceRequest
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import BadRecordPolicy, NewFiles

ROLES = ("map", "reduce", "combine", "partition")


class Source(msgspec.Struct, frozen=True):
    """One input of a job. Raises SpecError if the map function cannot take the records of the format."""

    urls: Urls  # Not validated yet. Empty if the URLs are passed to each run.
    format: InputFormat
    map: Callable[..., Any]
    format_name: str = ""  # Set if the format was given by name. Each such source has its own format object.
    incremental: ChosenInput | None = None
    on_error: BadRecordPolicy | None = None  # For records that cannot be parsed. It overrides `input.bad_records`.
    # Only data quality checks read this source. It is never recorded as loaded, and may be the output itself.
    is_for_checks: bool = False
    origin: Provenance | None = None  # For the files of a materialized dataset, the input of the job that wrote them.
    shares_splits_with: str = ""  # Another stage, whose tasks read the splits of this source instead of their own.

    def __post_init__(self) -> None:
        if is_batch(self.map) and isinstance(self.format, Files):
            raise SpecError("a @batch function cannot read Files(); use a function of one file, or @whole_split")

    def provenance(self) -> Provenance:
        """Return all that the guards of a write may know about this input. Raises SpecError."""
        source = self.format.open_source()
        own = source.provenance(urls_or_default(source.format, parse_urls("input", self.urls)))
        return replace(self.origin or own, files=() if self.is_for_checks else own.files)

    def has_same_reader(self, other: "Source") -> bool:
        """Return whether two sources have the same format, map function and options."""
        if self.map is not other.map or self.incremental != other.incremental or self.on_error != other.on_error:
            return False
        if self.format_name and self.format_name == other.format_name:
            return True
        return self.format == other.format


class StageFunctions(msgspec.Struct, frozen=True):
    """The part of a stage that ships to the workers. A built-in reducer is stored as is.

    Both sides of a shuffle have its `reduce`, `combine` and `partition`, because map tasks combine and partition for
    the reduce stage.
    """

    map: Any = None  # None in a reduce stage.
    reduce: Any = None
    combine: Any = None
    partition: Callable[..., int] | None = None  # None: by hash, or by range if the reduce stage is sorted.
    maps: tuple[Any, ...] = ()  # One for each source of the job, if their map functions differ. Overrides `map`.
    limits: CallLimits | None = None  # Limits on the calls of the stage's own function.

    def for_source(self, source: int) -> "StageFunctions":
        if self.maps:
            return replace(self, map=self.maps[source])
        return self

    def user_functions(self) -> list[object]:
        """Return the functions of all roles. A fused chain of a dataset gives the functions that it calls."""
        return [called for _, function in self.by_role() for called in user_functions(function)]

    def by_role(self) -> Iterator[tuple[str, Any]]:
        """Yield each function with the name of the argument of Job that takes it."""
        for role in ROLES:
            function = getattr(self, role)
            if function is not None:
                yield role, function
        for function in self.maps:
            yield "map", function


class Stage(msgspec.Struct, frozen=True):
    """A set of tasks that run the same functions. A map stage has either `sources` or `parents`."""

    name: str
    functions: StageFunctions
    sources: tuple[Source, ...] = ()
    parents: tuple[str, ...] = ()  # The stages that it reads over edges of `edge_kind`.
    broadcasts: tuple[str, ...] = ()  # The stages whose whole output every task reads.
    sort_values: bool = False  # Set on both sides of a shuffle.
    useful_tasks: int = 0  # It has work for this many slots, however small its input is.
    # The fields from here to `sides` apply only to reduce stages.
    tasks: int = 0  # 0 means the run's number of reducers.
    is_sorted: bool = False  # Its keys are in order across all tasks, as with TotalOrder().
    samples_input: bool = False  # The submitter samples the input for the key ranges, instead of extra stages.
    keeps_order: bool = False  # Its parents partition by range, so moving a row to another task would break the sort.
    is_spread: bool = False  # Without `tasks`, it fills the slots even if the run asks for fewer reducers.
    input_bytes: int = 0  # The input size, if known. The planner then adds enough tasks to avoid spilling.
    reads_headers: bool = False  # Its one task reads only the parents' headers, which summarize their other rows.
    may_coalesce: bool = False  # One task may read several consecutive partitions if they turn out to be small.
    # The sides of a join whose rows for a hot key may be divided among tasks, each as positions in `parents`.
    sides: tuple[tuple[int, ...], ...] = ()
    output: str = ""  # The output that it writes, or "" if other stages read it.
    label: str = ""  # The user's functions that it runs, for display.
    resources: tuple[StepResources, ...] = ()  # The resource requests of its steps.

    @property
    def is_reduce(self) -> bool:
        return self.functions.map is None

    @property
    def edge_kind(self) -> EdgeKind:
        if self.reads_headers:
            return EdgeKind.HEADERS
        return EdgeKind.SHUFFLE if self.is_reduce else EdgeKind.ONE_TO_ONE

    @property
    def is_inserted(self) -> bool:
        """True if the builder has added this stage, to copy or sample rows."""
        return "." in self.name

    @property
    def function(self) -> object:
        """The function that turns the stage's input into its output."""
        if self.is_reduce:
            return self.functions.reduce
        return self.functions.map

    @property
    def stores_batches(self) -> bool:
        """True if later stages read record batches from it, and not pairs."""
        return traits_of(self.function).gives == "partitioned"

    @property
    def merges_states(self) -> bool:
        """True for a reduce stage whose function is an aggregate that the shuffle applies."""
        return self.is_reduce and is_fold(self.functions.reduce)

    @property
    def has_partitioner(self) -> bool:
        """True for a reduce stage whose keys are assigned to its tasks by a function or by range."""
        return self.is_reduce and (self.is_sorted or self.keeps_order or self.functions.partition is not None)


class LogicalPlan(Protocol):
    """The operations of a dataset, whose stages depend on its files and its output."""

    def compile(
        self,
        graph: "JobGraph",
        *,
        output: str | None,
        settings: Settings | None,
        parts: int | None,
        keeps_sources: bool,
    ) -> "JobGraph":
        """Return the stages that read the sources of `graph` and write its output, in `parts` files if that is set."""
        ...


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """What a front end says about its job, beyond the stages. It is empty for a `Job`."""

    summary: str = ""  # The method calls that built a dataset. Unlike stages, they are the same for any input.
    filters: Callable[[], list[str]] = list  # Returns the digests of its filter expressions, for a `job_id`.
    bound_values: Callable[[], list[str]] = list  # Likewise for the values that its filter functions bind.
    operations: Mapping[str, str] = {}  # For display, the operations that each stage serves.
    uneven_calls: Mapping[str, str] = {}  # See `SubmitJob`.


class JobGraph(msgspec.Struct, frozen=True, kw_only=True):
    """The stages of a job, and the options that apply to all of them. `Job` documents the options."""

    stages: tuple[Stage, ...]  # In topological order, so the first one has sources.
    outputs: Mapping[str, OutputFormat]  # The outputs that stages write, including MAIN_OUTPUT.
    named_outputs: Mapping[str, OutputFormat] = {}  # The outputs that functions write with `named_output`.
    schemas: Mapping[str, str] = {}  # The serialized Arrow schemas of the outputs whose schema is known in advance.
    expects_pairs: bool = False  # An output without records or a schema still gets the columns `key` and `value`.
    name: str = ""
    on_error: BadRecordPolicy = "fail"
    retries: int = 0
    timeout_s: float = 0.0
    max_error_rate: float | None = None  # The job fails if a larger fraction of a function's calls fail.
    min_rows: int = 0  # The job fails if it has fewer rows to write.
    is_single_file: bool = False  # The output is one file instead of a directory. Exactly one task must write.
    resources: ResourceRequest = ResourceRequest()
    reuse_processes: bool = False
    files: Sequence[str | PathLike[str]] = ()
    archives: Sequence[str | PathLike[str]] = ()
    requirements: str | PathLike[str] | Sequence[str] = ()
    check_versions: bool = True
    depends_on: Sequence[str | PathLike[str]] | None = None  # Empty if the user has declared that there is nothing.
    env: Sequence[str] | Mapping[str, str | None] = ()
    module: str = ""  # The module that defines the job. Workers import it first.
    description: Description = Description()
    # Settings derived from options such as Hadoop Streaming's, as {"section.key": value}. They override all others.
    settings: Mapping[str, object] = {}
    load: Load | None = None  # Set by the submitter, for a job that has an incremental source or a logical plan.
    logical_plan: LogicalPlan | None = None  # Set until a dataset is compiled. Until then, stages only hold sources.

    def compiled(
        self,
        *,
        output: str | None = None,
        settings: Settings | None = None,
        reducers: int | None = None,
        keeps_sources: bool = False,
    ) -> "JobGraph":
        """Return the graph with the stages for one run. Raises SpecError.

        Without `output`, as in a test or a replay, a source that cannot be read is treated as having no schema.
        With `keeps_sources`, those of a union are not combined, so the caller can limit or replace each of them.
        """
        if self.logical_plan is None:
            return self
        built = self.logical_plan.compile(
            self, output=output, settings=settings, parts=reducers or None, keeps_sources=keeps_sources
        )
        return replace(
            self,
            stages=built.stages,
            schemas=built.schemas,
            description=replace(
                self.description, operations=built.description.operations, uneven_calls=built.description.uneven_calls
            ),
            load=built.load,
            logical_plan=None,
        )

    @property
    def sources(self) -> tuple[Source, ...]:
        """The sources of all stages. Listings and plans refer to a source by its index here."""
        return tuple(source for stage in self.stages for source in stage.sources)

    def provenance(self) -> Provenance:
        return Provenance.combined(source.provenance() for source in self.sources)

    def source_indexes(self, stage: Stage) -> range:
        first = 0
        for earlier in self.stages:
            if earlier.name == stage.name:
                break
            first += len(earlier.sources)
        return range(first, first + len(stage.sources))

    def split_owners(self) -> dict[int, int]:
        """Map each source that reads the splits of another one to that source. Both are indexes into `sources`."""
        stage_names = [stage.name for stage in self.stages for _ in stage.sources]
        return {
            stage_names.index(source.shares_splits_with): index
            for index, source in enumerate(self.sources)
            if source.shares_splits_with
        }

    @property
    def has_uniform_inputs(self) -> bool:
        """True if one stage reads all sources, in the same format and with the same map function."""
        first, *others = self.sources
        is_one_stage = not any(stage.sources for stage in self.stages[1:])
        return is_one_stage and all(first.has_same_reader(other) for other in others)

    @property
    def first_map(self) -> Any:
        """The map function of the first stage. The job is named after it."""
        return self.stages[0].functions.map

    @property
    def output_format(self) -> OutputFormat:
        return self.outputs[MAIN_OUTPUT]

    @property
    def has_reduce(self) -> bool:
        return any(stage.is_reduce for stage in self.stages)

    @property
    def samples_input(self) -> bool:
        return any(stage.samples_input for stage in self.stages)

    def keeps_failed_records(self, stage: Stage) -> bool:
        """Return whether a function of a stage has `on_error="keep"`."""
        if self.on_error == "keep" and not stage.is_reduce and not is_stage_function(stage.function):
            return True
        return any(policy.on_error == "keep" for policy in traits_of(stage.function).policies)

    @property
    def keeps_bad_records(self) -> bool:
        """True if any function has `on_error="keep"`. The setting `input.bad_records` may keep records too."""
        return any(map(self.keeps_failed_records, self.stages))

    def keeps_unreadable_records(self, default: BadRecordPolicy) -> bool:
        """Return whether a source keeps the records that it cannot parse. `default` is `input.bad_records`."""
        return any((source.on_error or default) == "keep" for source in self.sources)

    @property
    def may_fail_all_calls(self) -> bool:
        """True if the job succeeds even so. It only adds to a table, and the last rows to add may all be bad."""
        mode = getattr(self.output_format, "mode", "")
        only_adds = isinstance(self.output_format, TransactionalFormat) and mode in ("append", "merge")
        return only_adds and self.max_error_rate == 1

    @property
    def stops_at_outage(self) -> bool:
        """False if a long series of failures only warns. Rows that always fail become adjacent as others succeed."""
        return not (self.load and self.load.failed_rows_return and self.may_fail_all_calls)

    @property
    def has_timeouts(self) -> bool:
        policies = [policy for stage in self.stages for policy in traits_of(stage.function).policies]
        return bool(self.timeout_s) or any(policy.timeout_s for policy in policies)

    def user_functions(self) -> Iterator[Any]:
        """Yield the functions of all stages. A fused chain of a dataset yields the functions that it calls."""
        for stage in self.stages:
            yield from stage.functions.user_functions()

    @property
    def keeps_processes(self) -> bool:
        """True if a process may run several tasks although the job's functions keep state."""
        return self.reuse_processes or any(map(has_slot_setup, self.user_functions()))

    @property
    def is_incremental(self) -> bool:
        return any(source.incremental for source in self.sources)

    def commit_data(self) -> NewFiles | None:
        return self.load.commit_data() if self.load else None

    def with_sources(self, change: Callable[[Source], Source]) -> "JobGraph":
        stages = tuple(replace(stage, sources=tuple(map(change, stage.sources))) for stage in self.stages)
        return replace(self, stages=stages)

    def with_source(self, source: Source) -> "JobGraph":
        """Return the graph with all sources replaced by `source`. Requires `has_uniform_inputs`."""
        assert self.has_uniform_inputs and source.map is self.first_map
        first, *others = self.stages
        return replace(self, stages=(replace(first, sources=(source,)), *others))


class JobDefinition:
    """The base of `Job`, by which lower layers recognize a job without importing that class."""

    __slots__ = ()

    _graph: JobGraph

    def _with_output_format(self, format: OutputFormat) -> "JobDefinition":
        raise NotImplementedError


def graph_of(job: JobDefinition) -> JobGraph:
    """Return the internal form of a `Job`, which is all that planning and launching need of it."""
    return job._graph
