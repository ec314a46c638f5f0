"""The estimate of a running job's remaining time, from the durations of its latest tasks."""

from itertools import zip_longest
from statistics import fmean
from typing import NamedTuple

from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import RUN_FIELDS, StageRecord, TaskState
from jobrunner.support.ids import StageName

# The number of finished tasks to look at. The leader does so for each status, on its event loop.
_RECENT_TASKS_MAX = 200
_SAMPLED_RUNS = 10

# A last task that has run this many times longer than the others is much larger, and may take any time.
_OVERDUE_FACTOR = 2


class _Run(NamedTuple):
    """The times of a finished task. `began_ms` counts from the job's submission."""

    began_ms: int
    ran_ms: int


class TimeLeft(NamedTuple):
    seconds: float
    stage: StageName | None  # Set if the time is only that of this stage, because later ones cannot be estimated yet.


def time_left(state: MasterState, job: JobRecord, now_ms: int) -> TimeLeft | None:
    """Estimate the time that a job needs on its present slots. Return None rather than a guess."""
    if job.phase != JobPhase.RUNNING:
        return None
    unfinished = [stage for stage in job.stages.values() if not stage.complete]
    measured = [(stage, task_ms) for stage in unfinished if (task_ms := _task_ms(job, stage)) is not None]

    free_in_ms = list[float]()  # For each slot that the job has, when its task will end.
    waiting_count = 0
    waiting_ms = 0.0
    is_overdue = False
    for stage, task_ms in measured:
        elapsed_ms = [now_ms - began_ms for began_ms in _start_times(state, job, stage)]
        free_in_ms += [max(0.0, task_ms - ms) for ms in elapsed_ms]
        is_overdue |= any(ms > _OVERDUE_FACTOR * task_ms for ms in elapsed_ms)
        waiting = stage.spec.tasks - stage.done - len(elapsed_ms)
        waiting_count += waiting
        waiting_ms += waiting * task_ms
    if not free_in_ms or (is_overdue and not waiting_count):
        return None

    # The slots take the waiting tasks in turn. Dividing the work by the slots would be too low if only a few rounds
    # remain, since the last one leaves slots idle.
    free_in_ms.sort()
    earlier_rounds, last_slot = divmod(waiting_count - 1, len(free_in_ms))
    left_ms = free_in_ms[last_slot] + (earlier_rounds + 1) * waiting_ms / max(1, waiting_count)

    if len(measured) == len(unfinished):
        return TimeLeft(left_ms / 1000, None)
    slowest, _ = max(measured, key=lambda entry: entry[1] * (entry[0].spec.tasks - entry[0].done))
    return TimeLeft(left_ms / 1000, slowest.spec.name)


def _start_times(state: MasterState, job: JobRecord, stage: StageRecord) -> list[int]:
    """Return when each attempt began, without those that still wait for a slot on their worker."""
    assigned_ms = [
        attempt.at_ms
        for attempt in stage.running.values()
        if attempt.is_borrowing or attempt.token not in state.assigned.queued.get(attempt.session, ())
    ]
    # An attempt that had to wait began when another one ended. The masters know only when they assigned it.
    runs = _recent_runs(stage)
    ended_ms = [job.submitted_ms + run.began_ms + run.ran_ms for run in runs]
    # Near the end, the latest tasks have left their slots idle.
    has_waiting = len(assigned_ms) < stage.spec.tasks - stage.done
    idle_slots = 0 if has_waiting else _most_at_once(runs) - len(assigned_ms)
    latest_ends = sorted(ended_ms, reverse=True)[max(0, idle_slots) :][: len(assigned_ms)]
    return [max(times) for times in zip_longest(sorted(assigned_ms, reverse=True), latest_ends, fillvalue=0)]


def _most_at_once(runs: list[_Run]) -> int:
    # Times are a little off, so this counts at the middle of each task, not where one follows another.
    middles = [run.began_ms + run.ran_ms // 2 for run in runs[-_SAMPLED_RUNS:]]
    return max((sum(0 <= ms - run.began_ms < run.ran_ms for run in runs) for ms in middles), default=0)


def _recent_runs(stage: StageRecord) -> list[_Run]:
    first = max(0, len(stage.state) - len(stage.running) - _RECENT_TASKS_MAX)
    finished = (task for task in range(first, len(stage.state)) if stage.state[task] == TaskState.DONE)
    return [_Run(*stage.runs[RUN_FIELDS * task + 1 : RUN_FIELDS * task + 3]) for task in finished]


def _task_ms(job: JobRecord, stage: StageRecord) -> float | None:
    """Return the mean duration of a stage's latest tasks, or None if it has computed none."""
    computed = stage.done - job.tally.of_stage(stage.spec.name).reused
    if computed <= 0:
        return None
    durations = [run.ran_ms for run in _recent_runs(stage)]
    if not durations:
        return None

    # The state does not say which tasks were reused, but copying takes less time than computing.
    shortest_computed = sorted(durations)[-computed:][0]
    durations = [ms for ms in durations if ms >= shortest_computed]
    # The first tasks also import modules and load models.
    return fmean(durations[len(durations) // 2 :])
