"""The timeline of a job, used to explain why it is slow. Large jobs are sampled to avoid blocking the event loop."""

from collections.abc import Iterator

from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.resources import slots_for
from jobrunner.master.state.tasks import RUN_FIELDS, StageRecord, TaskState
from jobrunner.protocol.advice import LONG_MS, Timeline, TimelineAttempt, TimelineLoss, UnevenStage

_SAMPLED_TASKS_MAX = 2_000


def timeline_of(state: MasterState, job: JobRecord, now_ms: int) -> Timeline | None:
    """Return the timeline, or None if the job is too short for advice. `now_ms` is a Unix time."""
    end_ms = job.finished_ms or max(now_ms, state.at_ms)
    elapsed_ms = end_ms - job.submitted_ms
    if elapsed_ms < LONG_MS:
        return None

    stride = 1 + sum(len(stage.state) for stage in job.stages.values()) // _SAMPLED_TASKS_MAX
    runs = [run for stage in job.stages.values() for run in _sampled_attempts(stage, stride, elapsed_ms)]

    busy_ms = {str(name): stage.run_ms for name, stage in job.stages.items()}
    for name, stage in job.stages.items():
        busy_ms[name] += sum(max(0, end_ms - attempt.at_ms) for attempt in stage.running.values())

    for info in job.unsuccessful:
        if info.began_ms is not None and info.ended_ms is not None:
            began_ms = info.began_ms - job.submitted_ms
            ran_ms = info.ended_ms - info.began_ms
            runs.append(
                TimelineAttempt(info.attempt.stage, worker=info.worker_id or 0, began_ms=began_ms, ran_ms=ran_ms)
            )

    losses = [event for event in job.history.events() if event.what == "worker lost"]
    return Timeline(
        runs=runs,
        is_sample=stride > 1 or job.unsuccessful_count > len(job.unsuccessful),
        busy_ms=busy_ms,
        losses=[
            TimelineLoss(event.at_ms - job.submitted_ms, worker=event.worker, cause=event.cause) for event in losses
        ],
        slots=sum(session.slots for session in state.sessions.live.values()),
        is_split_by_size=job.submit.is_split_by_size,
        send_rates=job.links.sent,
        receive_rates=job.links.received,
        uneven_stages=list(_uneven_stages(state, job, end_ms)),
    )


def _uneven_stages(state: MasterState, job: JobRecord, now_ms: int) -> Iterator[UnevenStage]:
    for name, stage in job.stages.items():
        if name in job.submit.uneven_calls and stage.running and not stage.open_count:
            running_ms = [now_ms - attempt.at_ms for attempt in stage.running.values()]
            idle_slots = _tasks_at_once(state, job, stage) - len(running_ms)
            yield UnevenStage(name, job.submit.uneven_calls[name], running_ms=running_ms, idle_slots=idle_slots)


def _tasks_at_once(state: MasterState, job: JobRecord, stage: StageRecord) -> int:
    """Return how many tasks of a stage fit in the slots that other jobs leave."""
    request = stage.spec.resources
    fitting = 0
    for shape, workers in state.assigned.shapes.items():
        slots, capacity = shape
        if capacity.reserved is not None:
            # An elastic cluster returns its idle slots, so assume that it could get them back.
            return job.submit.slots_max or stage.spec.tasks
        if task_slots := slots_for(request, shape):
            by_gpus = 1000 * capacity.gpus // request.milli_gpus if request.milli_gpus else slots
            fitting += workers * min(slots // task_slots, by_gpus)

    used_by_others = sum(slots for id, slots in state.assigned.slots.jobs.items() if id != job.submit.job)
    return min(fitting, state.assigned.slots_total - used_by_others, job.submit.slots_max or fitting)


def _sampled_attempts(stage: StageRecord, stride: int, elapsed_ms: int) -> Iterator[TimelineAttempt]:
    for partition in range(0, len(stage.state), stride):
        state = stage.state_of(partition)
        worker, began_ms, ran_ms, read_kib, _ = stage.runs[RUN_FIELDS * partition : RUN_FIELDS * (partition + 1)]
        if state == TaskState.RUNNING:
            ran_ms = max(0, elapsed_ms - began_ms)
        if state != TaskState.OPEN:
            is_done = state == TaskState.DONE
            yield TimelineAttempt(
                stage.spec.name, worker, began_ms=began_ms, ran_ms=ran_ms, read_kib=read_kib, is_done=is_done
            )
