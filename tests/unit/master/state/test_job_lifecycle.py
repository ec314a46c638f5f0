"""The table of a job's commit: every pair of state and event, legal or not."""

import pytest

from jobrunner.errors import Refused
from jobrunner.master.state.job_lifecycle import (
    IGNORED,
    REFUSED,
    TRANSITIONS,
    ImpossibleEvent,
    JobEvent,
    JobPhase,
    commit_task_due,
    is_cleaned_up,
    is_ended,
    next_phase,
    public_state,
)
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import TaskKind

ALL_PAIRS = [(state, event) for state in JobPhase for event in JobEvent]


@pytest.mark.parametrize(("state", "event"), ALL_PAIRS)
def test_every_pair_moves_is_ignored_is_refused_or_is_impossible(state: JobPhase, event: JobEvent) -> None:
    """A pair in two tables, or one that silently moves, would let two masters' reading of one log differ from docs."""
    pair = (state, event)
    assert (pair in TRANSITIONS) + (pair in IGNORED) + (pair in REFUSED) <= 1
    if pair in TRANSITIONS:
        assert next_phase(state, event) is TRANSITIONS[pair] is not state
    elif pair in IGNORED:
        assert next_phase(state, event) is state
    elif pair in REFUSED:
        with pytest.raises(Refused):
            next_phase(state, event)
    else:
        with pytest.raises(ImpossibleEvent):
            next_phase(state, event)


def test_the_impossible_pairs_are_these() -> None:
    """Listed one by one: an entry that becomes possible must be thought about, not swallowed."""
    impossible = {pair for pair in ALL_PAIRS if pair not in TRANSITIONS and pair not in IGNORED and pair not in REFUSED}
    retracted = {JobEvent.WITHDRAWN, JobEvent.WITHDRAWN_AFTER_KILL, JobEvent.PUBLISHED_AFTER_ALL}
    late = {JobEvent.PUBLISHED, JobEvent.PUBLISH_REFUSED, *retracted}
    undecided = {JobPhase.QUEUED, JobPhase.RUNNING}
    expected = {(state, event) for state in undecided for event in late}
    expected |= {(state, JobEvent.CLEANED_UP) for state in JobPhase if not is_ended(state)}
    expected |= {(JobPhase.COMMITTING, event) for event in retracted}
    expected |= {(JobPhase.QUEUED, JobEvent.COMMIT)}
    assert impossible == expected


def test_nothing_is_published_unless_the_commit_is_decided() -> None:
    """A publication reachable without CommitJob would show readers the output of a job that may still fail."""
    for (state, _), following in TRANSITIONS.items():
        if following in (JobPhase.COMMITTED, JobPhase.RETRACTING):
            assert state in (JobPhase.COMMITTING, JobPhase.RETRACTING)
        if following is JobPhase.COMMITTING:
            assert state is JobPhase.RUNNING


def test_an_ended_job_keeps_its_end() -> None:
    """A late event that turned COMMITTED into FAILED would contradict what clients were told."""
    for state in filter(is_ended, JobPhase):
        for event in JobEvent:
            try:
                following = next_phase(state, event)
            except ImpossibleEvent:
                continue
            assert public_state(following) is public_state(state)


@pytest.mark.parametrize("state", [JobPhase.COMMITTING, JobPhase.RETRACTING])
def test_a_decided_job_cannot_be_killed(state: JobPhase) -> None:
    """An abort after CommitJob would race with a publisher that is already renaming."""
    for event in (JobEvent.KILL, JobEvent.FAIL):
        with pytest.raises(Refused, match="too late"):
            next_phase(state, event)


def test_every_state_that_is_not_an_end_has_a_step_due_or_runs() -> None:
    """A state with no step due would wait for ever; a tidy state with one would be cleaned for ever."""
    for state in JobPhase:
        if is_cleaned_up(state) or state is JobPhase.RUNNING:
            assert commit_task_due(state) is None
        else:
            assert commit_task_due(state) is not None
    assert commit_task_due(JobPhase.FAILED) is TaskKind.CLEANUP
    assert public_state(JobPhase.RETRACTING) is JobState.COMMITTING


def test_every_state_is_reached_and_every_untidy_state_can_become_tidy() -> None:
    """A dead end would hold the output's path lock for ever."""
    reached = {JobPhase.QUEUED}
    while grown := {following for (state, _), following in TRANSITIONS.items() if state in reached} - reached:
        reached |= grown
    assert reached == set(JobPhase)
    tidy = {state for state in JobPhase if is_cleaned_up(state)}
    while grown := {state for (state, _), following in TRANSITIONS.items() if following in tidy} - tidy:
        tidy |= grown
    assert tidy == set(JobPhase)
