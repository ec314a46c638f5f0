"""Prefetching in the agent's core: an unstarted attempt is never charged, lost or run twice."""

import msgspec
import pytest

from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import AttemptFailure, EdgeInput, Forget, Reclaim, Start, Stop
from jobrunner.support.ids import StageName
from jobrunner.worker.core import actions as todo
from jobrunner.worker.core.attempts import AttemptPhase
from jobrunner.worker.core.slots import QUEUE_US, SHORT_US, SMALL_JOB_QUEUE_MAX, SMALL_JOB_US, PrefetchPolicy
from tests.support.fakes.worker_core import JOB, OTHER, Worker, failed, kinds, map_done, start

QUICK_US = 100


def busy(prefetched: int, *, slots: int = 1) -> tuple[Worker, list[Start]]:
    """Return a worker whose slots each run an attempt, and the attempts prefetched behind them, oldest first."""
    worker = Worker(slots=slots)
    first = start(1)
    worker.run(first)
    worker.core.ended(map_done(first), run_us=QUICK_US)
    items = [start(2 + number) for number in range(slots + prefetched)]
    worker.run(*items)
    return worker, items


def reading(reduce: Start) -> Start:
    return msgspec.structs.replace(reduce, inputs=(EdgeInput(StageName("map"), version=1),))


def phases(worker: Worker, items: list[Start]) -> list[AttemptPhase | None]:
    return [worker.core.phase(item.attempt) for item in items]


def test_short_maps_are_prefetched_evenly() -> None:
    """A slot that waits for the agent after each short attempt is idle half of the time."""
    worker, items = busy(4, slots=2)
    assert phases(worker, items) == [AttemptPhase.RUNNING] * 2 + [AttemptPhase.PREFETCHED] * 4
    for _ in range(3):
        worker.core.ended(map_done(items.pop(0)), run_us=QUICK_US)
    assert phases(worker, items).count(AttemptPhase.RUNNING) == 2, "each slot should have started its next attempt"


def test_prefetched_work_per_slot_is_bounded() -> None:
    """An attempt queued at one slot cannot run in another."""
    worker, items = busy(300)
    assert phases(worker, items).count(AttemptPhase.PREFETCHED) == QUEUE_US // QUICK_US


def test_occasional_slow_attempts_do_not_disable_prefetching() -> None:
    """On a busy machine, one attempt in four can take 100 times as long. Without prefetching, all of them would."""
    policy, item = PrefetchPolicy(), start(1)
    for run_us in [10_000, *[QUICK_US, QUICK_US, QUICK_US, 100 * QUICK_US] * 30, QUICK_US]:
        policy.record(item, run_us)
    assert policy.waiting_max(item) >= QUEUE_US // (2 * QUICK_US)
    for _ in range(30):
        policy.record(item, 2 * SHORT_US)
    assert policy.waiting_max(item) == 0, "all attempts are now slow"


def test_long_attempts_and_reduces_are_not_prefetched() -> None:
    """They would wait at one slot while another is idle."""
    worker, items = Worker(slots=1), [start(1), start(2), start(3)]
    worker.run(*items[:1])
    worker.core.ended(map_done(items[0]), run_us=SHORT_US + 1)
    worker.run(*items[1:])
    assert phases(worker, items[1:]) == [AttemptPhase.RUNNING, AttemptPhase.READY]
    reduce = start(9, TaskKind.REDUCE)
    worker.core.ended(map_done(items[1]), run_us=SMALL_JOB_US)
    worker.run(reduce)
    assert worker.core.phase(reduce.attempt) is AttemptPhase.READY


def test_reduces_of_small_job_share_slot_unless_first_is_slow() -> None:
    """Each takes less time than forking another slot."""
    worker, first = Worker(slots=3), start(1)
    worker.run(first)
    worker.core.ended(map_done(first), run_us=SMALL_JOB_US - 1)
    reduces = [reading(start(2 + number, TaskKind.REDUCE)) for number in range(SMALL_JOB_QUEUE_MAX + 2)]
    assert worker.run(*reduces) == [
        *(todo.RunAttempt(1, reduce) for reduce in reduces[:-1]),
        todo.StartSlot(2, JOB), todo.RunAttempt(2, reduces[-1]),
    ]  # fmt: skip
    worker.core.tick(100.1)
    assert todo.RecallAttempts(1) in worker.core.tick(100.2)
    waiting = [reduce.token for reduce in reduces[1:-1]]
    assert worker.core.recalled(1, waiting)[:2] == [todo.StartSlot(3, JOB), todo.RunAttempt(3, reduces[1])]


def test_attempts_behind_slow_attempt_are_recalled() -> None:
    """One slow record among thousands of short maps must not delay the attempts queued behind it."""
    worker, items = busy(2)
    assert worker.core.tick(100.1) == []
    assert worker.core.tick(100.2) == [todo.RecallAttempts(1)]
    assert worker.core.tick(100.3) == [], "the recall must be sent only once"
    assert worker.core.recalled(1, [items[1].token, items[2].token]) == []
    assert phases(worker, items) == [AttemptPhase.RUNNING, AttemptPhase.READY, AttemptPhase.READY]
    late = start(20)
    worker.run(late)
    assert worker.core.phase(late.attempt) is AttemptPhase.READY, "nothing may be sent to a slot during a recall"
    assert worker.core.ended(map_done(items[0]), run_us=QUICK_US)[0] == todo.RunAttempt(1, items[1])


def test_stopping_unstarted_attempt_drops_it() -> None:
    """Neither the slot nor its running attempt needs to be killed."""
    worker, items = busy(2)
    assert worker.instruct(Stop(items[1].token, EndCause.SUPERSEDED)) == [todo.RecallAttempts(1)]
    assert worker.core.recalled(1, [items[1].token, items[2].token]) == [todo.RunAttempt(1, items[2])]
    assert not worker.core.knows(items[1].token)
    assert phases(worker, [items[0], items[2]]) == [AttemptPhase.RUNNING, AttemptPhase.PREFETCHED]


def test_stopping_attempt_that_already_started_kills_slot() -> None:
    """The previous attempt's report was still in flight."""
    worker, items = busy(2)
    assert worker.instruct(Stop(items[1].token, EndCause.SUPERSEDED)) == [todo.RecallAttempts(1)]
    worker.core.ended(map_done(items[0]), run_us=QUICK_US)
    actions = worker.core.recalled(1, [items[2].token])
    assert kinds(actions) == ["KillSlot", "DeleteFiles", "StartSlot", "RunAttempt"]
    assert worker.core.running_on(2) == items[2]
    assert [report.token for report in worker.core.reports(9)] == [1, items[0].token]


def test_attempt_that_finishes_while_being_stopped_is_discarded() -> None:
    """Its own report was in flight too. It is not forwarded, and its files are deleted."""
    worker, items = busy(1)
    worker.instruct(Stop(items[1].token, EndCause.SUPERSEDED))
    worker.core.ended(map_done(items[0]), run_us=QUICK_US)
    assert todo.DeleteFiles(items[1]) in worker.core.ended(map_done(items[1]), run_us=QUICK_US)
    assert worker.core.recalled(1, []) == []
    assert not worker.core.knows(items[1].token)
    assert items[1].token not in [report.token for report in worker.core.reports(9)]


def test_slot_crash_charges_only_running_attempt() -> None:
    """Otherwise a segfault would be charged to 100 unrelated tasks, and four segfaults would fail the job."""
    worker, items = busy(2)
    actions = worker.core.slot_exited(1, EndCause.SIGNAL, "SIGSEGV", "", [items[1].token, items[2].token])
    assert actions[:2] == [todo.StartSlot(2, JOB), todo.RunAttempt(2, items[1])]
    ends = [report for report in worker.core.reports(9) if isinstance(report, AttemptFailure)]
    assert [report.token for report in ends] == [items[0].token]


def test_slot_crash_between_attempts_charges_none() -> None:
    """The slot has reported every attempt that it started."""
    worker, items = busy(1)
    worker.core.ended(map_done(items[0]), run_us=QUICK_US)
    worker.core.slot_exited(1, EndCause.SIGNAL, "SIGKILL", "", [items[1].token])
    assert not [report for report in worker.core.reports(9) if isinstance(report, AttemptFailure)]
    assert worker.core.running_on(2) == items[1]


def test_queue_is_recalled_before_failed_slot_is_killed() -> None:
    """Queued attempts must not start in a process that a failure left in an unknown state."""
    worker, items = busy(1)
    actions = worker.core.ended(failed(items[0]))
    assert actions[:2] == [todo.RecallAttempts(1), todo.KillSlot(1, "the next attempt needs a fresh process")]
    assert kinds(worker.core.recalled(1, [items[1].token])) == ["StartSlot", "RunAttempt"]


def test_timeout_starts_when_attempt_starts() -> None:
    """Time spent queued behind other attempts does not count."""
    worker, items = busy(1)
    for second in range(9):
        worker.core.tick(101.0 + second)
    worker.core.ended(map_done(items[0]), run_us=QUICK_US)
    for second in range(10):
        assert kinds(worker.core.tick(110.0 + second)) == []
    assert kinds(worker.core.tick(119.5)) == ["KillSlot"]


def test_forgetting_job_recalls_attempts_and_kills_slot() -> None:
    """Queued attempts must not start while their slot is being killed."""
    worker, items = busy(2)
    actions = worker.instruct(Forget(JOB))
    assert kinds(actions)[:2] == ["RecallAttempts", "KillSlot"] and actions[-1] == todo.ForgetJob(
        JOB, is_resumable=False
    )
    assert worker.core.recalled(1, [items[1].token, items[2].token]) == []
    assert worker.core.held() == []
    other = start(30, job=OTHER)
    assert kinds(worker.run(other)) == ["StartSlot", "RunAttempt"]


def test_session_expiry_recalls_attempts_and_kills_slot() -> None:
    """As when a job is forgotten, no attempts remain afterwards."""
    worker, items = busy(2)
    actions = worker.core.session_ended()
    assert kinds(actions)[:2] == ["RecallAttempts", "KillSlot"]
    worker.core.recalled(1, [items[1].token, items[2].token])
    worker.core.slot_exited(1, EndCause.SIGNAL, "SIGKILL")
    assert worker.core.held() == []


def test_exhausted_slot_is_not_reused() -> None:
    """The next attempt would inherit the previous one's state. Prefetched attempts have not started there."""
    worker, items = busy(2)
    actions = worker.core.ended(map_done(items[0]), run_us=QUICK_US, spent=True)
    assert actions[:2] == [todo.RecallAttempts(1), todo.KillSlot(1, "the next attempt needs a fresh process")]
    assert kinds(worker.core.recalled(1, [item.token for item in items[1:]])) == ["StartSlot", "RunAttempt"]
    assert phases(worker, items[1:]) == [AttemptPhase.RUNNING, AttemptPhase.READY], "prefetching should be disabled"


@pytest.mark.parametrize("has_started", [False, True])
def test_reclaimed_attempt_is_dropped_only_if_it_has_not_started(has_started: bool) -> None:
    """The masters give its number to the next attempt."""
    worker, items = busy(2)
    assert worker.instruct(Reclaim(items[0].token), Reclaim(items[1].token)) == [todo.RecallAttempts(1)]
    unstarted = [items[1].token, items[2].token]
    if has_started:
        worker.core.ended(map_done(items[0]), run_us=QUICK_US)
        del unstarted[0]
    assert "KillSlot" not in kinds(worker.core.recalled(1, unstarted))
    assert [worker.core.knows(item.token) for item in items] == [True, has_started, True]


def test_reclaimed_attempt_is_dropped_if_its_slot_has_not_read_it() -> None:
    """It only seemed to run. The leader asks once, and does not speculate while it is still queued."""
    worker, items = busy(1)
    assert worker.instruct(*(Reclaim(item.token) for item in items)) == [todo.RecallAttempts(1)]
    assert worker.core.recalled(1, [item.token for item in items]) == []
    assert not any(worker.core.knows(item.token) for item in items)
