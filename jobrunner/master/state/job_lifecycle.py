"""The job lifecycle, as a transition table: (phase, event) -> phase.

        SET_UP            COMMIT               PUBLISHED              CLEANED_UP
 QUEUED ──────► RUNNING ─────────► COMMITTING ───────────► COMMITTED ────────────► COMMITTED_CLEAN
    │              │                   │ PUBLISH_REFUSED       ▲
    │              │                   ▼                       │ PUBLISHED_AFTER_ALL
    │              │               RETRACTING ─────────────────┘
    │              │                   │ WITHDRAWN, WITHDRAWN_AFTER_KILL
    └──────────────┴───────────────────┴──► FAILED | KILLED ──────────────────────► FAILED_CLEAN | KILLED_CLEAN
       SET_UP_REFUSED, FAIL, KILL

COMMIT is the point of no return: nothing is published before it, and FAIL and KILL are rejected after it, so log order
decides any race. The exception is a publication that is waiting for a lock. Killing that job starts a retraction,
in which a worker checks whether the output was published (COMMITTED) or not (KILLED). GIVE_UP fails an unfinished job
in any phase when no worker can access its paths; see apply/access.py.

In COMMITTED, FAILED and KILLED, the job has ended and waiting clients are notified. The job holds its output path until
it is cleaned up, so that the next job with that path finds no leftovers.

Some (phase, event) pairs are IGNORED, because commit tasks can be retried, delayed or run concurrently. Others are
REFUSED, because a user's request can arrive too late. All other pairs are bugs and raise ImpossibleEvent.
"""

from enum import StrEnum

from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import TaskKind
from jobrunner.support.errors import RequestRefused


class JobPhase(StrEnum):
    """The phase of a job. In the `_CLEAN` phases, its temporary files are gone and its output path is released."""

    QUEUED = "queued"  # The staging directory does not exist yet.
    RUNNING = "running"
    COMMITTING = "committing"  # The winning attempts are final, and publication is pending.
    RETRACTING = "retracting"  # Publication was refused. A worker must verify that nothing was published.
    COMMITTED = "committed"
    FAILED = "failed"
    KILLED = "killed"
    COMMITTED_CLEAN = "committed_clean"
    FAILED_CLEAN = "failed_clean"
    KILLED_CLEAN = "killed_clean"


class JobEvent(StrEnum):
    SET_UP = "set_up"  # A worker created the staging directory.
    SET_UP_REFUSED = "set_up_refused"  # The staging directory could not be created.
    COMMIT = "commit"  # CommitJob was applied: every output partition has a winning attempt.
    PUBLISHED = "published"  # The output has its final name, and is synced.
    PUBLISH_REFUSED = "publish_refused"  # Foreign files at the output path, no permission, or a persistently full disk.
    WITHDRAWN = "withdrawn"  # The retraction found nothing published and prevented any later publication.
    WITHDRAWN_AFTER_KILL = "withdrawn_after_kill"  # Like WITHDRAWN, but the retraction was caused by a kill.
    PUBLISHED_AFTER_ALL = "published_after_all"  # The retraction found this job's _SUCCESS file.
    FAIL = "fail"  # A task ran out of retries, or the job violated a constraint.
    KILL = "kill"  # A user killed the job.
    GIVE_UP = "give_up"  # No worker can run the task that is due.
    CLEANED_UP = "cleaned_up"  # The staging directory was deleted.


class ImpossibleEvent(Exception):
    """An invalid combination of phase and event, which indicates a bug."""


TRANSITIONS: dict[tuple[JobPhase, JobEvent], JobPhase] = {
    (JobPhase.QUEUED, JobEvent.SET_UP): JobPhase.RUNNING,
    (JobPhase.QUEUED, JobEvent.SET_UP_REFUSED): JobPhase.FAILED,
    (JobPhase.QUEUED, JobEvent.FAIL): JobPhase.FAILED,
    (JobPhase.QUEUED, JobEvent.KILL): JobPhase.KILLED,
    (JobPhase.RUNNING, JobEvent.COMMIT): JobPhase.COMMITTING,
    (JobPhase.RUNNING, JobEvent.FAIL): JobPhase.FAILED,
    (JobPhase.RUNNING, JobEvent.KILL): JobPhase.KILLED,
    (JobPhase.COMMITTING, JobEvent.PUBLISHED): JobPhase.COMMITTED,
    (JobPhase.COMMITTING, JobEvent.PUBLISH_REFUSED): JobPhase.RETRACTING,
    (JobPhase.RETRACTING, JobEvent.WITHDRAWN): JobPhase.FAILED,
    (JobPhase.RETRACTING, JobEvent.WITHDRAWN_AFTER_KILL): JobPhase.KILLED,
    (JobPhase.RETRACTING, JobEvent.PUBLISHED_AFTER_ALL): JobPhase.COMMITTED,
    (JobPhase.QUEUED, JobEvent.GIVE_UP): JobPhase.FAILED,
    (JobPhase.RUNNING, JobEvent.GIVE_UP): JobPhase.FAILED,
    (JobPhase.COMMITTING, JobEvent.GIVE_UP): JobPhase.FAILED,
    (JobPhase.RETRACTING, JobEvent.GIVE_UP): JobPhase.FAILED,
    (JobPhase.COMMITTED, JobEvent.CLEANED_UP): JobPhase.COMMITTED_CLEAN,
    (JobPhase.FAILED, JobEvent.CLEANED_UP): JobPhase.FAILED_CLEAN,
    (JobPhase.KILLED, JobEvent.CLEANED_UP): JobPhase.KILLED_CLEAN,
}

CLEAN_PHASES = frozenset({JobPhase.COMMITTED_CLEAN, JobPhase.FAILED_CLEAN, JobPhase.KILLED_CLEAN})
ENDED_PHASES = CLEAN_PHASES | {JobPhase.COMMITTED, JobPhase.FAILED, JobPhase.KILLED}
_RETRACTED = (JobEvent.WITHDRAWN, JobEvent.WITHDRAWN_AFTER_KILL, JobEvent.PUBLISHED_AFTER_ALL)


def _ignored_pairs() -> frozenset[tuple[JobPhase, JobEvent]]:
    pairs: set[tuple[JobPhase, JobEvent]] = set()
    # Several workers may set up the same job. Only the first result is used.
    for phase in JobPhase:
        if phase is not JobPhase.QUEUED:
            pairs |= {(phase, JobEvent.SET_UP), (phase, JobEvent.SET_UP_REFUSED)}
    # CommitJob may be proposed twice, by an old and a new leader, or immediately after a KILL or FAIL.
    pairs |= {(phase, JobEvent.COMMIT) for phase in ENDED_PHASES | {JobPhase.COMMITTING, JobPhase.RETRACTING}}
    # A duplicate publisher may report late. Once a retraction has started, it alone decides the outcome.
    for phase in ENDED_PHASES | {JobPhase.RETRACTING}:
        pairs |= {(phase, JobEvent.PUBLISHED), (phase, JobEvent.PUBLISH_REFUSED)}
    # A duplicate retraction may report late.
    pairs |= {(phase, event) for phase in ENDED_PHASES for event in _RETRACTED}
    # Kills and late failures have no effect on a job that has ended.
    for phase in ENDED_PHASES:
        pairs |= {(phase, JobEvent.FAIL), (phase, JobEvent.KILL), (phase, JobEvent.GIVE_UP)}
    # A duplicate cleanup may report late.
    pairs |= {(phase, JobEvent.CLEANED_UP) for phase in CLEAN_PHASES}
    return frozenset(pairs)


IGNORED: frozenset[tuple[JobPhase, JobEvent]] = _ignored_pairs()

REFUSED: frozenset[tuple[JobPhase, JobEvent]] = frozenset(
    (phase, event) for phase in (JobPhase.COMMITTING, JobPhase.RETRACTING) for event in (JobEvent.FAIL, JobEvent.KILL)
)

# The state that `status` shows. RETRACTING appears as committing, because the outcome is undecided.
PUBLIC_STATES: dict[JobPhase, JobState] = {
    JobPhase.QUEUED: JobState.QUEUED,
    JobPhase.RUNNING: JobState.RUNNING,
    JobPhase.COMMITTING: JobState.COMMITTING,
    JobPhase.RETRACTING: JobState.COMMITTING,
    JobPhase.COMMITTED: JobState.COMMITTED,
    JobPhase.COMMITTED_CLEAN: JobState.COMMITTED,
    JobPhase.FAILED: JobState.FAILED,
    JobPhase.FAILED_CLEAN: JobState.FAILED,
    JobPhase.KILLED: JobState.KILLED,
    JobPhase.KILLED_CLEAN: JobState.KILLED,
}

_COMMIT_TASKS_DUE: dict[JobPhase, TaskKind] = {
    JobPhase.QUEUED: TaskKind.SETUP,
    JobPhase.COMMITTING: TaskKind.PUBLISH,
    JobPhase.RETRACTING: TaskKind.RETRACT,
    JobPhase.COMMITTED: TaskKind.CLEANUP,
    JobPhase.FAILED: TaskKind.CLEANUP,
    JobPhase.KILLED: TaskKind.CLEANUP,
}

# Tasks that require the job's external lock. Retraction and cleanup touch only the job's own files.
NEEDS_LOCK = frozenset({TaskKind.SETUP, TaskKind.PUBLISH})


def next_phase(phase: JobPhase, event: JobEvent) -> JobPhase:
    """Return the phase after `event`. An ignored event leaves the phase unchanged.

    Raise RequestRefused for a pair in REFUSED, and ImpossibleEvent for a pair that is in none of the tables.
    """
    new_phase = TRANSITIONS.get((phase, event))
    if new_phase is not None:
        return new_phase
    if (phase, event) in IGNORED:
        return phase
    if (phase, event) in REFUSED:
        raise RequestRefused(f"too late to {event}: the job's output is already being published")
    raise ImpossibleEvent(f"{event} while {phase}")


def commit_task_due(phase: JobPhase) -> TaskKind | None:
    """Return the commit task (setup, publish, retract or cleanup) that is due in this phase, if any."""
    return _COMMIT_TASKS_DUE.get(phase)
