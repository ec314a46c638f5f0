"""How a run starts. Python and the command line both call `run_job`, which chooses where the job runs.

    run_job ─┬─ embedded, the default   start masters and workers, and meanwhile plan ─► submit ─► wait
             ├─ a running cluster       connect ─► plan ─► submit ─► wait
             ├─ inline                  plan ─► run each task in this process ─► commit
             ├─ a local query           plan ─► if it is small, as inline but without isolation; else as embedded
             └─ Ray                     connect to Ray ─► as embedded, with the workers on Ray

To plan is to call `submission.preparation.prepare`. Once the masters have accepted the plan, they alone drive the job,
and this process only watches it. `cluster_start.py` explains why the imports here are lazy.
"""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.launch.cluster_start import embedded_cluster
from jobrunner.client.launch.progress import OnStatus, Outcome, Progress, RunStart
from jobrunner.client.launch.request import Launch, LocalQuery, ray_address
from jobrunner.client.submission.idle_runs import IdleRun
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.data.storage.options import StorageOptions
from jobrunner.data.storage.traffic import traffic
from jobrunner.protocol.host import default_slots
from jobrunner.protocol.run_options import (
    LaunchOptions,
    check_combination,
    resolve_options,
)
from jobrunner.protocol.status import trial_warning_of
from jobrunner.support.errors import ClusterUnavailable
from jobrunner.support.system.imports import fast_imports
from jobrunner.support.system.signals import signals_as_interrupts

if TYPE_CHECKING:
    from jobrunner.client.remote.client import Client
    from jobrunner.client.remote.handle import JobHandle
    from jobrunner.engine.planner.build import BuiltJob
    from jobrunner.support.spec.plan_values import PlannedInput


@traffic.planning()
def run_job(launch: Launch, progress: Progress) -> Outcome:
    """Run a job until it has committed, failed or been killed.

    Ctrl-C kills the job and stops its embedded cluster. On an existing cluster, Ctrl-C only stops waiting and the job
    continues, unless its output is temporary.

    Raises SpecError if the job or the options are invalid, and ClusterUnavailable or OutcomeUnknown if no master
    responds.
    """
    options = resolve_options(LaunchOptions, launch.options)
    check_combination({**launch.options, "cluster": launch.connect})
    if launch.connect is not None:
        with launch.connect() as client:
            return _run_on_cluster(client, launch, progress)

    launch = msgspec.structs.replace(launch, load_settings=cache(launch.load_settings))
    try:
        if options["inline"]:
            outcome = _run_inline(launch, progress)
        elif options["ray"]:
            outcome = _run_on_ray(launch, options, progress)
        elif launch.local_query is not None:
            outcome = _run_local_query(launch, launch.local_query, options, progress)
        else:
            outcome = run_embedded(launch, options, progress)
    except IdleRun as idle:
        outcome = Outcome(idle.status(), output_format=idle.request.graph.output_format)

    return msgspec.structs.replace(outcome, storage=StorageOptions(launch.load_settings().storage))


def run_embedded(
    launch: Launch, options: LaunchOptions, progress: Progress, built: "BuiltJob | None" = None
) -> Outcome:
    """Run a job on a cluster of its own. It is planned while that starts, unless it is already `built`."""
    with (
        _signal_handling(launch),
        embedded_cluster(launch, options) as (cluster, spec),
        StorageOptions(spec.settings.storage).applied(),
    ):
        request = launch.load_job()
        with fast_imports():
            from jobrunner.client.launch.job_cluster import prepare_embedded, prepare_on_ray, run_planned_embedded

        if cluster.ray_workers is not None:
            built = prepare_on_ray(request, spec.settings, cluster)
        elif built is None:
            built = prepare_embedded(request, spec.settings, workers=spec.workers, slots=spec.slots)

        cluster.begin_job(request.job, built.plan.output.url)
        cluster.wait_for_masters()
        with progress(RunStart(request, cluster, ui_url=cluster.ui_url)) as on_status:
            return run_planned_embedded(cluster, built, on_status)


def _run_on_cluster(client: "Client", launch: Launch, progress: Progress) -> Outcome:
    from jobrunner.client.launch.job_cluster import wait_for_job
    from jobrunner.client.remote.client import remote_cluster
    from jobrunner.client.remote.upload import submit
    from jobrunner.cluster.run_directory import is_temporary_output

    cluster = remote_cluster(client)
    request = launch.load_job()
    handle, classes = submit(cluster, request)
    with progress(RunStart(request, ui_url=cluster.connection.ui_url)) as on_status:
        if is_temporary_output(request.output):
            # The caller deletes this output next, so all tasks must have ended.
            wait_for_job(handle, on_status, cleans_up=lambda _: True)
        outcome = follow_on_cluster(handle, on_status, cluster_options=cluster.connection.options)
    return msgspec.structs.replace(
        outcome, output_format=request.graph.output_format, storage=cluster.storage_options(), classes=classes
    )


def follow_on_cluster(
    handle: "JobHandle", on_status: OnStatus | None, *, cluster_options: str, timeout_s: float | None = None
) -> Outcome:
    """Wait for a job on a running cluster.

    A timeout (which raises ClusterUnavailable) or Ctrl-C leaves the job running.
    """
    from jobrunner.client.remote.handle import wait_for_end

    job = f"{handle.id} {cluster_options}".strip()
    try:
        status = wait_for_end(handle, on_status, timeout_s)
    except TimeoutError as error:
        raise ClusterUnavailable(f"{error}; the job was not stopped: wait again, or `jobrunner kill {job}`") from error
    except KeyboardInterrupt:
        raise KeyboardInterrupt(
            f"interrupted; the job is still running: `jobrunner wait {job}` or `jobrunner kill {job}`"
        ) from None
    return Outcome(status, cluster_options=cluster_options, is_resumable=not trial_warning_of(status))


def _run_inline(launch: Launch, progress: Progress) -> Outcome:
    from jobrunner.client.launch.inline import run_in_process

    settings = launch.load_settings()
    request = launch.load_job()
    slots = default_slots(settings, slots=launch.options.get("slots"))
    with _signal_handling(launch), progress(RunStart(request)), StorageOptions(settings.storage).applied():
        return run_in_process(request, settings, slots=slots)


def _run_local_query(launch: Launch, query: LocalQuery, options: LaunchOptions, progress: Progress) -> Outcome:
    with fast_imports():
        from jobrunner.client.launch.inline import execute_locally
    from jobrunner.client.submission.preparation import prepare
    from jobrunner.client.submission.repeats import unless_repeated

    def runs_here(inputs: "Sequence[PlannedInput]", classes: Sequence[type]) -> bool:
        # The classes of in-memory input are the user's code, which needs isolation. A preview calls no method of them.
        return query.is_preview or (not classes and (query.is_small is None or query.is_small(inputs)))

    settings = launch.load_settings()
    request = msgspec.structs.replace(launch.load_job(), is_preview=query.is_preview, is_read_here=query.is_read_here)
    slots = partial(default_slots, settings, slots=options["slots"])
    with StorageOptions(settings.storage).applied():
        with unless_repeated(request, settings) if query.is_write else nullcontext(request) as keyed:
            built = prepare(keyed, settings, slots=slots, one_host=True, in_place=True, runs_here=runs_here)
        if built.plan.executes_locally:
            return Outcome(execute_locally(built, settings), classes=built.classes)
    return run_embedded(msgspec.structs.replace(launch, load_job=lambda: request), options, progress, built)


def _run_on_ray(launch: Launch, options: LaunchOptions, progress: Progress) -> Outcome:
    from jobrunner.cluster.ray.job import join_ray
    from jobrunner.cluster.ray.placement import with_limits
    from jobrunner.engine.shipping.packing.hash_calls import warn_of_other_hash_seed

    limited = with_limits(launch.load_settings(), workers=launch.options.get("workers"), slots=options["slots"])
    # The job's module may call `ray.init()`.
    request = launch.load_job()
    warn_of_other_hash_seed(request.graph)
    # Threads must not connect at the same time.
    with planning_lock():
        settings = join_ray(ray_address(options) or "", limited)
    launch = msgspec.structs.replace(
        launch, load_settings=lambda: settings, load_job=lambda: request, shares_hash_seed=lambda: False
    )
    return run_embedded(launch, options, progress)


def _signal_handling(launch: Launch) -> AbstractContextManager[None]:
    return signals_as_interrupts() if launch.handles_signals else nullcontext()
