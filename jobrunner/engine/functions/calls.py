"""The one loop in which tasks call a user's function for each record, batch or group.

    items ─► concurrently, in a guard, or one after another ─► groups of results

The kinds of functions differ in their arguments and results, which a `CallStyle` describes. Timing, the error policy
and concurrency are the same for all. `itertools.chain` flattens the groups, so no code of ours runs for each result.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, Protocol

import msgspec

from jobrunner.engine.functions.context import task
from jobrunner.engine.functions.timing import function_times
from jobrunner.engine.functions.user_function import TimedCalls, UserFunction
from jobrunner.support.spec.error_policy import ErrorPolicy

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
    records_in: Callable[[Any], int] | None = None  # The size of an item that is a batch.


def make_calls(
    function: UserFunction,
    style: CallStyle,
    parts: Iterable[Iterable[Any]],
    guard: Guard | None = None,
    policy: ErrorPolicy | None = None,
) -> ResultGroups:
    """Call a function for the items of all parts. If there are several parts, each must have a length hint.

    The records are counted under the `policy`, even without a guard: a resumed run may add `on_error`, and reuse this
    task. Its error rate would be too high without them.
    """
    calls = TimedCalls(function.call, function.label, returns_iterable=style.may_yield)
    # `expensive=` could not divide the one call of a stage function, and does not cover a combiner.
    label = function.label
    has_pace = label is not None and label.role != "combine" and not function.traits.is_stage_function
    counter = function_times.new_counter(label if has_pace else None, style.records_in)

    if function.is_concurrent:
        assert style.call_concurrently is not None
        yield from style.call_concurrently(counter.counted(chain.from_iterable(parts)))
    elif guard is not None:
        items = counter.counted(chain.from_iterable(parts))
        yield from guard.run(function, calls, style.apply_and_copy or style.apply, items, may_yield=style.may_yield)
    else:
        for call, items in chain.from_iterable(map(calls.runs, parts)):
            yield style.apply(call, counter.counted(items))

    if policy is not None and guard is None:
        task().bad_records.calls_of(policy).records += counter.records
