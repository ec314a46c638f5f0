"""What to explore: a start state and its bounds. Also the facts that the invariants are about."""

from collections.abc import Callable

import msgspec

from jobrunner.consensus.core.membership import Change
from jobrunner.consensus.core.messages import Entry
from jobrunner.consensus.raft.engine import RaftEngine
from jobrunner.support.ids import MemberId
from tests.simulation.exhaustive.starts import Group, Setup


class Model(msgspec.Struct, frozen=True):
    """A start state and the bounds of its schedules. Restarts, timeouts, losses and duplicates are unlimited."""

    setup: Setup
    start: Callable[[Setup], Group]
    # For each election in turn, the members that may start it. In a new group, "a ab abc" covers all three elections,
    # because the members can be named in the order in which they first campaign.
    candidates: str
    proposals: int = 0
    changes: tuple[Change, ...] = ()  # A leader may make one of these.
    links: str = ""  # The links that work, such as "ab ac". By default all do.
    overlap: int = 0  # Inputs that a member may handle while a save is in flight.
    detailed: bool = False  # Turns off `member.coarsen`.
    commits: bool = True  # Whether some schedule commits a new entry.

    @property
    def elections(self) -> int:
        return len(self.candidates.split())

    @property
    def terms(self) -> int:
        """How far terms may rise. Raft's catch-up can raise them without an election, and gets one term for that."""
        return self.elections + (self.setup.engine is RaftEngine)

    def __str__(self) -> str:
        setup = self.setup
        bounds = [
            f"{setup.members} members",
            setup.commit_quorum and f"commit quorum {setup.commit_quorum}",
            f"start {self.start.__name__}",
            f"elections by {' then '.join(self.candidates.split())}",
            f"new terms {self.terms}",
            self.proposals and f"proposals {self.proposals}",
            " or ".join(f"{type(change).__name__.lower()} {change.member}" for change in self.changes),
            self.links and f"links {self.links}",
            self.overlap and f"inputs during a save {self.overlap}",
            setup.batches and "batches",
            self.detailed and "detailed",
        ]
        return ", ".join(bound for bound in bounds if bound)


class Elected(msgspec.Struct, frozen=True):
    member: MemberId
    term: int
    log: tuple[Entry, ...]

    def __str__(self) -> str:
        return f"{self.member} leads term {self.term} with {_describe(self.log)}"


class Committed(msgspec.Struct, frozen=True):
    """A prefix of the log that a member regards as committed. `term` is set if that member is the leader."""

    log: tuple[Entry, ...]
    term: int | None

    def __str__(self) -> str:
        return f"{_describe(self.log)} is committed" + (f" in term {self.term}" if self.term else "")


class Failed(msgspec.Struct, frozen=True):
    """An exception from an engine, such as a failed assertion or CorruptData."""

    error: str

    def __str__(self) -> str:
        return self.error


Fact = Elected | Committed | Failed


def broken_invariant(one: Fact, other: Fact) -> str | None:
    """Return the invariant that a history with both facts breaks, if any. The order of the facts is irrelevant."""
    match one, other:
        case Failed(), Failed():
            return "no engine fails"
        case Elected(), Elected() if one.term == other.term and one.member != other.member:
            return "election safety"
        case Committed(), Committed() if any(a != b for a, b in zip(one.log, other.log, strict=False)):
            return "agreement"
        case Committed(), Elected() if one.term and one.term < other.term and other.log[: len(one.log)] != one.log:
            return "leader completeness"
        case Elected(), Committed():
            return broken_invariant(other, one)
    return None


def _describe(log: tuple[Entry, ...]) -> str:
    return "[" + " ".join(f"{entry.term}/{entry.index}" for entry in log) + "]"
