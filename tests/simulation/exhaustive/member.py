"""One member as a transition system: a real engine and its disk handle one input, as the driver would have them do.

Time. Every past event is one heartbeat interval old and every deadline is due (`frozen.py`), so a timeout can fire at
any moment. A tick has one of four lengths, one for each threshold in the engines. Otherwise all peers count as
responsive and as caught up, which permits every membership change that real time would permit.

Ballot leader election is replaced by "any member but a leader may prepare any higher ballot at any time", even a ballot
that another member uses. Safety depends only on the order of ballots, so n elections need n ballots to choose from.
"""

from collections.abc import Callable, Iterator
from enum import IntEnum
from functools import partial
from typing import NamedTuple

import msgspec

from jobrunner.consensus.core import leader
from jobrunner.consensus.core.engine import Engine
from jobrunner.consensus.core.membership import Change
from jobrunner.consensus.core.messages import ConsensusMessage, Entry
from jobrunner.consensus.core.progress import Progress, ProgressState
from jobrunner.consensus.core.ready import OutgoingMessage, SaveRequest
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.paxos import prepare
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.consensus.paxos.messages import BallotReply, BallotRequest
from jobrunner.consensus.paxos.state import Elector
from jobrunner.consensus.raft import catch_up, elections
from jobrunner.consensus.raft.engine import RaftEngine
from jobrunner.consensus.raft.state import Candidate, PreCandidate
from jobrunner.support.errors import ClusterUnavailable, RequestRefused
from jobrunner.support.ids import MemberId
from tests.simulation.exhaustive.frozen import Frozen, freeze, thaw
from tests.simulation.exhaustive.model import Committed, Elected, Fact, Failed, Model
from tests.simulation.exhaustive.starts import NAMES, Disk, is_linked
from tests.support.consensus.descriptions import describe


class Budget(IntEnum):
    ELECTIONS = 0
    PROPOSALS = 1
    CHANGES = 2


class Delivery(msgspec.Struct, frozen=True):
    member: MemberId
    sender: MemberId
    message: ConsensusMessage

    def __str__(self) -> str:
        return f"{self.member} receives from {self.sender}: {describe(self.message)}"


class Action(msgspec.Struct, frozen=True):
    """An input that needs no message. `run` is None for the two that concern the disk."""

    member: MemberId
    text: str
    run: Callable[[Engine], object] | None = None
    cost: Budget | None = None

    def __str__(self) -> str:
        return f"{self.member} {self.text}"


RESTART, FINISH_SAVE = "restarts", "finishes its save"
Input = Delivery | Action


class Local(NamedTuple):
    engine: Frozen
    disk: Disk
    saving: tuple[SaveRequest, tuple[OutgoingMessage, ...]] | None = (
        None  # The save in flight, and the messages that wait for it.
    )
    overlapped: int = 0  # Inputs handled since that save began.


class Outcome(NamedTuple):
    local: Local
    outputs: tuple[Delivery | Fact, ...]
    cost: Budget | None = None
    appended: tuple[Entry, ...] | None = None  # The log of a leader that has just extended it.
    crashed: bool = False  # The member restarted before the save that this input caused was durable.


def actions(model: Model, member: MemberId, term: int) -> Iterator[Action]:
    """Yield the inputs that `member` may get at any time. `term` is the highest one in the start state."""
    peers = tuple(name for name in NAMES[: model.setup.members] if name != member)
    yield Action(member, RESTART)
    if model.overlap:
        yield Action(member, FINISH_SAVE)

    # Heartbeat or election, refetch, retransmit or give up, quorum check.
    for elapsed_ms in (0, 200, 500, 1_000):
        yield Action(member, f"times out (+{elapsed_ms} ms)", lambda me, elapsed_ms=elapsed_ms: me.tick(elapsed_ms))
    for peer in peers:
        yield Action(member, f"is disconnected from {peer}", partial(Engine.peer_disconnected, member=peer))
        yield Action(member, f"is connected to {peer}", partial(Engine.peer_connected, member=peer))
    if not model.detailed:
        yield Action(member, "resends its log", _resend)
    if model.proposals:
        yield Action(member, "proposes", lambda me: me.propose(b"x"), Budget.PROPOSALS)
    for change in model.changes:
        yield Action(member, f"appends {change}", partial(_change, change), Budget.CHANGES)
    if model.setup.engine is PaxosEngine:
        for ballot in range(term + 1, term + 1 + model.terms):
            yield Action(member, f"prepares ballot {ballot}", partial(_prepare, ballot, peers))


def _change(change: Change, me: Engine) -> None:
    me.change_members(change)


def _prepare(ballot: int, peers: tuple[MemberId, ...], me: PaxosEngine) -> None:
    if ballot > me.term and not isinstance(me.role, Leader):
        prepare.start(me, ballot, peers)


def _resend(me: Engine) -> None:
    """Send every append that flow control could choose."""
    if isinstance(me.role, Leader):
        for index in range(1, me.log.last_index + 2):
            for member, progress in me.role.progress.items():
                if index > progress.match:
                    me.role.progress[member] = Progress(index, progress.match)
            leader.send_all(me, me.role)


def coarsen(me: Engine) -> None:
    """Forget the state that only holds a member back, so that the member can do at least what it could before.

    - Flow control. A leader remembers only `match`, and may send from any later index at any time (`_resend`).
    - Leader stickiness has always expired. Its refusals are like lost messages.
    - Refused votes are not counted. They can only end a campaign, as a timeout can.
    - Only the latest donor is remembered, and only if it would get no pre-vote request otherwise. A duplicate of a
      donor's request restores that donor whenever it is needed.
    """
    match role := me.role:
        case Leader():
            for member, progress in role.progress.items():
                role.progress[member] = Progress(me.log.last_index + 1, progress.match, ProgressState.REPLICATE)
        case Follower():
            role.disconnected = role.leader is not None
        case PreCandidate() | Candidate():
            role.votes = {voter: True for voter in sorted(role.votes) if role.votes[voter]}
    if isinstance(me, RaftEngine) and me.donors:
        asked = me.voters if elections.may_campaign(me) else ()
        me.donors = {donor: me.donors[donor] for donor in catch_up.donors(me)[-1:] if donor not in asked}


def local_of(model: Model, me: Engine, disk: Disk) -> Local:
    """Freeze an engine, without the state that only serves reports and ballot leader election."""
    me.elections, me._acknowledged = 0, {}
    if isinstance(me.role, Follower):
        me.role.leader_commit = 0
    if isinstance(me.role, Leader):
        for progress in me.role.progress.values():
            progress.catch_up_index = 0
    if isinstance(me, PaxosEngine):
        me.replies, me.requesters, me.handover = {}, {}, None
        if isinstance(me.role, Elector):
            me.role = Follower(0)
    if not model.detailed:
        coarsen(me)
    return Local(freeze(me), disk)


def facts_of(me: Engine) -> list[Fact]:
    log, role = _entries(me), me.role
    if not isinstance(role, Leader):
        return [Committed(log[: me.commit_index], None)]
    return [Committed(log[: me.commit_index], me.term), Elected(me.member, me.term, log[: role.noop_index])]


def _entries(me: Engine) -> tuple[Entry, ...]:
    return tuple(me.log.slice(1, me.log.last_index, 1 << 30)) if me.log.last_index else ()


def outcomes(model: Model, local: Local, given: Input) -> list[Outcome]:
    """Return all that can come of one input. An exception from the engine becomes the fact `Failed`."""
    try:
        return list(_outcomes(model, local, given))
    except Exception as error:
        if (
            isinstance(given, Action)
            and given.cost is not None
            and isinstance(error, RequestRefused | ClusterUnavailable)
        ):
            return []
        return [Outcome(local, (Failed(f"{given.member} raises {error!r}"),))]


def _outcomes(model: Model, local: Local, given: Input) -> Iterator[Outcome]:
    _, disk, saving, overlapped = local
    text, cost = (given.text, given.cost) if isinstance(given, Action) else ("", None)
    if text == RESTART:
        yield Outcome(local_of(model, model.setup.boot(given.member, disk), disk), ())
        return
    if saving is None if text == FINISH_SAVE else saving is not None and overlapped == model.overlap:
        return

    me: Engine = thaw(local.engine)
    me.advance(me.settings.heartbeat_ms)
    end, known = (me.log.last_term, me.log.last_index), (me.commit_index, me.term)
    sends: list[OutgoingMessage] = []
    if isinstance(given, Delivery):
        me.step(given.sender, given.message)
    elif given.run is not None:
        given.run(me)
    elif saving is not None:
        disk, sends, saving = disk.after(saving[0]), list(saving[1]), None
        me.saved()
    if me.elections:
        cost = Budget.ELECTIONS

    appended = None
    while True:
        if isinstance(me.role, Leader) and end != (end := (me.log.last_term, me.log.last_index)):
            appended = _entries(me)
            if not model.detailed:
                _resend(me)
        ready = me.ready()
        sends += ready.send_now
        outputs = _deliveries(model, me.member, sends)
        if ready.save is not None or saving is not None or known != (me.commit_index, me.term):
            outputs += tuple(facts_of(me))
        if ready.save is None or model.overlap:
            break

        # Otherwise this crash has the effect of a restart before the input.
        if sends:
            yield Outcome(local_of(model, model.setup.boot(me.member, disk), disk), outputs, cost, appended, True)
        disk = disk.after(ready.save)
        sends += ready.after_persist
        me.saved()
        known = (-1, -1)

    after = local_of(model, me, disk)
    if ready.save is not None:
        after = after._replace(saving=(ready.save, ready.after_persist))
    elif saving is not None:
        after = after._replace(saving=saving, overlapped=overlapped + (after.engine != local.engine))
    yield Outcome(after, outputs, cost, appended)


def _deliveries(model: Model, sender: MemberId, sends: list[OutgoingMessage]) -> tuple[Delivery | Fact, ...]:
    return tuple(
        Delivery(send.to, sender, send.message)
        for send in sends
        if is_linked(model.links, sender, send.to) and not isinstance(send.message, BallotRequest | BallotReply)
    )
