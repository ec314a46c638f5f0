"""State machine rules for map tasks whose input splits have locations: the hosts that store their data.

Locations are only a placement preference; access.py decides where a map is allowed to run.
"""

from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.locations import host_keys
from jobrunner.support.ids import SessionId
from jobrunner.support.spec.notes import add_counts
from jobrunner.support.spec.plan_values import DataHost

LOCAL_MAPS = "input.local_maps"
REMOTE_MAPS = "input.remote_maps"


def host_keys_of(session: WorkerSession) -> list[str]:
    """Return the worker's host name and address, normalized."""
    return host_keys(session.host.hostname, session.address.rpartition(":")[0])


def _runs_on_host(session: WorkerSession, host: DataHost) -> bool:
    return not set(host_keys_of(session)).isdisjoint(host_keys(host.name, host.address))


def count_locality(state: MasterState, job: JobRecord, stage: StageRecord, partition: int, worker: SessionId) -> None:
    """Count a finished map as local or remote, if its split has hosts."""
    if hosts := state.blobs.locations(stage.spec.locations).of(partition):
        session = state.sessions.live.get(worker)
        is_local = session is not None and any(_runs_on_host(session, host) for host in hosts)
        add_counts(job.tally.counters, {LOCAL_MAPS: int(is_local), REMOTE_MAPS: int(not is_local)})
