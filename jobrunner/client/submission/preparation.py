"""The steps from a job and its options to a plan that the masters accept. Each step uses earlier results.

    make_request   job, options ─► JobRequest
    prepare        JobRequest ─► OutputTarget ─► InputDivision ─► ShippedCode ─► JobPlan ─► BuiltJob

Neither function needs a running cluster, so both run while an embedded cluster starts. `client/remote/upload.py` then
sends the result.

Most imports are lazy: commands that submit no job do not need them, and in `jobrunner run` they overlap with master
startup.
"""

import contextlib
import getpass
import logging
import os
import re
import secrets
import sys
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Unpack, cast, get_args

import msgspec

from jobrunner.client.submission.job_keys import make_key
from jobrunner.client.submission.output_choice import checked_as_load, choose_output
from jobrunner.client.submission.pipes import pipe_name, store_pipe
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.client.submission.trial import check_trial_output, trial_division
from jobrunner.commit.directory.paths import SUCCESS
from jobrunner.commit.file_systems import check_file_system
from jobrunner.commit.manifest import decode_manifest, describe_dropped, partitions_of
from jobrunner.commit.registry import committer_for
from jobrunner.data.formats.inputs import FileInputFormat, unwrapped, with_planning
from jobrunner.data.formats.outputs import DatabaseFormat, TransactionalFormat, with_mode
from jobrunner.data.formats.registry import require_extras
from jobrunner.data.formats.source_kinds import scan_listing_of, shows_file_names, urls_or_default
from jobrunner.data.formats.values.items import ITEMS_URL, Items
from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.data.storage.filesystem import NOT_FOUND_ERRORS, open_input, storage_errors
from jobrunner.data.storage.partition_columns import path_columns
from jobrunner.data.storage.traffic import traffic
from jobrunner.data.storage.urls import canonical_url, refuse_ray_working_directory, shown_url
from jobrunner.engine.functions.random_numbers import draw_seeds
from jobrunner.engine.functions.total_order import cut_points
from jobrunner.engine.graph.stages import IncrementalOptions, JobDefinition, JobGraph, Source, graph_of
from jobrunner.engine.planner.file_cuts import read_context
from jobrunner.engine.planner.request import JobRequest, job_settings
from jobrunner.engine.planner.splits import InputDivision, plan_splits
from jobrunner.engine.planner.task_goals import SplitRequest
from jobrunner.engine.planner.workloads import workloads_of
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.engine.shipping.loading.importing import refuse_during_import
from jobrunner.engine.shipping.packing.pickling import pack_job, snapshot_of
from jobrunner.engine.shipping.packing.snapshot import JobSnapshot
from jobrunner.protocol.client import SOURCES_MAX
from jobrunner.protocol.run_options import SubmitOptions, check_utf8, parse_urls, resolve_options
from jobrunner.protocol.secret_masking import program_command
from jobrunner.support.error_text import shown_value
from jobrunner.support.errors import JobrunnerError, SpecError, Unknown
from jobrunner.support.ids import new_job_id
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.params import refuse_read_outside_task
from jobrunner.support.spec.plan_values import FileMode, OpaqueSplit, PlannedInput
from jobrunner.support.spelling import option
from jobrunner.support.system.clock import wall_ms
from jobrunner.support.system.portability import machine_bytes

if TYPE_CHECKING:
    from jobrunner.engine.planner.build import BuiltJob
    from jobrunner.engine.planner.plan import JobPlan
    from jobrunner.engine.resume.submitter.resumption import ClusterStores, Resumption
    from jobrunner.support.spec.plan_values import OutputTarget, PlannedInput

logger = logging.getLogger(__name__)

_REDUCERS_MAX = 1_000_000
_JOB_NAME = re.compile(r"[^\x00-\x1f\x7f]{1,200}")

# Reading the cgroup limits takes 10% of the time to submit a small job.
_machine_bytes = cache(machine_bytes)


def make_request(job: JobDefinition, *, command: str | None = None, **arguments: Unpack[SubmitOptions]) -> JobRequest:
    """Validate the options of a run against the job, and give the run its id. Raises SpecError.

    `command` is the submitting command that `status` displays. It defaults to this program, without its arguments.
    """
    # A worker that imports the user's script must not submit the job again.
    refuse_during_import()
    if not isinstance(job, JobDefinition):
        raise SpecError(f"the job must be a Job, such as Job(map=...), not {job!r}")

    options = resolve_options(SubmitOptions, arguments)
    refuse_read_outside_task(options["params"] or ())

    if "mode" in arguments:
        job = _with_mode(job, options["mode"])
    graph = _with_incremental(_with_given_input(graph_of(job), options), options)
    graph = msgspec.structs.replace(graph, max_error_rate=options["max_error_rate"])
    _check_reducers(graph, options["reducers"])

    output = os.fspath(options["output"])
    if not output:
        raise SpecError(f"{option('output')} must be the path or URL of a directory, not ''")

    if command is None:
        command = program_command(sys.argv)
    request = JobRequest(
        graph=graph,
        options=options,
        job=new_job_id(wall_ms(), secrets.randbits(80)),
        name=_job_name(graph, options["name"] or _dataset_name(graph, output)),
        input=tuple(_urls_of(source) for source in graph.sources),
        output=output,
        user=options["user"] or this_user(),
        command=command,
    )

    if options["job_id"] is None:
        return request
    return msgspec.structs.replace(request, key=make_key(options["job_id"], request))


@planning_lock()
@traffic.planning()
@storage_errors("cannot plan the job")
def prepare(
    request: JobRequest,
    settings: Settings,
    *,
    slots: Callable[[], int],
    one_host: bool = False,
    in_place: bool = False,
    stores: "Callable[[str, str], ClusterStores] | None" = None,
    target: "OutputTarget | None" = None,
) -> "BuiltJob":
    """Check a run's output, list its input, pack its code and plan it.

    `slots` returns the cluster's slot count and is called only if the plan depends on it. `one_host` means that all
    workers run on this machine. `stores` returns the cluster's stores of finished work for a user and an output.
    A `target` replaces the output, which is then not accessed. With `in_place`, tasks read the user's Python packages
    where they are on this machine, so their files are not shipped.

    Raises SpecError, for example for missing inputs (reported together), an existing output or an unpicklable function.
    """
    from jobrunner.engine.planner.build import ShippedCode, ShuffleParameters, build_job, build_plan

    settings = job_settings(request.graph, settings)
    require_extras([*(unwrapped(format) for _, format in request.sources()), *request.graph.outputs.values()])

    request = _with_final_stages(request, settings)
    graph = request.graph
    target = target or _check_output(request, settings)
    resumption = _resumption(request, target.url, settings, stores)
    # A resumed run may keep its earlier number of slots.
    planned_slots = resumption.planned_slots(slots)
    if request.limit:
        check_trial_output(request, target)

    spools = BlobSpools(settings.limits.job_data_bytes_max)  # Collects the job's large blobs.
    division = _divide_input(request, settings, planned_slots, spools)

    snapshot = _snapshot_with_inputs(request, division, output_url=target.url)
    bundle = pack_job(graph, spools, snapshot=snapshot, in_place=in_place, bytes_max=settings.limits.job_bytes_max)
    # Classes of in-memory input are user code: tasks may call their methods.
    has_user_classes = bool(snapshot.classes)
    # A small query has little input and no user code, so it runs in this process instead of on a cluster.
    is_small_query = request.is_small is not None and not has_user_classes and request.is_small(division.files)
    if not is_small_query:
        resumption.read_code(graph, snapshot, bundle)

    reducers = request.options["reducers"] or 0
    if graph.has_reduce and not reducers:
        # With a limit, the job reads very little.
        input_bytes = 0 if request.limit else division.data_bytes
        reducers = resumption.planned_reducers(input_bytes, slots=planned_slots(), tasks_max=settings.limits.tasks_max)
    cuts = resumption.earlier_cuts(graph, reducers) or _sample_cuts(request, division, bundle, reducers)
    shuffle = ShuffleParameters(reducers=reducers, cuts=cuts, host_bytes=_machine_bytes() if one_host else 0)
    # Local workers use the same settings.
    if graph.has_reduce and in_place and not is_small_query:
        shuffle = msgspec.structs.replace(shuffle, slot_bytes=_slot_bytes(settings, slots()))
    if graph.has_reduce and not request.options["reducers"]:
        shuffle = msgspec.structs.replace(shuffle, slots=planned_slots())

    code = ShippedCode(bundle=bundle, spools=spools, seeds=() if is_small_query else draw_seeds())
    plan = resumption.complete(build_plan(request, settings, target, division, code, shuffle))
    if is_small_query:
        plan = msgspec.structs.replace(plan, is_small_query=True)
    elif len(plan.inputs) + len(plan.splits) > settings.limits.plan_entries_max:
        from jobrunner.client.submission.stored_listing import with_stored_listing

        plan = with_stored_listing(plan, spools)
    sources = _shown_sources(request)
    built = build_job(request, settings, plan, code, shown_sources=sources, submitted_ms=wall_ms())
    submit = msgspec.structs.replace(built.submit, traffic=traffic.since_planning_started())
    built = msgspec.structs.replace(built, submit=submit)
    # Check again: planning ran custom formats, which may call param().
    refuse_read_outside_task(request.params)
    _log_plan_warnings(request, plan)
    return built if one_host else _with_split_locations(built, settings)


def _snapshot_with_inputs(request: JobRequest, division: InputDivision, *, output_url: str) -> JobSnapshot:
    """Return the code and values that the job's functions can reach, with the paths and parameters that tasks get."""
    snapshot = snapshot_of(request.graph)
    snapshot.given_values = [output_url, *(file.url for file in division.files), *request.params.values()]
    snapshot.given_splits = [split for split in division.files if isinstance(split, OpaqueSplit)]
    return snapshot


def _slot_bytes(settings: Settings, slots: int) -> int:
    # A small query must not import the worker package.
    from jobrunner.worker.resources import memory_share

    return memory_share(settings.worker.memory_bytes, slots=max(1, slots))


def this_user() -> str:
    """Return the name under which jobs are submitted by default."""
    try:
        return getpass.getuser()
    except (OSError, KeyError, ImportError):
        # A container's user may have no name.
        return ""


# --- the request ------------------------------------------------------------------------------------------------------


def _with_mode(job: JobDefinition, mode: str) -> JobDefinition:
    """Check the option `mode`, and pass it to the format if the output is a table. Raises SpecError."""
    format = graph_of(job).output_format
    if isinstance(format, TransactionalFormat):
        return job._with_output_format(with_mode(format, mode))
    if mode not in get_args(FileMode):
        raise SpecError(
            f"{option('mode', mode)} needs a Delta, Iceberg or database table as the output; "
            "the modes for files are error, overwrite and overwrite_all"
        )
    return job


def _with_given_input(graph: JobGraph, options: SubmitOptions) -> JobGraph:
    """Return the graph that reads the option `input` or `items`, if one is given. Raises SpecError."""
    urls = cast(tuple[str, ...], options["input"])
    job_source = graph.sources[0]
    if options["items"] is not None:
        if urls or not graph.has_uniform_inputs:
            other = "input=" if urls else "the job's own inputs"
            raise SpecError(f"items= cannot be combined with {other}; use Job(inputs=[Input.from_items(...), ...])")
        return graph.with_source(Source(ITEMS_URL, Items(options["items"]), job_source.map))
    if not urls:
        return graph
    if not graph.has_uniform_inputs:
        reason = "because the job's own inputs have several formats or map functions"
        raise SpecError(f"the input {urls[0]} cannot be used, {reason}")
    if isinstance(job_source.format, Items):
        raise SpecError(f"the input {urls[0]} cannot be used, because the job reads its own items")
    return graph.with_source(msgspec.structs.replace(job_source, urls=urls, origin=None))


def _with_incremental(graph: JobGraph, options: SubmitOptions) -> JobGraph:
    if options["incremental"]:
        if len(graph.sources) > 1:
            fix = "pass incremental=True to the inputs that it applies to"
            raise SpecError(f"{option('incremental', True)} is ambiguous for a job with several inputs; {fix}")
        (source,) = graph.sources
        graph = graph.with_source(
            msgspec.structs.replace(source, incremental=source.incremental or IncrementalOptions())
        )
    on_changed = options["on_changed"]
    if on_changed is None:
        return graph
    if not graph.is_incremental:
        raise SpecError(f"{option('on_changed')} needs {option('incremental', True)}")

    def change(source: Source) -> Source:
        if source.incremental is None:
            return source
        return msgspec.structs.replace(source, incremental=IncrementalOptions(on_changed))

    return graph.with_sources(change)


def _urls_of(source: Source) -> tuple[str, ...]:
    urls = urls_or_default(source.format, parse_urls("input", source.urls))
    if not urls:
        raise SpecError("the job has no input; give at least one file, glob, directory or URL, or items")
    if "" in urls:
        raise SpecError(f"input {urls.index('') + 1} is an empty string; give a file, glob, directory or URL")
    return urls


def _check_reducers(graph: JobGraph, reducers: int | None) -> None:
    if reducers is None:
        return
    if reducers > _REDUCERS_MAX:
        raise SpecError(f"{option('reducers')} must be an integer from 1 to {_REDUCERS_MAX}, not {reducers}")
    if graph.has_reduce and not reducers:
        raise SpecError(f"{option('reducers')} must be at least 1, because the job has a reduce function")
    if reducers and not graph.has_reduce and graph.logical_plan is None:
        raise SpecError(f"{option('reducers', reducers)} cannot be used, because the job has no reduce function")


def _dataset_name(graph: JobGraph, output: str) -> str:
    """Return a name such as "daily:orders", from the script and the output. Return "" for a `Job`."""
    if not graph.dataset_summary:
        return ""
    script = Path(getattr(sys.modules["__main__"], "__file__", None) or "dataset")
    name = script.parent.name if script.stem == "__main__" else script.stem
    # Otherwise the output is temporary.
    if graph.logical_plan is not None:
        name += f":{Path(shown_url(output)).name}"
    return re.sub(r"[^\w.:=-]", "_", name)[:200]


def _job_name(graph: JobGraph, default: str) -> str:
    """Return the job's own name, falling back to `default` and then to its map function's name. Raises SpecError."""
    function = graph.first_map
    function_name = getattr(function, "__name__", None) or type(function).__name__
    name = graph.name or default or str(function_name).strip("<>")
    if not isinstance(name, str) or not _JOB_NAME.fullmatch(name):
        allowed = "text of 1 to 200 characters without control characters"
        raise SpecError(f"a job's name must be {allowed}, not {shown_value(name)}")
    check_utf8("name", [name])
    return name


# --- the output -------------------------------------------------------------------------------------------------------


def _check_output(request: JobRequest, settings: Settings) -> "OutputTarget":
    """Check that the job may write its output. Return its canonical URL and its committer."""
    if settings.output.external_lock:
        from jobrunner.master.external_locks.address import parse_external_lock

        parse_external_lock(settings.output.external_lock)
    graph = request.graph
    _check_table_is_only_output(graph, settings)
    committer, output_request = choose_output(request, settings)
    target = committer.validate(output_request)
    refuse_ray_working_directory("output", target.url)
    if output_request.mode == "overwrite":
        _check_partitioning(graph, target.url)
    return target


def _check_table_is_only_output(graph: JobGraph, settings: Settings) -> None:
    """Reject other outputs beside a table, since no transaction would cover both."""
    formats = {**graph.outputs, **graph.named_outputs}
    for format in formats.values():
        if isinstance(format, TransactionalFormat) and len(formats) > 1:
            output = "a database" if isinstance(format, DatabaseFormat) else "a table"
            raise SpecError(f"a job that writes to {output} cannot have named outputs: {', '.join(formats)}")

    keeps_records = graph.keeps_bad_records or graph.keeps_unreadable_records(settings.input.bad_records)
    if keeps_records and isinstance(graph.output_format, DatabaseFormat):
        fix = 'set on_error and input.bad_records to "fail" or "skip"'
        raise SpecError(f"a database has no place for kept records; {fix}")


def _check_partitioning(graph: JobGraph, url: str) -> None:
    """Refuse to overwrite an output that is partitioned by other columns. Partition values are checked at commit."""
    try:
        with open_input(f"{url}/{SUCCESS}") as file:
            manifest = decode_manifest(file.read(), where=url)
        old_partitions = partitions_of((part.output, part.name) for part in manifest.files)
    except (*NOT_FOUND_ERRORS, JobrunnerError):
        # There is no output, or it has no manifest.
        return
    formats = {**graph.outputs, **graph.named_outputs}
    columns = {name: list(format.partitioning()) for name, format in formats.items()}
    dropped = [name for (output, key), name in old_partitions.items() if list(path_columns(key)) != columns.get(output)]
    if dropped:
        raise SpecError(f"output: {describe_dropped(shown_url(url), dropped)}")


@contextlib.contextmanager
def sentinel(plan: "JobPlan") -> Iterator[None]:
    """Write the sentinel with which workers verify that they see the same output (see commit/directory/paths.py).

    If the block raises an error that proves the job was not accepted, the sentinel is deleted here. Otherwise the job's
    cleanup deletes it. Raises SpecError if writing fails.
    """
    committer = committer_for(plan)
    with storage_errors(f"output: cannot write to {plan.output.url}", brief=True):
        committer.write_sentinel()
    try:
        yield
    except JobrunnerError as error:
        # Unknown means that the masters may have accepted the job.
        if not isinstance(error, Unknown):
            with contextlib.suppress(OSError):
                committer.delete_sentinel()
        raise


def _resumption(
    request: JobRequest, output: str, settings: Settings, stores: "Callable[[str, str], ClusterStores] | None"
) -> "Resumption":
    """Check the checkpoint, and look for finished work if the run resumes."""
    from jobrunner.engine.resume.submitter.resumption import ClusterStores, Resumption, check_checkpoint, scope_for

    options = request.options
    if request.limit and (options["resume"] or options["checkpoint"]):
        raise SpecError(f"{option('limit')} cannot be combined with {option('resume')} or {option('checkpoint')}")
    if options["ignore_code_changes"] and not options["resume"]:
        raise SpecError(f"{option('ignore_code_changes', True)} needs {option('resume', True)}")
    retention = settings.resume
    if request.limit:
        # This run reads only the first records, so no later run can reuse its work.
        retention = msgspec.structs.replace(retention, bytes_max=0)
    checkpoint = ""
    if options["checkpoint"]:
        checkpoint = check_checkpoint(os.fspath(options["checkpoint"]), output)
        check_file_system(checkpoint, settings.output, role="checkpoint")
    work = None
    if options["resume"]:
        work = stores(request.user, output) if stores else ClusterStores()
    # The name prefix under which resumable work is stored.
    scope = scope_for(request.user, output, request.name)
    return Resumption(scope, retention, checkpoint, work, ignores_code=options["ignore_code_changes"])


# --- the input --------------------------------------------------------------------------------------------------------


def _with_final_stages(request: JobRequest, settings: Settings) -> JobRequest:
    """Choose the files of incremental sources, and then compile a dataset."""
    if request.graph.is_incremental:
        from jobrunner.client.submission.incremental import with_new_files

        request = with_new_files(request, settings)
    else:
        request = msgspec.structs.replace(request, graph=checked_as_load(request, settings))
    graph = request.graph.compiled(
        output=request.output,
        settings=settings,
        reducers=request.options["reducers"],
        keeps_sources=bool(request.limit),
    )
    if request.new_files is not None:
        new_files = msgspec.structs.replace(request.new_files, types=graph.inferred_types)
        request = msgspec.structs.replace(request, new_files=new_files)
    return msgspec.structs.replace(request, graph=graph, input=tuple(map(_urls_of, graph.sources)))


def _divide_input(
    request: JobRequest, settings: Settings, slots: Callable[[], int], spools: BlobSpools
) -> InputDivision:
    """List the input, check that its files match their formats, and divide it into splits."""
    from jobrunner.client.submission.input_check import StoredFiles

    split_request = SplitRequest(
        workloads=workloads_of(request.graph),
        section=settings.input,
        slots=slots,
        mappers=request.options["mappers"],
        slots_max=request.options["slots_max"],
        tasks_max=settings.limits.tasks_max,
    )
    files = _list_input(request, settings, split_request, spools)
    division = plan_splits(files, split_request, StoredFiles())
    if request.limit:
        return trial_division(request, division)
    return division


def _list_input(
    request: JobRequest, settings: Settings, split_request: SplitRequest, spools: BlobSpools
) -> list[PlannedInput]:
    """Return the files of all sources, or the splits of those that do not consist of files, sorted by source."""
    from jobrunner.client.submission.input_check import check_directories, list_splits
    from jobrunner.data.storage.listing import list_sources
    from jobrunner.engine.planner.build import logged_bytes_max

    sources = request.graph.sources
    sources_with_file_names = {index for index, source in enumerate(sources) if shows_file_names(source.format)}
    file_urls = _file_urls(request)

    prelisted = {index: source.incremental.files for index, source in enumerate(sources) if source.incremental}
    warnings = list[str]()
    for index, source in enumerate(sources):
        # A dataset has already listed and chosen its files.
        if scan_listing := scan_listing_of(source.format):
            prelisted[index] = scan_listing.files
            warnings += scan_listing.warnings

    pipes = [url for url in chain.from_iterable(file_urls) if pipe_name(url)]
    for index in prelisted:
        file_urls[index] = ()

    # Fail for a missing file before consuming a pipe.
    if pipes:
        list_sources([[url for url in urls if url not in pipes] for urls in file_urls])
    stored_pipes = {url: store_pipe(url, spools) for url in pipes}

    listing = list_sources(file_urls, record_sources=sources_with_file_names, stored=stored_pipes)
    listing = msgspec.structs.replace(listing, warnings=warnings)
    listed = check_directories(listing, refuses=settings.input.directory_checks == "fail").files

    files = list[PlannedInput]()
    # The data of splits beyond this size goes to a large blob.
    bytes_max = logged_bytes_max(settings.limits)
    for index, (urls, format) in enumerate(request.sources()):
        if isinstance(format, FileInputFormat):
            files += [file for file in listed if file.source == index]
            files += [msgspec.structs.replace(file, source=index) for file in prelisted.get(index, ())]
        else:
            workload = split_request.workloads[index]
            context = read_context(settings.input, split_request.tasks_min(workload) or 0)
            scan_tasks = None
            if not split_request.has_custom_split_bytes:
                scan_tasks = partial(split_request.scan_tasks, calls_python=workload.calls_python)
            context = with_planning(context, scan_tasks=scan_tasks, scale_split_bytes=split_request.split_bytes)
            if incremental := sources[index].incremental:
                context = with_planning(context, table_scans=incremental.table_scans())
            files += list_splits(format, urls, index, context, spools, bytes_max=bytes_max)

    check_utf8("input", [file.url for file in files])
    return files


def _file_urls(request: JobRequest) -> list[tuple[str, ...]]:
    """Return the URLs of each source, or none for a source that does not consist of files."""
    return [urls if isinstance(format, FileInputFormat) else () for urls, format in request.sources()]


def _sample_cuts(request: JobRequest, division: InputDivision, bundle: bytes, reducers: int) -> list[bytes] | None:
    """Return the encoded partition boundaries, or None unless the submitter samples the input for TotalOrder()."""
    graph = request.graph
    if not graph.samples_input:
        return None

    # Sampling would map records beyond the limit, so send all keys to one reducer instead.
    if request.limit:
        return cut_points((), reducers)
    from jobrunner.client.submission.input_sampler import sample_cuts
    from jobrunner.engine.planner.build import input_plans
    from jobrunner.engine.shipping.loading.side_files import temporary_side_files

    with temporary_side_files(open_code(bundle).files):
        return sample_cuts(
            graph.stages[0].functions,
            input_plans(graph, division.section)[0],
            division.files,
            reducers=reducers,
            job=request.job,
            params=request.params,
            whole_files=division.has_whole_files,
        )


def _shown_sources(request: JobRequest) -> tuple[str, ...]:
    """Return the first input URLs for `status`. Paths are made absolute, since they are viewed from elsewhere."""
    shown = list[str]()
    for urls, format in request.sources():
        for url in urls[: SOURCES_MAX - len(shown)]:
            if isinstance(format, FileInputFormat):
                url = pipe_name(url) or canonical_url(url)
            shown.append(shown_url(url))
    return tuple(shown)


# --- the result -------------------------------------------------------------------------------------------------------


def _log_plan_warnings(request: JobRequest, plan: "JobPlan") -> None:
    mappers = request.options["mappers"]
    if mappers and 2 * len(plan.splits) <= mappers:
        logger.warning("mappers: %d requested, but the input can only be divided into %d", mappers, len(plan.splits))
    if plan.output.not_promised:  # The usual guarantees that this output lacks.
        logger.warning("output %s: %s", shown_url(plan.output.url), "; ".join(plan.output.not_promised))


def _with_split_locations(built: "BuiltJob", settings: Settings) -> "BuiltJob":
    from jobrunner.data.storage.locations import locate_files
    from jobrunner.engine.planner.locations import with_locations

    # The hosts that store each range of the files, for locality.
    extents = locate_files(built.plan.inputs)
    return with_locations(built, extents, bytes_max=settings.limits.job_bytes_max)
