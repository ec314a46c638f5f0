"""Tests for the engine's components: quorum arithmetic, progress, the in-memory log and messages."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.consensus.core.log import Log
from jobrunner.consensus.core.messages import (
    Append,
    AppendReply,
    ConsensusMessage,
    Entry,
    EntryKind,
    Heartbeat,
    Member,
    decode_configuration,
    encode_message,
    first_entry,
)
from jobrunner.consensus.core.progress import Progress, ProgressState
from jobrunner.consensus.core.quorums import majority, quorum_index
from jobrunner.consensus.raft.elections import VoteResult, tally
from jobrunner.consensus.raft.engine import RaftEngine
from jobrunner.consensus.raft.messages import PreVoteRequest, VoteReply
from jobrunner.support.errors import RequestRefused
from jobrunner.support.ids import MemberId

names = [MemberId(f"m{master_id}") for master_id in range(1, 8)]


@given(st.lists(st.integers(0, 20), min_size=1, max_size=7))
def test_quorum_index_is_highest_index_on_majority(matches: list[int]) -> None:
    """Too high loses data; too low stalls progress."""
    needed = len(matches) // 2 + 1
    brute = max(min(group) for group in combinations(matches, needed))
    assert quorum_index(matches, majority(len(matches))) == brute


@given(st.integers(1, 7), st.dictionaries(st.sampled_from(names), st.booleans()))
def test_tally_is_decided_only_when_outcome_cannot_change(count: int, votes: dict[MemberId, bool]) -> None:
    """WON and LOST are final, and votes from non-voters do not count."""
    voters = names[:count]
    open_votes = [voter for voter in voters if voter not in votes]
    granted = [voter for voter in voters if votes.get(voter)]
    can_win = len(granted) + len(open_votes) > count / 2
    must_win = len(granted) > count / 2
    expected = VoteResult.WON if must_win else VoteResult.PENDING if can_win else VoteResult.LOST
    assert tally(votes, voters) is expected


@given(st.integers(1, 9))
def test_majorities_intersect(voters: int) -> None:
    assert 2 * majority(voters) > voters and majority(voters) <= voters


def test_probe_allows_one_message_in_flight() -> None:
    """The follower's log is still unknown, so further messages would be wasted."""
    progress = Progress(next=10)
    assert progress.may_send(64, 1_000)
    progress.sent(12, bytes=100, bulk=False, now_ms=0)
    assert not progress.may_send(64, 1_000) and progress.next == 10
    progress.acked(12, 1, last_index=9_999)
    assert progress.state is ProgressState.REPLICATE and progress.next == 13 and progress.match == 12


def test_replication_pipelines_up_to_inflight_limit() -> None:
    progress = Progress(next=2, match=1, state=ProgressState.REPLICATE)
    for last in (4, 6, 8):
        assert progress.may_send(3, 1_000)
        progress.sent(last, bytes=100, bulk=False, now_ms=0)
    assert not progress.may_send(3, 1_000) and progress.next == 9
    progress.acked(6, 1, last_index=9_999)
    assert list(progress.inflight) == [(8, 100)] and progress.inflight_bytes == 100 and progress.match == 6


def test_unreachable_follower_keeps_probe_position() -> None:
    """Otherwise a new leader would send its whole log to a master that was only down briefly."""
    progress = Progress(next=1_000)
    progress.probe(paused=True)
    assert progress.next == 1_000 and not progress.may_send(64, 1_000)
    progress.acked(999, 0, last_index=9_999)
    progress.sent(1_010, bytes=100, bulk=False, now_ms=0)
    progress.probe()
    assert progress.next == 1_000 and not progress.inflight


@given(st.lists(st.tuples(st.sampled_from(["ack", "reject", "send", "probe"]), st.integers(0, 30), st.integers(0, 30))))
def test_match_stays_below_next_and_never_decreases(events: list[tuple[str, int, int]]) -> None:
    """Replies may be delayed, duplicated and reordered."""
    progress = Progress(next=5)
    for now_ms, (kind, index, guess) in enumerate(events):
        before = progress.match
        if kind == "ack":
            progress.acked(index, now_ms, last_index=9_999)
        elif kind == "reject":
            progress.rejected(index, guess)
        elif kind == "probe":
            progress.probe()
        elif progress.may_send(4, 1_000):
            progress.sent(progress.next + guess, bytes=100, bulk=False, now_ms=now_ms)
        assert before <= progress.match < progress.next


def make_log(terms: list[int], *, cache_bytes_max: int = 1 << 20) -> tuple[Log, list[Entry]]:
    """Return a durable log with one entry per item of `terms`, and its stored entries."""
    stored = [Entry(index, term, EntryKind.DATA, b"%d" % index) for index, term in enumerate(terms, 1)]

    def read_older(first: int, last: int, bytes_max: int) -> list[Entry]:
        return stored[first - 1 : last]

    log = Log(read_older=read_older, cache_bytes_max=cache_bytes_max)
    for entry in stored:
        log.append(entry)
    log.mark_loaded()
    return log, stored


some_terms = st.lists(st.integers(1, 5), max_size=20).map(sorted)


@given(some_terms, st.integers(0, 25), st.integers(0, 6))
def test_conflict_hint_is_last_entry_that_can_match(terms: list[int], index: int, term: int) -> None:
    """Too low costs a round trip; too high never terminates."""
    log, _ = make_log(terms)
    brute = max((i for i in range(1, min(index, len(terms)) + 1) if terms[i - 1] <= term), default=0)
    assert log.conflict_hint(index, term) == (brute, terms[brute - 1] if brute else 0)


@given(some_terms, some_terms)
def test_hint_search_takes_at_most_one_round_per_term(leader: list[int], follower: list[int]) -> None:
    """For any two logs, both sides skip whole terms."""
    one, _ = make_log(leader)
    other, _ = make_log(follower)
    place, rounds = len(leader), 0
    while not other.matches(place, one.term_at(place) or 0):
        hint = other.conflict_hint(place, one.term_at(place) or 0)
        place, _ = one.conflict_hint(*hint)
        rounds += 1
    same = [i for i in range(1, min(len(leader), len(follower)) + 1) if leader[i - 1] == follower[i - 1]]
    assert place == max(same, default=0)
    assert rounds <= 6


@given(some_terms.filter(bool), st.integers(40, 400))
def test_log_reads_are_independent_of_cache(terms: list[int], cache_bytes_max: int) -> None:
    """A lagging follower reads beyond the cache."""
    log, stored = make_log(terms, cache_bytes_max=cache_bytes_max)
    log.trim_cache(log.last_index)
    got: list[Entry] = []
    while len(got) < len(stored):
        got += log.slice(len(got) + 1, len(stored), 100)
    assert got == stored
    assert [log.term_at(entry.index) for entry in stored] == terms


def test_cache_evicts_only_durable_and_applied_entries() -> None:
    """Evicting an unwritten entry would lose it."""
    log, _ = make_log([1, 1], cache_bytes_max=0)
    for index in (3, 4):
        log.append(Entry(index, 1, EntryKind.DATA))
    log.trim_cache(4)
    assert [entry.index for entry in log.slice(3, 4, 1_000)] == [3, 4]
    assert [entry.index for entry in log.take_unsaved()] == [3, 4]
    assert log.durable_index == 2
    log.mark_saved()
    assert log.durable_index == 4


def test_slice_returns_at_least_one_entry() -> None:
    """Otherwise an entry over the limit would never be sent."""
    log = Log(read_older=lambda first, last, bytes_max: [], cache_bytes_max=1 << 20)
    log.append(Entry(1, 1, EntryKind.DATA, b"x" * 1_000))
    log.append(Entry(2, 1, EntryKind.DATA, b"x"))
    assert len(log.slice(1, 2, 10)) == 1
    assert len(log.slice(1, 2, 10_000)) == 2


def test_committed_entry_is_never_replaced() -> None:
    """This assertion stays on in production, because crashing is better than corrupting the log."""
    log, _ = make_log([1, 1, 1])
    with pytest.raises(AssertionError):
        log.splice([Entry(2, 2, EntryKind.DATA)], committed=2)


@pytest.mark.parametrize(
    "message",
    [
        PreVoteRequest(3, 2, 1),
        VoteReply(3, True),
        Append(3, 1, 1, 1, (Entry(2, 2, EntryKind.NOOP), Entry(3, 3, EntryKind.DATA, b"x"))),
        AppendReply(3, 1, True, 1, 1),
        Heartbeat(3, 1),
    ],
)
def test_message_round_trips(message: ConsensusMessage) -> None:
    assert RaftEngine.decode(encode_message(message)) == message


def test_decoder_rejects_inconsistent_appends() -> None:
    """Otherwise an index gap or a decreasing term would reach the log."""
    entry = Entry(2, 2, EntryKind.DATA)
    for message in (
        Append(3, 5, 1, 1, (entry,)),
        Append(3, 1, 3, 1, (entry,)),
        Append(1, 1, 1, 1, (entry,)),
        Append(3, 1, 1, 1, (entry, entry)),
    ):
        with pytest.raises(RequestRefused):
            RaftEngine.decode(encode_message(message))


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_raise_refused(data: bytes) -> None:
    try:
        RaftEngine.decode(data)
    except RequestRefused:
        pass


def test_first_entry_is_identical_on_every_member() -> None:
    """Its bytes are never compared, so any difference would be permanent."""
    members = tuple(Member(name, master_id, f"h{master_id}:1") for master_id, name in enumerate(names[:3], 1))
    assert first_entry(members) == first_entry(members[::-1])
    assert decode_configuration(first_entry(members)).voters == members
