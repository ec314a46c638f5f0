"""The agent's core, tested without processes or a clock: instructions and results in, actions out."""

import pytest

from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    CommitOutcome,
    CommitTaskResult,
    Forget,
    Instruct,
    Reclaim,
    Stop,
    Verdict,
)
from jobrunner.support.ids import Epoch, SessionId
from jobrunner.worker.core import actions as todo
from jobrunner.worker.core.attempts import AttemptPhase
from tests.support.fakes.worker_core import JOB, OTHER, Worker, failed, kinds, map_done, sealable, start


def test_attempt_is_prepared_run_and_reported() -> None:
    """The full lifecycle of a successful attempt."""
    worker, item = Worker(), start(1)
    assert worker.instruct(item) == [todo.PrepareAttempt(item)]
    assert worker.core._attempts[item.token].phase is AttemptPhase.PREPARING
    assert worker.core.prepared(item.token, 10) == [todo.StartSlot(1, JOB), todo.RunAttempt(1, item)]
    assert worker.core.running_on(1) == item
    assert worker.core.ended(map_done(item)) == []
    assert worker.core.reports(10) == [map_done(item)]
    accepted = worker.core.verdicts([map_done(item)], [Verdict.ACCEPTED])
    assert accepted == [todo.KeepResult(map_done(item), Verdict.ACCEPTED)]
    assert worker.core.held() == [] and worker.core.reports(10) == []


def test_slot_is_reused_for_successive_attempts() -> None:
    """A process per attempt would cost a fork each."""
    worker, items = Worker(slots=1), [start(1), start(2)]
    assert kinds(worker.run(*items)) == ["StartSlot", "RunAttempt"]
    assert worker.core._attempts[items[1].token].phase is AttemptPhase.READY
    assert worker.core.ended(map_done(items[0])) == [todo.RunAttempt(1, items[1])]


def test_slot_count_is_limited() -> None:
    """Forking a process per instruction would exhaust the worker's memory."""
    worker = Worker(slots=2)
    actions = worker.run(*[start(token) for token in range(1, 6)])
    assert kinds(actions).count("StartSlot") == 2
    assert [held.running for held in worker.core.held()] == [True, True, False, False, False]


def test_commit_tasks_run_on_full_worker() -> None:
    """Publishing must not wait, possibly for hours, behind another job's slow map."""
    worker = Worker(slots=1)
    worker.run(start(1))
    publish = start(2, TaskKind.PUBLISH, OTHER)
    assert worker.run(publish) == [todo.StartSlot(2, None), todo.RunAttempt(2, publish)]


def test_idle_slot_of_another_job_is_evicted() -> None:
    """A slot holds one job's modules, so another job cannot use it and must not wait for it."""
    worker, first, second = Worker(slots=1), start(1), start(2, job=OTHER)
    worker.run(first)
    worker.core.ended(map_done(first))
    assert worker.run(second) == [
        todo.KillSlot(1, "evicted for another job"),
        todo.StartSlot(2, OTHER),
        todo.RunAttempt(2, second),
    ]


def test_prestarted_slots_run_first_attempts() -> None:
    """Otherwise a small job would wait for forks after its setup."""
    worker, item = Worker(slots=3), start(1)
    assert worker.core.prestart_slots(JOB, 2) == [todo.StartSlot(1, JOB), todo.StartSlot(2, JOB)]
    assert worker.core.prestart_slots(JOB, 2) == [], "the slots are already started"
    assert worker.run(item) == [todo.RunAttempt(1, item)]


def test_no_slot_is_prestarted_between_sessions() -> None:
    """An import may finish after the session has expired. An idle slot would then block registration forever."""
    worker = Worker()
    worker.core.session_ended()
    assert worker.core.prestart_slots(JOB, 2) == []


def test_prestarting_slots_does_not_evict_other_jobs() -> None:
    """It is unknown when the expected attempts will arrive."""
    worker = Worker(slots=2)
    worker.run(start(1, job=OTHER))
    assert worker.core.prestart_slots(JOB, 5) == [todo.StartSlot(2, JOB)]
    assert kinds(worker.run(start(2, job=OTHER))) == ["KillSlot", "StartSlot", "RunAttempt"]


def test_slot_is_replaced_after_failure() -> None:
    """A failed attempt may leave its process in any state."""
    worker, items = Worker(slots=1), [start(1), start(2)]
    worker.run(*items)
    actions = worker.core.ended(failed(items[0]))
    assert kinds(actions) == ["KillSlot", "StartSlot", "RunAttempt"]
    assert actions[-1] == todo.RunAttempt(2, items[1])


def test_spent_slot_is_not_reused() -> None:
    """The next attempt would inherit the previous one's state."""
    worker, first = Worker(slots=1), start(1)
    worker.run(first, start(2))
    assert kinds(worker.core.ended(map_done(first), needs_new_process=True)) == ["KillSlot", "StartSlot", "RunAttempt"]


def test_slot_is_recycled_after_attempt_limit() -> None:
    """This bounds leaks in user code."""
    worker, items = Worker(slots=1, slot_attempts_max=2), [start(1), start(2), start(3)]
    worker.run(*items)
    assert kinds(worker.core.ended(map_done(items[0]))) == ["RunAttempt"]
    assert kinds(worker.core.ended(map_done(items[1]))) == ["KillSlot", "StartSlot", "RunAttempt"]


# --- fencing ---------------------------------------------------------------------------------------------------------


def test_instruction_from_stale_epoch_is_rejected() -> None:
    """A deposed leader could otherwise start tasks that the new leader has assigned elsewhere."""
    worker = Worker()
    worker.core.leader(Epoch(4))
    assert kinds(worker.instruct(start(1), epoch=3)) == ["LogRejection"]
    assert worker.core.held() == []


def test_instruction_for_another_session_is_rejected() -> None:
    """Work assigned before this worker was declared lost has been reassigned."""
    worker = Worker()
    assert kinds(worker.core.instruct(Instruct(Epoch(3), SessionId(6), 1, [start(1)]))) == ["LogRejection"]


def test_duplicate_sequence_is_rejected_and_new_epoch_resets_it() -> None:
    """A duplicate instruction must not restart an attempt, and a new leader starts at 1."""
    worker = Worker()
    assert kinds(worker.core.instruct(Instruct(Epoch(3), SessionId(7), 5, [start(1)]))) == ["PrepareAttempt"]
    assert kinds(worker.core.instruct(Instruct(Epoch(3), SessionId(7), 5, [start(2)]))) == ["LogRejection"]
    assert kinds(worker.core.instruct(Instruct(Epoch(4), SessionId(7), 1, [start(2)]))) == ["PrepareAttempt"]
    assert (worker.core.epoch, worker.core.sequence) == (4, 1)


def test_sequence_gap_shows_in_heartbeats_until_leader_voids_it() -> None:
    """Otherwise a later instruction would acknowledge the lost one, and its Forget or Stop would never be applied."""
    core = Worker().core

    def instruct(sequence: int, abandoned_up_to: int = 0) -> int:
        assert kinds(core.instruct(Instruct(Epoch(3), SessionId(7), sequence, [start(sequence)], abandoned_up_to))) == [
            "PrepareAttempt"
        ]
        return core.sequence

    assert [instruct(1), instruct(3), instruct(4)] == [1, 1, 1]
    assert kinds(core.instruct(Instruct(Epoch(3), SessionId(7), 2, [start(9)]))) == ["LogRejection"]
    assert [instruct(5, abandoned_up_to=4), instruct(6, abandoned_up_to=4)] == [5, 6]


def test_stale_token_rejects_only_that_start() -> None:
    """Tokens only increase, so a lower one is stale. The rest of the instruction is still valid."""
    worker = Worker()
    worker.instruct(start(5))
    actions = worker.instruct(start(5), start(4), start(6))
    assert kinds(actions) == ["LogRejection", "LogRejection", "PrepareAttempt"]


def test_new_leader_resets_reported_sequence() -> None:
    """The new leader would mistake its predecessor's sequence for an acknowledgment of its own instructions."""
    worker = Worker()
    worker.instruct(start(1))
    assert worker.core.sequence == 1
    assert worker.core.leader(Epoch(9)) and worker.core.sequence == 0
    assert not worker.core.leader(Epoch(9)) and not worker.core.leader(Epoch(8))


# --- stop, forget and session expiry ---------------------------------------------------------------------------------


def test_unstarted_attempt_is_withdrawn_without_report() -> None:
    """Work assigned in advance does not count as running, so no master waits for a report."""
    worker, item = Worker(), start(1)
    worker.instruct(item)
    assert worker.instruct(Stop(item.token, EndCause.SUPERSEDED)) == [todo.CancelPreparation(item.token)]
    assert worker.core.prepared(item.token, 10) == []
    assert worker.core.held() == []


def test_reclaimed_attempt_is_dropped_only_if_it_has_not_started() -> None:
    """The masters give its number to the next attempt."""
    worker, running, ready = Worker(slots=1), start(1), start(2)
    worker.run(running, ready)
    assert worker.instruct(Reclaim(running.token), Reclaim(ready.token)) == [todo.CancelPreparation(ready.token)]
    assert [held.token for held in worker.core.held()] == [running.token]


def test_stopped_attempt_is_killed_and_its_files_deleted() -> None:
    """Another attempt won, so this one only wastes time and space."""
    worker, item = Worker(), start(1)
    worker.run(item)
    assert kinds(worker.instruct(Stop(item.token, EndCause.SUPERSEDED))) == ["KillSlot", "DeleteFiles"]
    assert worker.core.slot_exited(1, EndCause.SIGNAL, "SIGKILL") == []
    assert worker.core.reports(10) == []


def test_late_report_of_stopped_attempt_is_ignored() -> None:
    """The message may have been in flight when the attempt was killed."""
    worker, item = Worker(), start(1)
    worker.run(item)
    worker.instruct(Stop(item.token, EndCause.PREEMPTED))
    assert worker.core.ended(map_done(item)) == [] and worker.core.reports(10) == []


def test_stop_keeps_possible_winner() -> None:
    """The seal may be in the log even if its response was lost, so deleting the files could lose output."""
    worker, item = Worker(), start(1, TaskKind.REDUCE)
    worker.run(item)
    worker.core.ended(sealable(item))
    assert worker.instruct(Stop(item.token, EndCause.SUPERSEDED)) == []
    assert worker.core.reports(10) == [sealable(item)]
    lost = worker.core.verdicts([sealable(item)], [Verdict.LOST])
    assert lost == [todo.DeleteFiles(item)]


@pytest.mark.parametrize(
    ("verdict", "expected"),
    [
        (Verdict.ACCEPTED, ["KeepResult"]),
        (Verdict.WON, ["KeepResult"]),
        (Verdict.LOST, ["DeleteFiles"]),
        (Verdict.GONE, ["DeleteFiles"]),
        (Verdict.REFUSED, ["LogRejection"]),
    ],
)
def test_files_are_deleted_only_for_losing_verdicts(verdict: Verdict, expected: list[str]) -> None:
    """A winner's files are the output."""
    worker, item = Worker(), start(1, TaskKind.REDUCE)
    worker.run(item)
    worker.core.ended(sealable(item))
    assert kinds(worker.core.verdicts([sealable(item)], [verdict])) == expected


def test_failed_attempt_files_are_deleted_after_verdict() -> None:
    """For a failure, ACCEPTED means that it was recorded."""
    worker, item = Worker(), start(1)
    worker.run(item)
    worker.core.ended(failed(item))
    assert kinds(worker.core.verdicts([failed(item)], [Verdict.ACCEPTED])) == ["KeepResult", "DeleteFiles"]


def test_forgotten_job_leaves_nothing_running() -> None:
    """A finished job's running and queued attempts, idle slots and reports are all obsolete."""
    worker = Worker(slots=3)
    waiting, running, over, kept = start(1), start(2), start(3), start(4, job=OTHER)
    worker.instruct(waiting)
    worker.run(running, over, kept)
    worker.core.ended(map_done(over))
    actions = worker.instruct(Forget(JOB))
    assert sorted(kinds(actions)) == ["CancelPreparation", "DeleteFiles", "ForgetJob", "KillSlot", "KillSlot"]
    assert kinds(actions)[-1] == "ForgetJob"
    assert [held.token for held in worker.core.held()] == [4] and worker.core.reports(10) == []


def test_job_is_forgotten_again_after_its_slot_exits() -> None:
    """The kill is asynchronous, so the slot may have just written a block that would otherwise leak."""
    worker = Worker()
    worker.run(start(1), start(2))
    assert kinds(worker.instruct(Forget(JOB))).count("ForgetJob") == 1
    assert worker.core.slot_exited(1, EndCause.SIGNAL, "killed") == [todo.ForgetJob(JOB)]
    # The job runs again under the same id.
    worker.instruct(start(3))
    assert worker.core.slot_exited(2, EndCause.SIGNAL, "killed") == []


def test_session_expiry_stops_everything_but_keeps_possible_winners() -> None:
    """Final output is valid even from a worker that was declared lost. Everything else has been reassigned."""
    worker = Worker(slots=5)
    running, preparing = start(1), start(2)
    mapped, sealed, broken, step = start(3), start(4, TaskKind.REDUCE), start(5), start(6, TaskKind.SETUP)
    worker.run(running, mapped, sealed, broken, step)
    worker.instruct(start(7))
    worker.core.ended(map_done(mapped))
    worker.core.ended(sealable(sealed))
    worker.core.ended(failed(broken))
    worker.core.ended(CommitTaskResult(step.attempt, step.token, CommitOutcome.DONE))
    actions = worker.core.session_ended()
    # The failed attempt's slot is already dying.
    assert kinds(actions).count("KillSlot") == 4
    deleted = [action.start.token for action in actions if isinstance(action, todo.DeleteFiles)]
    # Map output is kept, to be offered in the next session.
    assert sorted(deleted) == [1, 5, 6]
    assert worker.core.reports(10) == [sealable(sealed)]
    assert preparing.token not in [held.token for held in worker.core.held()]
    worker.core.registered(SessionId(20), Epoch(5))
    assert (worker.core.session, worker.core.sequence) == (20, 0)
    assert worker.core.reports(10) == [sealable(sealed)]


# --- exits and timeouts ----------------------------------------------------------------------------------------------


def test_slot_crash_fails_attempt_with_exit_cause() -> None:
    """A process that segfaults cannot report anything itself."""
    worker, items = Worker(slots=1), [start(1), start(2)]
    worker.run(*items)
    actions = worker.core.slot_exited(1, EndCause.SIGNAL, "SIGSEGV", "last words")
    assert kinds(actions) == ["StartSlot", "RunAttempt"]
    (report,) = worker.core.reports(10)
    assert isinstance(report, AttemptFailure)
    assert (report.cause, report.message, report.tail) == (EndCause.SIGNAL, "SIGSEGV", "last words")


def test_slot_crash_does_not_fail_unread_attempt() -> None:
    worker, item = Worker(slots=1), start(1)
    worker.run(item)
    actions = worker.core.slot_exited(1, EndCause.SIGNAL, "SIGKILL", has_begun=False)
    assert actions == [todo.StartSlot(2, JOB), todo.RunAttempt(2, item)]
    assert not worker.core.has_reports


def test_timeout_is_reported_after_process_exits() -> None:
    """Until then it could still write."""
    worker, item = Worker(), start(1)
    worker.run(item, timeout_s=1.0)
    assert worker.core.tick(100.9) == []
    worker.core.progress(item.token)
    assert worker.core.tick(101.8) == []
    assert kinds(worker.core.tick(102.0)) == ["KillSlot"]
    assert worker.core.reports(10) == [] and worker.core.tick(102.5) == []
    worker.core.slot_exited(1, EndCause.SIGNAL, "SIGKILL", "tail")
    (report,) = worker.core.reports(10)
    assert isinstance(report, AttemptFailure) and report.cause is EndCause.TIMEOUT and report.tail == "tail"


def test_result_that_races_with_timeout_wins() -> None:
    """The attempt finished before the kill took effect."""
    worker, item = Worker(), start(1)
    worker.run(item, timeout_s=1.0)
    worker.core.tick(100.9)
    worker.core.tick(101.5)
    worker.core.ended(map_done(item))
    worker.core.slot_exited(1, EndCause.SIGNAL, "SIGKILL")
    assert worker.core.reports(10) == [map_done(item)]


def test_suspension_does_not_count_toward_timeout() -> None:
    """Otherwise every attempt would time out after SIGSTOP and SIGCONT of the worker."""
    worker, item = Worker(), start(1)
    worker.run(item, timeout_s=5.0)
    assert worker.core.tick(1000.0) == []
    assert worker.core.tick(1000.9) == []
    for step in range(1, 5):
        worker.core.tick(1000.9 + step)
    assert kinds(worker.core.tick(1005.8)) == ["KillSlot"]


def test_preparation_failure_is_reported() -> None:
    """If the user's modules fail to import, no slot ever runs the attempt."""
    worker, item = Worker(), start(1)
    worker.instruct(item)
    assert worker.core.ended(failed(item)) == []
    assert worker.core.reports(10) == [failed(item)]


def test_attempts_are_listed_in_heartbeats_until_acknowledged() -> None:
    """The leader compares this list with its state and treats missing attempts as lost."""
    worker = Worker(slots=1)
    items = [start(1), start(2), start(3)]
    worker.run(*items)
    worker.core.ended(map_done(items[0]))
    assert [(held.token, held.running) for held in worker.core.held()] == [(1, True), (2, True), (3, False)]


def test_reports_are_limited_and_oldest_first() -> None:
    """A worker may have many after a long partition."""
    worker = Worker(slots=5)
    items = [start(token) for token in range(1, 6)]
    worker.run(*items)
    for item in reversed(items):
        worker.core.ended(map_done(item))
    assert [report.token for report in worker.core.reports(3)] == [1, 2, 3]


@pytest.mark.parametrize("phase", list(AttemptPhase))
@pytest.mark.parametrize(
    "event", ["prepared", "ended", "exited", "reclaim", "stop", "forget", "session", "verdict", "progress", "tick"]
)
def test_every_event_is_safe_in_every_phase(phase: AttemptPhase, event: str) -> None:
    """Messages can cross in flight, so the core must handle any order."""
    worker, item = Worker(slots=1), start(1)
    worker.instruct(item)
    if phase is not AttemptPhase.PREPARING:
        if phase is AttemptPhase.READY:
            worker.run(start(2))
        worker.core.prepared(item.token, 10)
    if phase is AttemptPhase.ENDED:
        worker.core.ended(map_done(item))
    assert worker.core._attempts[item.token].phase is phase

    events = {
        "prepared": lambda: worker.core.prepared(item.token, 10),
        "ended": lambda: worker.core.ended(map_done(item)),
        "exited": lambda: worker.core.slot_exited(1, EndCause.EXITED, "status 0"),
        "reclaim": lambda: worker.instruct(Reclaim(item.token)),
        "stop": lambda: worker.instruct(Stop(item.token, EndCause.OPERATOR)),
        "forget": lambda: worker.instruct(Forget(JOB)),
        "session": worker.core.session_ended,
        "verdict": lambda: worker.core.verdicts([map_done(item)], [Verdict.GONE]),
        "progress": lambda: worker.core.progress(item.token),
        "tick": lambda: worker.core.tick(100.5),
    }

    events[event]()
    events[event]()
    assert len(worker.core.reports(10)) <= 3
