"""Exponential backoff."""

from jobrunner.support.backoff import Backoff


def test_pauses_double_up_to_limit() -> None:
    backoff = Backoff(first_s=0.5, max_s=3)
    assert [backoff.pause_s(earlier) for earlier in (0, 1, 2, 3, 10**9)] == [0.5, 1, 2, 3, 3]
