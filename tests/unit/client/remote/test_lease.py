"""The client's view of a lease, which must always expire before the masters' does."""

import pytest

from jobrunner.client.remote.lease import Lease, LeaseState


@pytest.fixture
def lease() -> Lease:
    return Lease(10.0, sent_at=100.0, grace_s=5.0)


def test_lease_is_measured_from_keepalive_send_time(lease: Lease) -> None:
    """Measuring from a slow response would let the client rely on a lease that the masters have expired."""
    lease.confirmed(sent_at=102.0, now=110.9)
    assert lease.state(110.99) is LeaseState.HELD
    assert lease.state(111.0) is LeaseState.IN_DOUBT


def test_lease_reserves_tenth_of_ttl_for_clock_drift(lease: Lease) -> None:
    """The masters' clock may run faster than ours."""
    assert lease.state(108.9) is LeaseState.HELD
    assert lease.state(109.0) is LeaseState.IN_DOUBT


def test_confirmation_restores_lease_in_doubt(lease: Lease) -> None:
    """An election must not cause every lock to be lost."""
    assert lease.state(112.0) is LeaseState.IN_DOUBT
    lease.confirmed(sent_at=111.0, now=112.0)
    assert lease.state(112.0) is LeaseState.HELD


def test_lost_lease_stays_lost(lease: Lease) -> None:
    """Another client may have held the lock in the meantime."""
    assert lease.state(114.0) is LeaseState.LOST
    lease.confirmed(sent_at=113.9, now=114.0)
    assert lease.state(114.0) is LeaseState.LOST


def test_confirmation_after_unobserved_expiry_is_ignored(lease: Lease) -> None:
    """A paused process may handle the response before it checks the lease."""
    lease.confirmed(sent_at=113.0, now=200.0)
    assert lease.state(113.5) is LeaseState.LOST


def test_old_confirmation_does_not_change_expiry(lease: Lease) -> None:
    """Responses may arrive in any order."""
    lease.confirmed(sent_at=105.0, now=106.0)
    lease.confirmed(sent_at=101.0, now=107.0)
    assert lease.state(113.9) is LeaseState.HELD
    lease.confirmed(sent_at=100.0, now=114.5)
    assert lease.state(114.5) is LeaseState.IN_DOUBT


def test_session_end_loses_lease_immediately(lease: Lease) -> None:
    """This applies both when held and when in doubt."""
    lease.ended()
    assert lease.state(100.0) is LeaseState.LOST


def test_lease_outlasts_lost_keepalives(lease: Lease) -> None:
    # Two keepalives may be lost.
    assert lease.keepalive_s * 3 < 9.0
