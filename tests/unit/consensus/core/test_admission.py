"""Tests for the admission check of a starting master."""

import pytest

from jobrunner.consensus.core.admission import Admission, PeerStatus, admit_new, check_not_outdated
from jobrunner.support.errors import CorruptData

NEW = PeerStatus(new="d2")
SAW_ME = PeerStatus(seen_at_bootstrap="d1")  # Bootstrapped after seeing the requester's directory.
REMEMBERS = PeerStatus()
SAW_ANOTHER = PeerStatus(seen_at_bootstrap="d0")


@pytest.mark.parametrize(
    ("said", "others", "patient", "admission"),
    [
        # A single member starts immediately.
        ([], 0, True, Admission.BOOTSTRAP),
        ([NEW], 2, True, Admission.WAIT),
        ([NEW], 2, False, Admission.WAIT),  # In a group of three, both peers must respond.
        ([NEW, NEW], 2, True, Admission.BOOTSTRAP),
        ([NEW, SAW_ME], 2, True, Admission.BOOTSTRAP),
        ([SAW_ME, SAW_ME], 2, True, Admission.BOOTSTRAP),
        ([REMEMBERS], 2, True, Admission.JOIN),
        ([NEW, REMEMBERS], 2, True, Admission.JOIN),
        # The requester has lost its disk since.
        ([NEW, SAW_ANOTHER], 2, True, Admission.JOIN),
        ([NEW, NEW, NEW], 4, True, Admission.WAIT),
        ([NEW, NEW, NEW], 4, False, Admission.BOOTSTRAP),
        ([NEW, NEW], 4, False, Admission.WAIT),
        ([NEW, NEW, NEW, REMEMBERS], 4, False, Admission.JOIN),
    ],
)
def test_new_directory_votes_only_in_new_group(
    said: list[PeerStatus], others: int, patient: bool, admission: Admission
) -> None:
    """Under its old UUID, it could elect a master that lacks entries which the lost directory had acknowledged."""
    assert admit_new("d1", said, others=others, wait_for_all=patient) is admission


def test_log_missing_acknowledged_entries_is_rejected() -> None:
    """A restored disk image loses acknowledged writes just like an empty disk."""
    check_not_outdated("/m", 1, [REMEMBERS, PeerStatus(term=3, index=10)], term=3, last_index=10)
    for term, last_index in ((3, 9), (2, 10)):
        with pytest.raises(CorruptData, match="older copy"):
            check_not_outdated("/m", 1, [REMEMBERS, PeerStatus(term=3, index=10)], term=term, last_index=last_index)
