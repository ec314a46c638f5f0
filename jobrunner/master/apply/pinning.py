"""State machine rules for map tasks whose input splits have locations.

Locations are only a placement preference; access.py decides where a map is allowed to run. `host_to_pin` is the older
rule, kept so that level 2 log entries replay to the same state.
"""

from jobrunner.ids import SessionId
from jobrunner.locks.sessions import WorkerSession
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import slots_for, task_resource_request
from jobrunner.master.state.tasks import Stage
from jobrunner.protocol.locations import host_keys
from jobrunner.protocol.values import EndCause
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


def host_to_pin(state: MasterState, job: JobRecord, stage: Stage, partition: int, worker: SessionId) -> DataHost | None:
    """Return the host on which to retry a map that did not find its input on `worker`, or None to fail the job."""
    host = state.blobs.locations(stage.spec.locations).private_host(partition) if stage.spec.locations else None
    sessions = state.sessions
    if host is None or _is_on(sessions.live[worker], host):
        return None
    workers = [id for id, session in sessions.live.items() if _is_on(session, host)]
    resources = task_resource_request(job, stage, partition, state.assigned.shapes)
    if workers and not any(slots_for(resources, state.assigned.shape_of(id)) for id in workers):
        return None
    return host if workers or EndCause.INPUT_CHANGED in stage.ends else None
