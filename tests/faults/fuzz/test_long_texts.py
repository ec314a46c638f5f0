"""Long, repetitive error texts must not stall a master."""

import pytest

from jobrunner.protocol.secret_masking import sanitize


@pytest.mark.parametrize(
    "unit",
    ["a.", "a", "://a:", "://?a=", "?a", "token=", "'token=", "-u a", "eyJ", " ", "token=,", "http://a", "Cookie:",
     "a: str", "TOKEN_"],
)  # fmt: skip
@pytest.mark.ci_cases("a.", "://a:", "token=")
def test_sanitizing_takes_linear_time(unit: str) -> None:
    """It runs on the leader's event loop. In quadratic time, these would exceed the timeout of the tests."""
    assert sanitize(unit * 300_000)
