"""Rules of the replicated state for maps whose input splits have locations.

A file on the disk of the submitting host is private: other hosts may have it mounted, or may not. Nobody knows before
they try. If a map does not find the planned file on another host, its stage is pinned. From then on the maps of
private splits run only on the submitting host. A file that has really changed fails the job there.
"""

from jobrunner.ids import SessionId
from jobrunner.locks.worker_sessions import WorkerSession
from jobrunner.master.jobs import JobRecord
from jobrunner.master.resources import slots_for, task_needs
from jobrunner.master.state import MasterState
from jobrunner.master.tasks import Stage
from jobrunner.protocol.locations import host_keys
from jobrunner.protocol.values import Needs
from jobrunner.spec.plan_values import DataHost

LOCAL_MAPS, REMOTE_MAPS = "input.local_maps", "input.remote_maps"


def worker_keys(session: WorkerSession) -> list[str]:
    return host_keys(session.host.hostname, session.address.rpartition(":")[0])


def _is_on(session: WorkerSession, host: DataHost) -> bool:
    return not set(worker_keys(session)).isdisjoint(host_keys(host.name, host.address))


def count_locality(state: MasterState, job: JobRecord, stage: Stage, partition: int, worker: SessionId) -> None:
    """Count a finished map as local or remote, if its split has hosts."""
    if hosts := state.blobs.locations(stage.spec.locations).of(partition):
        session = state.sessions.live.get(worker)
        is_local = session is not None and any(_is_on(session, host) for host in hosts)
        job.add_counters({LOCAL_MAPS: int(is_local), REMOTE_MAPS: int(not is_local)})


def is_too_small(state: MasterState, workers: list[SessionId], needs: Needs) -> bool:
    """Return whether a host has workers, and a task fits none of them. Such a task does not wait for that host."""
    return bool(workers) and not any(slots_for(needs, state.assigned.shape_of(id)) for id in workers)


def host_to_pin(state: MasterState, job: JobRecord, stage: Stage, partition: int, worker: SessionId) -> DataHost | None:
    """Return the host where to try a map again that has not found its input at `worker`. None: the job fails."""
    host = state.blobs.locations(stage.spec.locations).private_host(partition) if stage.spec.locations else None
    sessions = state.sessions
    if host is None or _is_on(sessions.live[worker], host):
        return None
    workers = [id for id, session in sessions.live.items() if _is_on(session, host)]
    if is_too_small(state, workers, task_needs(job, stage, partition, state.assigned.shapes)):
        return None
    return host if workers or stage.is_pinned else None


def awaited_host(state: MasterState, job: JobRecord) -> DataHost | None:
    """Return the host that the next map of a job is pinned to."""
    maps = job.first_stage
    tasks = maps.next_open(1) if maps.is_pinned else []
    return state.blobs.locations(maps.spec.locations).private_host(tasks[0]) if tasks else None
