"""The job transition table, checked for every pair of phase and event."""

import pytest

from jobrunner.master.state.job_lifecycle import (
    CLEAN_PHASES,
    ENDED_PHASES,
    IGNORED,
    PUBLIC_STATES,
    REFUSED,
    TRANSITIONS,
    ImpossibleEvent,
    JobEvent,
    JobPhase,
    commit_task_due,
    next_phase,
)
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import TaskKind
from jobrunner.support.errors import RequestRefused

ALL_PAIRS = [(state, event) for state in JobPhase for event in JobEvent]


@pytest.mark.parametrize(("state", "event"), ALL_PAIRS)
def test_every_pair_is_in_exactly_one_category(state: JobPhase, event: JobEvent) -> None:
    """Each pair must be a transition, ignored, refused or impossible, so that behavior matches the documentation."""
    pair = (state, event)
    assert (pair in TRANSITIONS) + (pair in IGNORED) + (pair in REFUSED) <= 1
    if pair in TRANSITIONS:
        assert next_phase(state, event) is TRANSITIONS[pair] is not state
    elif pair in IGNORED:
        assert next_phase(state, event) is state
    elif pair in REFUSED:
        with pytest.raises(RequestRefused):
            next_phase(state, event)
    else:
        with pytest.raises(ImpossibleEvent):
            next_phase(state, event)


def test_impossible_pairs_match_explicit_list() -> None:
    """The explicit list forces a review whenever a pair becomes possible."""
    impossible = {pair for pair in ALL_PAIRS if pair not in TRANSITIONS and pair not in IGNORED and pair not in REFUSED}
    retracted = {JobEvent.WITHDRAWN, JobEvent.WITHDRAWN_AFTER_KILL, JobEvent.PUBLISHED_AFTER_ALL}
    late = {JobEvent.PUBLISHED, JobEvent.PUBLISH_REFUSED, *retracted}
    undecided = {JobPhase.QUEUED, JobPhase.RUNNING}
    expected = {(state, event) for state in undecided for event in late}
    expected |= {(state, JobEvent.CLEANED_UP) for state in JobPhase if state not in ENDED_PHASES}
    expected |= {(JobPhase.COMMITTING, event) for event in retracted}
    expected |= {(JobPhase.QUEUED, JobEvent.COMMIT)}
    assert impossible == expected


def test_publication_is_reachable_only_through_commit() -> None:
    """Readers must never see the output of a job that may still fail."""
    for (state, _), following in TRANSITIONS.items():
        if following in (JobPhase.COMMITTED, JobPhase.RETRACTING):
            assert state in (JobPhase.COMMITTING, JobPhase.RETRACTING)
        if following is JobPhase.COMMITTING:
            assert state is JobPhase.RUNNING


def test_final_state_never_changes() -> None:
    """A late event that turned COMMITTED into FAILED would contradict what clients have seen."""
    for state in ENDED_PHASES:
        for event in JobEvent:
            try:
                following = next_phase(state, event)
            except ImpossibleEvent:
                continue
            assert PUBLIC_STATES[following] is PUBLIC_STATES[state]


@pytest.mark.parametrize("state", [JobPhase.COMMITTING, JobPhase.RETRACTING])
def test_committing_job_cannot_be_killed(state: JobPhase) -> None:
    """An abort after CommitJob would race with a publisher that is already renaming."""
    for event in (JobEvent.KILL, JobEvent.FAIL):
        with pytest.raises(RequestRefused, match="too late"):
            next_phase(state, event)


def test_every_unfinished_phase_is_running_or_has_commit_task_due() -> None:
    """A phase with nothing due would hang, and a clean phase with a task due would be cleaned up forever."""
    for state in JobPhase:
        if state in CLEAN_PHASES or state is JobPhase.RUNNING:
            assert commit_task_due(state) is None
        else:
            assert commit_task_due(state) is not None
    assert commit_task_due(JobPhase.FAILED) is TaskKind.CLEANUP
    assert PUBLIC_STATES[JobPhase.RETRACTING] is JobState.COMMITTING


def test_every_phase_is_reachable_and_can_reach_clean_phase() -> None:
    """A dead end would hold the output path lock forever."""
    reached = {JobPhase.QUEUED}
    while grown := {following for (state, _), following in TRANSITIONS.items() if state in reached} - reached:
        reached |= grown
    assert reached == set(JobPhase)
    cleaned_up = {state for state in JobPhase if state in CLEAN_PHASES}
    while grown := {state for (state, _), following in TRANSITIONS.items() if following in cleaned_up} - cleaned_up:
        cleaned_up |= grown
    assert cleaned_up == set(JobPhase)
