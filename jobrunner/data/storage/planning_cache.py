"""A cache of listings, table snapshots and tests of a store's features, so that planning requests each only once.

Planning may use a snapshot that is no longer the latest, because the commit checks everything again. Commits use this
cache only for a fixed version. Planning may fill it ahead of time, to prefetch results.
"""

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, TypeVar

from jobrunner.data.storage.traffic import BackgroundCall

T = TypeVar("T")

_calls = ContextVar[dict[Hashable, BackgroundCall[Any]]]("calls")


@contextmanager
def planning_cache_scope() -> Iterator[None]:
    token = _calls.set({})
    try:
        yield
    finally:
        _calls.reset(token)


def cached_for_planning(key: Hashable, call: Callable[[], T]) -> T:
    """Return `call()`. Within `planning_cache_scope`, the result or error is cached by `key`."""
    cached_call: BackgroundCall[T] = _calls.get({}).setdefault(key, BackgroundCall(call, is_deferred=True))
    return cached_call.result()


def clear_planning_cache() -> None:
    _calls.get({}).clear()
