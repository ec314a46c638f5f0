"""Both engines are safe in all schedules of small groups, and the search finds the bugs that it should."""

from collections.abc import Callable
from functools import cache
from random import Random

import pytest

from jobrunner.consensus.core.messages import ConsensusMessage
from jobrunner.support.ids import MemberId
from tests.simulation.exhaustive import mutants
from tests.simulation.exhaustive.model import Model
from tests.simulation.exhaustive.models import LARGE, MODELS, SMALL, STALLS
from tests.simulation.exhaustive.search import Result, TooLarge, check
from tests.simulation.exhaustive.starts import Disk

# Two tests share their results.
WALKED = ("raft-3", "paxos-3")

EXTENDED = (pytest.mark.extended, pytest.mark.timeout(3_600))


def case(*values: object, name: str) -> object:
    return pytest.param(*values, name, marks=EXTENDED if name in LARGE else ())


@cache
def checked(name: str) -> Result:
    return check(SMALL[name])


@pytest.mark.parametrize("name", [case(name=name) for name in MODELS])
@pytest.mark.ci_cases("raft-3", "paxos-3", "*-missed-*")
def test_no_schedule_breaks_an_invariant(name: str) -> None:
    result = checked(name) if name in WALKED else check(MODELS[name])
    assert result.violation is None, str(result.violation)
    assert result.commits == MODELS[name].commits


@pytest.mark.parametrize(
    ("mutant", "name"), [case(mutant, name=name) for mutant, names in mutants.UNSAFE.items() for name in names]
)
@pytest.mark.ci_cases("disjoint_quorums-*")
def test_mutant_is_found_with_a_schedule(
    mutant: Callable[[pytest.MonkeyPatch], None], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    violation = check(MODELS[name]).violation
    assert violation is not None and violation.schedule, violation
    assert violation.invariant in ("agreement", "election safety", "leader completeness"), str(violation)


@pytest.mark.parametrize("name", STALLS)
def test_stall_ends_with_real_timers(name: str) -> None:
    """The search adds behavior, so only a real schedule proves that a new commit is reachable."""
    model = STALLS[name]
    hub = model.start(model.setup).run_until_commit(model.links)
    assert all(hub in link for link in model.links.split())


@pytest.mark.parametrize("name", [name for name in STALLS if name.startswith("raft")])
def test_stall_never_ends_without_catch_up(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    mutants.nothing_is_copied(monkeypatch)
    result = check(STALLS[name])
    assert (result.violation, result.commits) == (None, False)


def test_failed_assertion_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_saved(self: object, *, installed: bool) -> None:
        raise AssertionError("on purpose")

    monkeypatch.setattr(SMALL["raft-3"].setup.engine, "on_saved", on_saved)
    violation = check(SMALL["raft-3"]).violation
    assert violation is not None and violation.schedule and "on purpose" in str(violation)


def test_state_limit_fails_the_check() -> None:
    with pytest.raises(TooLarge):
        check(SMALL["paxos-3"], states_max=10)


def walk(model: Model, rng: Random) -> list[tuple[Disk, ...]]:
    """Return the disks after each step of a random schedule within the bounds, run without any abstraction."""
    group = model.start(model.setup)
    candidates, disks = model.candidates.split(), []
    sent: list[tuple[MemberId, MemberId, ConsensusMessage]] = []

    for _ in range(150):
        name, draw = rng.choice(list(group.engines)), rng.random()
        if draw < 0.02:
            group.engines[name] = model.setup.boot(name, group.disks[name])
        elif draw < 0.2 or not sent:
            group.engines[name].tick(rng.choice((50, 50, 500)))
        else:
            position = rng.randrange(len(sent))
            sender, name, message = sent[position] if draw < 0.3 else sent.pop(position)
            group.engines[name].step(sender, message)

        engine = group.engines[name]
        while True:
            ready = engine.ready()
            sent += [(name, send.to, send.message) for send in ready.send_now]
            if ready.save is None:
                break
            if rng.random() < 0.05:
                group.engines[name] = model.setup.boot(name, group.disks[name])
                break
            if engine.elections and not (candidates and name in candidates.pop(0)):
                return disks
            engine.elections = 0
            group.disks[name] = group.disks[name].after(ready.save)
            sent += [(name, send.to, send.message) for send in ready.after_persist]
            engine.saved()

        disks.append(tuple(group.disks.values()))
    return disks


@pytest.mark.parametrize("name", WALKED)
def test_search_covers_random_schedules(name: str) -> None:
    """Check the reductions against engines with real timers, flow control and ballot leader election."""

    def shape(members: list[tuple]) -> tuple[object, ...]:
        """Keep only the order of the terms, because real ballots are not consecutive."""
        terms = sorted({term for term, _, _ in members} | {entry.term for _, _, log in members for entry in log})
        return tuple((terms.index(term), vote, *[terms.index(one.term) for one in log]) for term, vote, log in members)

    reached = {shape([phase.durable for phase in phases]) for phases in checked(name).phases}
    walked = {disks for seed in range(500) for disks in walk(SMALL[name], Random(seed))}
    shapes = {shape([(state.term, state.vote, entries) for state, entries in disks]) for disks in walked}
    assert len(shapes) > 50
    assert shapes <= reached
