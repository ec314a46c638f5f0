"""The one loop in which tasks call a user's function for each record, batch or group.

    items ─► concurrently, in a guard, or one after another ─► groups of results

The kinds of functions differ in their arguments and results, which a `CallStyle` describes. Timing, the error policy
and concurrency are the same for all. `itertools.chain` flattens the groups, so no code of ours runs for each result.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, starmap
from typing import Any, Protocol

import msgspec

from jobrunner.engine.functions.user_function import TimedCalls, UserFunction

Application = Callable[[Callable[..., Any], Iterator[Any]], Iterable[Any]]  # Calls a function for items, lazily.
ResultGroups = Iterator[Iterable[Any]]  # The results of one or more calls each, in the order of the input.


class Guard(Protocol):
    """Applies `on_error` and `retries`. See `runtime/record_errors.py`."""

    def run(
        self,
        function: UserFunction,
        calls: TimedCalls,
        apply: Application,
        records: Iterator[object],
        *,
        may_yield: bool,
    ) -> ResultGroups: ...


class CallStyle(msgspec.Struct, frozen=True, kw_only=True):
    """How to call one kind of function, and to read its results."""

    apply: Application
    may_yield: bool = True  # A result may be an iterator that runs more of the function's code.
    # A guard holds results until their call has ended, and meanwhile the function may change an object that it yielded.
    apply_and_copy: Application | None = None
    call_concurrently: Callable[[Iterator[Any]], ResultGroups] | None = None  # It applies the guard itself.


def make_calls(
    function: UserFunction, style: CallStyle, parts: Iterable[Iterable[Any]], guard: Guard | None = None
) -> ResultGroups:
    """Call a function for the items of all parts. If there are several parts, each must have a length hint."""
    calls = TimedCalls(function.call, function.label, returns_iterable=style.may_yield)
    if function.is_concurrent:
        assert style.call_concurrently is not None
        return style.call_concurrently(chain.from_iterable(parts))
    if guard is not None:
        apply = style.apply_and_copy or style.apply
        return guard.run(function, calls, apply, chain.from_iterable(parts), may_yield=style.may_yield)
    return starmap(style.apply, chain.from_iterable(map(calls.runs, parts)))
