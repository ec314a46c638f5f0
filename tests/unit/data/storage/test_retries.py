"""The retry policy, on a clock that only its pauses advance."""

from collections.abc import Callable
from email.utils import formatdate

import pytest

from jobrunner.data.storage import retries
from jobrunner.data.storage.retries import TransientError, report_delays_to, send
from jobrunner.data.storage.traffic import REQUESTS, REQUESTS_MAX, RETRIES, traffic

URL = "s3://lake/a"
BUSY = TransientError("503 SlowDown", is_busy=True)


class Clock:
    def __init__(self) -> None:
        self.pauses: list[float] = []
        self.sleep = self.pauses.append
        self.monotonic = self.time = lambda: sum(self.pauses)

    def failing(self, error: Exception, *, until_s: float = float("inf")) -> Callable[[], str]:
        def request() -> str:
            if self.monotonic() < until_s:
                raise error
            return "answer"

        return request


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(retries, "time", clock)
    monkeypatch.setattr(retries, "_servers", {})
    monkeypatch.setattr(retries, "_listeners", [])
    return clock


def test_a_minute_of_throttling_is_survived_and_explained(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    reasons = []
    report_delays_to(lambda reason, seconds: reasons.append(reason))
    before = traffic.counts()
    assert send(URL, clock.failing(BUSY, until_s=60)) == "answer"
    counted = traffic.counts() - before
    assert counted[REQUESTS] - 1 == counted[RETRIES] == len(set(clock.pauses)) < 60
    assert reasons[0] == "s3://lake is throttling requests or restarting: 503 SlowDown"
    assert 1 <= caplog.text.count(reasons[0]) <= 5


def test_concurrency_falls_while_throttled_and_recovers(clock: Clock) -> None:
    send(URL, clock.failing(BUSY, until_s=60))
    assert retries._servers["s3://lake"].limit < 2
    for _ in range(200):
        send(URL, str)
    assert retries._servers["s3://lake"].limit == REQUESTS_MAX


@pytest.mark.parametrize(("header", "seconds"), [("7", 7), (formatdate(30, usegmt=True), 30), ("soon", 0)])
def test_retry_after_is_obeyed(clock: Clock, header: str, seconds: int) -> None:
    send(URL, clock.failing(TransientError("429", is_busy=True, retry_after=header), until_s=1e-6))
    assert seconds < clock.pauses[0] < seconds + 0.1


def test_untrusted_certificate_is_not_retried(clock: Clock) -> None:
    requests = pytest.importorskip("requests")
    error = requests.exceptions.SSLError("[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed")
    with pytest.raises(requests.exceptions.SSLError):
        send(URL, clock.failing(error))
    assert clock.pauses == []


@pytest.mark.parametrize(
    ("error", "low_s", "high_s"), [(BUSY, 170, 180), (ConnectionResetError(), 1, 6), (PermissionError(), 0, 0)]
)
def test_retries_end(clock: Clock, error: Exception, low_s: int, high_s: int) -> None:
    with pytest.raises(OSError):
        send(URL, clock.failing(error))
    assert low_s <= clock.monotonic() <= high_s
