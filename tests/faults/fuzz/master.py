"""A leader without Raft, sockets or a clock, for the fuzzer: real requests, state machine, controller and views."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgspec

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.config import consensus_info
from jobrunner.master.group.corruption_check import START, encode_part
from jobrunner.master.leader.controller import Controller, LeaderLimits, Proposal
from jobrunner.master.scheduling.fair_share import sharing_rules
from jobrunner.master.service.handlers import RequestDispatcher
from jobrunner.master.service.server import MasterServer, trigger_failpoints
from jobrunner.master.state.commands import AnyCommand, CommandEntry, decode_entry, encode_entry
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views import worker_status
from jobrunner.protocol.cluster import MasterList
from jobrunner.protocol.messages import message_decoder
from jobrunner.protocol.rpc.channel import FRAME_BYTES_MAX, Channel
from jobrunner.protocol.status import ClusterInfo, MasterInfo
from jobrunner.protocol.worker import Instruct
from jobrunner.support.encoding import big_integers
from jobrunner.support.errors import JobrunnerError, RequestRefused
from jobrunner.support.ids import Epoch, SessionId
from jobrunner.support.settings.structs import ClusterSection, LimitsSection, Settings

SETTINGS = Settings(limits=LimitsSection(tasks_max=1_000, jobs_kept_max=3))
FRAME_BYTES = FRAME_BYTES_MAX


def state_hash(state: MasterState) -> bytes:
    return encode_part(state, START, 1 << 40)[0]


def through_wire(message: msgspec.Struct, *, to_master: bool) -> Any:
    """Round-trip a message through its wire encoding. Raises SpecError if it does not fit in a frame."""
    Channel(frame_bytes_max=FRAME_BYTES, queue_bytes_max=FRAME_BYTES, calls_max=1).push(message)
    return message_decoder(strict=to_master).decode(big_integers.encode(message))


class _WorkerConnections:
    """A fake for all worker connections that records instructions."""

    def __init__(self) -> None:
        self.pushed: list[Instruct] = []

    def get(self, directory: str) -> "_WorkerConnections":
        return self

    def push(self, instruct: Instruct) -> None:
        self.pushed.append(through_wire(instruct, to_master=False))


class FuzzedMaster:
    """A master under test. `replica` applies the same entries as `state`; `check_replica` reloads it."""

    def __init__(self) -> None:
        self.settings = SETTINGS
        self.state, self.replica = MasterState(), MasterState()
        self.seconds, self.index, self.epoch = 0.0, 0, 0
        self.applied: set[type] = set()
        self.requests = RequestDispatcher(self)  # type: ignore[arg-type]
        self.membership = SimpleNamespace(handle=self._group)
        self._workers = _WorkerConnections()
        self._proposals: list[Proposal] = []
        self.elect()

    def elect(self) -> None:
        """Start a new leader term."""
        self.epoch += 1
        limits = LeaderLimits(ttl_s=5, queue_max=4, jobs_kept_max=3, sharing=sharing_rules(SETTINGS), gap_s=60)
        self.controller = Controller(Epoch(self.epoch), self.seconds, limits)

    def apply(self, command: AnyCommand) -> object:
        """Apply a command to both replicas. Return its result or error."""
        data = encode_entry(CommandEntry(self.state.level, self.wall_ms(), Epoch(self.epoch), command))
        if len(data) > ConsensusSettings().bulk_bytes_max:
            return RequestRefused("the proposal is too large")
        result = apply_entry(self.state, decode_entry(data))
        assert repr(apply_entry(self.replica, decode_entry(data))) == repr(result)
        if not isinstance(result, JobrunnerError):
            trigger_failpoints(command, result, self.state)
        self.index += 1
        self.applied.add(type(command))
        self.requests.applied()
        return result

    def tick(self) -> list[Instruct]:
        """Run a tick and apply its proposals. Return the instructions that it sent."""
        self._proposals, instructs = self.controller.tick(self.state, self.seconds)
        self._workers.pushed = []
        for instruct in instructs:
            MasterServer._instruct(self, self.controller, instruct)  # type: ignore[arg-type]
        self._settle(self._proposals)
        return self._workers.pushed

    def _propose_for(self, controller: Controller, proposal: Proposal) -> None:
        self._proposals.append(proposal)

    def _settle(self, proposals: Sequence[Proposal]) -> None:
        for proposal in proposals:
            self.apply(proposal.command)
            self.controller.proposal_completed(proposal.key)

    def check_replica(self) -> None:
        """Check that both masters have the same snapshot and hash, and that the snapshot restores the state."""
        snapshot, hashed = encode_state(self.state), state_hash(self.state)
        assert encode_state(self.replica) == snapshot, "the replicas differ"
        self.replica = decode_state(snapshot)
        assert encode_state(self.replica) == snapshot, "the snapshot does not restore the state"
        assert state_hash(self.replica) == hashed, "the restored state has a different hash"

    def now(self) -> float:
        return self.seconds

    def wall_ms(self) -> int:
        return 1_800_000_000_000 + int(self.seconds * 1000)

    def require_leader(self) -> Controller:
        return self.controller

    async def propose(self, command: AnyCommand) -> Any:
        result = self.apply(command)
        if isinstance(result, JobrunnerError):
            raise result
        return result

    async def barrier(self) -> None:
        pass

    def wake(self) -> None:
        pass

    async def transfer(self, slot: int) -> int:
        raise RequestRefused(f"master {slot} is not a voter")

    async def _group(self, message: object) -> MasterList:
        return MasterList(0, [])

    def own_info(self) -> MasterInfo:
        return MasterInfo(0, "m", "127.0.0.1:1", 1, "leader", self.epoch, self.index, self.index)

    def suspects(self) -> set[SessionId]:
        return set()

    async def cluster_info(self, after: int | None) -> ClusterInfo:
        avoided = self.controller.health.reasons(self.seconds)
        workers, _ = worker_status.worker_page(self.state, set(), avoided, self.controller.loads, after=after)
        return ClusterInfo(
            "c",
            0,
            self.epoch,
            [self.own_info()],
            workers,
            {},
            consensus_info(ClusterSection(), voters=1),
        )
