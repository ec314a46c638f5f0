"""Chained attempts, which start when their predecessor has a result on the same worker."""

import msgspec

from jobrunner.ids import Hash, Token
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import BlockOwner, CommitTaskDone, EdgeInput, Start, Stop
from jobrunner.worker.core import actions as todo
from jobrunner.worker.core.attempts import BATCH_DELAY_S, CHAIN_DELAY_S, outputs_here
from tests.support.worker_core import OTHER, Worker, failed, map_done, sealable, start


def chain() -> tuple[Start, Start, Start, Start]:
    """Return a setup task, a map and two reduces."""
    kinds = (TaskKind.SETUP, TaskKind.MAP, TaskKind.REDUCE, TaskKind.REDUCE)
    set_up, map, first, second = (start(token, kind) for token, kind in enumerate(kinds, 1))
    return (
        set_up,
        msgspec.structs.replace(map, after=Token(1)),
        msgspec.structs.replace(first, after=Token(2)),
        msgspec.structs.replace(second, after=Token(2)),
    )


def set_up_done(item: Start, outcome: str = "done") -> CommitTaskDone:
    return CommitTaskDone(item.attempt, item.token, outcome)


def prepared(actions: list[todo.Action]) -> list[Start]:
    return [action.start for action in actions if isinstance(action, todo.Prepare)]


def test_chained_attempt_is_prepared_when_predecessor_has_result() -> None:
    """Any earlier, a reduce would find no map output and a map no staging directory."""
    worker, (set_up, map, *reduces) = Worker(slots=1), chain()
    assert prepared(worker.instruct(set_up, map, *reduces)) == [set_up]
    worker.core.prepared(set_up.token, 10)
    assert prepared(worker.core.ended(set_up_done(set_up))) == [map]
    worker.core.prepared(map.token, 10)
    begun = worker.core.ended(map_done(map))
    assert begun == [todo.Prepare(start, map_done(map)) for start in reduces]


def test_job_keeps_its_slot_between_map_and_reduce() -> None:
    """Otherwise the next job's map would run in between, delaying both jobs."""
    worker, (set_up, map, *reduces) = Worker(slots=1), chain()
    worker.run(set_up)
    worker.core.ended(set_up_done(set_up))
    worker.instruct(map, *reduces, other := start(9, job=OTHER))
    worker.core.prepared(map.token, 10)
    worker.core.prepared(other.token, 10)
    worker.core.ended(map_done(map))
    ran = [one.start for one in worker.core.prepared(reduces[0].token, 10) if isinstance(one, todo.RunAttempt)]
    assert ran == [reduces[0]]


def test_chained_attempts_are_dropped_if_predecessor_has_no_result() -> None:
    """The masters revoke them by the same rule, so they are not reported."""
    for end in ("failed", "refused", "stopped"):
        worker, (set_up, *others) = Worker(), chain()
        worker.instruct(set_up, *others)
        worker.core.prepared(set_up.token, 10)
        if end == "stopped":
            worker.instruct(Stop(set_up.token, EndCause.OPERATOR))
        else:
            worker.core.ended(failed(set_up) if end == "failed" else set_up_done(set_up, "refused"))
        assert not any(worker.core.knows(other.token) for other in others), end
        assert len(worker.core.reports(10)) == (end != "stopped")


def test_chained_attempt_with_unknown_predecessor_is_rejected() -> None:
    """It would wait forever. The next heartbeat shows the leader that the worker does not hold it."""
    worker, (_, map, *_) = Worker(), chain()
    assert isinstance(worker.instruct(map)[0], todo.Refuse)
    assert not worker.core.held()


def test_reports_of_chain_are_batched() -> None:
    """Each report is a log entry. The last one is sent without delay."""
    worker, (set_up, map, *reduces) = Worker(slots=2), chain()
    worker.instruct(set_up, map, *reduces)
    delays = []
    for item, end in ((set_up, set_up_done(set_up)), (map, map_done(map)), *((one, sealable(one)) for one in reduces)):
        worker.core.prepared(item.token, 10)
        worker.core.ended(end)
        delays.append(worker.core.report_delay_s)
    assert delays == [CHAIN_DELAY_S, CHAIN_DELAY_S, CHAIN_DELAY_S, 0.0]
    assert len(worker.core.reports(10)) == 4


def test_only_cleanup_report_may_be_deferred_until_next_job() -> None:
    """It can be batched with the next tiny job's report. `jobrunner run` has no next job and waits for it."""
    shared = Hash("code")
    for kind, owner, delay_s in (
        (TaskKind.CLEANUP, shared, BATCH_DELAY_S),
        (TaskKind.CLEANUP, None, 0.0),
        (TaskKind.PUBLISH, shared, 0.0),
    ):
        worker, item = Worker(), start(1, kind)
        worker.instruct(item)
        worker.core.prepared(item.token, 10, owner)
        worker.core.ended(set_up_done(item))
        assert worker.core.report_delay_s == delay_s


def test_chained_reduce_reads_local_map_output() -> None:
    """The worker need not query a master, which does not know about the output yet."""
    _, map, reduce, _ = chain()
    reduce = msgspec.structs.replace(reduce, inputs=(EdgeInput(map.attempt.stage),))
    outputs = outputs_here(reduce, map_done(map), owner := BlockOwner(start(1).token, "uuid", "host:1"))  # type: ignore[arg-type]
    assert (outputs.owners, outputs.owner, outputs.token, outputs.digest) == ([owner], [0], [map.token], [1])
