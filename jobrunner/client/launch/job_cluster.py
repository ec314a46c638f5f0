"""Running a job on an embedded cluster: one that this process starts and stops, and that serves one job at a time.

Ctrl-C kills the job before the cluster stops, so that the job's files are cleaned up.
"""

import contextlib
import logging
import shlex
import time
from collections.abc import Callable
from concurrent.futures import CancelledError
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.launch.progress import OnStatus, Outcome
from jobrunner.client.launch.task_output import showing_task_output
from jobrunner.client.remote.client import parse_addresses
from jobrunner.client.remote.handle import CLEAN_UP_S, JobHandle, add_resume_note, wait_for_end, wait_while_cleaning_up
from jobrunner.client.remote.remote_cluster import RemoteCluster
from jobrunner.client.remote.upload import send
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.repeats import unless_repeated
from jobrunner.cluster.run_directory import save_killed_runs
from jobrunner.commit.registry import committer_for
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.resume.retention import cache_store, expire
from jobrunner.engine.resume.submitter.resumption import ClusterStores
from jobrunner.protocol.client import JobState, WorkRetention
from jobrunner.protocol.status import JobStatus, WorkerState
from jobrunner.protocol.values import ResourceRequest
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError, SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spelling import option
from jobrunner.worker.resources import worker_capacity

if TYPE_CHECKING:
    from jobrunner.cluster.embedded import EmbeddedCluster
    from jobrunner.engine.planner.build import BuiltJob

logger = logging.getLogger(__name__)

_NOTIFY_TIMEOUT_S = 10.0
_POLL_S = 0.05
# The attribute of a KeyboardInterrupt that arrived after the commit. A subclass would change Python's exit status.
_IS_COMMITTED = "is_committed"


def prepare_embedded(request: JobRequest, settings: Settings, *, workers: int, slots: int) -> "BuiltJob":
    """Delete the leftovers of killed runs, and plan a job for an embedded cluster. Raises SpecError or IdleRun."""
    stores = partial(_cached_work, settings)
    with unless_repeated(request, settings) as keyed:
        built = prepare(keyed, settings, slots=lambda: slots * workers, one_host=True, in_place=True, stores=stores)
    _check_fits(built, settings, workers=workers, slots=slots)
    return built


def prepare_on_ray(request: JobRequest, settings: Settings, cluster: "EmbeddedCluster") -> "BuiltJob":
    """Like `prepare_embedded`, for workers on Ray. Also raises ClusterUnavailable."""
    assert cluster.ray_workers is not None
    slots = cluster.ray_workers.scaler.planned_slots()
    stores = partial(_work_on_ray, cluster)
    with unless_repeated(request, settings) as keyed:
        return prepare(keyed, settings, slots=lambda: slots.count, spans_hosts=lambda: slots.spans_hosts, stores=stores)


def _work_on_ray(cluster: "EmbeddedCluster", user: str, output: str, is_resuming: bool) -> ClusterStores | None:
    """Return the finished work on the workers that an earlier run of this program has left."""
    with _connect(cluster) as remote:
        stores = remote.earlier_work(user, output, is_resuming)
    return stores and msgspec.structs.replace(stores, advice=_advice_on_ray())


def _advice_on_ray() -> str:
    return (
        "on Ray, finished tasks are kept only for this program's next run with the same settings, and only for "
        f"cluster.idle_ms; to keep them longer, pass {option('checkpoint')}"
    )


def _connect(cluster: "EmbeddedCluster") -> contextlib.closing[RemoteCluster]:
    addresses = parse_addresses(cluster.addresses)
    remote = RemoteCluster(addresses, token=cluster.token, cluster_id=cluster.cluster_id, settings=cluster.settings)
    return contextlib.closing(remote)


def _cached_work(settings: Settings, user: str, output: str, is_resuming: bool) -> ClusterStores:
    """Return the finished work of this user's embedded runs, including those that were killed."""
    save_killed_runs(settings.resume)
    expire(cache_store().url, settings.resume)
    return ClusterStores([cache_store()])


def _check_fits(built: "BuiltJob", settings: Settings, *, workers: int, slots: int) -> None:
    """Raise SpecError if the per-task resource request fits no worker of the embedded cluster."""
    requests = [stage.resources for stage in built.submit.stages if stage.resources != ResourceRequest()]
    if not requests:
        return
    from jobrunner.master.state.resources import describe_workers, fits_any

    worker_sizes = []
    for number in range(workers):
        capacity, _ = worker_capacity(settings, slots=slots, number=number, workers=workers)
        worker_sizes.append((slots, capacity))
    for resources in requests:
        if not fits_any(resources, worker_sizes):
            problem = f"each task requests {resources}, but {describe_workers(worker_sizes)}"
            if resources.milli_gpus and not any(capacity.gpus for _, capacity in worker_sizes):
                problem += "; to try the job without a GPU, set worker.gpus=0, which pretends that device 0 exists"
            raise SpecError(problem)


def run_planned_embedded(cluster: "EmbeddedCluster", built: "BuiltJob", on_status: OnStatus | None = None) -> Outcome:
    """Run the job to completion, keeping the cluster directory unless the job commits.

    On KeyboardInterrupt, kill the job, wait for its cleanup and re-raise. If the job had already committed, the
    exception's message reports that.
    """
    try:
        with showing_task_output(cluster, built.plan.job):
            status = _submit_and_wait(cluster, built, on_status)
        return _outcome(cluster, built, status)
    except KeyboardInterrupt as interrupt:
        if _is_resumable(cluster, built) and not hasattr(interrupt, _IS_COMMITTED):
            add_resume_note(interrupt, built.submit.command, built.submit.sources)
        raise
    except (JobrunnerError, CancelledError) as error:
        if cluster.is_deleted:
            message = f"{cluster.directory} was deleted while in use by this run's cluster: run the job again"
            raise ClusterUnavailable(message) from error
        cluster.keep()
        error.add_note(f"the logs of masters and workers are kept in {cluster.directory}")
        raise


def _submit_and_wait(cluster: "EmbeddedCluster", built: "BuiltJob", on_status: OnStatus | None) -> JobStatus:
    settings = cluster.settings
    with _connect(cluster) as remote:
        handle = send(remote, built)
        has_workers = True

        def abort(reason: str) -> None:
            nonlocal has_workers
            has_workers = False
            if cluster.is_deleted:
                # Abort the wait for the job: no master will respond.
                remote.close()
                return

            # The waiting thread gets the same error.
            with contextlib.suppress(JobrunnerError, CancelledError):
                handle.kill(reason)

        def clean_up_or_delegate(status: JobStatus) -> bool:
            """Return True if a worker will clean up. After a failure or kill with no worker on Ray, clean up here."""
            if cluster.ray_workers is None or status.state not in (JobState.FAILED, JobState.KILLED):
                return has_workers
            if any(worker.slots and worker.state == WorkerState.LIVE for worker in remote.info().workers):
                return True

            # The next run to this output reports what is left.
            with contextlib.suppress(JobrunnerError, OSError):
                # Waiting for a worker on Ray could take hours.
                committer_for(built.plan).clean_up()
            return False

        cluster.on_crash_loop(abort)
        status = wait_for_job(handle, on_status, cleans_up=clean_up_or_delegate)
        if settings.notify:
            _wait_for_notifications(handle)
        return status


def _outcome(cluster: "EmbeddedCluster", built: "BuiltJob", status: JobStatus) -> Outcome:
    """Tell the cluster which of its files are still needed, and return the outcome."""
    if status.state is JobState.COMMITTED:
        if built.plan.resume is not None:
            cluster.job_committed(built.plan.resume.lineage)
        if status.cleaned_up:
            cluster.job_cleaned_up()
        return Outcome(status, output_format=built.plan.output.format, classes=built.classes)
    if cluster.is_deleted:
        raise ClusterUnavailable(f"job {status.id} is {status.state}")

    cluster.keep()
    has_work_on_workers = built.submit.keeps is WorkRetention.WORKERS and any(stage.done for stage in status.stages)
    if cluster.ray_workers is not None and status.state is JobState.FAILED:
        if has_work_on_workers:
            logger.warning("resume: %s", _advice_on_ray())
        if status.cleaned_up:
            cluster.job_cleaned_up()
    return Outcome(
        status,
        cluster_options=f"--dir {shlex.quote(str(cluster.directory))}",
        is_resumable=_is_resumable(cluster, built),
        kept_directory=cluster.directory,
    )


def _is_resumable(cluster: "EmbeddedCluster", built: "BuiltJob") -> bool:
    retention = built.submit.keeps  # Where the job keeps its finished work.
    return retention is WorkRetention.CHECKPOINT or (retention is WorkRetention.WORKERS and cluster.ray_workers is None)


def wait_for_job(handle: JobHandle, on_status: OnStatus | None, cleans_up: Callable[[JobStatus], bool]) -> JobStatus:
    """Wait for the job to finish. If `cleans_up(status)`, also wait until a worker has cleaned up after it."""
    try:
        status = wait_for_end(handle, on_status)
        if not cleans_up(status):
            return status
        return _wait_for_clean_up(handle, while_busy=True) or status
    except SystemExit:
        # Ray's handler for SIGTERM raises this.
        if cleans_up(handle.kill("interrupted")):
            _wait_for_clean_up(handle)
        raise
    except KeyboardInterrupt as interrupt:
        kill_status = handle.kill("interrupted")
        final_status = _wait_for_clean_up(handle) if cleans_up(kill_status) else kill_status
        if final_status is None or final_status.state is not JobState.COMMITTED:
            raise

        reason = str(interrupt) or "interrupted"
        late_interrupt = KeyboardInterrupt(
            f"{reason}, too late: job {final_status.id} is committed, its output is {final_status.output}"
        )
        setattr(late_interrupt, _IS_COMMITTED, True)
        raise late_interrupt from None


def _wait_for_notifications(handle: JobHandle) -> None:
    """Wait briefly for the masters to deliver the job's notifications, since they exit with this run."""
    started = time.monotonic()
    has_warned = False
    while pending := handle.status().undelivered:
        waited_s = time.monotonic() - started
        names = " and ".join(pending)
        if waited_s > _NOTIFY_TIMEOUT_S:
            logger.warning("job %s: could not notify %s", handle.id, names)
            return
        if waited_s > 1 and not has_warned:
            has_warned = True
            logger.warning("job %s: finished; waiting up to %g s to notify %s", handle.id, _NOTIFY_TIMEOUT_S, names)
        time.sleep(_POLL_S)


def _wait_for_clean_up(handle: JobHandle, *, while_busy: bool = False) -> JobStatus | None:
    try:
        status = wait_while_cleaning_up(handle) if while_busy else handle.ended(CLEAN_UP_S, cleanup=True)
    except TimeoutError:
        logger.warning("job %s: cleanup did not finish; `jobrunner gc` on its output lists what is left", handle.id)
        return None
    if status.lock is not None:
        _wait_for_release(handle)
    return status


def _wait_for_release(handle: JobHandle) -> None:
    """Wait briefly for the masters to release the job's external lock, since they exit with this run."""
    started = time.monotonic()
    while (lock := handle.status().lock) is not None:
        if time.monotonic() - started > CLEAN_UP_S:
            logger.warning("job %s: lock %s at %s may remain held for up to 30 s", handle.id, lock.name, lock.service)
            return
        time.sleep(_POLL_S)
