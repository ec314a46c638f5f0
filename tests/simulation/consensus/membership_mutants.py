"""Mutants that each omit one membership rule, applied by monkeypatching the engine."""

import pytest

from jobrunner.consensus.core import leader
from jobrunner.consensus.core.admission import Admission
from jobrunner.consensus.core.membership import Change, Membership, Memberships
from jobrunner.consensus.core.messages import Entry
from jobrunner.consensus.core.quorums import majority, quorum_index, quorums_of
from jobrunner.consensus.core.roles import Leader
from jobrunner.consensus.core.state import MemberState
from jobrunner.support.ids import MemberId
from tests.simulation.consensus import blank


def two_changes_at_once(patch: pytest.MonkeyPatch) -> None:
    """Start a second change before the first is committed (braft#182, copycat#23)."""
    real = leader.change_members

    def change_members(me: MemberState, role: Leader, wanted: Change) -> Entry:
        commit_index = me.commit_index
        if commit_index >= role.noop_index:
            me.commit_index = max(commit_index, me.membership.index)
        try:
            return real(me, role, wanted)
        finally:
            me.commit_index = commit_index

    patch.setattr(leader, "change_members", change_members)


def change_before_own_term(patch: pytest.MonkeyPatch) -> None:
    """Allow a change before an entry of the current term commits, as in the original thesis (raft-dev, 2015).

    The responsive-quorum check would mask this bug, because no member has responded to a new leader yet.
    """
    real = leader.change_members

    def change_members(me: MemberState, role: Leader, wanted: Change) -> Entry:
        noop_index, role.noop_index = role.noop_index, 0
        try:
            return real(me, role, wanted)
        finally:
            role.noop_index = noop_index

    patch.setattr(leader, "change_members", change_members)
    patch.setattr(leader, "_check_quorum_after", lambda *_: None)


def effective_on_commit(patch: pytest.MonkeyPatch) -> None:
    """Apply a configuration only once it is committed (etcd#7625 and related bugs)."""

    def membership(me: MemberState) -> Membership:
        return me.log.memberships.at(me.commit_index)

    real = leader.advance_commit

    def advance_commit(me: MemberState, role: Leader) -> None:
        real(me, role)
        leader.track_all_members(me, role)

    patch.setattr(MemberState, "membership", property(membership))
    patch.setattr(MemberState, "voters", property(lambda me: membership(me).voters))
    patch.setattr(MemberState, "members", property(lambda me: membership(me).members))
    patch.setattr(MemberState, "quorums", property(lambda me: quorums_of(len(me.voters), me.settings.commit_quorum)))
    patch.setattr(leader, "advance_commit", advance_commit)


def quorum_of_the_old_configuration(patch: pytest.MonkeyPatch) -> None:
    """Commit a change with a quorum of the old configuration."""
    real = leader.advance_commit

    def advance_commit(me: MemberState, role: Leader) -> None:
        newest = me.membership
        if newest.index <= me.commit_index:
            real(me, role)
            return
        old = me.log.memberships.at(newest.index - 1).voters
        with pytest.MonkeyPatch.context() as inner:
            known = {one: old[one] for one in old if _known(me, role, one)}
            inner.setattr(MemberState, "voters", property(lambda _: known))
            inner.setattr(MemberState, "quorums", property(lambda _: quorums_of(len(known))))
            real(me, role)

    patch.setattr(leader, "advance_commit", advance_commit)


def _known(me: MemberState, role: Leader, member: MemberId) -> bool:
    return member == me.member or member in role.progress


def learner_counted(patch: pytest.MonkeyPatch) -> None:
    """Count learners as voters (NuRaft#463)."""
    patch.setattr(MemberState, "voters", property(lambda me: me.members))
    patch.setattr(MemberState, "quorums", property(lambda me: quorums_of(len(me.members))))


def configuration_kept_on_truncation(patch: pytest.MonkeyPatch) -> None:
    """Keep using a configuration after its entry is truncated."""
    real = Memberships.truncate

    def truncate(self: Memberships, index: int) -> None:
        if index == 0:
            real(self, index)

    def add(self: Memberships, entry: Entry) -> None:
        real(self, entry.index)
        real_add(self, entry)

    real_add = Memberships.add
    patch.setattr(Memberships, "truncate", truncate)
    patch.setattr(Memberships, "add", add)


def removed_leader_counts_itself(patch: pytest.MonkeyPatch) -> None:
    """Let a leader count itself in a configuration that has removed it (thesis, 4.2.2)."""

    def advance_commit(me: MemberState, role: Leader) -> None:
        others = [progress.match for member, progress in role.progress.items() if member in me.voters]
        index = quorum_index([me.log.durable_index, *others], majority(len(others) + 1))
        if index > me.commit_index and me.log.term_at(index) == me.term:
            me.commit_index = index
            leader.retire_if_removed(me, role)

    patch.setattr(leader, "advance_commit", advance_commit)


def snapshot_with_a_later_configuration(patch: pytest.MonkeyPatch) -> None:
    """Write the latest configuration into a snapshot, although it may still be rolled back."""
    patch.setattr(Memberships, "at", lambda self, index: self.current)


def new_directory_reuses_member_id(patch: pytest.MonkeyPatch) -> None:
    """Let a master with an empty disk bootstrap again under its old UUID and vote."""
    patch.setattr(blank, "admit_new", lambda *_, **__: Admission.BOOTSTRAP)


ALL = (
    two_changes_at_once, change_before_own_term, effective_on_commit, quorum_of_the_old_configuration, learner_counted,
    configuration_kept_on_truncation, removed_leader_counts_itself, snapshot_with_a_later_configuration,
    new_directory_reuses_member_id,
)  # fmt: skip
