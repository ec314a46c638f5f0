"""The Raft algorithm without I/O: takes messages, time and requests, and returns what to do (`Ready`).

The driver repeats these steps:

    1. Pass messages, time and proposals to the engine. Then call `ready()`.
    2. Send `send_now` at once.
    3. Write `save` as one record and sync it. Then send `after_persist`, call `saved()`, and call `ready()` again.
    4. Apply entries up to `commit_index`, in order, and call `applied(index)`.

`after_persist` holds every message that promises something: votes, acknowledgements, and requests for a vote, which
promise the log that they name. The leader's own acknowledgement and a candidate's own vote count only after `saved()`,
because they are read from the durable state.

One save runs at a time. Everything that comes meanwhile waits for the next one, so a save is a group commit. The leader
sends entries while it writes them itself (thesis, 10.2.1).

Time is counted in milliseconds in which the member listened. After a pause of the process, the driver calls `skip_gap`.

Sources: Ongaro, Consensus: Bridging Theory and Practice, 2014; etcd-io/raft.
"""

from jobrunner.errors import Refused, Unavailable
from jobrunner.ids import Epoch, MemberId
from jobrunner.raft.core import catch_up, elections, follower, leader
from jobrunner.raft.core.interfaces import FollowerStatus, Members, RaftStatus, RoleName
from jobrunner.raft.core.membership import Change
from jobrunner.raft.core.messages import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVoteReply,
    PreVoteRequest,
    Resignation,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from jobrunner.raft.core.ready import HardState, ProposalId, Ready, Save, Send
from jobrunner.raft.core.roles import Candidate, Follower, Leader, PreCandidate
from jobrunner.raft.core.snapshot import SnapshotReader
from jobrunner.raft.core.state import MemberState

# Entries between so many snapshots, or of so many times its bytes, stay for a member that is catching up.
HELD_SNAPSHOTS = 10


class Engine(MemberState):
    """One member. Its whole state is here, in its role, and in the log."""

    # --- time ---

    def wait_ms(self) -> int:
        """Return the time until `tick` has something to do."""
        role = self.role
        if isinstance(role, Leader):
            due = role.heartbeat_due_ms
            if role.transfer is not None:
                due = min(due, role.transfer.deadline_ms)
        else:
            due = role.deadline_ms
        return max(due - self.now_ms, 0)

    def advance(self, elapsed_ms: int) -> None:
        """Count `elapsed_ms` in which this member listened. Deadlines are checked only by `tick`."""
        assert elapsed_ms >= 0, elapsed_ms
        self.now_ms += elapsed_ms

    def tick(self, elapsed_ms: int = 0) -> None:
        """Do what is due. Call it after `step` has processed all messages that have arrived."""
        self.advance(elapsed_ms)
        role = self.role
        if isinstance(role, Leader):
            if self.save_hangs():
                leader.resign(self, role)
            else:
                leader.tick(self, role)
        elif self.now_ms >= role.deadline_ms:
            elections.start_pre_vote(self)

    def skip_gap(self, gap_ms: int) -> None:
        """This process did not listen for `gap_ms`. The gap counts toward no deadline.

        A follower gives the leader one heartbeat interval to be heard. A leader sends heartbeats at once. After a long
        gap there may be a new leader, so a quorum must answer this one within a few heartbeats, whatever it heard
        before the gap.
        """
        role, settings = self.role, self.settings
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
        """This member's connection to `member` closed. If `member` was the leader, its process has probably died.

        The pre-vote starts after a short random time, so that the others do not all ask at once. Voters that are still
        connected to the leader refuse, so one broken connection does not replace a leader.
        """
        role = self.role
        if isinstance(role, Leader):
            self.report_unreachable(member)
            if role.transfer is not None and role.transfer.target == member:
                role.transfer = None
        else:
            elections.on_leader_gone(self, member)

    def peer_connected(self, member: MemberId) -> None:
        """A connection to `member` opened: send again what it may have missed."""
        match self.role:
            case Leader(progress=progress) as role if member in progress:
                progress[member].paused = False
                leader.send_heartbeat(self, role, member, progress[member])
            case PreCandidate() if member in elections.members_to_ask(self):
                elections.ask_pre_vote(self, member)
            case Candidate() as role if member in self.voters:
                elections.ask_vote(self, role, member)

    def report_unreachable(self, member: MemberId) -> None:
        """A message to `member` was dropped. Send it only heartbeats until it answers one."""
        if isinstance(self.role, Leader) and member in self.role.progress:
            self.role.progress[member].probe(paused=True)

    # --- requests ---

    def campaign(self) -> None:
        """Ask for votes at once, and again soon if nobody answers. For a new group, which cannot have a leader."""
        if not isinstance(self.role, Leader):
            self.quick_election_until_ms = self.now_ms + 4 * self.settings.election_ms
            elections.start_pre_vote(self)

    def propose(self, data: bytes) -> ProposalId:
        """Append `data` to the log, if this member leads. After an error, nothing was or will be carried out.

        Raises NotLeader, Refused (too large for one message), Unavailable (too much is not committed yet).
        """
        role = self.leader_role()
        if role.transfer is not None:
            raise Unavailable("leadership is being handed over")
        entry = Entry(self.log.last_index + 1, self.term, EntryKind.DATA, data)
        if entry.size > self.settings.bulk_bytes_max:
            raise Refused(f"a proposal of {len(data)} bytes is over the limit of {self.settings.bulk_bytes_max}")
        if role.uncommitted and role.uncommitted_bytes + entry.size > self.settings.proposals_bytes_max:
            raise Unavailable("too much waits for the masters' disks (raft.proposals_bytes_max)")
        role.uncommitted.append((entry.index, entry.size))
        role.uncommitted_bytes += entry.size
        self.log.append(entry)
        return ProposalId(self.term, entry.index)

    def read(self) -> int:
        """Ask for a linearizable read. Return its number, under which `ready` will return the index to wait for.

        A read is never returned if leadership is lost before. Raises NotLeader.
        """
        role = self.leader_role()
        self.reads_asked += 1
        role.reads.add(self.reads_asked)
        return self.reads_asked

    def transfer(self, target: MemberId | None = None) -> MemberId:
        """Hand leadership to `target`, or to the voter with the most complete log. Return the target.

        Proposals are refused until the target leads, or until one election timeout has passed (then `transferring` is
        None). The same target again changes nothing, and another target replaces it.

        Raises NotLeader; Refused if `target` is no voter or does not answer; Unavailable if no other voter answers.
        """
        return leader.begin_transfer(self, self.leader_role(), target)

    @property
    def transferring(self) -> MemberId | None:
        """The target of the transfer that is running, if any."""
        role = self.role
        return role.transfer.target if isinstance(role, Leader) and role.transfer is not None else None

    def change_members(self, change: Change, *, expected: int | None = None) -> ProposalId:
        """Append the configuration that `change` makes of the newest one. It counts from now on, and is done when it is
        committed.

        A leader that removes itself leads until then, but no longer counts in a quorum. `expected` is the
        `membership.index` that the change was decided on. After an error, nothing was changed.

        Raises ChangePending (the last change or this leader's first entry is not committed, or the group is not the
        `expected` one) and Unavailable (a transfer is running): try again. Raises NotLeader, MemberRefused,
        MemberBehind, QuorumAtRisk.
        """
        entry = leader.change_members(self, self.leader_role(), change, expected)
        return ProposalId(self.term, entry.index)

    # --- messages ---

    def step(self, sender: MemberId, message: Message) -> None:
        """Process a message. Raises CorruptData if it proves that a log is damaged."""
        if sender == self.member or elections.is_outsider(self, sender, message):
            return
        if isinstance(message, PreVoteRequest):  # Even if it is refused: the leader may be gone a moment later.
            catch_up.note_donor(self, sender, message)
        if message.term > self.term:
            if not elections.enter_higher_term(self, sender, message):
                return
        elif message.term < self.term:
            self._answer_older(sender, message)
            return
        match message:
            case PreVoteRequest():
                elections.on_pre_vote_request(self, sender, message)
            case PreVoteReply():
                elections.on_pre_vote_reply(self, sender, message)
            case VoteRequest():
                elections.on_vote_request(self, sender, message)
            case VoteReply():
                elections.on_vote_reply(self, sender, message)
            case TimeoutNow():
                elections.on_timeout_now(self, sender)
            case Resignation():
                elections.on_leader_gone(self, sender)
            case Append():
                follower.on_append(self, sender, message)
            case Heartbeat():
                follower.on_heartbeat(self, sender, message)
            case SnapshotChunk():
                follower.on_snapshot_chunk(self, sender, message)
            case _:
                self._step_leader(sender, message)

    def _step_leader(self, sender: MemberId, message: AppendReply | HeartbeatReply | SnapshotReply) -> None:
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

    def _answer_older(self, sender: MemberId, message: Message) -> None:
        """Answer a message of an older term. Otherwise an old leader or candidate would never learn of the new term."""
        match message:
            case PreVoteRequest():
                self.send(sender, PreVoteReply(self.term, False))
            case VoteRequest():
                self.send_after_save(sender, VoteReply(self.term, False))
            case Append() | Heartbeat() | SnapshotChunk():
                self.send_after_save(sender, HeartbeatReply(self.term))

    # --- outputs ---

    def ready(self) -> Ready:
        """Return what is to be done now. Each item is returned once."""
        role = self.role
        after: tuple[Send, ...] = ()
        if isinstance(role, Leader):
            leader.begin_reads(self, role)
            leader.send_all(self, role)
            leader.finish_transfer(self, role)
        save = self._next_save()
        if save is not None:
            after = tuple(self.after_persist)
            self.after_persist.clear()
        elif self.saving is None:
            self.send_now += self.after_persist  # Everything that they promise is durable.
            self.after_persist.clear()
        now = tuple(self.send_now)
        self.send_now.clear()
        reads = tuple(self.reads_ready)
        self.reads_ready.clear()
        return Ready(now, save, after, reads)

    def _next_save(self) -> Save | None:
        """Return the next save, unless one is running or nothing has changed."""
        if self.saving is not None:
            return None
        if self.received_snapshot is not None:
            self.saving = Save(
                HardState(self.term, self.vote, self.received_snapshot.index), (), self.received_snapshot
            )
        elif self.log.has_unsaved or (self.term, self.vote) != (self.durable.term, self.durable.vote):
            state = HardState(self.term, self.vote, self.commit_index)
            self.saving = Save(state, self.log.take_unsaved())
        self.saving_since_ms = self.now_ms
        return self.saving

    def saved(self) -> None:
        """The running save is durable."""
        assert self.saving is not None
        install = self.saving.snapshot
        self.durable = self.saving.state
        self.saving = None
        if install is not None:
            self.received_snapshot = self.incoming = None
            self.log.reset(install.index, install.term)
            self.log.memberships.start_after_snapshot(install.index, install.membership)
            self.commit_index = self.applied_index = install.index
            if isinstance(self.role, PreCandidate):
                self.role.deadline_ms = self.now_ms  # It copied this snapshot in order to win.
            return
        self.log.mark_saved()
        role = self.role
        if isinstance(role, Candidate):
            elections.count_own_vote(self, role)
        elif isinstance(role, Leader):
            leader.advance_commit(self, role)

    def installed(self, snapshot: SnapshotReader) -> None:
        """The running save, which installs a snapshot, is durable. The machine was restored from it."""
        self.snapshot = snapshot
        self.saved()

    def applied(self, index: int) -> None:
        """The state machine has applied all entries up to `index`, so they may leave the memory."""
        assert self.applied_index <= index <= self.commit_index, (self.applied_index, index, self.commit_index)
        self.applied_index = index
        self.log.trim_cache(index)

    def compact(self, snapshot: SnapshotReader, trailing: int) -> None:
        """`snapshot` is durable: remove old entries from the log.

        At most `trailing` entries before the end of the snapshot stay, and at most as many bytes as the snapshot or one
        log segment has. A member that lacks more gets the snapshot, which is faster, and a restart has less to read.
        The leader keeps more for a member that is catching up.
        """
        before = self.snapshot.index if self.snapshot is not None else 0
        if self.received_snapshot is None and (self.snapshot is None or snapshot.index > before):
            self.snapshot = snapshot
            bytes_max = max(snapshot.size, self.settings.segment_bytes_max)
            index = self.log.index_before_last(snapshot.index, entries_max=trailing, bytes_max=bytes_max)
            index = min(index, self.log.durable_index, self.applied_index)
            if isinstance(self.role, Leader):
                # Sending a large state takes longer than the time until the next snapshots.
                held = self.log.index_before_last(
                    snapshot.index, entries_max=snapshot.index, bytes_max=HELD_SNAPSHOTS * bytes_max
                )
                first = min(held, snapshot.index - HELD_SNAPSHOTS * (snapshot.index - before))
                index = leader.limit_compaction(self, self.role, index, first=first)
            self.log.compact(index)


# --- the status of a member and, if it leads, of its followers -------------------------------------------------------


def members_of(engine: Engine) -> Members:
    membership, role = engine.membership, engine.role
    leaving = role.leaving.items() if isinstance(role, Leader) else ()
    return Members(
        index=membership.index,
        committed=membership.index <= engine.commit_index,
        voters=tuple(membership.voters.values()),
        learners=tuple(membership.learners.values()),
        leaving=tuple(one.member for id, one in leaving if id not in membership.members),
    )


def status_of(engine: Engine) -> RaftStatus:
    return RaftStatus(
        role=_role_of(engine),
        epoch=Epoch(engine.term),
        leader=engine.leader,
        commit_index=engine.commit_index,
        applied_index=engine.applied_index,
        last_index=engine.log.last_index,
        members=members_of(engine),
        followers=_followers_of(engine),
        behind=_behind(engine),
        disk_hangs=engine.save_hangs(),
    )


def _behind(engine: Engine) -> int:
    waiting = engine.commit_index - engine.applied_index
    return max(waiting, engine.role.behind) if isinstance(engine.role, Follower) else waiting


def _role_of(engine: Engine) -> RoleName:
    if isinstance(engine.role, Leader):
        return RoleName.LEADER
    if engine.member not in engine.voters:
        return RoleName.LEARNER
    return RoleName.FOLLOWER if isinstance(engine.role, Follower) else RoleName.CANDIDATE


def _followers_of(engine: Engine) -> tuple[FollowerStatus, ...]:
    role, now_ms, within_ms = engine.role, engine.now_ms, engine.settings.election_ms
    if not isinstance(role, Leader):
        return ()
    return tuple(
        FollowerStatus(
            member=member,
            match=progress.match,
            state=str(progress.state),
            answered_ms=now_ms - progress.heard_ms if progress.heard_ms >= 0 else None,
            caught_up=progress.is_caught_up(engine.log.last_index, now_ms, within_ms=within_ms),
        )
        for member, progress in role.progress.items()
    )
