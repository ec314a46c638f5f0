"""Start states. Each is reachable, because a script builds it from a new group of real engines with real timers."""

from typing import NamedTuple

import msgspec

from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.log import Log
from jobrunner.consensus.core.membership import AddLearner, Change, Promote, Remove
from jobrunner.consensus.core.messages import Append, ConsensusMessage, Entry, Heartbeat, Member, first_entry
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.core.roles import Leader
from jobrunner.support.ids import MemberId

A, B, C, D, E = NAMES = tuple(MemberId(name) for name in "abcde")

# Any one entry fits, and no two do.
ONE_ENTRY_BYTES = 63

TICKS_MAX = 200


class Disk(NamedTuple):
    state: HardState
    entries: tuple[Entry, ...]

    def after(self, save: SaveRequest) -> "Disk":
        kept = self.entries[: save.entries[0].index - 1] if save.entries else self.entries
        return Disk(save.state, kept + save.entries)


class MinimumRandom:
    def randint(self, a: int, b: int, /) -> int:
        return a


RANDOM = MinimumRandom()


class Setup(msgspec.Struct, frozen=True):
    engine: type[Engine]
    members: int
    commit_quorum: int = 0
    batches: bool = False  # A message carries all the entries that follow, instead of one.

    def boot(self, member: MemberId, disk: Disk) -> Engine:
        """Start an engine from its durable state."""
        sizes = {} if self.batches else {"append_bytes_max": ONE_ENTRY_BYTES, "bulk_bytes_max": ONE_ENTRY_BYTES}
        settings = ConsensusSettings(commit_quorum=self.commit_quorum, **sizes)
        log = Log(read_older=_read_older, cache_bytes_max=settings.cache_bytes_max)
        for entry in disk.entries:
            log.append(entry)
        log.mark_loaded()
        return self.engine(member=member, log=log, state=disk.state, settings=settings, rng=RANDOM)


def _read_older(first: int, last: int, bytes_max: int) -> list[Entry]:
    raise AssertionError("these logs fit in the cache")


def is_linked(links: str, one: str, other: str) -> bool:
    """Return whether two members can talk. Each word of `links` names members that all can; "" connects everyone."""
    return not links or any(one in word and other in word for word in links.split())


def _member(name: MemberId) -> Member:
    return Member(name, NAMES.index(name) + 1, "")


class Group:
    """Engines that run one fair schedule: saves finish at once, and messages arrive in order or not at all."""

    def __init__(self, setup: Setup, voters: int) -> None:
        names = NAMES[: setup.members]
        founded = Disk(HardState(1, None, 1), (first_entry(tuple(map(_member, names[:voters]))),))
        self.disks = {name: founded if name in names[:voters] else Disk(HardState(0, None, 0), ()) for name in names}
        self.engines = {name: setup.boot(name, disk) for name, disk in self.disks.items()}
        self.lost: tuple[type[ConsensusMessage], ...] = ()  # Kinds of messages that never arrive.

    @property
    def commit_index(self) -> int:
        return max(engine.commit_index for engine in self.engines.values())

    def settle(self, links: str = "") -> None:
        """Save and deliver until nothing is left to do."""
        busy = True
        while busy:
            busy = False
            for name, engine in self.engines.items():
                ready = engine.ready()
                if ready.save is not None:
                    self.disks[name] = self.disks[name].after(ready.save)
                    engine.saved()
                    busy = True
                for send in ready.send_now + ready.after_persist:
                    if is_linked(links, name, send.to) and not isinstance(send.message, self.lost):
                        self.engines[send.to].step(name, send.message)
                        busy = True

    def tick(self, links: str = "") -> None:
        """Let one heartbeat interval pass on each member in turn."""
        for engine in self.engines.values():
            engine.tick(engine.settings.heartbeat_ms)
            self.settle(links)

    def run_until_elected(self, links: str = "") -> MemberId:
        """Let time pass for the linked members until one of them leads a new term, and return it."""
        before = max(engine.term for engine in self.engines.values())
        for _ in range(TICKS_MAX):
            for name, engine in self.engines.items():
                if is_linked(links, name, name):
                    engine.tick(engine.settings.heartbeat_ms)
                    self.settle(links)
                    if leaders := [one for one, it in self.engines.items() if it.leader == one and it.term > before]:
                        return leaders[0]
        raise AssertionError(f"nobody is elected over the links {links!r}")

    def run_until_commit(self, links: str = "") -> MemberId:
        """Let time pass until a new leader has committed an entry, and return that leader."""
        before = self.commit_index
        for _ in range(TICKS_MAX):
            self.tick(links)
            for name, engine in self.engines.items():
                if isinstance(engine.role, Leader) and engine.commit_index >= engine.role.noop_index > before:
                    self.tick(links)
                    return name
        raise AssertionError(f"nothing is committed over the links {links!r}")

    def change(self, change: Change, links: str = "") -> None:
        """Let `a`, the leader, change the membership."""
        self.engines[A].change_members(change)
        self.settle(links)
        self.tick(links)


def new_group(setup: Setup) -> Group:
    """All members are voters, and none has campaigned."""
    return Group(setup, setup.members)


def led(setup: Setup, voters: int | None = None) -> Group:
    """`a` leads, and all voters know that its first entry is committed."""
    group = Group(setup, voters or setup.members)
    assert group.run_until_commit() == A
    return group


def rivals(setup: Setup) -> Group:
    """`a` and then `b` were elected. Each still acts as the leader, and is alone with its first entry."""
    group = new_group(setup)
    group.lost = (Append, Heartbeat)
    assert group.run_until_elected() == A
    assert group.run_until_elected("bcde") == B
    group.lost = ()
    return group


def with_learner(setup: Setup) -> Group:
    """`a` leads, and the last member is a learner that has caught up."""
    group = led(setup, setup.members - 1)
    group.change(AddLearner(_member(NAMES[setup.members - 1])))
    return group


def missed_promotion(setup: Setup) -> Group:
    """`e` is a voter, but its own log says that it is a learner."""
    group = with_learner(setup)
    group.change(Promote(E), "abcd")
    return group


def missed_additions(setup: Setup) -> Group:
    """The group grew from three to five, and `c` has heard of neither `d` nor `e`."""
    group = led(setup, 3)
    for name in (D, E):
        group.change(AddLearner(_member(name)), "abde")
        group.change(Promote(name), "abde")
    return group


def missed_removal(setup: Setup) -> Group:
    """`e` was removed, and neither `d` nor `e` knows."""
    group = led(setup)
    group.change(Remove(E), "abc")
    return group


def undone_promotion(setup: Setup) -> Group:
    """Only `a` and `e` have the promotion of `e`. The others have committed another entry in its place."""
    group = with_learner(setup)
    group.change(Promote(E), "ae")
    group.run_until_commit("bcd")
    return group
