"""Construction of the JobPlan and SubmitJob, including the locations of the splits."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import asdict

from jobrunner.errors import SpecError
from jobrunner.formats.outputs import OutputFormat
from jobrunner.formats.registry import input_format, manifest_entry, output_format
from jobrunner.formats.textual.text import HadoopText, Lines, Text
from jobrunner.ids import Hash, JobId, StageName
from jobrunner.planner.plan import AttemptPlan, JobPlan, Splits, StagePlan, blob_hash, encode_plan, group_inputs
from jobrunner.planner.splits import Division, Split
from jobrunner.protocol.client import (
    Edge,
    EdgeKind,
    HostRules,
    Keeping,
    LargeBlob,
    StageSpec,
    SubmitJob,
    check_graph,
)
from jobrunner.protocol.locations import encode_locations
from jobrunner.protocol.values import MAIN_OUTPUT, SplitRule, TaskKind
from jobrunner.spec.job import JobSpec
from jobrunner.spec.plan_values import (
    DataHost,
    Extent,
    FileRange,
    InputFile,
    InputPlan,
    OutputPlan,
    OutputTarget,
    ShufflePlan,
)
from jobrunner.spec.settings import LimitsSection, Settings
from jobrunner.storage.mounts import is_on_overlay

if TYPE_CHECKING:
    from jobrunner.storage.blobs import Spools

_BUFFERS = 8  # Peak memory as a multiple of the buffer size, reached by Count() over unique keys.
_PROCESS_BYTES = 64 << 20  # Baseline memory of an attempt, excluding buffers.
_BUFFER_BYTES_MIN = 65_536
_SPECULATIVE_MIN = 10
_LOGGED_SHARE = 16
_NAME_CHARS_MAX = 26  # Of a stage whose name is part of the name of its side stage.
_LABEL_CHARS_MAX = 500
_COMPRESSED = {"none": "", "gzip": ".gz", "zstd": ".zst", "bz2": ".bz2", "deflate": ".deflate", "snappy": ".snappy"}
_HADOOP_CODECS = ("bz2", "deflate", "snappy")


class BuiltJob(msgspec.Struct, frozen=True):
    """A job that is ready to submit: the SubmitJob command and the blobs that it references by hash.

    `blobs` includes the plan even if it is a large blob. All other large blobs are in `spools`.
    """

    plan: JobPlan
    blobs: dict[Hash, bytes]
    submit: SubmitJob
    spools: "Spools | None" = None


def build_job(
    spec: JobSpec,
    division: Division,
    settings: Settings,
    *,
    code: bytes,
    target: OutputTarget,
    hash_version: int,
    submitted_ms: int,
    user: str,
    cuts: list[bytes] | None = None,
    slots: int = 0,
    shown_params: dict[str, str] | None = None,
    command: str = "",
    shown_sources: tuple[str, ...] = (),
    brings_files: bool = False,
    seeds: tuple[int, ...] = (),
    spools: "Spools | None" = None,
    revise: Callable[[JobPlan], JobPlan] = lambda plan: plan,
) -> BuiltJob:
    """Build the plan, the blobs and the command that submits the job.

    `code` is the compressed code bundle. `cuts` are the encoded boundary keys for range partitioning, or None for hash
    partitioning. `slots` is the cluster's slot count, or 0 if unknown.
    `shown_params`, `shown_sources` and `command` appear in `status` and must have secrets redacted.
    `revise` may change the plan before it is encoded.

    Raise SpecError if the job exceeds a limit on its size or on its tasks.
    """
    plan = build_plan(
        spec,
        division,
        settings,
        code=blob_hash(code),
        target=target,
        hash_version=hash_version,
        cuts=cuts,
        brings_files=brings_files,
    )
    plan = revise(msgspec.structs.replace(_with_blobs(plan, spools), seeds=seeds))
    plan_blob = encode_plan(plan)
    foldable = max((stage.tasks for stage in plan.stages if stage.is_foldable), default=0)
    submit = SubmitJob(
        job=plan.job,
        name=plan.name,
        output=target.url,
        plan=blob_hash(plan_blob),
        code=plan.code,
        stages=[stage.spec for stage in plan.stages],
        failures_max=settings.attempt.failures_max,
        submitted_ms=submitted_ms,
        user=user,
        not_promised=tuple(plan.output.not_promised),
        split=_split_rule(settings, foldable, slots) if foldable else None,
        bad_records_max=plan.input.bad_records_max if plan.input.skips_bad_records else 0,
        params=shown_params or {},
        command=command,
        speculative_max=_speculative_max(settings, sum(stage.tasks for stage in plan.stages)),
        sources=shown_sources,
        lock_service=settings.output.external_lock,
        rules=_host_rules(plan, settings),
        large_blobs=_large_blobs(plan_blob, code, spools, settings.limits),
        keeps=_keeps(plan),
        labels={StageName(node.name): _shortened(node.label) for node in spec.stages},
    )
    return BuiltJob(plan, {plan.code: code, submit.plan: plan_blob}, submit, spools)


def _keeps(plan: JobPlan) -> Keeping | None:
    if plan.resume is not None and plan.resume.checkpoint:
        return Keeping.CHECKPOINT
    if plan.resume is not None and plan.resume.bytes_max:
        return Keeping.WORKERS
    return None


def with_splits(plan: JobPlan, files: list[InputFile], splits: Mapping[str, Sequence[list[FileRange]]]) -> JobPlan:
    """Return a plan with other splits for each stage that reads any, and with the task counts that follow."""
    stages = dict[str, StagePlan]()
    parts = Counter[str]()
    first_split = 0
    for stage in plan.stages:
        if stage.one_to_one:
            tasks = stages[stage.one_to_one[0]].tasks
        else:
            tasks = stage.tasks
        if stage.reads_splits:
            tasks = len(splits[stage.name])
        first_part = 0
        if stage.final and not stage.is_side:
            first_part = parts[stage.output]
        stages[stage.name] = msgspec.structs.replace(
            stage, tasks=tasks, first_split=first_split * stage.reads_splits,
            first_partition=parts.total() * stage.final, first_part=first_part,
        )  # fmt: skip
        first_split += tasks * stage.reads_splits
        parts[stage.output] += tasks * stage.final
    packed = Splits.pack(split for stage in plan.stages for split in splits.get(stage.name, ()))
    paths = group_inputs(files, packed)
    return msgspec.structs.replace(plan, inputs=files, splits=packed, stages=list(stages.values()), input_paths=paths)


def _shortened(label: str) -> str:
    label = label.encode(errors="replace").decode()  # A file name may be in any encoding.
    if len(label) <= _LABEL_CHARS_MAX:
        return label
    return f"{label[: _LABEL_CHARS_MAX - 3]}..."


def _host_rules(plan: JobPlan, settings: Settings) -> HostRules:
    attempt = settings.attempt
    return HostRules(plan.input_paths, attempt.losses_max, attempt.access_timeout_ms, settings.output.commit_timeout_ms)


def _speculative_max(settings: Settings, tasks: int) -> int:
    """Return how many speculative attempts the job may start."""
    percent = settings.attempt.speculation_percent
    if not percent:
        return 0
    return max(_SPECULATIVE_MIN, tasks * percent // 100)


def build_plan(
    spec: JobSpec,
    division: Division,
    settings: Settings,
    *,
    code: Hash,
    target: OutputTarget,
    hash_version: int,
    cuts: list[bytes] | None = None,
    brings_files: bool = False,
) -> JobPlan:
    """Build the plan with all limits resolved. Raise SpecError if a stage would have too many tasks."""
    files = division.files
    compression = settings.output.compression
    splits, split_counts, split_limits = _stage_splits(spec, division)
    tasks_max = settings.limits.tasks_max
    if len(splits) > tasks_max and division.wanted_tasks > tasks_max:
        raise SpecError(f"mappers: found {len(splits)} map tasks, allowed: at most {tasks_max} (limits.tasks_max)")
    if len(splits) > tasks_max:
        raise SpecError(
            f"input.split_bytes: found {settings.input.split_bytes}, which makes {len(splits)} map tasks, "
            f"allowed: at most {tasks_max} tasks (limits.tasks_max)"
        )
    if spec.reducers > tasks_max:
        raise SpecError(f"reducers: found {spec.reducers}, allowed: at most {tasks_max} (limits.tasks_max)")
    sources = input_plans(spec, settings)
    if settings.output.regroup_bytes:
        regrouped = _regrouped_stages(spec)
    else:
        regrouped = set()
    stages = _stage_plans(spec, build_stages(spec, split_counts, regrouped), settings, hash_version, cuts)
    keeps_bad_records = sources[0].keeps_bad_records
    if keeps_bad_records and sum(stage.kind is TaskKind.MAP for stage in stages) > 1:
        raise SpecError(
            "input.bad_records, on_error: found keep, allowed: fail or skip, because the job has several steps"
        )
    stages = _with_write_stages(stages, regrouped, settings.output.regroup_bytes)
    if spec.named_outputs or keeps_bad_records:
        stages = _with_side_stages(spec, stages)
    formats = {one.output: output_format(one.output_format or spec.output_format) for one in spec.stages if one.output}
    formats |= spec.named_outputs
    if compression != "none" and not any(format.is_text for format in formats.values()):
        found = f"{compression} with {type(formats[MAIN_OUTPUT]).__name__}"
        raise SpecError(f"output.compression: found {found}, allowed: only with line-based formats")
    outputs = {name: _output(spec, format, target, compression) for name, format in formats.items()}
    entries = tuple(manifest_entry(name, format) for name, format in formats.items())
    return JobPlan(
        job=JobId(spec.job),
        name=spec.name,
        code=code,
        params=dict(sorted(spec.params.items())),
        inputs=list(files),
        input_paths=group_inputs(files, splits),
        splits=splits,
        split_limits=tuple(split_limits.items()),
        stages=stages,
        sources=tuple(sources),
        brings_files=brings_files,
        output=msgspec.structs.replace(outputs[MAIN_OUTPUT], formats=entries),
        outputs=outputs if len(outputs) > 1 else {},
        named_outputs=tuple(spec.named_outputs),
        attempt=AttemptPlan(settings.worker.import_timeout_ms, **asdict(settings.attempt)),
        output_settings=settings.output,
        storage=settings.storage,
    )


def _stage_splits(spec: JobSpec, division: Division) -> tuple[Splits, dict[str, int], dict[int, int]]:
    """Return the job's splits, how many of them each stage without parents reads, and the record limits of splits."""
    roots = [node for node in spec.stages if not node.parents]
    ends = [*(node.first_source for node in roots[1:]), len(spec.sources)]
    splits = list[Split]()
    counts = dict[str, int]()
    limits = dict[int, int]()
    for node, end in zip(roots, ends, strict=True):
        first = len(splits)
        for source in range(node.first_source, end):
            splits += division.splits[source]
            if division.last_records and division.splits[source]:
                limits[len(splits) - 1] = division.last_records[source]
        if len(splits) == first:  # With one empty split, a stage without input needs no special handling.
            splits.append([])
        counts[node.name] = len(splits) - first
    return Splits.pack(splits), counts, limits


def _output(spec: JobSpec, format: OutputFormat, target: OutputTarget, compression: str) -> OutputPlan:
    """Build the output plan. `compression` applies only to line-based formats."""
    if format.is_text and compression in _HADOOP_CODECS and not isinstance(format, Text | Lines | HadoopText):
        allowed = "gzip or zstd, which programs that read tables understand"
        raise SpecError(f"output.compression: found {compression} with {type(format).__name__}, allowed: {allowed}")
    extension = format.extension + (_COMPRESSED[compression] if format.is_text else "")
    return OutputPlan(
        target.url,
        spec.if_exists,
        format,
        extension,
        commit=target.commit,
        can_create=target.can_create,
        can_swap=target.can_swap,
        can_withdraw=target.can_withdraw,
        not_promised=target.not_promised,
        limit=spec.limit,
        is_on_overlay=is_on_overlay(target.url),
        is_printed=spec.is_printed,
    )


def input_plans(spec: JobSpec, settings: Settings) -> list[InputPlan]:
    """Return the plan for reading each input."""
    return [InputPlan(input_format(source.format), spec.on_error, **asdict(settings.input)) for source in spec.sources]


def _regrouped_stages(spec: JobSpec) -> set[str]:
    """Return the stages whose rows are regrouped, since each of their tasks would write a file to each partition.

    Those are the stages that follow a shuffle by hash. With a partitioner, the user has chosen the part of each row.
    """
    hashed = set[str]()
    for node in spec.stages:
        if node.is_reduce:
            is_hashed = not node.has_partitioner and (node.tasks or spec.reducers) > 1
        else:
            is_hashed = not hashed.isdisjoint(node.parents)
        hashed.update([node.name] if is_hashed else ())
    last = (node for node in spec.stages if node.output and node.name in hashed)
    return {node.name for node in last if output_format(node.output_format or spec.output_format).partitioning()}


def build_stages(spec: JobSpec, split_counts: Mapping[str, int], regrouped: Collection[str] = ()) -> list[StageSpec]:
    """Return the stage graph with its task counts. Raise SpecError if it is invalid.

    `split_counts` has the number of splits of each stage without parents. The `regrouped` stages are not final, and
    need `_with_write_stages`.
    """
    stages: dict[str, StageSpec] = {}
    splits = 0
    for node in spec.stages:
        if node.is_reduce:
            kind = TaskKind.REDUCE
            edge_kind = EdgeKind.SHUFFLE
            tasks = node.tasks or spec.reducers
        else:
            if node.parents:
                tasks = stages[node.parents[0]].tasks
            else:
                tasks = split_counts[node.name]
            kind = TaskKind.MAP
            edge_kind = EdgeKind.ONE_TO_ONE
        edges = [Edge(StageName(parent), edge_kind) for parent in node.parents]
        edges += [Edge(StageName(parent), EdgeKind.BROADCAST) for parent in node.broadcasts]
        stages[node.name] = StageSpec(
            StageName(node.name), kind, tasks, final=bool(node.output), edges=tuple(edges),
            first_split=0 if node.parents else splits, output=node.output or MAIN_OUTPUT,
            is_foldable=node.has_builtin_reducer and len(node.parents) == 1,
        )  # fmt: skip
        splits += 0 if node.parents else tasks
    graph = list(stages.values())
    check_graph(graph)
    return [msgspec.structs.replace(one, final=one.final and one.name not in regrouped) for one in graph]


def _stage_plans(
    spec: JobSpec, stages: list[StageSpec], settings: Settings, hash_version: int, cuts: list[bytes] | None
) -> list[StagePlan]:
    """Add to each stage what workers need to run it. `cuts` apply to the shuffle of the first step."""
    shuffles: dict[str, ShufflePlan] = {}
    for node, stage in zip(spec.stages, stages, strict=True):
        if stage.tasks > settings.limits.tasks_max:
            allowed = f"at most {settings.limits.tasks_max} (limits.tasks_max)"
            raise SpecError(f"stage {stage.name}: found {stage.tasks} tasks, allowed: {allowed}")
        shuffle = plan_shuffle(
            settings,
            reducers=stage.tasks if node.is_reduce else int(not stage.final),
            hash_version=hash_version,
            sort_values=node.sort_values,
            cuts=cuts if node.is_reduce and node.step == 0 else None,
        )
        shuffles |= dict.fromkeys((node.name, *node.parents) if node.is_reduce else (node.name,), shuffle)
    plans = []
    parts = Counter[str]()
    for node, stage in zip(spec.stages, stages, strict=True):
        if stage.final:
            first_partition, first_part = (parts.total(), parts[stage.output])
        else:
            first_partition, first_part = (0, 0)
        plans.append(
            StagePlan(*msgspec.structs.astuple(stage), step=node.step, shuffle=shuffles[node.name],
                      first_partition=first_partition, first_part=first_part)
        )  # fmt: skip
        parts[stage.output] += stage.tasks if stage.final else 0
    return plans


def _with_write_stages(stages: list[StagePlan], regrouped: Container[str], regroup_bytes: int) -> list[StagePlan]:
    """Append a final stage for each regrouped stage, to write its rows."""
    result = list(stages)
    for position, stage in enumerate(stages):
        if stage.name in regrouped:
            result[position] = msgspec.structs.replace(stage, regroup_bytes=regroup_bytes)
            result.append(_side_stage(result, position, "write", stage.tasks, stage.output))
    return result


def _with_side_stages(spec: JobSpec, stages: list[StagePlan]) -> list[StagePlan]:
    """Append a final stage for each stage that writes block files, to write the rows of its named outputs.

    Such rows are stored in additional partitions of the block file, so they are lost and recomputed with it.
    """
    result = list(stages)
    for position, (node, stage) in enumerate(zip(spec.stages, stages, strict=False)):
        if stage.has_results or node.has_builtin_reducer:
            continue
        tasks = 1  # Enough for bad records, whose number is limited.
        if spec.named_outputs and not node.is_reduce:
            tasks = stage.shuffle.reducers
        result[position] = msgspec.structs.replace(stage, side_partitions=tasks)
        result.append(_side_stage(result, position, "named", tasks, next(iter(spec.named_outputs), MAIN_OUTPUT)))
    return result


def _side_stage(stages: Sequence[StagePlan], position: int, suffix: str, tasks: int, output: str) -> StagePlan:
    """Return a stage to follow all `stages`, which writes the rows that the one at `position` has stored."""
    parent = stages[position]
    name = f"{parent.name if len(parent.name) <= _NAME_CHARS_MAX else position}.{suffix}"
    return StagePlan(
        StageName(name), TaskKind.REDUCE, tasks, final=True, edges=(Edge(parent.name, EdgeKind.SHUFFLE),),
        output=output, step=parent.step, first_partition=sum(one.tasks for one in stages if one.final), is_side=True,
        shuffle=msgspec.structs.replace(parent.shuffle, reducers=tasks, sort_values=False, cuts=None),
    )  # fmt: skip


def plan_shuffle(
    settings: Settings,
    *,
    reducers: int,
    hash_version: int,
    sort_values: bool = False,
    cuts: list[bytes] | None = None,
) -> ShufflePlan:
    """Plan the shuffle of one step. `cuts` are the encoded range boundaries, or None for hash partitioning."""
    shuffle = settings.shuffle
    resolved: dict[str, Any] = asdict(shuffle) | {
        "buffer_bytes_max": _fitting(shuffle.buffer_bytes_max, settings.attempt.memory_bytes),
        "fetch_bytes_max": _fitting(shuffle.fetch_bytes_max, settings.attempt.memory_bytes),
        "compression": "lz4" if shuffle.compression == "auto" else shuffle.compression,
    }
    return ShufflePlan(reducers=reducers, hash_version=hash_version, sort_values=sort_values, cuts=cuts, **resolved)


def _fitting(buffer_bytes: int, attempt_bytes: int) -> int:
    """Cap a buffer size to fit in an attempt's memory. `attempt_bytes` is 0 if the job sets no limit.

    The planner fixes this for all attempts, because the buffer size determines which rows are combined and every
    attempt of a map must write the same rows.
    """
    if not attempt_bytes:
        return buffer_bytes
    return min(buffer_bytes, max(_BUFFER_BYTES_MIN, (attempt_bytes - _PROCESS_BYTES) // _BUFFERS))


def _split_rule(settings: Settings, reducers: int, slots: int) -> SplitRule | None:
    """Return the rule for splitting skewed partitions, or None to disable splitting.

    Splitting costs an extra pass over the partition, so it pays off only if one slot would still be reducing it after
    the other slots have finished. There is no benefit in having more parts than slots.
    """
    shuffle = settings.shuffle
    if not shuffle.split_factor or slots == 1:
        return None
    if not slots:
        return SplitRule(shuffle.split_factor, shuffle.split_bytes_min, shuffle.split_parts_max)
    factor = max(shuffle.split_factor, -(-(reducers - 1) // (slots - 1)))
    return SplitRule(factor, shuffle.split_bytes_min, min(shuffle.split_parts_max, slots))


def logged_bytes_max(limits: LimitsSection) -> int:
    """Return the size above which a plan or the splits of an input become a large blob."""
    return limits.job_bytes_max // _LOGGED_SHARE


def _with_blobs(plan: JobPlan, spools: "Spools | None") -> JobPlan:
    if spools:
        blobs = {name: spool.hash for name, spool in spools.by_name.items()}
    else:
        blobs = {}
    return msgspec.structs.replace(plan, large_blobs=blobs, brings_files=plan.brings_files or bool(blobs))


def _large_blobs(plan: bytes, code: bytes, spools: "Spools | None", limits: LimitsSection) -> tuple[LargeBlob, ...]:
    """Return the blobs that bypass the log. Raise SpecError if the job is too large."""
    if len(code) > limits.job_bytes_max:
        raise SpecError(
            f"limits.job_bytes_max: found code of {len(code)} bytes, allowed: at most {limits.job_bytes_max}; check "
            "for large values in the functions' globals or closures, and ship them with files= instead; or raise the "
            "limit (--set limits.job_bytes_max=N; a running cluster's is in its cluster.toml)"
        )
    if spools:
        sizes = {spool.hash: spool.size for spool in spools.by_name.values()}
    else:
        sizes = {}
    if len(plan) > min(logged_bytes_max(limits), limits.job_bytes_max - len(code)):
        if spools:
            spools.check_room("input", len(plan))
        sizes[blob_hash(plan)] = len(plan)
    return tuple(LargeBlob(*blob) for blob in sizes.items())


# The preferred hosts of each input split are derived from the hosts of its files' extents.

Extents = Mapping[int, Sequence[Extent]]  # By file index, sorted by offset.
_TINY_BYTES = 1 << 20  # Below this size, running the whole job on any one worker beats data locality.
_END = attrgetter("end")


def hosts_of_split(ranges: Sequence[FileRange], extents: Extents) -> list[DataHost]:
    """Return the hosts that store most of a split, best first. Each has more than half as many bytes as the best.

    A private host is returned alone, however little it stores, because it may be the only one that can run the task.
    """
    held: dict[DataHost, int] = {}
    for file_range in ranges:
        of_file = extents.get(file_range.file, ())
        end = file_range.start + file_range.length
        for position in range(bisect_right(of_file, file_range.start, key=_END), len(of_file)):
            extent = of_file[position]
            if extent.start >= end:
                break
            size = min(end, extent.end) - max(file_range.start, extent.start)
            for host in extent.hosts:
                if host.is_private:
                    return [host]
                held[host] = held.get(host, 0) + size
    best = sorted(held, key=held.__getitem__, reverse=True)
    return [host for host in best if 2 * held[host] > held[best[0]]]


def with_locations(built: BuiltJob, extents: Extents, *, bytes_max: int) -> BuiltJob:
    """Attach split locations to the job, if any are known and their blob fits in `bytes_max`."""
    is_tiny = len(built.plan.splits) == 1 and sum(file.bytes for file in built.plan.inputs) <= _TINY_BYTES
    if is_tiny and not any(host.is_private for host in hosts_of_split(built.plan.splits[0], extents)):
        return built
    blobs = dict(built.blobs)
    submit = built.submit
    for position, stage in enumerate(submit.stages):
        splits = range(stage.first_split, stage.first_split + stage.tasks) if stage.reads_splits and extents else ()
        blob = encode_locations(hosts_of_split(built.plan.splits[split], extents) for split in splits)
        if 0 < len(blob) <= bytes_max:
            name = blob_hash(blob)
            blobs[name], submit = blob, submit.located(name, position)
    return msgspec.structs.replace(built, blobs=blobs, submit=submit)
