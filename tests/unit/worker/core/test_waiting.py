"""An attempt that waits for input keeps its process, and gives up its slot and its timeout."""

from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import HeldAttempt, Start, Stop
from jobrunner.worker.core import actions as todo
from tests.support.fakes.worker_core import JOB, Worker, kinds, map_done, start


def waiting_reducer() -> tuple[Worker, Start]:
    worker = Worker(slots=1)
    reducer = start(1, TaskKind.REDUCE)
    worker.run(reducer)
    assert worker.core.wait(reducer.token) == []
    return worker, reducer


def test_map_runs_in_the_slot_and_the_reducer_resumes_after_it() -> None:
    worker, reducer = waiting_reducer()
    rerun = start(2)
    assert worker.run(rerun) == [todo.StartSlot(2, JOB), todo.RunAttempt(2, rerun)]
    assert worker.core.wake(reducer.token) == []
    # It arrives after the reducer was woken.
    worker.run(start(3))
    actions = worker.core.ended(map_done(rerun))
    assert kinds(actions) == ["KillSlot", "ResumeAttempt"] and actions[1] == todo.ResumeAttempt(1, reducer.token)


def test_queued_reducer_neither_takes_the_slot_nor_blocks_the_map() -> None:
    worker, _ = waiting_reducer()
    assert worker.run(start(2, TaskKind.REDUCE)) == []
    assert [held.waits for held in worker.core.held()] == [True, True]
    assert kinds(worker.run(start(3))) == ["StartSlot", "RunAttempt"]


def test_waiting_counts_neither_towards_the_timeout_nor_as_run_time() -> None:
    worker, reducer = waiting_reducer()
    for second in range(101, 131):
        assert worker.core.tick(float(second)) == []
    assert worker.core.held() == [HeldAttempt(reducer.token, running=True, waits=True, run_ms=0)]
    worker.core.wake(reducer.token)
    worker.core.tick(131.0)
    assert worker.core.held() == [HeldAttempt(reducer.token, running=True, waits=False, run_ms=1_000)]
    assert kinds([action for second in range(132, 142) for action in worker.core.tick(float(second))]) == ["KillSlot"]


def test_stopped_attempt_does_not_resume() -> None:
    worker, reducer = waiting_reducer()
    rerun = start(2)
    worker.run(rerun)
    worker.core.wake(reducer.token)
    assert kinds(worker.instruct(Stop(reducer.token, EndCause.SUPERSEDED))) == ["KillSlot", "DeleteFiles"]
    assert worker.core.ended(map_done(rerun)) == []


def test_attempt_that_is_being_killed_does_not_resume() -> None:
    worker, reducer = waiting_reducer()
    assert kinds(worker.core.memory_exceeded(1, reducer.token, "too much memory")) == ["KillSlot"]
    assert worker.core.memory_exceeded(1, reducer.token, "too much memory") == []
    assert worker.core.wake(reducer.token) == []
