"""Queries on workers: their list, what they can run, and what keeps a draining one from leaving."""

from collections.abc import Container, Mapping

from msgspec.structs import replace

from jobrunner.master.locks.sessions import WorkerSession
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import DEFAULT_REQUEST, describe_workers, fits_any
from jobrunner.master.views.pages import page_of
from jobrunner.protocol import client as client_protocol
from jobrunner.protocol.cluster import DrainStatus
from jobrunner.protocol.rpc.channel import PAGE_BYTES
from jobrunner.protocol.status import (
    WorkerInfo,
    WorkerState,
)
from jobrunner.protocol.values import ResourceRequest, WorkerLoad
from jobrunner.support.ids import SessionId

WORKERS_MAX = 500  # Workers per response.


def explain_unsatisfiable(state: MasterState, resources: ResourceRequest) -> str:
    """Explain why no live or recently lost worker can satisfy the resource request, or return "".

    Any request is accepted while no worker is known, and if the workers are elastic.
    """
    if resources == DEFAULT_REQUEST or not state.assigned.shapes:
        return ""
    shapes = {**state.assigned.shapes, **{(lost.slots, lost.capacity): 0 for lost in state.sessions.lost.values()}}
    if fits_any(resources, shapes) or any(capacity.reserved for _, capacity in shapes):  # `reserved` means elastic.
        return ""
    return f"each task needs {resources}, but {describe_workers(shapes)}"


def outputs_needed(state: MasterState, session: SessionId) -> int:
    """Count the map outputs on a worker that a task may still read or copy, and that no checkpoint holds."""
    count = 0
    for job in state.active.values():
        if job.submit.keeps is client_protocol.WorkRetention.CHECKPOINT:
            continue
        for stage in job.stages.values():
            name = stage.spec.name
            if not job.output_needed(name):
                continue
            if stage.moving or any(kind == client_protocol.EdgeKind.ONE_TO_ONE for _, kind in job.edges_from(name)):
                count += len(job.needed_outputs(name, stage.recorded_at(session)))
            else:
                # No output is being copied off a draining worker (`moving`), and the readers need all of them.
                count += stage.outputs.get(session, 0)
    return count


def draining(state: MasterState, sessions: list[SessionId]) -> DrainStatus:
    """Return the remaining work of these workers. A worker whose session has ended counts as drained."""
    live = [state.sessions.live[id] for id in sessions if id in state.sessions.live]
    is_draining = all(state.sessions.is_draining(session) for session in live)
    running = sum(len(state.assigned.by_session[session.id]) for session in live)
    needed_outputs = sum(outputs_needed(state, session.id) for session in live)
    is_drained = is_draining and not running and not needed_outputs
    return DrainStatus(draining=is_draining, running=running, needed=needed_outputs, drained=is_drained)


def worker_page(
    state: MasterState,
    suspect: Container[SessionId] = (),
    avoided: Mapping[SessionId, str] | None = None,
    loads: Mapping[SessionId, WorkerLoad] | None = None,
    *,
    after: int | None = None,
    bytes_max: int = PAGE_BYTES,
) -> tuple[list[WorkerInfo], int | None]:
    """Return a page of the live and recently lost workers with ids above `after`, and the `after` of the next page.

    `suspect` holds the sessions with overdue heartbeats. `avoided` has the reason for each faulty or slow worker.
    """
    # A lost worker and a live worker may share an id. On the same host, one has replaced the other, as a pod does.
    by_name: dict[int, list[WorkerSession]] = {}
    sessions = [*state.sessions.lost.values(), *state.sessions.live.values()]
    latest = {(session.name, session.host.hostname): session for session in sessions}
    for session in sessions:
        is_listed = session.id in state.sessions.live or latest[session.name, session.host.hostname] is session
        if is_listed and (after is None or session.name > after):
            by_name.setdefault(session.name, []).append(session)
    losses = state.event_log.losses()

    def infos_of(name: int) -> list[WorkerInfo]:
        infos = []
        for session in by_name[name]:
            if session.id in state.sessions.live:
                reason = (avoided or {}).get(session.id, "")
                load = (loads or {}).get(session.id)
                infos.append(_live_worker(state, session, is_suspect=session.id in suspect, avoided=reason, load=load))
            else:
                reason = losses.get(f"worker {session.name} ({session.address})", "")
                infos.append(_worker_info(session, WorkerState.LOST, reason))
        return sorted(infos, key=lambda info: info.state)

    groups, more = page_of(map(infos_of, sorted(by_name)), bytes_max, WORKERS_MAX)
    workers = [info for group in groups for info in group]
    if more:
        return workers, workers[-1].id
    return workers, None


def _live_worker(
    state: MasterState, session: WorkerSession, *, is_suspect: bool, avoided: str, load: WorkerLoad | None
) -> WorkerInfo:
    reason = state.sessions.draining.get(session.directory, "") or avoided
    needed = 0
    if state.sessions.is_draining(session):
        worker_state = WorkerState.DRAINING
        needed = outputs_needed(state, session.id)
    elif reason:
        worker_state = WorkerState.AVOIDED
    else:
        worker_state = WorkerState.LIVE
    if is_suspect:
        worker_state = WorkerState.SUSPECT
    info = _worker_info(session, worker_state, reason)
    running = len(state.assigned.by_session[session.id]) - len(state.assigned.queued.get(session.id, ()))
    return replace(info, running=running, needed=needed, load=load)


def _worker_info(session: WorkerSession, worker_state: WorkerState, reason: str) -> WorkerInfo:
    return WorkerInfo(
        id=session.name,
        address=session.address,
        pid=session.pid,
        host=session.host.hostname,
        slots=session.slots,
        state=worker_state,
        running=0,
        reason=reason,
    )
