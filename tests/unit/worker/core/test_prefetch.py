"""Prefetched attempts in the core of the agent: nothing that was not begun is charged, lost or run twice."""

import msgspec

from jobrunner.ids import StageName
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import Failed, Forget, Start, Stop
from jobrunner.worker.core import actions as todo
from jobrunner.worker.core.attempts import Phase
from jobrunner.worker.core.slots import QUEUE_US, SHORT_US, SMALL_JOB_QUEUE_MAX, SMALL_JOB_US, PrefetchPolicy
from tests.support.worker_core import JOB, OTHER, Worker, failed, kinds, map_done, start

QUICK_US = 100


def busy(prefetched: int, *, slots: int = 1) -> tuple[Worker, list[Start]]:
    """A worker whose slots each run an attempt; with the prefetched ones, oldest first, behind them."""
    worker = Worker(slots=slots)
    first = start(1)
    worker.run(first)
    worker.core.ended(map_done(first), run_us=QUICK_US)
    items = [start(2 + number) for number in range(slots + prefetched)]
    worker.run(*items)
    return worker, items


def reading(reduce: Start) -> Start:
    return msgspec.structs.replace(reduce, reads=StageName("map"), version=1)


def phases(worker: Worker, items: list[Start]) -> list[Phase | None]:
    return [worker.core.phase(item.attempt) for item in items]


def test_short_maps_are_prefetched_evenly() -> None:
    """A slot that waits for the agent after each short attempt runs half of the time."""
    worker, items = busy(4, slots=2)
    assert phases(worker, items) == [Phase.RUNNING] * 2 + [Phase.PREFETCHED] * 4
    for _ in range(3):
        worker.core.ended(map_done(items.pop(0)), run_us=QUICK_US)
    assert phases(worker, items).count(Phase.RUNNING) == 2, "the next of each slot runs now"


def test_no_more_is_prefetched_than_a_slot_does_in_a_moment() -> None:
    """What lies in one slot cannot run in another."""
    worker, items = busy(300)
    assert phases(worker, items).count(Phase.PREFETCHED) == QUEUE_US // QUICK_US


def test_what_waits_for_a_processor_now_and_then_is_still_prefetched() -> None:
    """On a busy machine, as while a master starts, one attempt in four takes a hundred times as long; without work
    ahead all would."""
    policy, item = PrefetchPolicy(), start(1)
    for run_us in [10_000, *[QUICK_US, QUICK_US, QUICK_US, 100 * QUICK_US] * 30, QUICK_US]:
        policy.record(item, run_us)
    assert policy.waiting_max(item) >= QUEUE_US // (2 * QUICK_US)
    for _ in range(30):
        policy.record(item, 2 * SHORT_US)
    assert policy.waiting_max(item) == 0, "all take long now"


def test_long_attempts_are_not_prefetched_nor_are_reduces() -> None:
    """They would wait in a slot while another one is idle."""
    worker, items = Worker(slots=1), [start(1), start(2), start(3)]
    worker.run(*items[:1])
    worker.core.ended(map_done(items[0]), run_us=SHORT_US + 1)
    worker.run(*items[1:])
    assert phases(worker, items[1:]) == [Phase.RUNNING, Phase.READY]
    reduce = start(9, TaskKind.REDUCE)
    worker.core.ended(map_done(items[1]), run_us=SMALL_JOB_US)
    worker.run(reduce)
    assert worker.core.phase(reduce.attempt) is Phase.READY


def test_reduces_of_a_small_job_share_a_slot_unless_the_first_takes_long() -> None:
    """Each takes less than the fork of another slot: a tiny job on an idle worker waited for that."""
    worker, first = Worker(slots=3), start(1)
    worker.run(first)
    worker.core.ended(map_done(first), run_us=SMALL_JOB_US - 1)
    reduces = [reading(start(2 + number, TaskKind.REDUCE)) for number in range(SMALL_JOB_QUEUE_MAX + 2)]
    assert worker.run(*reduces) == [
        *(todo.RunAttempt(1, reduce) for reduce in reduces[:-1]),
        todo.StartSlot(2, JOB), todo.RunAttempt(2, reduces[-1]),
    ]  # fmt: skip
    worker.core.tick(100.1)
    assert todo.Recall(1) in worker.core.tick(100.2)
    waiting = [reduce.token for reduce in reduces[1:-1]]
    assert worker.core.recalled(1, waiting)[:2] == [todo.StartSlot(3, JOB), todo.RunAttempt(3, reduces[1])]


def test_one_that_takes_long_gives_back_what_waits_behind_it() -> None:
    """One slow record among thousands of short maps would hold up those behind it as long."""
    worker, items = busy(2)
    assert worker.core.tick(100.1) == []
    assert worker.core.tick(100.2) == [todo.Recall(1)]
    assert worker.core.tick(100.3) == [], "asked once"
    assert worker.core.recalled(1, [items[1].token, items[2].token]) == []
    assert phases(worker, items) == [Phase.RUNNING, Phase.READY, Phase.READY]
    late = start(20)
    worker.run(late)
    assert worker.core.phase(late.attempt) is Phase.READY, "nothing more is sent to it meanwhile"
    assert worker.core.ended(map_done(items[0]), run_us=QUICK_US)[0] == todo.RunAttempt(1, items[1])


def test_an_attempt_that_is_stopped_before_it_was_begun_just_goes() -> None:
    """Its slot need not die for it, nor what runs there."""
    worker, items = busy(2)
    assert worker.tell(Stop(items[1].token, EndCause.SUPERSEDED)) == [todo.Recall(1)]
    assert worker.core.recalled(1, [items[1].token, items[2].token]) == [todo.RunAttempt(1, items[2])]
    assert not worker.core.knows(items[1].token)
    assert phases(worker, [items[0], items[2]]) == [Phase.RUNNING, Phase.PREFETCHED]


def test_an_attempt_that_is_stopped_after_all_has_begun_takes_its_slot_along() -> None:
    """The end of the one before it was on its way."""
    worker, items = busy(2)
    assert worker.tell(Stop(items[1].token, EndCause.SUPERSEDED)) == [todo.Recall(1)]
    worker.core.ended(map_done(items[0]), run_us=QUICK_US)
    actions = worker.core.recalled(1, [items[2].token])
    assert kinds(actions) == ["KillSlot", "DeleteFiles", "StartSlot", "RunAttempt"]
    assert worker.core.running_on(2) == items[2]
    assert [report.token for report in worker.core.reports(9)] == [1, items[0].token]


def test_an_attempt_that_ended_while_it_was_stopped_leaves_nothing() -> None:
    """Its end was on its way too: it is not reported, and its files go."""
    worker, items = busy(1)
    worker.tell(Stop(items[1].token, EndCause.SUPERSEDED))
    worker.core.ended(map_done(items[0]), run_us=QUICK_US)
    assert todo.DeleteFiles(items[1]) in worker.core.ended(map_done(items[1]), run_us=QUICK_US)
    assert worker.core.recalled(1, []) == []
    assert not worker.core.knows(items[1].token)
    assert items[1].token not in [report.token for report in worker.core.reports(9)]


def test_the_death_of_a_slot_charges_only_what_ran_there() -> None:
    """A segfault would be charged to a hundred innocent tasks, and four of them would fail the job."""
    worker, items = busy(2)
    actions = worker.core.slot_exited(1, EndCause.SIGNAL, "SIGSEGV", "", [items[1].token, items[2].token])
    assert actions[:2] == [todo.StartSlot(2, JOB), todo.RunAttempt(2, items[1])]
    ends = [report for report in worker.core.reports(9) if isinstance(report, Failed)]
    assert [report.token for report in ends] == [items[0].token]


def test_a_slot_that_dies_between_two_attempts_charges_nobody() -> None:
    """All that it had begun it has told the end of."""
    worker, items = busy(1)
    worker.core.ended(map_done(items[0]), run_us=QUICK_US)
    worker.core.slot_exited(1, EndCause.SIGNAL, "SIGKILL", "", [items[1].token])
    assert not [report for report in worker.core.reports(9) if isinstance(report, Failed)]
    assert worker.core.running_on(2) == items[1]


def test_what_waits_behind_an_attempt_that_fails_is_taken_back_before_its_slot_is_killed() -> None:
    """It may not begin in a process that a failure has left in any state."""
    worker, items = busy(1)
    actions = worker.core.ended(failed(items[0]))
    assert actions[:2] == [todo.Recall(1), todo.KillSlot(1, "the next attempt needs a fresh process")]
    assert kinds(worker.core.recalled(1, [items[1].token])) == ["StartSlot", "RunAttempt"]


def test_a_timeout_is_counted_from_when_an_attempt_began() -> None:
    """It waits in its slot for as long as those before it take."""
    worker, items = busy(1)
    for second in range(9):
        worker.core.tick(101.0 + second)
    worker.core.ended(map_done(items[0]), run_us=QUICK_US)
    for second in range(10):
        assert kinds(worker.core.tick(110.0 + second)) == []
    assert kinds(worker.core.tick(119.5)) == ["KillSlot"]


def test_the_end_of_a_job_takes_back_and_kills() -> None:
    """Its attempts must not go on beginning while their slot is told to die."""
    worker, items = busy(2)
    actions = worker.tell(Forget(JOB))
    assert kinds(actions)[:2] == ["Recall", "KillSlot"] and actions[-1] == todo.ForgetJob(JOB)
    assert worker.core.recalled(1, [items[1].token, items[2].token]) == []
    assert worker.core.held() == []
    other = start(30, job=OTHER)
    assert kinds(worker.run(other)) == ["StartSlot", "RunAttempt"]


def test_the_end_of_the_session_takes_back_and_kills() -> None:
    """As at the end of a job; nothing of it is known afterwards."""
    worker, items = busy(2)
    actions = worker.core.session_ended()
    assert kinds(actions)[:2] == ["Recall", "KillSlot"]
    worker.core.recalled(1, [items[1].token, items[2].token])
    worker.core.slot_exited(1, EndCause.SIGNAL, "SIGKILL")
    assert worker.core.held() == []


def test_a_slot_in_which_state_was_left_runs_no_other_attempt() -> None:
    """The next one would go on with the counts of the one before; what was prefetched has not begun there."""
    worker, items = busy(2)
    actions = worker.core.ended(map_done(items[0]), run_us=QUICK_US, spent=True)
    assert actions[:2] == [todo.Recall(1), todo.KillSlot(1, "the next attempt needs a fresh process")]
    assert kinds(worker.core.recalled(1, [item.token for item in items[1:]])) == ["StartSlot", "RunAttempt"]
    assert phases(worker, items[1:]) == [Phase.RUNNING, Phase.READY], "nothing is prefetched any more"
