"""Running a job to completion, on an embedded cluster, on Ray, or on an existing cluster.

An embedded cluster's processes are forked first, before this process has an event loop or threads, and start up while
the job is validated and planned. Ctrl-C kills the job before stopping the cluster, so that its files are cleaned up.
"""

import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.client import Client
from jobrunner.client.handle import ENDED, JobHandle, JobResult, add_resume_note, result_for_python
from jobrunner.errors import JobrunnerError, SpecError, Unavailable
from jobrunner.graph.definition import JobDefinition
from jobrunner.protocol.client import JobState, JobStatus, Keeping
from jobrunner.protocol.host import default_slots
from jobrunner.protocol.run_options import (
    LaunchOptions,
    RunOptions,
    SubmitOptions,
    check_names,
    resolve_options,
    select_options,
)
from jobrunner.protocol.values import ResourceRequest
from jobrunner.spec.load import resolve_settings
from jobrunner.spec.settings import ClusterSection, Settings
from jobrunner.submission.exclusive import exclusive
from jobrunner.submission.prepare import JobRequest, make_request, prepare, send
from jobrunner.system.hash_seed import has_hash_seed

if TYPE_CHECKING:
    from jobrunner.cluster.embedded import EmbeddedCluster
    from jobrunner.cluster.job_cluster import JobCluster
    from jobrunner.cluster.ray.job import RayJobCluster
    from jobrunner.planner.build import BuiltJob
    from jobrunner.resume.submitter.resumption import KeptWork

logger = logging.getLogger(__name__)

_CLEAN_UP_S = 10.0  # The documented bound on deleting a finished job's temporary files.

_NOTIFICATIONS_S = 10.0
_POLL_S = 0.05
_TOO_LATE = "too late"


class EmbeddedEnd(msgspec.Struct, frozen=True):
    """The outcome of a job on an embedded cluster."""

    status: JobStatus
    kept: Path | None  # The cluster's directory, which is kept if the job did not commit.
    is_resumable: bool = False  # Its finished work is kept.


def run_job(job: JobDefinition, given: RunOptions) -> JobResult:
    """Implement `Job.run`."""
    check_names(RunOptions, given)
    launch = resolve_options(LaunchOptions, select_options(LaunchOptions, given))
    options = select_options(SubmitOptions, given)
    if launch["inline"]:
        from jobrunner.launch.inline import run_in_process

        settings = resolve_settings(launch["settings"])
        request = make_request(job, **options)
        status = run_in_process(job, request, settings, select_options(LaunchOptions, given))
        return result_for_python(status, "", is_resumable=False)
    if launch["cluster"] is not None:
        if launch["ray"]:
            raise SpecError("ray: given together with cluster, allowed: one of them")
        with Client.from_dir(launch["cluster"], settings=launch["settings"]) as client:
            return client.submit(job, **options).wait()
    from jobrunner.client.notebook import notebook_progress
    from jobrunner.cluster.embedded import prefork_embedded

    if launch["ray"]:
        settings = resolve_settings(launch["settings"])
        request = make_request(job, **options)
        with prepare_on_ray(job, request, settings, select_options(LaunchOptions, given)) as (on_ray, built):
            end = run_embedded(on_ray, built, notebook_progress())
        return result_for_python(end.status, f"--dir {end.kept}", is_resumable=end.is_resumable)
    with exclusive():  # The workers inherit the working directory.
        launcher = prefork_embedded(forks_tasks=_needs_own_hash_seed(job))
    try:
        settings = resolve_settings(launch["settings"])
        request = make_request(job, **options)
    except BaseException:
        launcher.discard()
        raise
    workers = launch["workers"]
    slots = default_slots(settings, workers=workers, slots=launch["slots"])
    with launcher.start(settings, masters=launch["masters"], workers=workers, slots=slots) as cluster:
        built = prepare_embedded(cluster, job, request, settings, workers=workers, slots=slots)
        end = run_embedded(cluster, built, notebook_progress())
    return result_for_python(end.status, f"--dir {end.kept}", is_resumable=end.is_resumable)


def _needs_own_hash_seed(job: JobDefinition) -> bool:
    """Return whether tasks must be forks of this program, because they may compare their `hash()` with its values.

    Otherwise they start from a fresh interpreter, as on any cluster, so that their work can be resumed.
    """
    from jobrunner.shipping.packing.hash_calls import calls_hash

    return not has_hash_seed() and calls_hash(job)


def prepare_embedded(
    cluster: "EmbeddedCluster", job: JobDefinition, request: JobRequest, settings: Settings, *, workers: int, slots: int
) -> "BuiltJob":
    """Delete the leftovers of killed runs, and plan a job for an embedded cluster. Raises SpecError."""
    from jobrunner.submission.leftovers import clean_up_leftovers

    clean_up_leftovers(request.output, request.job_id, settings, format=job.output_format)
    kept = partial(_cached_work, settings)
    built = prepare(job, request, settings, slots=lambda: slots * workers, one_host=True, kept=kept)
    check_fits(built, settings, workers=workers, slots=slots)
    cluster.begin_job(request.job_id, built.plan.output.url, is_unique=not request.is_repeatable)
    cluster.wait_for_masters()
    return built


@contextlib.contextmanager
def prepare_on_ray(
    job: JobDefinition, request: JobRequest, settings: Settings, given: LaunchOptions
) -> Iterator[tuple["RayJobCluster", "BuiltJob"]]:
    """Plan a job and start a cluster for it on Ray, which stops at the end of the block.

    Sizes that are neither `given` nor changed in the settings fit Ray's free CPUs. Raises SpecError or Unavailable.
    """
    from jobrunner.cluster.ray.job import RayRequest, start_job_cluster
    from jobrunner.submission.leftovers import clean_up_leftovers

    launch = resolve_options(LaunchOptions, given)
    section = settings.cluster
    workers = given.get("workers") or (section.workers if section.workers != ClusterSection().workers else None)
    section = msgspec.structs.replace(section, masters=given.get("masters") or section.masters)
    wanted = RayRequest(
        launch["ray"] if isinstance(launch["ray"], str) else "",
        msgspec.structs.replace(settings, cluster=section),
        workers,
        launch["slots"] or settings.worker.slots or None,
    )
    with contextlib.ExitStack() as stack:

        @cache  # Lazy, so that most invalid jobs are refused before Ray is touched.
        def cluster() -> "RayJobCluster":
            return stack.enter_context(start_job_cluster(wanted))

        clean_up_leftovers(request.output, request.job_id, settings, format=job.output_format)
        built = prepare(job, request, settings, slots=lambda: cluster().slots)
        cluster().begin_job(request.job_id, built.plan.output.url, is_unique=not request.is_repeatable)
        yield cluster(), built


def _cached_work(settings: Settings, user: str, output: str) -> "KeptWork":
    """Return the finished work of this user's embedded runs, including those that were killed."""
    from jobrunner.cluster.run_directory import save_killed_runs
    from jobrunner.resume.retention import cache_store, expire
    from jobrunner.resume.submitter.resumption import KeptWork

    save_killed_runs(settings.resume)
    expire(cache_store().url, settings.resume)
    return KeptWork([cache_store()])


def check_fits(built: "BuiltJob", settings: Settings, *, workers: int, slots: int) -> None:
    """Raise SpecError if the per-task resource request fits no worker of the embedded cluster."""
    resources = built.submit.resources
    if resources == ResourceRequest():
        return
    from jobrunner.master.state.resources import describe_workers, fits_any
    from jobrunner.worker.resources import worker_capacity

    sizes = [worker_capacity(settings, slots=slots, number=number, workers=workers)[0] for number in range(workers)]
    shapes = [(slots, size) for size in sizes]
    if not fits_any(resources, shapes):
        raise SpecError(f"cpus, memory, gpus: found {resources} for each task, but {describe_workers(shapes)}")


def run_embedded(
    cluster: "JobCluster", built: "BuiltJob", on_status: Callable[[JobStatus], None] | None = None
) -> EmbeddedEnd:
    """Run the job to completion on a dedicated cluster, keeping the cluster directory unless the job commits.

    On KeyboardInterrupt, kill the job, wait for its cleanup and re-raise. If the job had already committed, the
    exception's message reports that.
    """
    try:
        settings = cluster.settings
        with Client(cluster.addresses, token=cluster.token, cluster_id=cluster.cluster_id, settings=settings) as client:
            handle, crash_loops = send(client, built), list[str]()

            def abort(reason: str) -> None:
                crash_loops.append(reason)
                if cluster.is_deleted:
                    client.close()  # Abort the wait for the job: no master will respond.
                    return
                with contextlib.suppress(JobrunnerError, CancelledError):  # The waiting thread gets the same error.
                    handle.kill(reason)

            cluster.on_crash_loop(abort)
            status = _follow(handle, on_status, has_workers=lambda: not crash_loops)
            if settings.notify:
                _wait_for_notifications(handle)
        if status.state is JobState.COMMITTED:
            if built.plan.resume is not None:
                cluster.job_committed(built.plan.resume.lineage)
            return EmbeddedEnd(status, None)
        if cluster.is_deleted:
            raise Unavailable(f"job {status.id} is {status.state}")
        cluster.keep()
        return EmbeddedEnd(status, cluster.directory, _is_resumable(cluster, built))
    except KeyboardInterrupt as interrupt:
        if _is_resumable(cluster, built) and _TOO_LATE not in str(interrupt):
            add_resume_note(interrupt, built.submit.command)
        raise
    except (JobrunnerError, CancelledError) as error:
        if cluster.is_deleted:
            message = f"{cluster.directory} was deleted while in use by this run's cluster: run the job again"
            raise Unavailable(message) from error
        cluster.keep()
        error.add_note(f"the logs of masters and workers are kept in {cluster.directory}")
        raise


def _is_resumable(cluster: "JobCluster", built: "BuiltJob") -> bool:
    keeps = built.submit.keeps
    return keeps is Keeping.CHECKPOINT or (keeps is Keeping.WORKERS and cluster.keeps_finished_work)


def _follow(
    handle: JobHandle, on_status: Callable[[JobStatus], None] | None, has_workers: Callable[[], bool]
) -> JobStatus:
    """Wait for the job to finish, and for its cleanup if `has_workers()`, since cleanup runs on a worker."""
    try:
        for status in _statuses(handle, watched=on_status is not None):
            if on_status:
                on_status(status)
        return (_wait_for_clean_up(handle) if has_workers() else None) or status
    except SystemExit:  # Ray's handler for SIGTERM raises this.
        handle.kill("interrupted")
        _wait_for_clean_up(handle)
        raise
    except KeyboardInterrupt as interrupt:
        handle.kill("interrupted")
        end = _wait_for_clean_up(handle)
        if end is None or end.state is not JobState.COMMITTED:
            raise
        reason = "interrupted"
        if interrupt.args:
            reason = interrupt.args[0]
        raise KeyboardInterrupt(
            f"{reason}, {_TOO_LATE}: job {end.id} is committed, its output is {end.output}"
        ) from None


def _wait_for_notifications(handle: JobHandle) -> None:
    """Wait briefly for the masters to deliver the job's notifications, since they exit with this run."""
    started = time.monotonic()
    has_warned = False
    while pending := handle.status().undelivered:
        waited_s = time.monotonic() - started
        names = " and ".join(pending)
        if waited_s > _NOTIFICATIONS_S:
            logger.warning("job %s: could not notify %s", handle.id, names)
            return
        if waited_s > 1 and not has_warned:
            has_warned = True
            logger.warning("job %s: finished; waiting up to %g s to notify %s", handle.id, _NOTIFICATIONS_S, names)
        time.sleep(_POLL_S)


def _statuses(handle: JobHandle, *, watched: bool) -> Iterator[JobStatus]:
    if watched:
        yield from handle.watch()
    else:
        yield handle.ended()


def _wait_for_clean_up(handle: JobHandle) -> JobStatus | None:
    try:
        status = handle.ended(_CLEAN_UP_S, cleanup=True)
    except TimeoutError:
        logger.warning("job %s: cleanup did not finish within %g s", handle.id, _CLEAN_UP_S)
        return None
    assert status.state in ENDED
    if status.lock is not None:
        _wait_for_release(handle)
    return status


def _wait_for_release(handle: JobHandle) -> None:
    """Wait briefly for the masters to release the job's external lock, since they exit with this run."""
    started = time.monotonic()
    while (lock := handle.status().lock) is not None:
        if time.monotonic() - started > _CLEAN_UP_S:
            logger.warning(
                "job %s: lock %s at %s may remain held for up to 30 s", handle.id, lock.name, lock.lock_service
            )
            return
        time.sleep(_POLL_S)
