"""Attempts that begin when another one has a result at the same worker."""

import msgspec

from jobrunner.ids import Hash, Token
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import BlockOwner, CommitTaskDone, Start, Stop
from jobrunner.worker.core import actions as todo
from jobrunner.worker.core.attempts import BATCH_DELAY_S, CHAIN_DELAY_S, outputs_here
from tests.support.worker_core import OTHER, Worker, failed, map_done, sealable, start


def chain() -> tuple[Start, Start, Start, Start]:
    """A set-up, a map and two reduces."""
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


def test_each_attempt_is_prepared_when_the_one_before_it_has_a_result() -> None:
    """A reduce that began earlier would find no map output, and a map no staging directory."""
    worker, (set_up, map, *reduces) = Worker(slots=1), chain()
    assert prepared(worker.tell(set_up, map, *reduces)) == [set_up]
    worker.core.prepared(set_up.token, 10)
    assert prepared(worker.core.ended(set_up_done(set_up))) == [map]
    worker.core.prepared(map.token, 10)
    begun = worker.core.ended(map_done(map))
    assert begun == [todo.Prepare(start, map_done(map)) for start in reduces]


def test_a_job_keeps_its_slot_between_map_and_reduce() -> None:
    """Otherwise the map of the next job comes between, and both jobs take longer."""
    worker, (set_up, map, *reduces) = Worker(slots=1), chain()
    worker.run(set_up)
    worker.core.ended(set_up_done(set_up))
    worker.tell(map, *reduces, other := start(9, job=OTHER))
    worker.core.prepared(map.token, 10)
    worker.core.prepared(other.token, 10)
    worker.core.ended(map_done(map))
    ran = [one.start for one in worker.core.prepared(reduces[0].token, 10) if isinstance(one, todo.RunAttempt)]
    assert ran == [reduces[0]]


def test_followers_go_with_an_attempt_that_has_no_result() -> None:
    """The masters take them back by the same rule. Nothing is reported about them."""
    for end in ("failed", "refused", "stopped"):
        worker, (set_up, *others) = Worker(), chain()
        worker.tell(set_up, *others)
        worker.core.prepared(set_up.token, 10)
        if end == "stopped":
            worker.tell(Stop(set_up.token, EndCause.OPERATOR))
        else:
            worker.core.ended(failed(set_up) if end == "failed" else set_up_done(set_up, "refused"))
        assert not any(worker.core.knows(other.token) for other in others), end
        assert len(worker.core.reports(10)) == (end != "stopped")


def test_a_follower_of_an_attempt_that_is_not_here_is_refused() -> None:
    """It would wait for ever. The leader sees in the next heartbeat that the worker does not have it."""
    worker, (_, map, *_) = Worker(), chain()
    assert isinstance(worker.tell(map)[0], todo.Refuse)
    assert not worker.core.held()


def test_ends_of_a_chain_are_reported_together() -> None:
    """Each report is an entry of the log. The last end waits for nothing."""
    worker, (set_up, map, *reduces) = Worker(slots=2), chain()
    worker.tell(set_up, map, *reduces)
    delays = []
    for item, end in ((set_up, set_up_done(set_up)), (map, map_done(map)), *((one, sealable(one)) for one in reduces)):
        worker.core.prepared(item.token, 10)
        worker.core.ended(end)
        delays.append(worker.core.report_delay_s)
    assert delays == [CHAIN_DELAY_S, CHAIN_DELAY_S, CHAIN_DELAY_S, 0.0]
    assert len(worker.core.reports(10)) == 4


def test_only_the_end_of_a_clean_up_may_wait_for_others() -> None:
    """The next tiny job's report can take it along. But `jobrunner run` has no next job, and waits for it."""
    shared = Hash("code")
    for kind, owner, delay_s in (
        (TaskKind.CLEANUP, shared, BATCH_DELAY_S),
        (TaskKind.CLEANUP, None, 0.0),
        (TaskKind.PUBLISH, shared, 0.0),
    ):
        worker, item = Worker(), start(1, kind)
        worker.tell(item)
        worker.core.prepared(item.token, 10, owner)
        worker.core.ended(set_up_done(item))
        assert worker.core.report_delay_s == delay_s


def test_a_reduce_reads_the_output_that_was_made_here() -> None:
    """The worker need not ask a master, who does not know of the output yet."""
    _, map, reduce, _ = chain()
    outputs = outputs_here(reduce, map_done(map), owner := BlockOwner(start(1).token, "uuid", "host:1"))  # type: ignore[arg-type]
    assert (outputs.owners, outputs.owner, outputs.token, outputs.digest) == ([owner], [0], [map.token], [1])
