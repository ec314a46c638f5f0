"""Turns a `JobRequest` into a plan that can be submitted to the masters. `prepare` runs these steps in order:

    JobRequest ─► OutputTarget ─► InputDivision ─► ShippedCode ─► JobPlan ─► BuiltJob

No step needs a running cluster, so they run while an embedded cluster starts. `client/remote/upload.py` then sends the
result. Modules that only some jobs need are imported lazily.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import islice
from pkgutil import resolve_name
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.submission.input_division import divide_input, known_rows
from jobrunner.client.submission.output_check import check_output
from jobrunner.client.submission.pipes import pipe_name
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.client.submission.requests import urls_of
from jobrunner.client.submission.resuming import find_resumption
from jobrunner.client.submission.script_command import script_command
from jobrunner.client.submission.shuffle_choice import choose_shuffle, with_known_memory
from jobrunner.client.submission.trial import check_trial_output
from jobrunner.cluster.run_directory import is_own_temporary_output
from jobrunner.data.formats.inputs import FileInputFormat, InputFormat, unwrapped
from jobrunner.data.formats.registry import require_extras
from jobrunner.data.formats.source_kinds import QuerySource
from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.traffic import traffic
from jobrunner.data.storage.urls import canonical_url, shown_url
from jobrunner.engine.functions.random_numbers import adopting_generators, advance_generators, draw_seeds
from jobrunner.engine.functions.traits import traits_of
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.build import BuiltJob, ShippedCode, build_job, build_plan
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.planner.request import JobRequest, job_settings
from jobrunner.engine.planner.splits import InputDivision
from jobrunner.engine.program.checks.misspelled_params import refuse_misspelled_params
from jobrunner.engine.program.reach import Reach
from jobrunner.engine.shipping.packing.isolation import Isolation
from jobrunner.engine.shipping.packing.pickling import may_have_user_code, pack_job, snapshot_of
from jobrunner.protocol.client import SOURCES_MAX
from jobrunner.support.ids import StageName
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.params import refuse_read_outside_task
from jobrunner.support.spec.plan_values import OpaqueSplit, PlannedInput
from jobrunner.support.system.clock import wall_ms

if TYPE_CHECKING:
    from jobrunner.engine.resume.submitter.resumption import FindStores
    from jobrunner.support.spec.plan_values import OutputTarget

logger = logging.getLogger(__name__)

# Only tables record what they have loaded, and the runner does not import their package.
_PLAN_LOAD = "jobrunner.lakehouse.loads.planning:plan_load"

# Likewise, only datasets have caches.
_WITH_GUARDED_CACHES = "jobrunner.dataset.cache.guard:with_guarded_caches"

_SMALL_INPUT_BYTES = 1 << 20


@planning_lock()
@traffic.planning()
@storage_errors("cannot plan the job")
def prepare(
    request: JobRequest,
    settings: Settings,
    *,
    slots: Callable[[], int],
    one_host: bool = False,
    spans_hosts: Callable[[], bool] = lambda: True,
    in_place: bool = False,
    stores: "FindStores | None" = None,
    target: "OutputTarget | None" = None,
    is_inline: bool = False,
    runs_here: Callable[[Sequence[PlannedInput], Sequence[type]], bool] | None = None,
) -> BuiltJob:
    """Check a run's output, list its input, pack its code and plan it.

    `slots` returns the cluster's slot count and is called only if the plan depends on it. `one_host` means that all
    workers run on this machine. Otherwise `spans_hosts` tells whether they may run on several.
    `stores` returns the cluster's stores of finished work for a user and an output.
    A `target` replaces the output, which is then not accessed. With `in_place`, tasks read the user's Python packages
    where they are on this machine, so their files are not shipped. With `is_inline`, the tasks run in this process.
    If `runs_here` accepts the input and the user's classes, the plan `executes_locally`, and no code is packed.

    Raises SpecError, for example for missing inputs (reported together), an existing output or an unpicklable function.
    """
    # 1. Decide what to run.
    settings = job_settings(request.graph, settings)
    require_extras([*(unwrapped(format) for _, format in request.sources()), *request.graph.outputs.values()])
    request = _with_final_stages(request, settings)

    # 2. Check the output, and the caches of functions.
    target = target or check_output(request, settings)
    check_trial_output(request, target)
    if any(traits_of(stage.function).with_cache for stage in request.graph.stages):
        request = resolve_name(_WITH_GUARDED_CACHES)(request, target.url)

    # 3. Find the work of earlier runs, whose number of slots this one may keep.
    resumption = find_resumption(request, target.url, settings, stores)
    planned_slots = resumption.planned_slots(slots)

    # 4. Divide the input into splits. Its large parts, and those of the code, go to the spools.
    spools = BlobSpools(settings.limits.job_data_bytes_max)
    division = divide_input(request, settings, planned_slots, spools)

    # 5. Inspect the code, and pack it. All later steps use this snapshot, since other threads may change the globals.
    snapshot = snapshot_of(request.graph) if runs_here is None or may_have_user_code(request.graph) else None
    is_local = runs_here is not None and runs_here(division.files, snapshot.classes if snapshot else ())
    if is_local:
        code = ShippedCode(bundle=b"", spools=spools, snapshot=snapshot)
    else:
        snapshot = snapshot or snapshot_of(request.graph)
        refuse_misspelled_params(request.params, snapshot.functions)
        given = _given_values(request, division, output_url=target.url)
        bytes_max = settings.limits.job_bytes_max
        bundle = pack_job(
            request.graph,
            spools,
            snapshot=snapshot,
            given=given,
            in_place=in_place,
            is_inline=is_inline,
            bytes_max=bytes_max,
        )
        resumption.read_code(request.graph, snapshot, bundle)
        code = ShippedCode(bundle=bundle, spools=spools, seeds=draw_seeds(), snapshot=snapshot)
        # The next run must draw other numbers. Inline tasks start from the present state, so they do this themselves.
        if not is_inline:
            advance_generators(snapshot.values())

    # 6. Size the shuffles.
    with _isolated_sampling(request.graph, snapshot) if is_inline and snapshot else nullcontext():
        shuffle = choose_shuffle(request, settings, division, resumption, bundle=code.bundle, slots=planned_slots)
    has_own_reducers = request.graph.has_reduce and in_place and not is_local
    shuffle = with_known_memory(shuffle, settings, slots, one_host=one_host, shares_settings=has_own_reducers)
    if not one_host:
        # Asking costs a round trip, which is more than a small job could save.
        is_small = 0 <= division.bytes < _SMALL_INPUT_BYTES
        shuffle = msgspec.structs.replace(shuffle, spans_hosts=is_small or spans_hosts())

    # 7. Build the plan for the workers.
    plan = resumption.complete(build_plan(request, settings, target, division, code, shuffle))
    plan = _for_delivery(plan, settings, spools, is_local=is_local)
    if in_place and is_own_temporary_output(request.output):
        plan = msgspec.structs.replace(plan, output=msgspec.structs.replace(plan.output, is_volatile=True))

    # 8. Describe the job to the masters.
    return _submission(request, settings, plan, code, known_rows(request, division), one_host=one_host)


def _with_final_stages(request: JobRequest, settings: Settings) -> JobRequest:
    """Let a load choose its input, and then compile a dataset."""
    graph = request.graph
    if graph.is_incremental or graph.logical_plan is not None:
        graph = resolve_name(_PLAN_LOAD)(request, settings)
    graph = graph.compiled(
        output=request.output,
        settings=settings,
        reducers=request.options["reducers"],
        keeps_sources=bool(request.limit),
    )
    return msgspec.structs.replace(request, graph=graph, input=tuple(map(urls_of, graph.sources)))


def _given_values(request: JobRequest, division: InputDivision, *, output_url: str) -> list[object]:
    """Return the paths, parameters and items that tasks get."""
    splits = [split for split in division.files if isinstance(split, OpaqueSplit)]
    return [output_url, *(file.url for file in division.files), *request.params.values(), *splits]


@contextmanager
def _isolated_sampling(job: JobGraph, snapshot: Reach) -> Iterator[None]:
    """Isolate the block like a task if it calls the map function on a sample, so that no state leaks into the tasks."""
    if not job.samples_input:
        yield
        return
    with adopting_generators(snapshot.generators):
        if job.keeps_processes:
            yield
            return
        isolation = Isolation(snapshot)
        with isolation.task():
            yield
        isolation.check_remaining()


def _for_delivery(plan: JobPlan, settings: Settings, spools: BlobSpools, *, is_local: bool) -> JobPlan:
    """Mark a plan that stays in this process, or move a long list of files out of one that is sent."""
    if is_local:
        return msgspec.structs.replace(plan, executes_locally=True)
    if len(plan.inputs) + len(plan.splits) <= settings.limits.plan_entries_max:
        return plan
    from jobrunner.client.submission.stored_listing import with_stored_listing

    return with_stored_listing(plan, spools)


def _submission(
    request: JobRequest,
    settings: Settings,
    plan: JobPlan,
    code: ShippedCode,
    input_rows: dict[StageName, int],
    *,
    one_host: bool,
) -> BuiltJob:
    built = build_job(request, settings, plan, code, shown_sources=_shown_sources(request), submitted_ms=wall_ms())
    submit = msgspec.structs.replace(built.submit, traffic=traffic.since_planning_started(), input_rows=input_rows)
    if not request.command.startswith("jobrunner "):
        submit = msgspec.structs.replace(submit, script=script_command())
    built = msgspec.structs.replace(built, submit=submit)

    # Check again: planning ran custom formats, which may call param().
    refuse_read_outside_task(request.params)
    _log_plan_warnings(request, plan)
    return built if one_host else _with_split_locations(built, settings)


def _shown_sources(request: JobRequest) -> tuple[str, ...]:
    """Return the first input URLs for `status`. Paths are made absolute, since they are viewed from elsewhere."""
    shown = list[str]()
    for urls, format in request.sources():
        shown += map(shown_url, islice(_locations(urls, format), SOURCES_MAX - len(shown)))
    return tuple(shown)


def _locations(urls: Sequence[str], format: InputFormat) -> Iterable[str]:
    if isinstance(format, FileInputFormat):
        return (pipe_name(url) or canonical_url(url) for url in urls)
    source = unwrapped(format).open_source()
    if isinstance(source, QuerySource):
        return source.shown_urls(urls)
    # A table has the name that its writer reports, so that a catalog can connect the two jobs.
    return [table.location() for table in source.provenance(urls).tables] or urls


def _log_plan_warnings(request: JobRequest, plan: JobPlan) -> None:
    mappers = request.options["mappers"]
    if mappers and 2 * len(plan.splits) <= mappers:
        logger.warning("mappers: %d requested, but the input can only be divided into %d", mappers, len(plan.splits))
    if plan.output.not_promised:  # The usual guarantees that this output lacks.
        logger.warning("output %s: %s", shown_url(plan.output.url), "; ".join(plan.output.not_promised))


def _with_split_locations(built: BuiltJob, settings: Settings) -> BuiltJob:
    from jobrunner.data.storage.locations import locate_files
    from jobrunner.engine.planner.locations import with_locations

    # The hosts that store each range of the files, for locality.
    extents = locate_files(built.plan.inputs)
    return with_locations(built, extents, bytes_max=settings.limits.job_bytes_max)
