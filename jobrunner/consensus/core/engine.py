"""The replication engine, without I/O. Its inputs are messages, time and requests; its output is a `Ready`.

The driver, which does the I/O, repeats these steps. `send_now`, `save` and `after_persist` are fields of a `Ready`.

    1. Pass messages, time and proposals to the engine, then call `ready()`.
    2. Send `send_now` immediately.
    3. Write `save` as one record and sync it. Then send `after_persist`, call `saved()`, and call `ready()` again.
    4. Apply entries up to `commit_index`, in order, and call `applied(index)`.

`after_persist` holds every message that depends on durable state: acknowledgements, votes and requests for them.
The leader's own acknowledgement and a candidate's own vote count only after `saved()`, because they are read from the
durable state.

Only one save is in flight at a time. Changes made meanwhile go into the next one (group commit). The leader replicates
entries in parallel with writing them to its own disk (thesis, 10.2.1).

Time is measured in milliseconds during which the member was responsive. After a process pause, the driver calls
`skip_gap`.

Sources: Ongaro, Consensus: Bridging Theory and Practice, 2014; etcd-io/raft.
"""

from abc import ABC, abstractmethod
from typing import ClassVar

import msgspec

from jobrunner.consensus.core import follower, leader
from jobrunner.consensus.core.interfaces import ConsensusStatus, FollowerStatus, MemberList, RoleName
from jobrunner.consensus.core.membership import Change
from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    ConsensusMessage,
    Entry,
    EntryKind,
    FollowerMessage,
    Heartbeat,
    HeartbeatReply,
    LeaderMessage,
    ReplicationMessage,
    Resignation,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    decode_message,
)
from jobrunner.consensus.core.ready import HardState, OutgoingMessage, ProposalId, Ready, SaveRequest
from jobrunner.consensus.core.roles import Follower, Leader
from jobrunner.consensus.core.snapshot import SnapshotReader
from jobrunner.consensus.core.state import MemberState
from jobrunner.support.errors import ClusterUnavailable, RequestRefused
from jobrunner.support.ids import Epoch, MemberId

# Log retention for a member that is catching up, as a multiple of the snapshot interval or the snapshot size.
RETENTION_FACTOR = 10


class Engine(MemberState, ABC):
    """The state machine of one member. All state is in this object, its role and its log."""

    # --- elections, which a protocol implements ---

    decoder: "ClassVar[msgspec.msgpack.Decoder[ConsensusMessage]]"  # Includes the protocol's own messages.

    @abstractmethod
    def campaign(self) -> None:
        """Start an election immediately, and retry quickly. Intended for a new group, which has no leader yet."""

    @abstractmethod
    def on_deadline(self) -> None:
        """Handle the expiry of `deadline_ms` on a member that is not the leader, and set a new deadline."""

    @abstractmethod
    def on_peer_gone(self, member: MemberId) -> None:
        """Handle a closed connection to `member`, or its resignation. If it was the leader, an election is due."""

    @abstractmethod
    def on_peer_connected(self, member: MemberId) -> None:
        """Resend any election message that `member` may have missed."""

    @abstractmethod
    def on_handover(self) -> None:
        """Try to take over from the current leader, which has asked for it."""

    @abstractmethod
    def on_saved(self, *, installed: bool) -> None:
        """Handle a completed save on a member that is not the leader. `installed` is true if it saved a snapshot."""

    @abstractmethod
    def on_election_message(self, sender: MemberId, message: ConsensusMessage) -> None:
        """Process one of the protocol's own messages, whatever its term and sender."""

    # --- time ---

    def wait_ms(self) -> int:
        """Return the time until the next deadline that requires a `tick`."""
        role = self.role
        if isinstance(role, Leader):
            due_ms = role.heartbeat_due_ms
            if role.transfer is not None:
                due_ms = min(due_ms, role.transfer.deadline_ms)
        else:
            due_ms = role.deadline_ms
        return max(due_ms - self.now_ms, 0)

    def advance(self, elapsed_ms: int) -> None:
        """Advance the clock by `elapsed_ms`. Only `tick` checks deadlines."""
        assert elapsed_ms >= 0, elapsed_ms
        self.now_ms += elapsed_ms

    def tick(self, elapsed_ms: int = 0) -> None:
        """Handle expired deadlines. Call this after `step` has processed all received messages."""
        self.advance(elapsed_ms)
        role = self.role
        if isinstance(role, Leader):
            if self.is_save_stalled():
                leader.resign(self, role)
            else:
                leader.tick(self, role)
        elif self.now_ms >= role.deadline_ms:
            self.on_deadline()

    def skip_gap(self, gap_ms: int) -> None:
        """Account for a process pause of `gap_ms`, which counts toward no deadline.

        A follower waits at least one heartbeat interval for the leader. A leader sends heartbeats immediately. After a
        long pause there may be a new leader, so a quorum must respond within a few heartbeats, regardless of earlier
        responses.
        """
        role = self.role
        settings = self.settings
        if not isinstance(role, Leader):
            role.deadline_ms = max(role.deadline_ms, self.now_ms + settings.heartbeat_ms)
            return
        role.heartbeat_due_ms = self.now_ms
        if gap_ms >= settings.election_ms:
            for progress in role.progress.values():
                progress.heard_ms -= gap_ms
            role.quorum_due_ms = self.now_ms + min(4 * settings.heartbeat_ms, settings.election_ms)

    # --- connections ---

    def peer_disconnected(self, member: MemberId) -> None:
        """Handle a closed connection to `member`. If it was the leader, its process has probably died.

        Voters that are still connected to the leader refuse to elect a replacement, so a single broken connection does
        not depose a leader.
        """
        role = self.role
        if isinstance(role, Leader):
            self.report_unreachable(member)
            if role.transfer is not None and role.transfer.target == member:
                role.transfer = None
        else:
            self.on_peer_gone(member)

    def peer_connected(self, member: MemberId) -> None:
        """Handle a new connection to `member` by resending what it may have missed."""
        role = self.role
        if not isinstance(role, Leader):
            self.on_peer_connected(member)
        elif member in role.progress:
            role.progress[member].paused = False
            leader.send_heartbeat(self, role, member, role.progress[member])

    def report_unreachable(self, member: MemberId) -> None:
        """Handle a dropped message to `member`: send it only heartbeats until it responds."""
        if isinstance(self.role, Leader) and member in self.role.progress:
            self.role.progress[member].probe(paused=True)

    # --- requests ---

    def propose(self, data: bytes) -> ProposalId:
        """Append `data` to the leader's log. If this raises, the proposal will never be applied.

        Raises NotLeader, RequestRefused (too large for one message) or ClusterUnavailable (too much uncommitted data).
        """
        role = self.leader_role()
        if role.transfer is not None:
            # Under a steady stream of proposals, the target might never catch up with the end of the log.
            raise ClusterUnavailable("a leadership transfer is in progress")
        entry = Entry(self.log.last_index + 1, self.term, EntryKind.DATA, data)
        if entry.size > self.settings.bulk_bytes_max:
            raise RequestRefused(f"a proposal of {len(data)} bytes is over the limit of {self.settings.bulk_bytes_max}")
        if role.uncommitted and role.uncommitted_bytes + entry.size > self.settings.proposals_bytes_max:
            raise ClusterUnavailable("too much uncommitted data is waiting for the masters' disks")
        role.uncommitted.append((entry.index, entry.size))
        role.uncommitted_bytes += entry.size
        self.log.append(entry)
        return ProposalId(self.term, entry.index)

    def read(self) -> int:
        """Request a linearizable read. Return the number under which `ready` will report its read index.

        The read is never reported if leadership is lost first. Raises NotLeader.
        """
        role = self.leader_role()
        self.reads_requested += 1
        role.reads.add(self.reads_requested)
        return self.reads_requested

    def transfer(self, target: MemberId | None = None) -> MemberId:
        """Transfer leadership to `target`, by default the voter with the most complete log. Return the target.

        Proposals are rejected until the target becomes leader or one election timeout passes (`transferring` is then
        None). Repeating the same target has no effect; a different target replaces the current one.

        Raises NotLeader, RequestRefused (`target` is not a voter or is unresponsive) or ClusterUnavailable (no other
        voter responds).
        """
        return leader.begin_transfer(self, self.leader_role(), target)

    @property
    def transferring(self) -> MemberId | None:
        """The target of the leadership transfer in progress, if any."""
        role = self.role
        if isinstance(role, Leader) and role.transfer is not None:
            return role.transfer.target
        return None

    def change_members(self, change: Change) -> ProposalId:
        """Append the configuration that results from `change`. It takes effect immediately and is final once committed.

        A leader that removes itself keeps leading until then, but no longer counts toward a quorum. If this raises,
        nothing was changed.

        Raises the retryable errors ChangePending (the previous change or this leader's first entry is uncommitted) and
        ClusterUnavailable (a transfer is in progress). Also raises NotLeader, MemberRefused, MemberBehind and
        QuorumAtRisk.
        """
        entry = leader.change_members(self, self.leader_role(), change)
        return ProposalId(self.term, entry.index)

    # --- messages ---

    @classmethod
    def decode(cls, data: bytes) -> ConsensusMessage:
        """Decode a message. Raises RequestRefused if it is malformed or belongs to another protocol."""
        return decode_message(cls.decoder, data)

    def step(self, sender: MemberId, message: ConsensusMessage) -> None:
        """Process a message. Raises CorruptData if it proves that a log is corrupt."""
        if sender == self.member:
            return
        if not isinstance(message, ReplicationMessage):
            self.on_election_message(sender, message)
            return
        if sender not in self.members and self._is_outsider(sender, message):
            return

        if message.term < self.term:
            self._reply_to_stale(sender, message)
            return
        if message.term > self.term:
            # Step down first: a leader then records what each follower has stored, and must label it with the old term.
            self.become_follower(sender if isinstance(message, LeaderMessage) else None)
            self.enter_term(message.term)

        match message:
            case Append():
                follower.on_append(self, sender, message)
            case AppendReply() | HeartbeatReply() | SnapshotReply():
                self._step_leader(sender, message)
            case Heartbeat():
                follower.on_heartbeat(self, sender, message)
            case SnapshotChunk():
                follower.on_snapshot_chunk(self, sender, message)
            case TimeoutNow() if self.leader == sender:
                self.on_handover()
            case Resignation():
                self.on_peer_gone(sender)

    def _is_outsider(self, sender: MemberId, message: ConsensusMessage) -> bool:
        """Return whether to ignore a non-member. A leader is never ignored: the term proves its leadership."""
        is_leaving = isinstance(self.role, Leader) and sender in self.role.progress
        return not (is_leaving or isinstance(message, LeaderMessage))

    def _step_leader(self, sender: MemberId, message: FollowerMessage) -> None:
        role = self.role
        if not isinstance(role, Leader) or sender not in role.progress:
            return
        progress = role.progress[sender]
        progress.heard_ms = self.now_ms
        match message:
            case AppendReply():
                leader.on_append_reply(self, role, sender, message)
            case HeartbeatReply():
                leader.on_heartbeat_reply(self, role, sender, message)
            case SnapshotReply():
                leader.on_snapshot_reply(self, role, sender, message)

    def _reply_to_stale(self, sender: MemberId, message: ConsensusMessage) -> None:
        """Reply to a message from an older term, so that a stale leader learns of the current term."""
        if isinstance(message, Append | Heartbeat | SnapshotChunk):
            self.send_after_save(sender, HeartbeatReply(self.term))

    # --- outputs ---

    def ready(self) -> Ready:
        """Return the pending output. Each item is returned only once."""
        role = self.role
        after_persist: tuple[OutgoingMessage, ...] = ()
        if isinstance(role, Leader):
            leader.begin_reads(self, role)
            leader.send_all(self, role)
            leader.finish_transfer(self, role)
        save = self._next_save()
        if save is not None:
            after_persist = tuple(self.after_persist)
            self.after_persist.clear()
        elif self.saving is None:
            # The state they depend on is already durable.
            self.send_now += self.after_persist
            self.after_persist.clear()
        send_now = tuple(self.send_now)
        self.send_now.clear()
        reads = tuple(self.reads_ready)
        self.reads_ready.clear()
        return Ready(send_now, save, after_persist, reads)

    def _next_save(self) -> SaveRequest | None:
        """Return the next save, or None if one is in flight or nothing has changed."""
        if self.saving is not None:
            return None
        if self.received_snapshot is not None:
            self.saving = SaveRequest(
                HardState(self.term, self.vote, self.received_snapshot.index), (), self.received_snapshot
            )
        elif self.log.has_unsaved or (self.term, self.vote) != (self.durable.term, self.durable.vote):
            state = HardState(self.term, self.vote, self.commit_index)
            self.saving = SaveRequest(state, self.log.take_unsaved())
        self.saving_since_ms = self.now_ms
        return self.saving

    def saved(self) -> None:
        """Mark the in-flight save as durable."""
        assert self.saving is not None
        snapshot = self.saving.snapshot
        self.durable = self.saving.state
        self.saving = None
        if snapshot is not None:
            self.received_snapshot = self.incoming = None
            self.log.reset(snapshot.index, snapshot.term)
            self.log.memberships.start_after_snapshot(snapshot.index, snapshot.membership)
            self.commit_index = self.applied_index = snapshot.index
        else:
            self.log.mark_saved()
        if isinstance(self.role, Leader):
            leader.advance_commit(self, self.role)
        else:
            self.on_saved(installed=snapshot is not None)

    def installed(self, snapshot: SnapshotReader) -> None:
        """Mark the in-flight snapshot installation as durable. The state machine must already be restored from it."""
        self.snapshot = snapshot
        self.saved()

    def applied(self, index: int) -> None:
        """Record that entries up to `index` are applied, which allows evicting them from the cache."""
        assert self.applied_index <= index <= self.commit_index, (self.applied_index, index, self.commit_index)
        self.applied_index = index
        self.log.trim_cache(index)

    def compact(self, snapshot: SnapshotReader, trailing: int) -> None:
        """Compact the log after `snapshot` has become durable.

        Keep at most `trailing` entries before the snapshot index, and no more bytes than the size of the snapshot or
        of one log segment, whichever is larger. A member that lags further catches up faster from the snapshot, and a
        short log speeds up restarts. The leader retains more for a member that is catching up.
        """
        previous_index = 0 if self.snapshot is None else self.snapshot.index
        if self.received_snapshot is None and (self.snapshot is None or snapshot.index > previous_index):
            self.snapshot = snapshot
            bytes_max = max(snapshot.size, self.settings.segment_bytes_max)
            index = self.log.index_before_tail(snapshot.index, entries_max=trailing, bytes_max=bytes_max)
            index = min(index, self.log.durable_index, self.applied_index)
            if isinstance(self.role, Leader):
                # Keep more for a member that is receiving a snapshot, which can take several snapshot intervals.
                retained_from = self.log.index_before_tail(
                    snapshot.index, entries_max=snapshot.index, bytes_max=RETENTION_FACTOR * bytes_max
                )
                first = min(retained_from, snapshot.index - RETENTION_FACTOR * (snapshot.index - previous_index))
                index = leader.limit_compaction(self, self.role, index, first=first)
            self.log.compact(index)


# --- status ----------------------------------------------------------------------------------------------------------


def members_of(engine: Engine) -> MemberList:
    membership = engine.membership
    role = engine.role
    leaving = role.leaving.items() if isinstance(role, Leader) else ()
    return MemberList(
        index=membership.index,
        committed=membership.index <= engine.commit_index,
        voters=tuple(membership.voters.values()),
        learners=tuple(membership.learners.values()),
        leaving=tuple(removed.member for id, removed in leaving if id not in membership.members),
    )


def status_of(engine: Engine) -> ConsensusStatus:
    return ConsensusStatus(
        role=_role_of(engine),
        epoch=Epoch(engine.term),
        leader=engine.leader,
        commit_index=engine.commit_index,
        applied_index=engine.applied_index,
        last_index=engine.log.last_index,
        members=members_of(engine),
        followers=_followers_of(engine),
        behind=_unapplied_count(engine),
        disk_hangs=engine.is_save_stalled(),
    )


def current_commit(engine: Engine) -> int | None:
    """Return the group's commit index, or None unless this member leads or hears from a leader."""
    role = engine.role
    has_leader = isinstance(role, Leader)
    if isinstance(role, Follower) and role.leader is not None:
        has_leader = engine.now_ms - role.heard_ms < engine.settings.election_ms
    # A new leader knows the commit index only after it has committed an entry of its own term.
    if not has_leader or engine.log.term_at(engine.commit_index) != engine.term:
        return None
    return engine.applied_index + _unapplied_count(engine)


def _unapplied_count(engine: Engine) -> int:
    leader_commit = 0
    if isinstance(engine.role, Follower):
        leader_commit = engine.role.leader_commit
    return max(engine.commit_index, leader_commit) - engine.applied_index


def _role_of(engine: Engine) -> RoleName:
    if isinstance(engine.role, Leader):
        return RoleName.LEADER
    if engine.member not in engine.voters:
        return RoleName.LEARNER
    if isinstance(engine.role, Follower):
        return RoleName.FOLLOWER
    return RoleName.CANDIDATE


def _followers_of(engine: Engine) -> tuple[FollowerStatus, ...]:
    role = engine.role
    now_ms = engine.now_ms
    within_ms = engine.settings.election_ms
    if not isinstance(role, Leader):
        return ()
    return tuple(
        FollowerStatus(
            member=member,
            silent_ms=now_ms - progress.heard_ms if progress.heard_ms >= 0 else None,
            caught_up=progress.is_caught_up(engine.log.last_index, now_ms, within_ms=within_ms),
        )
        for member, progress in role.progress.items()
    )
