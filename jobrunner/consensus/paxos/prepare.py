"""The prepare phase: a candidate collects promises for its ballot, and adopts the most up-to-date promised log.

    candidate                             acceptor
    Prepare(ballot)          ──────────►  promises any higher ballot, whatever the candidate's log holds
                             ◄──────────  Promise(end of its log), once that is durable
    SuffixRequest(position)  ──────────►  only the acceptor with the most up-to-date log, if that is ahead
                             ◄──────────  Suffix(entries, or a snapshot chunk)

The candidate leads once its log is at least as up to date as the promised logs of an election quorum. The
acceptor whose log it copies is the *donor*. The code is partly shared with Raft, so a ballot is stored as `term`.

Safety. Suppose that a commit quorum accepts entry e in ballot T, and that the leaders between T and U have e.

1. The leader of U has e. One acceptor is in both quorums. It accepted e before it promised U, or it would have refused.
   Its log thus ends at or after e in ballot T, or in a later ballot, and so does the log of the leader of U. Each log
   is a prefix of the log of the leader that created its last entry, so all such logs have e.
2. That acceptor still had e. Adopting replaces only entries that conflict with a more up-to-date log, which has e as in
   step 1. So an adoption need not be atomic: a candidate may crash or give up after any Suffix message.
3. Membership. The adopted log may change the voters, so promises are always counted by its latest configuration, and
   the candidate gives up unless it is a voter there. A configuration follows a committed one, which the candidate has
   by step 1, and `quorums.py` makes the quorums of consecutive configurations intersect.
4. One leader per ballot. Members with different configurations may take the same ballot. But an acceptor promises each
   ballot to one candidate only, and election quorums intersect.
"""

from jobrunner.consensus.core import leader, suffix
from jobrunner.consensus.core.messages import HeartbeatReply, Resignation
from jobrunner.consensus.core.ready import OutgoingMessage
from jobrunner.consensus.core.roles import Follower
from jobrunner.consensus.paxos.messages import Prepare, Promise, Suffix, SuffixRequest
from jobrunner.consensus.paxos.state import Acceptor, PaxosState, Proposer
from jobrunner.support.ids import MemberId

# A Suffix can be large, so its request is repeated less often than a Prepare.
REFETCH_HEARTBEATS = 4


# --- the acceptor ---


def on_prepare(me: PaxosState, sender: MemberId, message: Prepare) -> None:
    if message.term < me.term:
        me.send_after_save(sender, HeartbeatReply(me.term))
        return
    # Ignore the request while a snapshot replaces the log. The candidate will repeat it.
    if me.installing:
        return
    if message.term > me.term:
        me.become_follower(None)
        me.enter_term(message.term)

    # A reply from another acceptor may have announced the ballot first.
    if me.vote is None:
        me.vote = sender
    if _has_promised(me, sender):
        me.role = Acceptor(me.election_deadline())
        me.send_after_save(sender, Promise(me.term, me.log.last_index, me.log.last_term, me.commit_index))


def _has_promised(me: PaxosState, candidate: MemberId) -> bool:
    """Return whether the current ballot is promised to `candidate`, which has not started to lead."""
    return me.vote == candidate and me.leader is None and me.log.last_term < me.term


def on_suffix_request(me: PaxosState, sender: MemberId, message: SuffixRequest) -> None:
    if message.term != me.term or not _has_promised(me, sender) or me.installing:
        return
    me.role = Acceptor(me.election_deadline())
    position = suffix.CopyPosition(message.after_index, message.after_term, message.snapshot_index, message.offset)
    if (position.after_term, position.after_index) < me.log_end:
        me.send_now.append(OutgoingMessage(sender, Suffix(me.term, suffix.read_piece(me, position)), bulk=True))


# --- the candidate ---


def start(me: PaxosState, ballot: int, recipients: tuple[MemberId, ...]) -> None:
    """Promise `ballot` to this member itself, and ask the voters and `recipients` to promise it too."""
    me.enter_term(ballot)
    me.vote = me.member
    me.elections += 1
    me.role = Proposer(me.now_ms, recipients, progress_ms=me.now_ms)
    retry(me, me.role)


def retry(me: PaxosState, role: Proposer) -> None:
    """Repeat the requests, or give up after an election timeout without progress.

    Members that have promised are asked again, so that they do not elect someone else during a long adoption.
    """
    settings = me.settings
    if me.installing and not me.is_save_stalled():
        role.progress_ms = me.now_ms
    if me.now_ms - role.progress_ms >= settings.election_ms:
        give_up(me, role)
        return
    role.deadline_ms = me.now_ms + settings.heartbeat_ms
    for member in dict.fromkeys((*me.voters, *role.recipients)):
        request_promise(me, member)
    if me.now_ms - role.fetched_ms >= min(REFETCH_HEARTBEATS * settings.heartbeat_ms, settings.election_ms // 2):
        role.donor = None
    advance(me, role)


def request_promise(me: PaxosState, member: MemberId) -> None:
    if member != me.member:
        me.send_after_save(member, Prepare(me.term, me.log.last_index, me.log.last_term))


def give_up(me: PaxosState, role: Proposer) -> None:
    """Release the acceptors, so that the next election need not wait for their timeouts."""
    for member in role.promises:
        me.send(member, Resignation(me.term))
    me.role = Follower(me.now_ms + me.settings.heartbeat_ms)


def on_promise(me: PaxosState, role: Proposer, sender: MemberId, promise: Promise) -> None:
    if sender not in role.promises:
        role.promises[sender] = promise
        role.progress_ms = me.now_ms
        advance(me, role)


def on_suffix(me: PaxosState, role: Proposer, sender: MemberId, message: Suffix) -> None:
    if sender != role.donor or me.installing or role.promises[sender].end <= me.log_end:
        return
    position = suffix.add_piece(me, message.piece)
    if position is not None:
        role.progress_ms = me.now_ms
        if me.log_end < role.promises[sender].end:
            _fetch(me, role, sender, position)
    advance(me, role)


def on_acceptor_gone(me: PaxosState, role: Proposer, member: MemberId) -> None:
    """Stop waiting for the log of a member that has disconnected. It can promise again if it returns."""
    if member in role.promises and role.promises[member].end > me.log_end:
        del role.promises[member]
        role.donor = None
        advance(me, role)


def advance(me: PaxosState, role: Proposer) -> None:
    """Lead if an election quorum allows it, or else fetch the most up-to-date promised log."""
    if me.installing:
        return
    for promise in role.promises.values():
        if me.log.matches(promise.last_index, promise.last_term):
            # Learning that a membership change is committed can reduce the election quorum.
            me.commit_index = max(me.commit_index, promise.decided)
    if has_quorum(me, role):
        me.incoming = None
        leader.become_leader(me)
        return
    best = max(role.promises, key=lambda member: (role.promises[member].end, member == role.donor), default=None)
    if best is None:
        return
    if role.promises[best].end > me.log_end:
        if best != role.donor:
            _fetch(me, role, best, suffix.end_position(me))
    elif me.member not in me.voters and role.promises.keys() >= set(role.recipients):
        give_up(me, role)


def has_quorum(me: PaxosState, role: Proposer) -> bool:
    """Return whether an election quorum has promised, counting only members whose logs are not ahead of this log."""
    if me.member not in me.voters or not me.has_durable_own_vote:
        return False
    not_ahead = [member for member, promise in role.promises.items() if promise.end <= me.log_end]
    return 1 + sum(member in me.voters for member in not_ahead) >= me.quorums.election


def _fetch(me: PaxosState, role: Proposer, donor: MemberId, position: suffix.CopyPosition) -> None:
    role.donor = donor
    role.fetched_ms = me.now_ms
    me.send(donor, SuffixRequest(me.term, *position))
