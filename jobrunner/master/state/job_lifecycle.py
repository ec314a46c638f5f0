"""Phases of a job, as a table: (phase, event) -> phase.

        SET_UP            COMMIT               PUBLISHED              CLEANED_UP
 QUEUED ──────► RUNNING ─────────► COMMITTING ───────────► COMMITTED ────────────► COMMITTED_CLEAN
    │              │                   │ PUBLISH_REFUSED       ▲
    │              │                   ▼                       │ PUBLISHED_AFTER_ALL
    │              │               RETRACTING ─────────────────┘
    │              │                   │ WITHDRAWN, WITHDRAWN_AFTER_KILL
    └──────────────┴───────────────────┴──► FAILED | KILLED ──────────────────────► FAILED_CLEAN | KILLED_CLEAN
       SET_UP_REFUSED, FAIL, KILL

COMMIT is the point of no return. Before COMMIT nothing is published. After it, FAIL and KILL are refused. So the order
of the log decides which came first. Only a publication that waits for a lock is given up for a kill: it counts as
refused, and the retraction decides between KILLED and COMMITTED. GIVE_UP fails a job in any phase before its end, when
no worker can access its paths: see apply/access.py for what the error then says about the output.

In COMMITTED, FAILED and KILLED the job has ended, and those who wait for it are told. The job keeps its output path
until it is cleaned up, so that the next job at this path finds nothing of the old one.

Some pairs of phase and event are IGNORED, because commit tasks may be repeated, be late, or run twice at once. Others
are REFUSED, because a person may ask too late. All other pairs are bugs and raise ImpossibleEvent.
"""

from enum import StrEnum

from jobrunner.errors import Refused
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import TaskKind


class JobPhase(StrEnum):
    """The phase of a job. In the phases with `_CLEAN` it has left nothing beside the output, and its path is free."""

    QUEUED = "queued"  # The staging directory is not there yet.
    RUNNING = "running"
    COMMITTING = "committing"  # The winners are fixed. The output will be published, or publishing is refused.
    RETRACTING = "retracting"  # Publishing was refused. A worker must make sure that nothing was published.
    COMMITTED = "committed"
    FAILED = "failed"
    KILLED = "killed"
    COMMITTED_CLEAN = "committed_clean"
    FAILED_CLEAN = "failed_clean"
    KILLED_CLEAN = "killed_clean"


class JobEvent(StrEnum):
    """An event that concerns a job as a whole."""

    SET_UP = "set_up"  # A worker has made the staging directory.
    SET_UP_REFUSED = "set_up_refused"  # The staging directory cannot be made.
    COMMIT = "commit"  # CommitJob was applied: every final partition is sealed.
    PUBLISHED = "published"  # The output has its final name, and is synced.
    PUBLISH_REFUSED = "publish_refused"  # Foreign files at the output path, no permission, or a disk that stays full.
    WITHDRAWN = "withdrawn"  # The retraction found nothing published, and nothing can be published any more.
    WITHDRAWN_AFTER_KILL = "withdrawn_after_kill"  # The same, if a kill has caused the retraction.
    PUBLISHED_AFTER_ALL = "published_after_all"  # The retraction found a _SUCCESS of this job.
    FAIL = "fail"  # A task has no try left, or a rule of the job was broken.
    KILL = "kill"  # A person asked for it.
    GIVE_UP = "give_up"  # No worker can run the task that is due.
    CLEANED_UP = "cleaned_up"  # The staging directory is deleted.


class ImpossibleEvent(Exception):
    """A pair of phase and event that cannot happen. It is a bug."""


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

_CLEAN = frozenset({JobPhase.COMMITTED_CLEAN, JobPhase.FAILED_CLEAN, JobPhase.KILLED_CLEAN})
_ENDED = _CLEAN | {JobPhase.COMMITTED, JobPhase.FAILED, JobPhase.KILLED}
_RETRACTED = (JobEvent.WITHDRAWN, JobEvent.WITHDRAWN_AFTER_KILL, JobEvent.PUBLISHED_AFTER_ALL)


def _ignored() -> frozenset[tuple[JobPhase, JobEvent]]:
    pairs: set[tuple[JobPhase, JobEvent]] = set()
    # Several workers may set up one job. Only the first answer counts.
    for phase in JobPhase:
        if phase is not JobPhase.QUEUED:
            pairs |= {(phase, JobEvent.SET_UP), (phase, JobEvent.SET_UP_REFUSED)}
    # CommitJob may be proposed twice, by an old and a new leader, or right behind a KILL or FAIL.
    pairs |= {(phase, JobEvent.COMMIT) for phase in _ENDED | {JobPhase.COMMITTING, JobPhase.RETRACTING}}
    # A second publisher reports late. During a retraction only the retraction decides, and it sees what was published.
    for phase in _ENDED | {JobPhase.RETRACTING}:
        pairs |= {(phase, JobEvent.PUBLISHED), (phase, JobEvent.PUBLISH_REFUSED)}
    # A second retraction reports late.
    pairs |= {(phase, event) for phase in _ENDED for event in _RETRACTED}
    # A job that has ended can be killed without effect. Late failures have no effect either.
    for phase in _ENDED:
        pairs |= {(phase, JobEvent.FAIL), (phase, JobEvent.KILL), (phase, JobEvent.GIVE_UP)}
    # A second clean-up reports late.
    pairs |= {(phase, JobEvent.CLEANED_UP) for phase in _CLEAN}
    return frozenset(pairs)


IGNORED: frozenset[tuple[JobPhase, JobEvent]] = _ignored()

REFUSED: frozenset[tuple[JobPhase, JobEvent]] = frozenset(
    (phase, event) for phase in (JobPhase.COMMITTING, JobPhase.RETRACTING) for event in (JobEvent.FAIL, JobEvent.KILL)
)

_PUBLIC: dict[JobPhase, JobState] = {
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

_DUE: dict[JobPhase, TaskKind] = {
    JobPhase.QUEUED: TaskKind.SETUP,
    JobPhase.COMMITTING: TaskKind.PUBLISH,
    JobPhase.RETRACTING: TaskKind.RETRACT,
    JobPhase.COMMITTED: TaskKind.CLEANUP,
    JobPhase.FAILED: TaskKind.CLEANUP,
    JobPhase.KILLED: TaskKind.CLEANUP,
}

# What must not begin while a job lacks its lock at a guard. Retraction and clean-up touch only what the job has made.
NEEDS_LOCK = frozenset({TaskKind.SETUP, TaskKind.PUBLISH})


def next_phase(phase: JobPhase, event: JobEvent) -> JobPhase:
    """Return the phase after `event`. An ignored event leaves `phase` as it is.

    Raises Refused for a pair in REFUSED, and ImpossibleEvent for a pair in none of the tables.
    """
    following = TRANSITIONS.get((phase, event))
    if following is not None:
        return following
    if (phase, event) in IGNORED:
        return phase
    if (phase, event) in REFUSED:
        raise Refused(f"too late to {event}: the job's output is decided and being published")
    raise ImpossibleEvent(f"{event} while {phase}")


def public_state(phase: JobPhase) -> JobState:
    """Return the state that `status` shows. RETRACTING shows as committing, because its outcome is open."""
    return _PUBLIC[phase]


def commit_task_due(phase: JobPhase) -> TaskKind | None:
    """Return the commit task that a worker must run now, or None if map and reduce tasks run, or nothing is left."""
    return _DUE.get(phase)


def is_ended(phase: JobPhase) -> bool:
    """Return whether those who wait for the job can be answered. The job may still keep its output path."""
    return phase in _ENDED


def is_cleaned_up(phase: JobPhase) -> bool:
    """Return whether the output path is free and the job may be forgotten."""
    return phase in _CLEAN
