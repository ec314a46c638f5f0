"""Admission check that decides whether a starting master may vote.

Consensus is safe only if members remember their votes and acknowledgements. A master is identified by the UUID of its
data directory. If it has lost its state, it must never vote under its old UUID, regardless of the command line.

    new directory ─► queries the other masters ─┬─ they are new as well ──► BOOTSTRAP: form the group and vote
                                                ├─ one knows of a group ──► JOIN: as a learner, under a new UUID
                                                └─ too few responded ─────► WAIT

BOOTSTRAP is safe unless a majority has lost its disks. Any earlier decision followed an election by at least a
majority, so some responder would know of the group. Since masters do not start simultaneously, a master that has
bootstrapped remembers the new directories it saw at the time, and those may still bootstrap later.

A stale copy of a directory, such as a restored disk image, has lost part of its state. A directory may vote only if no
other master remembers an acknowledgement from it that goes beyond its log.
"""

from collections.abc import Collection
from enum import Enum

import msgspec

from jobrunner.consensus.core.quorums import majority
from jobrunner.support.errors import CorruptData


class PeerStatus(msgspec.Struct, frozen=True):
    """A master's response to the status query of a starting peer."""

    new: str = ""  # The responder's directory id, if that directory is also new.
    seen_at_bootstrap: str = ""  # The requester's directory id, if it was new when the responder bootstrapped.
    term: int = 0  # The highest term in which the requester acknowledged entries to this master.
    index: int = 0  # The latest committed entry that the requester acknowledged to this master.


class Admission(Enum):
    WAIT = 0
    BOOTSTRAP = 1
    JOIN = 2


def admit_new(directory: str, peer_statuses: Collection[PeerStatus], *, others: int, wait_for_all: bool) -> Admission:
    """Decide how a new directory may start. `peer_statuses` holds the latest response of each master.

    `others` is the number of other masters. With `wait_for_all`, used when all are expected to start soon, all of them
    must respond. Otherwise a majority, not counting the new directory itself, is enough.
    """
    if any(not status.new and status.seen_at_bootstrap != directory for status in peer_statuses):
        return Admission.JOIN
    if wait_for_all:
        responses_needed = others
    else:
        responses_needed = min(others, majority(others + 1))
    if len(peer_statuses) >= responses_needed:
        return Admission.BOOTSTRAP
    return Admission.WAIT


def check_not_outdated(
    directory: str, master_id: int, peer_statuses: Collection[PeerStatus], *, term: int, last_index: int
) -> None:
    """Raise CorruptData if the log of master `master_id` in `directory` lacks entries that it has acknowledged.

    An acknowledgement from a term before `term` is not checked.
    """
    for status in peer_statuses:
        if (status.term, status.index) > (term, last_index):
            raise CorruptData(
                f"{directory} is an older copy: its log ends at entry {last_index}, in term {term}, and master "
                f"{master_id} had acknowledged entry {status.index} in term {status.term}. It must not vote again; to "
                f"replace it: jobrunner masters add --replace {master_id}"
            )
