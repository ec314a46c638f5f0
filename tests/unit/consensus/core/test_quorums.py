"""Exhaustive tests of quorum sizes: every set of voters of these sizes is enumerated, for up to seven voters."""

from itertools import combinations

import pytest

from jobrunner.consensus.core.quorums import Quorums, quorums_during_change, quorums_of

COMMIT_QUORUMS = (0, 2, 3, 4, 7)  # 0 means majorities.
SIZES = range(1, 8)
Group = tuple[frozenset[int], Quorums]  # The voters, and the quorums among them.


def always_intersect(some: frozenset[int], some_count: int, others: frozenset[int], others_count: int) -> bool:
    assert 1 <= some_count <= len(some) and 1 <= others_count <= len(others), "this quorum can never be reached"
    return all(
        set(one) & set(other) for one in combinations(some, some_count) for other in combinations(others, others_count)
    )


def is_safe(one: Group, other: Group) -> bool:
    """Return whether a leader elected in either group learns of the other's commits and elections."""
    return all(
        always_intersect(voters, quorums.election, others, count)
        for (voters, quorums), (others, theirs) in ((one, other), (other, one))
        for count in (theirs.commit, theirs.election)
    )


def changes(voters: int) -> list[tuple[frozenset[int], frozenset[int]]]:
    """Return the voters before and after a promotion, a removal, and a change of learners."""
    before = frozenset(range(voters))
    return [(before, after) for after in (before | {voters}, before - {0}, before) if after]


@pytest.mark.parametrize(
    ("voters", "commit_quorum", "expected"),
    [(3, 0, (2, 2)), (4, 0, (3, 3)), (4, 2, (2, 3)), (5, 2, (2, 4)), (7, 2, (2, 6)), (7, 3, (3, 5)), (3, 3, (2, 2))],
)
def test_sizes(voters: int, commit_quorum: int, expected: tuple[int, int]) -> None:
    assert quorums_of(voters, commit_quorum) == Quorums(*expected)


@pytest.mark.parametrize("commit_quorum", COMMIT_QUORUMS)
def test_quorums_intersect_and_election_quorum_is_minimal(commit_quorum: int) -> None:
    for count in SIZES:
        voters, quorums = frozenset(range(count)), quorums_of(count, commit_quorum)
        assert is_safe((voters, quorums), (voters, quorums)), count
        if quorums.election > 1:
            smaller = (voters, Quorums(quorums.commit, quorums.election - 1))
            assert not is_safe(smaller, smaller), count


@pytest.mark.parametrize("commit_quorum", COMMIT_QUORUMS)
def test_quorums_during_change_intersect_those_before_and_after(commit_quorum: int) -> None:
    """Some members lack the change, some have it, and some know that it is committed."""
    for count in SIZES:
        for before, after in changes(count):
            during = (after, quorums_during_change(len(before), len(after), commit_quorum))
            for other in (before, after):
                assert is_safe(during, (other, quorums_of(len(other), commit_quorum))), (before, after)


def test_majorities_need_no_enlargement() -> None:
    """`MemberState.quorums` relies on this."""
    for count in SIZES:
        for before, after in changes(count):
            assert quorums_during_change(len(before), len(after)) == quorums_of(len(after))


@pytest.mark.parametrize(("before", "after"), [(4, 5), (5, 4)])
def test_flexible_quorums_need_enlargement(before: int, after: int) -> None:
    assert not is_safe(*((frozenset(range(count)), quorums_of(count, 2)) for count in (before, after)))
