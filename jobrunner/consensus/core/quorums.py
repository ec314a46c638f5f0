"""Quorum sizes: how many voters must store an entry, and how many must elect a leader.

A new leader must learn of every committed entry, so each election quorum intersects each commit quorum. Majorities do,
but so does any pair of sizes whose sum exceeds the number of voters. Election quorums also intersect each other, so
that a term has one leader: fencing tokens depend on that.

Source: Howard, Malkhi and Spiegelman, Flexible Paxos: Quorum Intersection Revisited, 2016.
"""

from collections.abc import Iterable
from functools import cache

import msgspec


class Quorums(msgspec.Struct, frozen=True):
    """The numbers of voters that are needed to commit an entry and to elect a leader."""

    commit: int
    election: int


def majority(voters: int) -> int:
    return voters // 2 + 1


@cache
def quorums_of(voters: int, commit_quorum: int = 0) -> Quorums:
    """Return the quorums of a group. `commit_quorum` is 0 for majorities, and is capped at a majority otherwise."""
    commit = min(commit_quorum or majority(voters), majority(voters))
    return Quorums(commit, max(voters + 1 - commit, majority(voters)))


@cache
def quorums_during_change(before: int, after: int, commit_quorum: int = 0) -> Quorums:
    """Return the quorums among the `after` voters while a change from `before` voters may still be rolled back.

    Members that have not received the change use the old quorums, so the returned quorums must also intersect the old
    quorums. Majorities of groups that differ by one voter always intersect. Flexible quorums need one more voter: in
    the commit quorum while a voter is added, and in the election quorum while a voter is removed.
    """
    old = quorums_of(before, commit_quorum)
    new = quorums_of(after, commit_quorum)
    voters_max = max(before, after)
    return Quorums(max(new.commit, voters_max + 1 - old.election), max(new.election, voters_max + 1 - old.commit))


def voters_needed_for_change(before: int, after: int, commit_quorum: int, *, removes_responsive: bool) -> int:
    """Return how many of the `after` voters must respond for a change from `before` voters to be accepted.

    The responsive voters must form a commit quorum. They must also form an election quorum if a responsive member is
    removed, since only that change can destroy an election quorum. A leader whose group already lacks an election
    quorum can therefore still replace or remove lost members.
    """
    quorums = quorums_during_change(before, after, commit_quorum)
    if removes_responsive:
        return max(quorums.commit, quorums.election)
    return quorums.commit


def quorum_index(matches: Iterable[int], quorum: int) -> int:
    """Return the highest index stored on `quorum` voters. `matches` has one index per voter."""
    return sorted(matches, reverse=True)[quorum - 1]
