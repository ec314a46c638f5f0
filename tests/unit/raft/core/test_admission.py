"""Which directories may vote when a master starts."""

import pytest

from jobrunner.errors import CorruptData
from jobrunner.raft.core.admission import Admission, PeerStatus, admit_new, check_not_outdated

NEW = PeerStatus(new="d2")
HEARD_ME = PeerStatus(heard="d1")  # It has begun, after it had heard the directory that asks.
REMEMBERS = PeerStatus()
HEARD_ANOTHER = PeerStatus(heard="d0")


@pytest.mark.parametrize(
    ("said", "others", "patient", "admission"),
    [
        ([], 0, True, Admission.BOOTSTRAP),  # A group of one starts at once.
        ([NEW], 2, True, Admission.WAIT),
        ([NEW], 2, False, Admission.WAIT),  # Of three, both others.
        ([NEW, NEW], 2, True, Admission.BOOTSTRAP),
        ([NEW, HEARD_ME], 2, True, Admission.BOOTSTRAP),
        ([HEARD_ME, HEARD_ME], 2, True, Admission.BOOTSTRAP),
        ([REMEMBERS], 2, True, Admission.JOIN),
        ([NEW, REMEMBERS], 2, True, Admission.JOIN),
        ([NEW, HEARD_ANOTHER], 2, True, Admission.JOIN),  # It was heard, and lost its disk since.
        ([NEW, NEW, NEW], 4, True, Admission.WAIT),
        ([NEW, NEW, NEW], 4, False, Admission.BOOTSTRAP),
        ([NEW, NEW], 4, False, Admission.WAIT),
        ([NEW, NEW, NEW, REMEMBERS], 4, False, Admission.JOIN),
    ],
)
def test_a_new_directory_votes_only_in_a_new_group(
    said: list[PeerStatus], others: int, patient: bool, admission: Admission
) -> None:
    """Under an old uuid it would vote again, for a master that lacks what the lost directory had acknowledged."""
    assert admit_new("d1", said, others=others, wait_for_all=patient) is admission


def test_a_log_that_ends_before_what_was_acknowledged_is_refused() -> None:
    """A restored image of a master's disk forgets acknowledged writes as an empty one does."""
    check_not_outdated("/m", 1, [REMEMBERS, PeerStatus(term=3, index=10)], term=3, last_index=10)
    for term, last_index in ((3, 9), (2, 10)):
        with pytest.raises(CorruptData, match="older copy"):
            check_not_outdated("/m", 1, [REMEMBERS, PeerStatus(term=3, index=10)], term=term, last_index=last_index)
