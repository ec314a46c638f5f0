"""Timeouts and retries for the requests to an Iceberg catalog. pyiceberg has neither."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from pyiceberg.exceptions import BadRequestError, ForbiddenError, OAuthError, RESTError, UnauthorizedError
from requests.exceptions import RequestException, SSLError
from sqlalchemy.exc import OperationalError

from jobrunner.support.backoff import Backoff

T = TypeVar("T")

REJECTIONS = (BadRequestError, UnauthorizedError, ForbiddenError, OAuthError)
TIMEOUT_S = 60.0

_READS_MAX = 10
_READING_MAX_S = 150.0  # No retry starts later than this.
_BACKOFF = Backoff(first_s=0.02, max_s=0.5)


def send_once(request: Callable[[], T]) -> T:
    """Return the result of a request. Raises its error, or TimeoutError, after which it may still take effect.

    Each kind of catalog has its own client library, so only a thread can limit the wait for all of them.
    """
    answer: Future[T] = Future()

    def send() -> None:
        try:
            answer.set_result(request())
        except BaseException as error:
            answer.set_exception(error)

    thread = threading.Thread(target=send, name="catalog", daemon=True)
    thread.start()
    thread.join(TIMEOUT_S)
    if not answer.done():
        raise TimeoutError(f"the catalog did not answer within {TIMEOUT_S:g} s")
    return answer.result()


def send_with_retries(request: Callable[[], T]) -> T:
    """Like `send_once`, for a request that changes nothing and can therefore be repeated after a transient error."""
    deadline = time.monotonic() + _READING_MAX_S
    for failures in range(_READS_MAX - 1):
        try:
            return send_once(request)
        except Exception as error:
            if not _is_transient(error) or time.monotonic() > deadline:
                raise
        time.sleep(_BACKOFF.pause_s(failures))
    return send_once(request)


def _is_transient(error: Exception) -> bool:
    if isinstance(error, (*REJECTIONS, SSLError)):
        return False
    return isinstance(error, TimeoutError | RequestException | RESTError | OperationalError)
