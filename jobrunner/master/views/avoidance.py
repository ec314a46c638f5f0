"""The workers that a job's tasks avoid, and why, for the job's status. Only the leader knows them."""

from collections.abc import Mapping
from itertools import islice

from msgspec.structs import replace

from jobrunner.master.apply.access import status_row
from jobrunner.master.scheduling.placement_rule import PlacementRule, open_retries
from jobrunner.master.state.jobs import LISTED_MAX, JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import TaskState
from jobrunner.master.views.wait_reasons import WaitReason, with_wait_reason
from jobrunner.protocol.status import JobStatus
from jobrunner.protocol.values import COUNTS_AS_FAILURE
from jobrunner.support.ids import SessionId

_FAILURES_SCANNED_MAX = 100


def with_avoided_workers(
    state: MasterState, status: JobStatus, rule: PlacementRule, unhealthy: Mapping[SessionId, str]
) -> JobStatus:
    """Add the avoided workers to a job's status. `unhealthy` has the reason for each worker that all jobs avoid."""
    job = state.active.get(status.id)
    if job is None or job.ended:
        return status

    reasons = {id: f"is avoided: {reason}" for id, reason in unhealthy.items() if id not in job.exclusions.unreachable}
    reasons |= _avoided_by_retries(state, job, rule)
    live = state.sessions.live
    rows = [status_row(live[id], None, reason) for id, reason in reasons.items() if id in live]
    status = replace(status, excluded=(*status.excluded, *rows)[:LISTED_MAX])

    if job.running_count:
        return status
    for stage in job.open_stages():
        partition = next(open_retries(job, stage), None)
        if partition in stage.faults and stage.needs_slot(partition) and rule.slot_for(job, stage, partition).avoided:
            text = f"a slot where {stage.spec.name}/{partition} has not failed"
            return with_wait_reason(status, WaitReason(text, job.history.latest_ms))
    return status


def _avoided_by_retries(state: MasterState, job: JobRecord, rule: PlacementRule) -> dict[SessionId, str]:
    """Describe the latest failure on each worker that an unfinished task stays away from."""
    if not any(stage.faults for stage in job.all_stages()):
        return {}

    sessions = {session.address: session for session in state.sessions.live.values()}
    reasons: dict[SessionId, str] = {}
    for failure in islice(reversed(job.unsuccessful), _FAILURES_SCANNED_MAX):
        _, stage = state.records_of(failure.attempt)
        partition = failure.attempt.partition
        session = sessions.get(failure.worker)
        if session is None or failure.state not in COUNTS_AS_FAILURE or stage.state_of(partition) == TaskState.DONE:
            continue
        if not rule.slot_for(job, stage, partition).allows(session.place):
            message = " ".join(failure.message.split())
            reasons.setdefault(
                session.id, f"is avoided by {stage.spec.name}/{partition}, which failed there: {message}"
            )
    return reasons
