"""Construction of a run's JobPlan, and of the SubmitJob that refers to it.

JobRequest, InputDivision, ShuffleParameters, ShippedCode ─► build_plan ─► JobPlan ─► build_job ─► BuiltJob
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import asdict, replace

from jobrunner.data.formats.inputs import FileInputFormat, unwrapped
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.registry import manifest_entry, with_schema
from jobrunner.data.formats.textual.text import TextSink
from jobrunner.data.storage.mounts import is_on_overlay
from jobrunner.data.storage.urls import is_local
from jobrunner.engine.functions.traits import traits_of, user_functions
from jobrunner.engine.graph.limits import stage_request
from jobrunner.engine.graph.stages import JobGraph, Stage
from jobrunner.engine.planner.balancing import balancing_rules
from jobrunner.engine.planner.counts import STAGE_TASKS
from jobrunner.engine.planner.packing import Split
from jobrunner.engine.planner.plan import AttemptPlan, JobPlan, Splits, StagePlan, blob_hash, encode_plan, group_inputs
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.planner.splits import InputDivision
from jobrunner.engine.planner.task_rules import Sizing, TaskRules
from jobrunner.engine.planner.workloads import workloads_of
from jobrunner.protocol.client import Edge, EdgeKind, HostRules, LargeBlob, SubmitJob, WorkRetention
from jobrunner.protocol.secret_masking import mask_params
from jobrunner.protocol.stage_graph import check_graph
from jobrunner.protocol.status import limit_note
from jobrunner.protocol.values import DEFAULT_QUEUE, FIELDS_OUTPUT, MAIN_OUTPUT, Priority, ResourceRequest, TaskKind
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.error_text import shorten
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import Hash, StageName
from jobrunner.support.settings.structs import InputSection, LimitsSection, Settings, ShuffleSection
from jobrunner.support.spec.plan_values import (
    FETCH_BYTES_MAX,
    FileRange,
    FormatEntry,
    InputPlan,
    OutputPlan,
    OutputTarget,
    PlannedInput,
    ShufflePlan,
)
from jobrunner.support.spelling import option

if TYPE_CHECKING:
    from jobrunner.data.storage.blobs import BlobSpools
    from jobrunner.engine.program.reach import Reach

# With this much memory per input byte, map output stays in the page cache.
_IN_MEMORY_FACTOR = 4

# A job with more stages is a loop, whose rounds together store many times its input.
_UNCOMPRESSED_STAGES_MAX = 50

# Peak memory as a multiple of the buffer size, reached by Count() over unique keys.
_PEAK_MEMORY_FACTOR = 8

_PROCESS_BYTES = 64 << 20  # Baseline memory of an attempt, excluding buffers.

# An attempt's usual memory use. Half of any further memory may be used to avoid spills.
_WORKING_BYTES = 256 << 20

# One Arrow column may take a third of the spare memory, and must fit 32-bit offsets.
_SPARE_BYTES_MAX = 2 << 30

_BUFFER_BYTES_MIN = 65_536

# Even a job with few tasks may have this many speculative attempts.
_SPECULATIVE_MIN = 10

# Beyond this many tasks for each slot, small blocks cost more than spilling.
_WAVES_MAX = 64

# A plan in the masters' log may take 1/16 of limits.job_bytes_max.
_LOGGED_PLAN_DIVISOR = 16

# A side stage uses its parent's position in place of a name that is longer than this.
_NAME_CHARS_MAX = 26

_LABEL_CHARS_MAX = 500
_EXTENSIONS = {"none": "", "gzip": ".gz", "zstd": ".zst", "bz2": ".bz2", "deflate": ".deflate", "snappy": ".snappy"}
_HADOOP_CODECS = ("bz2", "deflate", "snappy")


class ShippedCode(msgspec.Struct, frozen=True):
    """Everything that ships with a run, besides its plan."""

    bundle: bytes  # Compressed.
    spools: "BlobSpools | None" = None  # The large blobs: shipped files, in-memory input and the content of pipes.
    seeds: tuple[int, ...] = ()  # For the global random number generators.
    snapshot: "Reach | None" = None  # What the functions can reach. None if a query has no code of the user.


class ShuffleParameters(msgspec.Struct, frozen=True):
    """The properties of a run's shuffles that depend on its cluster and its input."""

    reducers: int  # The default number of tasks of a reduce stage.
    range_bounds: list[bytes] | None = (
        None  # The encoded key ranges of the stage for which the submitter samples the input.
    )
    host_bytes: int = 0  # The machine's memory if all workers run on one, and otherwise 0.
    spans_hosts: bool = False  # Map output may have to cross a network.
    slots: int = 0  # The slots that coalesced stages should fill, or 0 if that is unknown.
    slot_bytes: int = 0  # The memory of a task that requests none, or 0 if that is unknown.


class BuiltJob(msgspec.Struct, frozen=True):
    """A job that is ready to submit: the SubmitJob command and the blobs that it references by hash.

    `blobs` includes the plan even if it is a large blob. All other large blobs are in `spools`.
    """

    plan: JobPlan
    blobs: dict[Hash, bytes]
    submit: SubmitJob
    graph: JobGraph  # The request's graph, unless a dataset was compiled again for its new files.
    spools: "BlobSpools | None" = None
    snapshot: "Reach | None" = None  # See `ShippedCode`.

    @property
    def classes(self) -> tuple[type, ...]:
        """The user's classes, by the numbers that they have in the job's pickles."""
        return tuple(self.snapshot.classes) if self.snapshot else ()


# --- the plan, for workers -------------------------------------------------------------------------------------------


def build_plan(
    request: JobRequest,
    settings: Settings,
    target: OutputTarget,
    division: InputDivision,
    code: ShippedCode,
    shuffling: ShuffleParameters,
) -> JobPlan:
    """Build the plan with all limits resolved. Raise SpecError if a stage would have too many tasks."""
    graph = request.graph
    splits, split_counts, split_limits = _stage_splits(graph, division)
    _check_task_counts(len(splits), division, shuffling.reducers, settings.limits.tasks_max)
    sources = input_plans(graph, division.section)
    formats = {**graph.outputs, **graph.named_outputs}

    # A table's format carries what the committer has read, such as the table's schema.
    if target.format is not None:
        formats[MAIN_OUTPUT] = target.format

    stages = _StagePlanner(request, settings, division, shuffling, split_counts, formats).plan()
    compression = settings.output.compression
    outputs = {name: _output_plan(request, format, target, compression) for name, format in formats.items()}
    for name, schema in graph.schemas.items():
        outputs[name] = with_schema(outputs[name], schema)
    entries = tuple(_format_entry(graph, name, output) for name, output in outputs.items())

    large_blobs = {}
    if code.spools:
        large_blobs = {name: spool.hash for name, spool in code.spools.by_name.items()}

    return JobPlan(
        job=request.job,
        name=request.name,
        code=blob_hash(code.bundle),
        params=dict(sorted(request.params.items())),
        inputs=list(division.files),
        input_paths=group_inputs(division.files, splits),
        splits=splits,
        split_limits=tuple(split_limits.items()),
        stages=stages,
        sources=tuple(sources),
        code_bytes=len(code.bundle),
        has_requirements=bool(graph.requirements),
        has_timeouts=graph.has_timeouts,
        large_blobs=large_blobs,
        given_mappers=request.options["mappers"],
        given_reducers=request.options["reducers"],
        seeds=code.seeds,
        output=replace(outputs[MAIN_OUTPUT], formats=entries, new_files=graph.commit_data(), key=request.key),
        outputs=outputs if len(outputs) > 1 else {},
        named_outputs=tuple(graph.named_outputs),
        attempt=AttemptPlan(settings.worker.import_timeout_ms, **asdict(settings.attempt)),
        output_settings=settings.output,
        storage=settings.storage,
        merge_files=target.merge_files,
    )


def input_plans(graph: JobGraph, section: InputSection) -> list[InputPlan]:
    template = InputPlan(
        format=None,
        on_error=graph.on_error,
        retries=graph.retries,
        timeout_s=graph.timeout_s,
        max_error_rate=graph.max_error_rate,
        stops_at_outage=graph.stops_at_outage,
        **asdict(section),
    )
    return [
        replace(template, format=source.format, bad_records=source.on_error or section.bad_records)
        for source in graph.sources
    ]


def _stage_splits(graph: JobGraph, division: InputDivision) -> tuple[Splits, dict[str, int], dict[int, int]]:
    """Return the job's splits, how many of them each stage with sources reads, and the record limits of splits."""
    splits = list[Split]()
    counts = dict[str, int]()
    limits = dict[int, int]()
    for stage in graph.stages:
        if not stage.sources:
            continue
        first = len(splits)
        for source in graph.source_indexes(stage):
            splits += division.splits[source]
            if division.last_records and division.splits[source]:
                limits[len(splits) - 1] = division.last_records[source]

        # With one empty split, a stage without input needs no special handling.
        if len(splits) == first:
            splits.append([])
        counts[stage.name] = len(splits) - first
    return Splits.pack(splits), counts, limits


def _check_task_counts(maps: int, division: InputDivision, reducers: int, tasks_max: int) -> None:
    excess = f"but limits.tasks_max allows at most {tasks_max}"
    if maps > tasks_max and division.required_tasks > tasks_max:
        raise SpecError(f"{option('mappers')} asks for {maps} map tasks, {excess}")
    if maps > tasks_max:
        raise SpecError(f"input.split_bytes = {division.section.split_bytes} makes {maps} map tasks, {excess}")
    if reducers > tasks_max:
        raise SpecError(f"{option('reducers')} asks for {reducers} reduce tasks, {excess}")


def _format_entry(graph: JobGraph, name: str, output: OutputPlan) -> FormatEntry:
    entry = manifest_entry(name, output.format)
    return replace(entry, schema=output.schema, expects_pairs=graph.expects_pairs)


def _output_plan(request: JobRequest, format: OutputFormat, target: OutputTarget, compression: str) -> OutputPlan:
    if format.is_text and compression in _HADOOP_CODECS and not isinstance(format.open_sink(), TextSink):
        fix = "use gzip or zstd, which programs that read tables understand"
        raise SpecError(f"the compression {compression} does not work with {type(format).__name__}; {fix}")

    extension = format.extension
    if format.is_text:
        extension += _EXTENSIONS[compression]
    return OutputPlan(
        target.url,
        request.file_mode,
        format,
        extension,
        commit=target.commit,
        can_create=target.can_create,
        can_swap=target.can_swap,
        can_withdraw=target.can_withdraw,
        not_promised=target.not_promised,
        table_version=target.table_version,
        limit=request.limit,
        is_on_overlay=is_on_overlay(target.url),
        is_printed=request.is_printed,
    )


class _StagePlanner:
    """Plans the stages of the graph, followed by their side stages. Raises SpecError.

    A side stage writes rows that its parent has stored in extra partitions of its block (shuffle) files. If a file is
    lost, rerunning the parent task restores these rows too. `NAME.write` writes rows regrouped by partition directory,
    and `NAME.named` writes named outputs and the bad records of `on_error="keep"`.
    """

    def __init__(
        self,
        request: JobRequest,
        settings: Settings,
        division: InputDivision,
        shuffling: ShuffleParameters,
        split_counts: Mapping[str, int],
        formats: Mapping[str, OutputFormat],
    ) -> None:
        self._graph = request.graph
        self._stages = {stage.name: stage for stage in self._graph.stages}
        self._settings = settings
        self._shuffling = shuffling
        self._has_given_reducers = bool(request.options["reducers"])
        self._keeps_unreadable_records = request.graph.keeps_unreadable_records(division.section.bad_records)
        self._is_in_memory = 0 <= division.bytes * _IN_MEMORY_FACTOR < shuffling.host_bytes

        self._resources = _default_resources(request.graph, settings)
        limits = [stage_request(stage.resources, self._resources).memory_bytes for stage in self._graph.stages]
        self._memory_bytes = min(filter(None, limits), default=0)
        self._buffer_bytes = _capped_buffer(settings.shuffle.buffer_bytes_max, self._memory_bytes)

        self._spare_bytes = 0
        # A lower setting forces spills.
        if settings.shuffle.buffer_bytes_max >= ShuffleSection().buffer_bytes_max:
            least_bytes = min(limit or shuffling.slot_bytes for limit in limits)
            self._spare_bytes = min(_SPARE_BYTES_MAX, max(0, least_bytes - _WORKING_BYTES) // 2)

        reducers = [stage for stage in self._graph.stages if stage.edge_kind is EdgeKind.SHUFFLE]
        self._reducer_of = {parent: stage for stage in reducers for parent in stage.parents}
        slots = min(shuffling.slots, request.options["slots_max"] or shuffling.slots) or 1
        self._rules = TaskRules(self._graph, mappers=request.options["mappers"], reducers=request.options["reducers"])
        self._tasks_min = dict[str, int]()  # For the reduce stages that run or feed an expensive function.
        for stage in reducers:
            rule = self._rules.of(stage)
            if rule.is_for_expensive_calls and (tasks := rule.tasks_min(lambda: slots)):
                if rule.model and rule.model.waits_on_disk and stage.is_spread:
                    # These rows are at most those of the input, unless a join has multiplied them.
                    tasks = max(tasks, min(STAGE_TASKS, divide_up(division.rows, rule.model.rows_max)))
                self._tasks_min[stage.name] = min(tasks, settings.limits.tasks_max)
        self._tasks = self._count_tasks(split_counts)

        is_small = 0 <= division.data_bytes <= settings.output.regroup_bytes
        self._is_small_and_remote = is_small and not is_local(request.output) and not request.options["mappers"]
        self._regrouped = self._find_regrouped(formats)

    def plan(self) -> list[StagePlan]:
        main_plans = list(map(self._stage_plan, self._graph.stages))
        specs = list(_with_offsets([*main_plans, *self._side_plans(main_plans)]))
        check_graph(specs)
        rules = balancing_rules(
            self._graph,
            specs,
            coalesce_bytes=0 if self._has_given_reducers else self._settings.shuffle.coalesce_bytes,
            buffer_bytes=self._buffer_bytes,
            slots=self._shuffling.slots,
        )

        # Do not coalesce below the minimum task count.
        for name in rules.keys() & self._tasks_min.keys():
            rules[name] = replace(rules[name], slots=self._tasks_min[name])
        with_headers = {edge.source for spec in specs for edge in spec.edges if edge.kind is EdgeKind.HEADERS}
        return [
            replace(spec, balancing=rules.get(spec.name), header_partitions=int(spec.name in with_headers))
            for spec in specs
        ]

    def _count_tasks(self, split_counts: Mapping[str, int]) -> dict[str, int]:
        tasks_max = self._settings.limits.tasks_max
        counts = dict[str, int]()
        for stage in self._graph.stages:
            if stage.is_reduce:
                tasks = max(self._reduce_tasks(stage), self._tasks_min.get(stage.name, 0))
            elif stage.parents:
                tasks = counts[stage.parents[0]]
            else:
                tasks = split_counts[stage.name]
            if tasks > tasks_max:
                raise SpecError(f"stage {stage.name} has {tasks} tasks, but limits.tasks_max is {tasks_max}")
            counts[stage.name] = tasks
        return counts

    def _reduce_tasks(self, stage: Stage) -> int:
        """Return the number of tasks. If the input's size is known, add waves of tasks until none needs to spill."""
        reducers = self._shuffling.reducers
        if self._has_given_reducers and stage.is_spread:
            reducers = max(reducers, self._shuffling.slots)
        if self._has_given_reducers or not stage.input_bytes:
            return stage.tasks or reducers
        waves_max = min(_WAVES_MAX, max(1, STAGE_TASKS // reducers))
        waves = min(divide_up(stage.input_bytes, reducers * self._buffer_bytes), waves_max)
        return min(waves * reducers, self._settings.limits.tasks_max)

    def _find_regrouped(self, formats: Mapping[str, OutputFormat]) -> set[str]:
        """Return the stages whose rows are regrouped by partition directory, so that each directory gets few files.

        This applies to stages that follow a hash shuffle. With a partitioner, the user has chosen each row's part.
        It also applies to a small job without user functions that writes to a remote store, where each file is slow.
        """
        hashed = set[str]()
        regrouped = set[str]()
        for stage in self._graph.stages:
            if stage.is_reduce:
                is_hashed = not stage.has_partitioner and self._tasks[stage.name] > 1
            else:
                is_hashed = not hashed.isdisjoint(stage.parents)
            if is_hashed:
                hashed.add(stage.name)
            has_partitions = stage.output and formats[stage.output].partitioning()
            if self._settings.output.regroup_bytes and has_partitions and (is_hashed or self._is_small_copy(stage)):
                regrouped.add(stage.name)
        return regrouped

    def _is_small_copy(self, stage: Stage) -> bool:
        """Return whether the job is a small copy of files to a remote store: one stage, and no user functions."""
        if not self._is_small_and_remote or len(self._graph.stages) > 1 or self._tasks[stage.name] < 2:
            return False
        has_only_files = all(isinstance(unwrapped(source.format), FileInputFormat) for source in stage.sources)
        return has_only_files and not any(user_functions(source.map) for source in stage.sources)

    def _is_final(self, stage: Stage) -> bool:
        return bool(stage.output) and stage.name not in self._regrouped

    def _stage_plan(self, stage: Stage) -> StagePlan:
        edges = [Edge(StageName(parent), stage.edge_kind) for parent in stage.parents]
        edges += [Edge(StageName(parent), EdgeKind.BROADCAST) for parent in stage.broadcasts]
        is_regrouped = stage.name in self._regrouped

        return StagePlan(
            name=StageName(stage.name),
            kind=TaskKind.REDUCE if stage.is_reduce else TaskKind.MAP,
            tasks=self._tasks[stage.name],
            final=self._is_final(stage),
            edges=tuple(edges),
            output=stage.output or MAIN_OUTPUT,
            resources=stage_request(stage.resources, self._resources),
            is_expensive=self._rules.is_expensive(stage),
            shuffle=self._shuffle_of(stage),
            side_partitions=self._side_partitions(stage),
            regroup_bytes=self._settings.output.regroup_bytes if is_regrouped else 0,
            regroup_writers=self._tasks[stage.name] if is_regrouped else 0,
            batch_partitions=self._consumer_tasks(stage) if stage.stores_batches else 0,  # Arrow batches, not pairs.
        )

    def _side_plans(self, main_plans: list[StagePlan]) -> Iterator[StagePlan]:
        for position, stage in enumerate(main_plans):
            if stage.regroup_bytes:
                yield self._side_plan(stage, position, "write", tasks=stage.regroup_writers, output=stage.output)

        output = next(iter(self._graph.named_outputs), MAIN_OUTPUT)
        for position, stage in enumerate(main_plans):
            if stage.side_partitions:
                yield self._side_plan(stage, position, "named", tasks=stage.side_partitions, output=output)

    def _side_plan(self, parent: StagePlan, position: int, suffix: str, *, tasks: int, output: str) -> StagePlan:
        prefix: str = parent.name
        if len(prefix) > _NAME_CHARS_MAX:
            prefix = str(position)
        return StagePlan(
            name=StageName(f"{prefix}.{suffix}"),
            kind=TaskKind.REDUCE,
            tasks=tasks,
            final=True,
            edges=(Edge(parent.name, EdgeKind.SHUFFLE),),
            output=output,
            is_side=True,
            resources=self._resources,
            shuffle=self._shuffle(tasks),
        )

    def _side_partitions(self, stage: Stage) -> int:
        """Return the number of tasks that write a stage's named outputs and kept bad records."""
        if stage.output or stage.merges_states:
            return 0
        if self._graph.named_outputs.keys() - {FIELDS_OUTPUT}:
            return 1 if stage.is_reduce else self._consumer_tasks(stage)
        if self._keeps_bad_records(stage) and not traits_of(stage.function).stores_results:
            return 1  # Enough for bad records, which are only copied.
        return 0

    def _keeps_bad_records(self, stage: Stage) -> bool:
        """Return whether a stage keeps bad records of its own, or those that an expensive function passes to it."""
        if self._graph.keeps_failed_records(stage) or (stage.sources and self._keeps_unreadable_records):
            return True
        parents = (self._stages[name] for name in stage.parents)
        return any(traits_of(parent.function).stores_results and self._keeps_bad_records(parent) for parent in parents)

    def _consumer_tasks(self, stage: Stage) -> int:
        """Return the number of tasks among which the output of one task is divided."""
        if reducer := self._reducer_of.get(stage.name):
            return self._tasks[reducer.name]
        return 1

    def _shuffle_of(self, stage: Stage) -> ShufflePlan:
        if stage.is_reduce:
            range_bounds = self._shuffling.range_bounds if stage.samples_input else None
            return self._shuffle(self._tasks[stage.name], sort_values=stage.sort_values, range_bounds=range_bounds)
        # A map stage partitions its output for that stage.
        if reducer := self._reducer_of.get(stage.name):
            return self._shuffle_of(reducer)
        partitions = 0 if self._is_final(stage) else 1
        return self._shuffle(partitions, sort_values=stage.sort_values)

    def _shuffle(
        self, reducers: int, *, sort_values: bool = False, range_bounds: list[bytes] | None = None
    ) -> ShufflePlan:
        section = self._settings.shuffle
        compression = self._automatic_compression() if section.compression == "auto" else section.compression
        resolved: dict[str, Any] = asdict(section) | {
            "buffer_bytes_max": self._buffer_bytes,
            "fetch_bytes_max": _capped_buffer(FETCH_BYTES_MAX, self._memory_bytes),
            "spare_bytes": self._spare_bytes,
            "compression": compression,
        }
        return ShufflePlan(reducers=reducers, sort_values=sort_values, range_bounds=range_bounds, **resolved)

    def _automatic_compression(self) -> str:
        if self._shuffling.spans_hosts:
            return "zstd"
        # Compression does not pay off for rows that reach neither a disk nor a network.
        is_loop = len(self._graph.stages) > _UNCOMPRESSED_STAGES_MAX
        return "none" if self._is_in_memory and not is_loop else "lz4"


def _default_resources(graph: JobGraph, settings: Settings) -> ResourceRequest:
    return replace(graph.resources, memory_bytes=settings.attempt.memory_bytes)


def _with_offsets(stages: Iterable[StagePlan]) -> Iterator[StagePlan]:
    """Number the splits and the writing tasks across the whole job, and the part files across each output."""
    splits = 0
    parts = Counter[str]()
    for stage in stages:
        if stage.reads_splits:
            stage = replace(stage, first_split=splits)
            splits += stage.tasks
        if stage.final:
            first_part = 0 if stage.is_side else parts[stage.output]
            stage = replace(stage, first_partition=parts.total(), first_part=first_part)
            parts[stage.output] += stage.tasks
        yield stage


def _capped_buffer(buffer_bytes: int, attempt_bytes: int) -> int:
    """Cap a buffer size to fit in an attempt's memory. `attempt_bytes` is 0 if the job sets no limit.

    The planner fixes this for all attempts, because the buffer size determines which rows are combined and every
    attempt of a map must write the same rows.
    """
    if not attempt_bytes:
        return buffer_bytes
    return min(buffer_bytes, max(_BUFFER_BYTES_MIN, (attempt_bytes - _PROCESS_BYTES) // _PEAK_MEMORY_FACTOR))


def with_splits(plan: JobPlan, files: list[PlannedInput], splits: Mapping[str, Sequence[list[FileRange]]]) -> JobPlan:
    """Return a plan with new splits for each input stage, and with task counts that match them."""
    stages = dict[str, StagePlan]()
    for stage in plan.stages:
        tasks = stage.tasks
        if stage.reads_splits:
            tasks = len(splits[stage.name])
        elif stage.one_to_one:
            tasks = stages[stage.one_to_one[0]].tasks
        stages[stage.name] = replace(stage, tasks=tasks)
    packed = Splits.pack(split for stage in plan.stages for split in splits.get(stage.name, ()))
    paths = group_inputs(files, packed)
    return replace(plan, inputs=files, splits=packed, stages=list(_with_offsets(stages.values())), input_paths=paths)


# --- the command, for masters ----------------------------------------------------------------------------------------


def build_job(
    request: JobRequest,
    settings: Settings,
    plan: JobPlan,
    code: ShippedCode,
    *,
    shown_sources: tuple[str, ...],
    submitted_ms: int,
) -> BuiltJob:
    """Encode a plan, and build the command that submits it. Raise SpecError if the job is too large.

    `shown_sources` appear in `status`, so they have no secrets.
    """
    options = request.options
    plan_blob = encode_plan(plan)
    not_promised = tuple(plan.output.not_promised)
    if request.limit:
        not_promised += (limit_note(request.limit),)
    rules = [workload.rule for workload in workloads_of(request.graph, options["mappers"])]

    submit = SubmitJob(
        job=plan.job,
        name=plan.name,
        output=plan.output.url,
        plan=blob_hash(plan_blob),
        code=plan.code,
        stages=[stage.spec for stage in plan.stages],
        failures_max=settings.attempt.failures_max,
        submitted_ms=submitted_ms,
        user=request.user,
        not_promised=not_promised,
        bad_records_max=plan.input.count_max,
        max_error_rate=plan.input.max_error_rate,
        may_fail_all_calls=request.graph.may_fail_all_calls,
        is_incremental=request.graph.commit_data() is not None,
        min_rows=request.graph.min_rows,
        params=mask_params({name: str(value) for name, value in request.params.items()}),
        command=request.command,
        speculative_max=_speculative_max(settings, sum(stage.tasks for stage in plan.stages)),
        sources=shown_sources,
        output_table=request.output_table(),
        lock_service=settings.output.external_lock,
        rules=_host_rules(plan, settings),
        large_blobs=_large_blobs(plan_blob, code.bundle, code.spools, settings.limits),
        keeps=_retention(plan),
        key=request.key,
        operations={StageName(stage): name for stage, name in request.graph.description.operations.items()},
        uneven_calls={
            StageName(stage): _display_label(call) for stage, call in request.graph.description.uneven_calls.items()
        },
        labels={StageName(stage.name): _display_label(stage.label) for stage in request.graph.stages},
        is_split_by_size=any(rule.sizing is Sizing.BY_SIZE for rule in rules),
        queue=options["queue"] or DEFAULT_QUEUE,
        priority=Priority(options["priority"]),
        slots_max=options["slots_max"] or 0,
        resources=_default_resources(request.graph, settings),
    )

    return BuiltJob(
        plan=plan,
        blobs={plan.code: code.bundle, submit.plan: plan_blob},
        submit=submit,
        graph=request.graph,
        spools=code.spools,
        snapshot=code.snapshot,
    )


def _retention(plan: JobPlan) -> WorkRetention | None:
    if plan.resume is not None and plan.resume.checkpoint:
        return WorkRetention.CHECKPOINT
    if plan.resume is not None and plan.resume.bytes_max:
        return WorkRetention.WORKERS
    return None


def _display_label(label: str) -> str:
    # A file name may be in any encoding.
    label = label.encode(errors="replace").decode()
    return shorten(label, _LABEL_CHARS_MAX)


def _host_rules(plan: JobPlan, settings: Settings) -> HostRules:
    attempt = settings.attempt
    return HostRules(plan.input_paths, attempt.losses_max, attempt.access_timeout_ms, settings.output.commit_timeout_ms)


def _speculative_max(settings: Settings, tasks: int) -> int:
    percent = settings.attempt.speculation_percent
    if not percent:
        return 0
    return max(_SPECULATIVE_MIN, tasks * percent // 100)


def logged_bytes_max(limits: LimitsSection) -> int:
    """Return the size above which a plan or the splits of an input become a large blob."""
    return limits.job_bytes_max // _LOGGED_PLAN_DIVISOR


def _large_blobs(plan: bytes, code: bytes, spools: "BlobSpools | None", limits: LimitsSection) -> tuple[LargeBlob, ...]:
    """Return the blobs that bypass the log. Raise SpecError if the job is too large."""
    if len(code) > limits.job_bytes_max:
        raise SpecError(
            f"the job's code has {len(code)} bytes, but limits.job_bytes_max is {limits.job_bytes_max}; check "
            "for large values in the functions' globals or closures, and ship them with files= instead; or raise that "
            "setting (for a running cluster, in its cluster.toml)"
        )
    sizes = {}
    if spools:
        sizes = {spool.hash: spool.size for spool in spools.by_name.values()}
    if len(plan) > min(logged_bytes_max(limits), limits.job_bytes_max - len(code)):
        if spools:
            spools.check_size_limit("input", len(plan))
        sizes[blob_hash(plan)] = len(plan)
    return tuple(LargeBlob(*blob) for blob in sizes.items())
