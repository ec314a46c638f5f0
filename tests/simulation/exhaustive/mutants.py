"""Bugs that the check must find, applied by monkeypatching the engines."""

import pytest
from msgspec.structs import replace

from jobrunner.consensus.core import suffix
from jobrunner.consensus.core.quorums import Quorums, quorums_of
from jobrunner.consensus.core.state import MemberState
from jobrunner.consensus.raft import catch_up, elections
from tests.simulation.consensus.paxos_mutants import promise_of_an_old_ballot


def copy_keeps_term(patch: pytest.MonkeyPatch) -> None:
    """Catch-up replaces entries without advancing to the next term."""
    patch.setattr(suffix, "replaces_entries", lambda me, piece: False)


def copy_not_rechecked(patch: pytest.MonkeyPatch) -> None:
    """Catch-up checks neither the term nor the order of the logs when the copy arrives."""
    on_reply, copy = elections._copy_from_donor, catch_up.copy_from_donor
    patch.setattr(
        elections,
        "_copy_from_donor",
        lambda me, role, sender, reply: on_reply(me, role, sender, replace(reply, term=me.term + 1)),
    )
    patch.setattr(catch_up, "copy_from_donor", lambda me, reply: copy(me, replace(reply, last_term=1 << 40)))


def disjoint_quorums(patch: pytest.MonkeyPatch) -> None:
    """The election quorum is one voter too small to intersect every commit quorum."""
    real = MemberState.quorums.fget

    def quorums(me: MemberState) -> Quorums:
        return Quorums(real(me).commit, len(me.voters) - real(me).commit)

    patch.setattr(MemberState, "quorums", property(quorums))


def quorums_not_enlarged(patch: pytest.MonkeyPatch) -> None:
    """A membership change uses the new configuration's flexible quorums before it is committed."""
    patch.setattr(MemberState, "quorums", property(lambda me: quorums_of(len(me.voters), me.settings.commit_quorum)))


def nothing_is_copied(patch: pytest.MonkeyPatch) -> None:
    """Raft without catch-up, which is safe but stalls."""
    patch.setattr(catch_up, "copy_from_donor", lambda me, reply: None)


# Each unsafe mutant, with the models that expose it. The unmodified engines pass the same models.
UNSAFE = {
    copy_keeps_term: ["raft-3-rivals"],
    copy_not_rechecked: ["raft-3-rivals"],
    disjoint_quorums: ["paxos-4-flexible-promotion", "paxos-4-flexible-write"],
    quorums_not_enlarged: ["paxos-4-flexible-promotion"],
    promise_of_an_old_ballot: ["paxos-3-three-elections"],
}
