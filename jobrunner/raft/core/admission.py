"""Decides whether a master that starts may vote.

Votes and acknowledgements are promises, and a member keeps them only as long as it remembers them. So a directory that
lost its memory must not vote under its old uuid, whatever command line starts it.

    new directory ─► asks the other masters ─┬─ they are new as well ──────────► BOOTSTRAP: begin the group, and vote
                                             ├─ one remembers a group ─────────► JOIN: as a learner, under a new uuid
                                             └─ too few have answered ─────────► WAIT

BOOTSTRAP is safe. Whatever the lost directory had agreed to, a majority had agreed to. All members of that majority
would have to be new again, so a majority would have lost its disks. Masters do not start at the same moment. Therefore
a master that has begun the group remembers the new directories that it had heard of, and these may follow.

An older copy of a directory, such as a restored disk image, remembers too little. It may vote only if no other master
remembers more.
"""

from collections.abc import Collection
from enum import Enum

import msgspec

from jobrunner.errors import CorruptData
from jobrunner.raft.core.progress import majority


class PeerStatus(msgspec.Struct, frozen=True):
    """A master's memory of another one that starts and asks."""

    new: str = ""  # The id of its own directory, if that is new too.
    heard: str = ""  # The id of the asker's directory, if it was new and known when the group began.
    term: int = 0  # The highest term in which the asker promised this master anything,
    index: int = 0  # and the newest committed entry that the asker acknowledged to it.


class Admission(Enum):
    WAIT = 0
    BOOTSTRAP = 1
    JOIN = 2


def admit_new(directory: str, peer_statuses: Collection[PeerStatus], *, others: int, wait_for_all: bool) -> Admission:
    """Decide what a new directory may do. `peer_statuses` has the last answer of each master that has answered.

    `others` is the number of other masters. With `wait_for_all`, all of them must answer, because all should start
    soon. Without it, a majority is enough, not counting the new directory itself.
    """
    if any(not one.new and one.heard != directory for one in peer_statuses):
        return Admission.JOIN
    needed = others if wait_for_all else min(others, majority(others + 1))
    return Admission.BOOTSTRAP if len(peer_statuses) >= needed else Admission.WAIT


def check_not_outdated(
    directory: str, slot: int, peer_statuses: Collection[PeerStatus], *, term: int, last_index: int
) -> None:
    """Raise CorruptData if the log in `directory`, of master `slot`, lacks something that it promised to others.

    A log that ends in a later term is newer than the promise.
    """
    for one in peer_statuses:
        if (one.term, one.index) > (term, last_index):
            raise CorruptData(
                f"{directory} is an older copy of itself: it ends at entry {last_index} of term {term}, and master "
                f"{slot} had acknowledged entry {one.index} in term {one.term}. It may not vote again; to put a new "
                f"one in its place: jobrunner masters add --replace {slot}"
            )
