"""A manually driven Paxos group, with a clock that all members share."""

from collections.abc import Callable, Collection
from typing import Any

from msgspec.structs import replace

from jobrunner.consensus.core.messages import ConsensusMessage
from jobrunner.consensus.core.roles import Leader
from jobrunner.consensus.paxos import prepare
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.support.ids import MemberId
from tests.support.consensus.group import SETTINGS, InFlight, ManualGroup

M1, M2, M3, M4, M5, M6 = (MemberId(f"m{master_id}") for master_id in range(1, 7))
Links = Callable[[InFlight], bool]  # Decides which messages arrive.


class PaxosGroup(ManualGroup):
    engines: dict[MemberId, PaxosEngine]  # type: ignore[assignment]

    def __init__(self, count: int, **settings: Any) -> None:
        super().__init__(count, replace(SETTINGS, **settings), PaxosEngine)

    def prepare(self, member: MemberId, ballot: int) -> PaxosEngine:
        """Start a prepare phase without a ballot leader election. The requests are in flight afterwards."""
        prepare.start(self.engines[member], ballot, ())
        self.pump(member)
        self.save(member)
        return self.engines[member]

    def exchange(self, kind: type[ConsensusMessage], *among: MemberId) -> None:
        """Deliver the messages of one type that are in flight between `among`, and complete the receivers' saves."""
        for sent in self.sent(kind):
            if not among or {sent.sender, sent.to} <= set(among):
                self.deliver(sent)
                while sent.to in self.saving:
                    self.save(sent.to)

    def run(self, duration_ms: int, links: Links = lambda sent: True, *, hung: Collection[MemberId] = ()) -> None:
        """Advance all clocks by heartbeat intervals. Messages and saves take no time, except on `hung` disks."""
        for _ in range(duration_ms // self.settings.heartbeat_ms):
            for member in self.engines:
                self.tick(member, self.settings.heartbeat_ms)
            while self.network or self.saving.keys() - set(hung):
                for member in [member for member in self.saving if member not in hung]:
                    self.save(member)
                batch, self.network = self.network, []
                for sent in filter(links, batch):
                    self.deliver(sent)

    def leaders(self) -> list[MemberId]:
        return [member for member, engine in self.engines.items() if isinstance(engine.role, Leader)]


def without(*members: MemberId) -> Links:
    """Return links that isolate `members`."""
    return lambda sent: not {sent.sender, sent.to} & set(members)


def star(hub: MemberId, *leaves: MemberId) -> Links:
    """Return links that connect only `hub` with each of `leaves`."""
    return lambda sent: any({sent.sender, sent.to} == {hub, leaf} for leaf in leaves)
