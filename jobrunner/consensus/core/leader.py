"""Leader rules: heartbeats, quorum checks, reads, leadership transfer, membership changes and replication.

Once elected, a leader needs only a commit quorum of the voters in the latest configuration, which may not include the
leader itself. Learners receive the same messages as voters. So does a removed member for a short time, so that it
learns of its removal.

To replicate to a member, the leader first probes for the last matching entry. It then pipelines appends, up to a limit
on in-flight messages and bytes. If the next entry has been compacted, it sends a snapshot. See `progress.py`.
"""

from jobrunner.consensus.core.membership import AddLearner, Change, Promote, apply_change
from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Resignation,
    SnapshotReply,
    TimeoutNow,
    config_entry,
)
from jobrunner.consensus.core.progress import Progress, ProgressState
from jobrunner.consensus.core.quorums import quorum_index, voters_needed_for_change
from jobrunner.consensus.core.ready import OutgoingMessage
from jobrunner.consensus.core.roles import Leader, LeadershipTransfer, LeavingMember
from jobrunner.consensus.core.snapshot import read_chunk
from jobrunner.consensus.core.state import MemberState
from jobrunner.support.errors import (
    ChangePending,
    ClusterUnavailable,
    CorruptData,
    MemberBehind,
    QuorumAtRisk,
    RequestRefused,
)
from jobrunner.support.ids import MemberId


def become_leader(me: MemberState) -> None:
    """Become the leader and append a no-op entry. Committing it commits all earlier entries."""
    noop = Entry(me.log.last_index + 1, me.term, EntryKind.NOOP)
    me.role = Leader(noop.index, me.now_ms + me.settings.heartbeat_ms, me.now_ms + quorum_timeout_ms(me), {})
    me.on_leader_known()
    track_all_members(me, me.role)
    me.log.append(noop)


def track_all_members(me: MemberState, role: Leader) -> None:
    for member in me.members:
        if member != me.member and member not in role.progress:
            role.progress[member] = Progress(me.log.last_index + 1, advanced_ms=me.now_ms, catch_up_begun_ms=me.now_ms)


def quorum_timeout_ms(me: MemberState) -> int:
    """Return how long a leader may go without a quorum. By then, its followers usually seek a new leader."""
    return me.settings.election_ms * 3 // 2


def has_active_quorum(me: MemberState, role: Leader) -> bool:
    since_ms = me.now_ms - quorum_timeout_ms(me)
    active_count = sum(1 for voter in me.voters if voter == me.member or role.progress[voter].heard_ms > since_ms)
    return active_count >= me.quorums.commit


def resign(me: MemberState, role: Leader) -> None:
    """Step down and notify the followers, so that they need not wait for an election timeout."""
    for member in role.progress:
        me.send(member, Resignation(me.term))
    me.become_follower(None)


def tick(me: MemberState, role: Leader) -> None:
    if role.transfer is not None and me.now_ms >= role.transfer.deadline_ms:
        # Abort a stalled transfer, because proposals are refused while it is in progress.
        role.transfer = None
    if me.now_ms >= role.heartbeat_due_ms:
        if me.now_ms >= role.quorum_due_ms and not has_active_quorum(me, role):
            resign(me, role)
            return
        role.heartbeat_due_ms = me.now_ms + me.settings.heartbeat_ms
        if me.commit_index >= role.noop_index:
            role.reads.begin_round(me.commit_index, at_heartbeat=True)
        for member, progress in role.progress.items():
            send_heartbeat(me, role, member, progress)
            retransmit_timed_out(me, progress)
        _drop_removed_members(me, role)


def send_heartbeat(me: MemberState, role: Leader, member: MemberId, progress: Progress) -> None:
    me.send(member, Heartbeat(me.term, min(progress.match, me.commit_index), role.reads.round))


def on_heartbeat_reply(me: MemberState, role: Leader, sender: MemberId, message: HeartbeatReply) -> None:
    progress = role.progress[sender]
    if message.round > progress.heartbeat_round:
        progress.heartbeat_round = message.round
        confirm_reads(me, role)
    if progress.state is ProgressState.PROBE:
        progress.paused = False
    elif progress.state is ProgressState.REPLICATE:
        check_for_lost_append(me, sender, progress)


# --- reads ---


def begin_reads(me: MemberState, role: Leader) -> None:
    """Start a heartbeat round for pending reads, once an entry of this term is committed (Raft thesis, 6.4)."""
    if me.commit_index >= role.noop_index and role.reads.begin_round(me.commit_index):
        for member, progress in role.progress.items():
            send_heartbeat(me, role, member, progress)
        confirm_reads(me, role)


def confirm_reads(me: MemberState, role: Leader) -> None:
    rounds = [role.reads.round if voter == me.member else role.progress[voter].heartbeat_round for voter in me.voters]
    me.reads_ready += role.reads.confirmed(quorum_index(rounds, me.quorums.commit))


# --- leadership transfer ---


def begin_transfer(me: MemberState, role: Leader, target: MemberId | None) -> MemberId:
    # Without an explicit target, a retry may succeed.
    error_class = RequestRefused if target is not None else ClusterUnavailable
    if target is None:
        others = [voter for voter in me.voters if voter != me.member]
        target = max(others, key=lambda voter: (*_successor_rank(me, role.progress[voter]), voter), default=None)
    if target is None or target not in me.voters:
        raise RequestRefused("there is no other voting master to transfer leadership to")
    if target == me.member:
        role.transfer = None
    elif role.transfer is None or role.transfer.target != target:
        progress = role.progress[target]
        if me.now_ms >= role.quorum_due_ms and not _is_responsive(me, progress):
            raise error_class(f"master {me.voters[target].master_id} does not respond, so it cannot become the leader")
        role.transfer = LeadershipTransfer(target, me.now_ms + me.settings.election_ms)
    return target


def _is_responsive(me: MemberState, progress: Progress) -> bool:
    return me.now_ms - progress.heard_ms < me.settings.election_ms


def _successor_rank(me: MemberState, progress: Progress) -> tuple[bool, bool, int]:
    """Rank a voter as successor: responded recently, is replicating, has the most complete log."""
    return _is_responsive(me, progress), progress.state is ProgressState.REPLICATE, progress.match


def finish_transfer(me: MemberState, role: Leader) -> None:
    """Send TimeoutNow to the target once it has the whole log and every entry is committed and applied."""
    last_index = me.log.last_index
    # A target that lacks entries would depose this leader with its higher term, and might then lose the election.
    if role.transfer is None or role.transfer.sent or role.progress[role.transfer.target].match < last_index:
        return
    # Wait for pending proposals to commit. After stepping down, this leader could not report their outcome.
    if me.applied_index == me.commit_index == last_index:
        role.transfer.sent = True
        me.send(role.transfer.target, TimeoutNow(me.term))


# --- membership ---


def change_members(me: MemberState, role: Leader, change: Change) -> Entry:
    """Append the configuration that results from `change`. See `Engine.change_members`."""
    old_membership = me.membership
    if role.transfer is not None:
        raise ClusterUnavailable("a leadership transfer is in progress")
    if me.commit_index < role.noop_index:
        raise ChangePending("the new leader's first entry is not yet committed")
    if old_membership.index > me.commit_index:
        raise ChangePending("the previous membership change is not yet committed")
    new_configuration = apply_change(old_membership, change)
    if isinstance(change, Promote):
        _check_caught_up(me, role, change.member)
    if not isinstance(change, AddLearner):
        _check_quorum_after(me, role, change.member, new_configuration)
    entry = config_entry(me.log.last_index + 1, me.term, new_configuration)
    me.log.append(entry)
    for removed in old_membership.members.keys() - me.members.keys():
        if removed in role.progress:
            role.leaving[removed] = LeavingMember(old_membership.members[removed], entry.index)
    track_all_members(me, role)
    return entry


def _check_caught_up(me: MemberState, role: Leader, member: MemberId) -> None:
    """Raise MemberBehind for a lagging learner, whose promotion would delay commits (thesis, 4.2.1)."""
    progress = role.progress[member]
    if not progress.is_caught_up(me.log.last_index, me.now_ms, within_ms=me.settings.election_ms):
        raise MemberBehind(
            f"{member} has {progress.match} of {me.log.last_index} entries: it can vote when it has caught up",
            member=member,
            index=progress.match,
            last_index=me.log.last_index,
        )


def _check_quorum_after(me: MemberState, role: Leader, member: MemberId, configuration: Configuration) -> None:
    """Raise QuorumAtRisk if too few of the new voters are responsive to form the quorums that the change needs."""
    voters = [voter.id for voter in configuration.voters]
    commit_quorum = me.settings.commit_quorum
    since_ms = me.now_ms - me.settings.election_ms
    heard_from = {me.member, *(peer for peer, progress in role.progress.items() if progress.heard_ms >= since_ms)}
    responsive = len(heard_from.intersection(voters))
    removes_responsive = member in heard_from and member not in voters
    needed = voters_needed_for_change(len(me.voters), len(voters), commit_quorum, removes_responsive=removes_responsive)
    if responsive < needed:
        raise QuorumAtRisk(
            f"of the {len(voters)} voters after this change, only {responsive} respond, but {needed} are needed",
            member=member,
            voters=len(voters),
            responsive=responsive,
        )


def retire_if_removed(me: MemberState, role: Leader) -> None:
    """Step down and hand over to another voter if a committed configuration removes this leader."""
    if me.membership.index > me.commit_index or me.member in me.voters:
        return
    successor = max(me.voters, key=lambda voter: (role.progress[voter].match, voter))
    me.send(successor, TimeoutNow(me.term))
    me.become_follower(None)


def _drop_removed_members(me: MemberState, role: Leader) -> None:
    """Stop replicating to removed members once they have had time to learn that their removal is committed."""
    for member, leaving in list(role.leaving.items()):
        if leaving.until_ms is None and me.commit_index >= leaving.index:
            leaving.until_ms = me.now_ms + 2 * me.settings.election_ms
        if leaving.until_ms is not None and me.now_ms >= leaving.until_ms:
            del role.leaving[member]
            if member not in me.members:
                del role.progress[member]


# --- replication ------------------------------------------------------------------------------------------------------


def advance_commit(me: MemberState, role: Leader) -> None:
    """Commit up to the highest index durable on a commit quorum, if that entry is from this term (thesis, 3.6.2)."""
    matches = [me.log.durable_index if voter == me.member else role.progress[voter].match for voter in me.voters]
    index = quorum_index(matches, me.quorums.commit)
    if index <= me.commit_index or me.log.term_at(index) != me.term:
        return
    me.commit_index = index
    while role.uncommitted and role.uncommitted[0][0] <= index:
        _, size = role.uncommitted.popleft()
        role.uncommitted_bytes -= size
    retire_if_removed(me, role)


def on_append_reply(me: MemberState, role: Leader, sender: MemberId, message: AppendReply) -> None:
    progress = role.progress[sender]
    if message.rejected:
        guess, _ = me.log.conflict_hint(message.hint_index, message.hint_term)
        progress.rejected(message.index, guess + 1)
        return
    if message.index > me.log.last_index:
        raise CorruptData(f"{sender} holds entry {message.index}, the leader's log ends at {me.log.last_index}")
    progress.acked(message.index, me.now_ms, last_index=me.log.last_index)
    advance_commit(me, role)


def on_snapshot_reply(me: MemberState, role: Leader, sender: MemberId, message: SnapshotReply) -> None:
    progress = role.progress[sender]
    progress.resume_snapshot(message.index, message.offset, me.now_ms)


def retransmit_timed_out(me: MemberState, progress: Progress) -> None:
    """Retransmit messages that went unacknowledged for an election timeout. Called on every heartbeat."""
    has_timed_out = me.now_ms - progress.advanced_ms >= me.settings.election_ms
    if progress.snapshot is not None and has_timed_out:
        progress.paused = False
        progress.advanced_ms = me.now_ms
    elif progress.inflight and has_timed_out:
        progress.probe()


def check_for_lost_append(me: MemberState, member: MemberId, progress: Progress) -> None:
    """Probe for a lost append after a heartbeat reply from a lagging member."""
    if me.log.term_at(progress.next - 1) is None:
        # Its next entry has been compacted.
        progress.probe()
        return
    if progress.match >= me.log.last_index or (progress.bulk and progress.inflight):
        # An empty append is rejected if an earlier one was lost, but also if it overtakes a message on the bulk
        # connection, which carries large entries. Bulk messages are therefore retried only on timeout.
        return
    if me.now_ms - progress.loss_checked_ms < me.settings.heartbeat_ms // 2:
        return  # Rate limit, because reads cause many heartbeats.
    progress.loss_checked_ms = me.now_ms
    _append_to(me, member, progress, first=me.log.last_index + 1, last=progress.next - 1)  # An empty append.


def send_all(me: MemberState, role: Leader) -> None:
    """Send each member the entries that it lacks, up to its in-flight limit."""
    last = me.log.last_index
    for member, progress in role.progress.items():
        while progress.may_send(me.settings.inflight_max, me.settings.inflight_bytes_max):
            if progress.snapshot is None and me.log.term_at(progress.next - 1) is None:
                assert me.snapshot is not None, (progress, me.log.first_index)
                progress.send_snapshot(me.snapshot, me.now_ms)
            if progress.snapshot is not None:
                _send_chunk(me, member, progress)
                break
            if progress.state is ProgressState.REPLICATE and progress.next > last:
                break
            if not _append_to(me, member, progress, first=progress.next, last=last):
                break


def limit_compaction(me: MemberState, role: Leader, index: int, *, first: int) -> int:
    """Return the highest index, at most `index`, up to which the log may be compacted.

    A responsive member still needs the entries after its match index, or after the snapshot it is receiving. Otherwise
    a busy group would send it snapshots forever. To bound the log, members behind the index `first` are ignored.
    """
    for progress in role.progress.values():
        if _is_responsive(me, progress):
            if progress.snapshot is None:
                stored_index = progress.match
            else:
                stored_index = progress.snapshot.index
            if first <= stored_index < index:
                index = stored_index
    return index


def _send_chunk(me: MemberState, member: MemberId, progress: Progress) -> None:
    """Send one snapshot chunk and pause until it is acknowledged, so that a slow follower delays no other."""
    assert progress.snapshot is not None
    chunk = read_chunk(
        progress.snapshot, term=me.term, offset=progress.offset, bytes_max=me.settings.snapshot_chunk_bytes
    )
    me.send_now.append(OutgoingMessage(member, chunk, bulk=True))
    progress.paused = True


def _append_to(me: MemberState, member: MemberId, progress: Progress, *, first: int, last: int) -> bool:
    """Send entries `first` to `last`, if any. Return False if they must wait.

    Large entries use a separate bulk connection. To keep appends in order, only one connection may have any in flight.
    """
    settings = me.settings
    prev = progress.next - 1
    entries: list[Entry] = []
    bulk = False
    if first <= last:
        entries = me.log.slice(first, last, settings.append_bytes_max)
        bulk = entries[0].size > settings.append_bytes_max
        if progress.inflight and progress.bulk != bulk:
            return False
        if bulk and progress.state is ProgressState.PROBE:
            # Find the match point first: a wrong guess would waste a large message.
            entries = []
            bulk = False
        elif bulk:
            entries = me.log.slice(first, last, settings.bulk_bytes_max)

    prev_term = me.log.term_at(prev)
    assert prev_term is not None, (prev, me.log.first_index)
    me.send_now.append(
        OutgoingMessage(
            member,
            Append(term=me.term, prev_index=prev, prev_term=prev_term, commit=me.commit_index, entries=tuple(entries)),
            bulk,
        )
    )

    if entries or progress.state is ProgressState.PROBE:
        size = sum(entry.size for entry in entries)
        progress.sent(prev + len(entries), bytes=size, bulk=bulk, now_ms=me.now_ms)
    return True
