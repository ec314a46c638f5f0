"""Timeouts and retries for the requests to an Iceberg catalog. pyiceberg has neither."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import TypeVar

from pyiceberg.exceptions import (
    BadRequestError,
    ForbiddenError,
    OAuthError,
    RESTError,
    ServiceUnavailableError,
    TooManyRequestsError,
    UnauthorizedError,
)
from requests.exceptions import RequestException, SSLError
from sqlalchemy.exc import OperationalError

from jobrunner.data.storage import retries
from jobrunner.lakehouse.format.table import describe_error

T = TypeVar("T")

REJECTIONS = (BadRequestError, UnauthorizedError, ForbiddenError, OAuthError)
TIMEOUT_S = 60.0


def send_once(request: Callable[[], T]) -> T:
    """Send a request and return its result. After a TimeoutError, the request may still take effect.

    The request runs in a thread, because the catalogs' client libraries have no common way to set a timeout.
    """
    response: Future[T] = Future()

    def send() -> None:
        try:
            response.set_result(request())
        except BaseException as error:
            response.set_exception(error)

    thread = threading.Thread(target=copy_context().run, args=[send], name="catalog", daemon=True)
    thread.start()
    thread.join(TIMEOUT_S)
    if not response.done():
        raise TimeoutError(f"the catalog did not answer within {TIMEOUT_S:g} s")
    return response.result()


def send_with_retries(catalog: str, request: Callable[[], T]) -> T:
    """Like `send_once`, for a request that changes nothing and can therefore be repeated after a transient error."""

    def attempt() -> T:
        try:
            return send_once(request)
        except (*REJECTIONS, SSLError):
            raise
        except (RequestException, RESTError, OperationalError) as error:
            is_busy = isinstance(error, ServiceUnavailableError | TooManyRequestsError)
            headers = getattr(getattr(error.__cause__, "response", None), "headers", {})
            retry_after = headers.get("Retry-After")
            raise retries.TransientError(describe_error(error), is_busy=is_busy, retry_after=retry_after) from error

    return retries.send(f"catalog://{catalog}", attempt)
