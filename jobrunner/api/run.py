"""Running a job to completion, on an embedded or an existing cluster.

An embedded cluster's processes are forked first, before this process has an event loop or threads, and start up while
the job is validated and planned. Ctrl-C kills the job before stopping the cluster, so that its files are cleaned up.
"""

import contextlib
import logging
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import msgspec

from jobrunner.api.client import Client
from jobrunner.api.definition import JobDefinition, Urls
from jobrunner.api.handle import ENDED, JobHandle, JobResult, result_for_python
from jobrunner.api.submission import JobRequest, make_request, prepare, send
from jobrunner.errors import JobrunnerError, SpecError, Unavailable
from jobrunner.host import default_slots
from jobrunner.protocol.client import JobState, JobStatus
from jobrunner.protocol.values import DEFAULT_QUEUE, Priority, ResourceRequest
from jobrunner.spec.load import resolve_settings
from jobrunner.spec.settings import Settings

if TYPE_CHECKING:
    from jobrunner.cluster.embedded import EmbeddedCluster
    from jobrunner.cluster.job_cluster import JobCluster
    from jobrunner.planner.build import BuiltJob

logger = logging.getLogger(__name__)

_CLEAN_UP_S = 10.0  # The documented bound on deleting a finished job's temporary files.

_NOTIFICATIONS_S, _POLL_S = 10.0, 0.05


class RunOptions(msgspec.Struct, frozen=True):
    """Cluster and scheduling options for a run.

    `cluster` is the directory of a running cluster, or None to start an embedded cluster of the given size.
    """

    masters: int = 3
    workers: int = 1
    slots: int | None = None
    cluster: str | PathLike[str] | None = None
    settings: Settings | Mapping[str, object] | None = None
    queue: str = DEFAULT_QUEUE
    priority: str = Priority.NORMAL
    slots_max: int | None = None


class EmbeddedEnd(msgspec.Struct, frozen=True):
    """The outcome of a job on an embedded cluster."""

    status: JobStatus
    kept: Path | None  # The cluster's directory, which is kept if the job did not commit.


def run_job(
    job: JobDefinition,
    options: RunOptions,
    *,
    input: Urls,
    output: str | PathLike[str],
    reducers: int | None,
    params: Mapping[str, object] | None,
    if_exists: Literal["error", "replace"],
    job_id: str | None,
) -> JobResult:
    """Implement `Job.run`."""
    if options.cluster is not None:
        with Client.from_dir(options.cluster, settings=options.settings) as client:
            return client.submit(
                job, input=input, output=output, reducers=reducers, params=params, if_exists=if_exists, job_id=job_id,
                queue=options.queue, priority=options.priority, slots_max=options.slots_max,
            ).wait()  # fmt: skip
    from jobrunner.api.notebook import notebook_progress
    from jobrunner.cluster.embedded import prefork_embedded

    launcher = prefork_embedded()
    try:
        settings = resolve_settings(options.settings)
        slots = check_counts(settings, masters=options.masters, workers=options.workers, slots=options.slots)
        request = make_request(
            job, input=input, output=output, reducers=reducers, params=params, if_exists=if_exists, job_id=job_id,
            queue=options.queue, priority=options.priority, slots_max=options.slots_max,
        )  # fmt: skip
    except BaseException:
        launcher.discard()
        raise
    with launcher.start(settings, masters=options.masters, workers=options.workers, slots=slots) as cluster:
        built = prepare_embedded(cluster, job, request, settings, workers=options.workers, slots=slots)
        end = run_embedded(cluster, built, notebook_progress())
    return result_for_python(end.status, f"--dir {end.kept}")


def prepare_embedded(
    cluster: "EmbeddedCluster", job: JobDefinition, request: JobRequest, settings: Settings, *, workers: int, slots: int
) -> "BuiltJob":
    """Delete the leftovers of killed runs, and plan a job for an embedded cluster. Raises SpecError."""
    from jobrunner.api.leftovers import clean_up_leftovers

    clean_up_leftovers(request.output, request.job_id, settings)
    built = prepare(job, request, settings, slots=lambda: slots * workers, one_host=True)
    check_fits(built, settings, workers=workers, slots=slots)
    cluster.begin_job(request.job_id, built.plan.output.url, is_unique=not request.is_repeatable)
    return built


def check_counts(settings: Settings, *, masters: int, workers: int, slots: int | None) -> int:
    """Validate the size of an embedded cluster and return the slots per worker. Raises SpecError."""
    for key, count, most in (("masters", masters, 7), ("workers", workers, 64)):
        if not 1 <= count <= most:
            raise SpecError(f"{key}: found {count}, allowed: an integer from 1 to {most}")
    if slots is not None and not 1 <= slots <= 1024:
        raise SpecError(f"slots: found {slots}, allowed: an integer from 1 to 1024")
    return default_slots(settings, workers=workers, slots=slots)


def check_fits(built: "BuiltJob", settings: Settings, *, workers: int, slots: int) -> None:
    """Raise SpecError if the per-task resource request fits no worker of the embedded cluster."""
    needs = built.submit.needs
    if needs == ResourceRequest():
        return
    from jobrunner.master.state.resources import describe_workers, fits_any
    from jobrunner.worker.resources import worker_capacity

    sizes = [worker_capacity(settings, slots=slots, number=number, workers=workers)[0] for number in range(workers)]
    shapes = [(slots, size) for size in sizes]
    if not fits_any(needs, shapes):
        raise SpecError(f"cpus, memory, gpus: found {needs} for each task, but {describe_workers(shapes)}")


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
            return EmbeddedEnd(status, None)
        if cluster.is_deleted:
            raise Unavailable(f"job {status.id} is {status.state}")
        cluster.keep()
        return EmbeddedEnd(status, cluster.directory)
    except (JobrunnerError, CancelledError) as error:
        if cluster.is_deleted:
            message = f"{cluster.directory} was deleted while in use by this run's cluster: run the job again"
            raise Unavailable(message) from error
        cluster.keep()
        error.add_note(f"the logs of masters and workers are kept in {cluster.directory}")
        raise


def _follow(
    handle: JobHandle, on_status: Callable[[JobStatus], None] | None, has_workers: Callable[[], bool]
) -> JobStatus:
    """Wait for the job to finish, and for its cleanup if `has_workers()`, since cleanup runs on a worker."""
    try:
        for status in _statuses(handle, watched=on_status is not None):
            if on_status:
                on_status(status)
        return (_wait_for_clean_up(handle) if has_workers() else None) or status
    except KeyboardInterrupt as interrupt:
        handle.kill("interrupted")
        end = _wait_for_clean_up(handle)
        if end is None or end.state is not JobState.COMMITTED:
            raise
        reason = interrupt.args[0] if interrupt.args else "interrupted"
        raise KeyboardInterrupt(f"{reason}, too late: job {end.id} is committed, its output is {end.output}") from None


def _wait_for_notifications(handle: JobHandle) -> None:
    """Wait briefly for the masters to deliver the job's notifications, since they exit with this run."""
    started, has_warned = time.monotonic(), False
    while pending := handle.status().untold:
        waited_s, names = time.monotonic() - started, " and ".join(pending)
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
        status = handle.ended(_CLEAN_UP_S, tidy=True)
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
            logger.warning("job %s: lock %s at %s may remain held for up to 30 s", handle.id, lock.name, lock.guard)
            return
        time.sleep(_POLL_S)
