"""A cluster on Ray for a single job: `ray=` and `run --ray`.

    driver ──owns──► actors and placement group      Ray ends them when the driver exits, however it exits
       └────pipe───► janitor (janitor.py)            deletes their files if the driver could not

A process can be connected to only one Ray. If the program uses a different one than the job, a child process acts as
the driver; it runs this module.
"""

import contextlib
import logging
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import CLUSTER_FILE, ClusterDir, RayClusterRef
from jobrunner.cluster.job_cluster import JobCluster
from jobrunner.cluster.ray.head import connect_for_job, connected_to_ray, is_connected_elsewhere
from jobrunner.cluster.ray.janitor import janitor_for, python_environment
from jobrunner.cluster.ray.launch import cpus_needed, new_cluster, ray_down, size_for, start_daemons
from jobrunner.cluster.ray.placement import check_section
from jobrunner.cluster.run_directory import PREFIX, TEMPORARY, hold, mark_kept, mark_temporary
from jobrunner.master.config import check_new_group
from jobrunner.support.errors import JobrunnerError, SpecError, Unavailable
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.portability import cpu_count

logger = logging.getLogger(__name__)


class RayRequest(msgspec.Struct, frozen=True):
    """The cluster to start. `address` is host:port, or "" for the program's Ray, the local one, or else a new one.

    Sizes that are None are chosen to fit Ray's free CPUs.
    """

    address: str
    settings: Settings
    workers: int | None
    slots: int | None


class RayJobCluster(JobCluster):
    """A running job cluster on Ray. `resources` stops it."""

    def __init__(self, cluster: ClusterDir, resources: contextlib.ExitStack) -> None:
        super().__init__(cluster)
        self._resources = resources

    @property
    def slots(self) -> int:
        """The total number of slots."""
        return self.settings.cluster.workers * self._cluster.file.slots

    def on_crash_loop(self, callback: Callable[[str], None]) -> None:
        """Never invoke `callback`: Ray may move a worker that fails to start to another node."""

    def stop(self) -> None:
        """Stop the cluster, and delete its local and remote files unless `keep` was called. Idempotent."""
        self._resources.close()


def start_job_cluster(request: RayRequest) -> RayJobCluster:
    """Start a cluster and return once it accepts jobs. Raises SpecError or Unavailable, leaving nothing running."""
    check_section(request.settings.ray)
    check_new_group(request.settings.cluster, request.settings.cluster.masters)
    with contextlib.ExitStack() as resources:
        if is_connected_elsewhere(request.address):
            cluster = _start_in_child(request, resources)
        else:
            cluster = _start_here(request, resources)
        return RayJobCluster(cluster, resources.pop_all())


def _start_here(request: RayRequest, resources: contextlib.ExitStack) -> ClusterDir:
    settings = request.settings
    resources.enter_context(connected_to_ray())
    workers_max = max(request.workers or 1, settings.ray.workers_max)
    cpus = max(cpu_count(), cpus_needed(settings, workers=workers_max, slots=request.slots or 1))
    address, is_new = connect_for_job(request.address, settings, cpus)
    size = size_for(settings, workers=request.workers, slots=request.slots)
    section = msgspec.structs.replace(settings.cluster, workers=size.workers)
    directory = Path(tempfile.mkdtemp(prefix=f"{PREFIX}ray-"))
    held = hold(directory)
    resources.callback(os.close, held)
    mark_temporary(directory)
    dismiss_janitor = resources.enter_context(janitor_for(directory))
    resources.callback(_stop, directory, dismiss_janitor)
    ref = RayClusterRef(address, settings.ray.namespace, worker_milli_cpus=size.milli_cpus, is_detached=False)
    cluster = new_cluster(directory, ref, msgspec.structs.replace(settings, cluster=section), size.slots)
    try:
        warnings = start_daemons(cluster, size.workers, is_own_ray=is_new, needs_all=request.workers is not None)
    except Unavailable as error:
        mark_kept(directory)
        error.add_note(f"the files written so far are kept in {directory}")
        raise
    for line in warnings:
        logger.warning("warning: %s", line)
    return cluster


def _stop(directory: Path, dismiss_janitor: Callable[[], None]) -> None:
    is_kept = not (directory / TEMPORARY).exists()
    try:
        if (directory / CLUSTER_FILE).exists():
            ray_down(directory, remove=not is_kept)
    except JobrunnerError as error:
        logger.warning("warning: %s; Ray stops the job's cluster when this process exits", error)
        return
    if not is_kept:
        shutil.rmtree(directory, ignore_errors=True)
    dismiss_janitor()


# --- a child process as the driver -----------------------------------------------------------------------------------


class _StartResult(msgspec.Struct, frozen=True):
    directory: str = ""
    error: str = ""
    is_invalid: bool = False


def _start_in_child(request: RayRequest, resources: contextlib.ExitStack) -> ClusterDir:
    child = resources.enter_context(
        subprocess.Popen(
            [sys.executable, "-P", "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=python_environment(),
            start_new_session=True,  # Ctrl-C must leave the masters running until the job has been killed.
        )
    )
    assert child.stdin is not None and child.stdout is not None
    os.write(child.stdin.fileno(), msgspec.json.encode(request) + b"\n")
    resources.callback(_ask_to_stop, child.stdin.fileno())
    line = child.stdout.readline()
    if not line:
        raise Unavailable("the driver for Ray has exited")
    started = msgspec.json.decode(line, type=_StartResult)
    if started.is_invalid:
        raise SpecError(started.error)
    if started.error:
        raise Unavailable(started.error)
    return ClusterDir.read(Path(started.directory))


def _ask_to_stop(pipe: int) -> None:
    with contextlib.suppress(BrokenPipeError):
        os.write(pipe, b"\n")


def _serve_as_driver() -> None:
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=RayRequest)
    response = os.dup(1)
    os.dup2(2, 1)
    try:
        cluster = start_job_cluster(request)
    except JobrunnerError as error:
        failure = _StartResult(error=str(error), is_invalid=isinstance(error, SpecError))
        os.write(response, msgspec.json.encode(failure) + b"\n")
        return
    os.write(response, msgspec.json.encode(_StartResult(str(cluster.directory))) + b"\n")
    if not sys.stdin.buffer.readline():
        os._exit(1)  # The parent was killed, so the janitor must clean up after its job.
    cluster.stop()


if __name__ == "__main__":
    _serve_as_driver()
