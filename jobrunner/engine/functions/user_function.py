"""Invocation of user functions and validation of their results.

    map, combine, reduce, setup(), close()   an iterable of (key, value) pairs; with Count(), also of keys
    the same for a @batch function           a table
    the last function of a job               the above, or rows, or a table with any columns

A generator may also return pairs, which follow those that it yielded.

Only unambiguous results are accepted. Otherwise the error shows the value and suggests a fix. The caller adds the
function's name.
"""

import copy
import inspect
import os
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from itertools import accumulate, chain, dropwhile, filterfalse, groupby, starmap, takewhile
from types import GeneratorType
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from jobrunner.engine.functions.aggregate import is_fold
from jobrunner.engine.functions.context import PROGRESS_S, task
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.reducers import Count
from jobrunner.engine.functions.slot_state import slot_state  # What a job keeps in this process between tasks.
from jobrunner.engine.functions.timing import FunctionTimer
from jobrunner.engine.functions.traits import FunctionTraits, has_slot_setup, is_async, is_stage_function, traits_of
from jobrunner.support.annotations import signature_of
from jobrunner.support.bytecode import returns_only_none
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.spec.notes import FUNCTION_CHARS_MAX, FunctionLabel
from jobrunner.support.system.imports import pa

if TYPE_CHECKING:
    from jobrunner.engine.graph.stages import StageFunctions

Item = TypeVar("Item")
# Divides records into groups. Each comes with its length if all of its calls have already succeeded, and otherwise 0.
Prefetch = Callable[[Iterator[object]], Iterator[tuple[int, Iterator[object]]]]

# These need no validation.
_PLAIN_ITERABLES = frozenset({list, set, frozenset, zip, chain, type({}.items())})

_STRING_TYPES = (str, bytes, bytearray, memoryview)
_ITERATORS_WITH_CALLBACKS = (map, filter, starmap, filterfalse, takewhile, dropwhile, accumulate, groupby)
_ONE_ROW_HINT = "for one row write `yield row`, or return [row]"
AWAIT_HINT = "define the function itself with `async def`, and await this; functools.partial() binds arguments"


class BadPair(TaskError):
    """A map, combine or reduce function emitted an item that is not a (key, value) pair."""


class BadResult(BadPair):
    """A function returned an ambiguous result or one that is not an iterable of pairs."""


class UserFunction(msgspec.Struct, frozen=True):
    """A user function prepared for one attempt, with no state from earlier attempts."""

    name: str
    call: Callable[..., Any]
    setup: Callable[[], Any] | None = None
    close: Callable[[], Any] | None = None
    is_plain_generator: bool = False  # A generator function without a return value. It needs no validation.
    traits: FunctionTraits = FunctionTraits()
    allows_bare_keys: bool = False  # The function feeds Count(), so it may emit keys without values.
    is_async: bool = False  # `call` returns a coroutine or an async generator. See runtime/async_calls.py.
    limits: CallLimits = CallLimits()  # Rate and concurrency. `call` enforces the rate, unless `is_concurrent`.
    label: FunctionLabel | None = None  # The name under which its time is reported. None for jobrunner's own functions.
    is_isolated: bool = False  # `call` waits for a child process, even if the function is async.
    set_up_again: Callable[[], None] | None = None  # Repeats `setup_slot()`. No call may be running.
    prefetch: Prefetch | None = None  # Makes the calls for many records at once. `call` then returns their outcomes.

    @property
    def is_concurrent(self) -> bool:
        return (self.is_async or self.limits.in_threads) and not self.is_isolated

    def run_setup(self) -> Iterable[Any]:
        """Run setup() and return its pairs or tables. Raises BadResult."""
        return self.items(self.setup(), "setup()") if self.setup else ()

    def run_close(self) -> Iterable[Any]:
        """Run close() and return its pairs or tables. Raises BadResult."""
        return self.items(self.close(), "close()") if self.close else ()

    def with_setup_and_close(self, body: Iterable[Any]) -> Iterator[Any]:
        """Lazily yield the pairs of setup(), then `body`, then the pairs of close()."""
        return chain.from_iterable(self._setup_body_and_close(body))

    def _setup_body_and_close(self, body: Iterable[Any]) -> Iterator[Iterable[Any]]:
        yield self.run_setup()
        yield body
        yield self.run_close()

    def results(self, call: Callable[[object], Any], records: Iterable[object]) -> Iterator[Iterable[Any]]:
        """Yield the result of `call` for each record, skipping None. Raises BadResult."""
        # The code of a generator that is known to have no return value.
        checked_code = None
        # map() would mistake a StopIteration from user code for the end.
        for record in records:
            result = call(record)
            cls = type(result)
            if (cls is GeneratorType and result.gi_code is checked_code) or cls in _PLAIN_ITERABLES:
                yield result
            elif cls is GeneratorType and returns_only_none(result.gi_code):
                checked_code = result.gi_code
                yield result
            elif result is not None:
                yield items_of(result, allows_bare_keys=self.allows_bare_keys)

    def items(self, result: object, origin: str = "") -> Iterable[Any]:
        """Return the pairs or tables in the result of a call. Raises BadResult."""
        if self.traits.gives == "tables":
            return _tables(result, origin)
        return items_of(result, origin, allows_bare_keys=self.allows_bare_keys)


class TimedCalls:
    """One stream of calls of a function, whose time is reported under `label`.

    If `returns_iterable` is true, the caller iterates over each result, which may run the function's code too.
    """

    def __init__(
        self, call: Callable[..., Any], label: FunctionLabel | None, *, returns_iterable: bool, is_setup: bool = False
    ) -> None:
        self._call = call
        self._is_reported = label is not None
        self._returns_iterable = returns_iterable
        self._timer = FunctionTimer(label, is_setup=is_setup)

    def call(self, *arguments: object) -> Any:
        if not self._is_reported:
            return self._call(*arguments)
        result = self._timer.call(self._call, *arguments)
        if not self._returns_iterable:
            return result
        if type(result) is GeneratorType and returns_only_none(result.gi_code):
            return self._timer.items(result)
        if type(result) is GeneratorType:
            return self._chain_return(result)
        if isinstance(result, _ITERATORS_WITH_CALLBACKS):
            return self._timer.items(until_exhausted(result))
        return result

    def _chain_return(self, generator: Generator[object, None, object]) -> Generator[object, None, object]:
        returned = []

        def items() -> Iterator[object]:
            returned.append((yield from generator))

        yield from self._timer.items(items())
        return returned.pop()

    def runs(self, items: Iterable[Item]) -> Iterator[tuple[Callable[..., Any], Iterator[Item]]]:
        """Yield (function, consecutive items to call it with). For a sample of the items, the function is timed."""
        if not self._is_reported:
            yield self._call, iter(items)
            return
        for is_sample, run in self._timer.runs(items):
            if is_sample:
                yield self.call, run
            else:
                yield self._call, run


def items_of(result: Any, origin: str = "", *, allows_bare_keys: bool = False) -> Iterable[Any]:
    """Return a function's result as pairs or bare keys, without validating individual items.

    None means no pairs. `origin` names the result's origin in error messages, such as "setup()". Raises BadResult.
    """
    if type(result) in _PLAIN_ITERABLES:
        return result  # type: ignore[no-any-return]
    if result is None:
        return ()
    if type(result) is GeneratorType:
        if returns_only_none(result.gi_code):
            return result
        return _chain_return(result, origin, allows_bare_keys)
    if isinstance(result, _ITERATORS_WITH_CALLBACKS):
        return until_exhausted(result)
    remedy = _suggest_fix(result, allows_bare_keys=allows_bare_keys)
    if remedy is None:
        return result  # type: ignore[no-any-return]
    expected = "keys" if allows_bare_keys else "(key, value) pairs"
    raise BadResult(f"expected an iterable of {expected}, or None; {_describe_result(result, origin)}: {remedy}")


def _chain_return(generator: Generator[object, None, object], origin: str, allows_bare_keys: bool) -> Iterator[object]:
    result = yield from generator
    # True and False are treated as a status.
    if result is not None and not isinstance(result, bool):
        origin = f"a return statement of {origin or 'the generator'}"
        yield from items_of(result, origin, allows_bare_keys=allows_bare_keys)


def _is_plain_generator(function: object) -> bool:
    """Return True for a generator without a return value. Capturing one needs a frame that slows down every pair."""
    code = getattr(function, "__code__", None)
    return inspect.isgeneratorfunction(function) and code is not None and returns_only_none(code)


def _suggest_fix(result: object, *, allows_bare_keys: bool) -> str | None:
    """Return a suggested fix, or None if the result is valid."""
    single = "`yield key, value`, or return [(key, value)]"
    if allows_bare_keys:
        single = "`yield key`, or return [key]"

    if inspect.iscoroutine(result) or inspect.isasyncgen(result):
        return AWAIT_HINT
    # Iterating over a DataFrame would yield its column names.
    if hasattr(result, "columns"):
        return "only a @batch function may return tables, and they must be pyarrow tables"
    # Iterating over a pydantic model would yield its fields as pairs.
    if hasattr(type(result), "model_dump"):
        return _ONE_ROW_HINT
    if hasattr(type(result), "__dataclass_fields__") and not isinstance(result, Iterable):
        return _ONE_ROW_HINT

    if isinstance(result, _STRING_TYPES) or not isinstance(result, Iterable):
        return f"for a single result, write {single}"
    if isinstance(result, Mapping):
        if allows_bare_keys:
            return "to emit its keys, return list(result)"
        return f"return its .items(); {_ONE_ROW_HINT}"
    if isinstance(result, tuple) and (len(result) == 2 or (allows_bare_keys and result)):  # One pair, or two items?
        return f"for a single result, write {single}; for several, return a list of them"
    return None


def until_exhausted(items: Iterable[object]) -> Iterator[object]:
    """Yield from an iterator that calls user code, without mistaking a StopIteration from that code for the end."""
    take = iter(items).__next__
    while True:
        try:
            item = take()
        except StopIteration as end:
            frame = None
            if end.__traceback__ is not None:
                frame = end.__traceback__.tb_next
            while frame is not None and frame.tb_next is not None:
                frame = frame.tb_next
            if frame is None or frame.tb_frame.f_code.co_name == "__next__":
                # The iterator itself is exhausted.
                return
            raise  # Becomes a RuntimeError, as in any generator.
        yield item


def _tables(result: object, origin: str = "") -> Iterable[Any]:
    """Return the result of a batch function as an iterable of at most one table."""
    if result is None:
        return ()
    if isinstance(result, pa.RecordBatch | pa.Table):
        return (result,)
    remedy = "return a single table; pa.concat_tables() combines several"
    raise BadResult(f"expected a pa.RecordBatch or pa.Table, or None; {_describe_result(result, origin)}: {remedy}")


def _describe_result(result: object, origin: str) -> str:
    got = f"got {result!r:.200} of type {type(result).__name__}"
    if origin:
        return f"{got} from {origin}"
    return got


def prepare_function(function: Any, role: str, *, allows_bare_keys: bool = False) -> UserFunction:
    """Prepare a function for an attempt: instantiate a class, copy a callable object, or use a function as is.

    This runs user code. `role` is the argument or method that took the function, such as "reduce" or "filter".
    """
    if inspect.isroutine(function):
        return _prepare_routine(function, role, allows_bare_keys)
    call: Callable[[Callable[[], Any]], Any] = call_and_await
    # An async class may open connections anywhere, which needs a running event loop.
    if is_async(function):
        call = slot_state().call_in_loop
    label = function_label(function, role)
    set_up = partial(FunctionTimer(label, is_setup=True).call, call)
    create = partial(set_up, function if isinstance(function, type) else partial(copy.deepcopy, function))
    instance = create()

    close_slot = getattr(instance, "close_slot", None)
    if inspect.isgeneratorfunction(close_slot) or inspect.isasyncgenfunction(close_slot):
        raise BadResult(f"{function_name(function)}: close_slot() cannot yield; emit records from close() instead")
    set_up_again = None
    if has_slot_setup(instance):
        set_up_again = partial(slot_state().set_up_again, function, instance, create, set_up)
        slot_state().set_up(function, instance, lambda method: _check_slot_setup(set_up(method), function))

    def hook(name: str) -> Callable[[], Any] | None:
        method = getattr(instance, name, None)
        if method is None:
            return None
        is_iterable = traits_of(instance).gives != "tables"
        return TimedCalls(partial(call, method), label, returns_iterable=is_iterable, is_setup=name == "setup").call

    method = getattr(type(instance), "__call__", None)  # noqa: B004 - inspected, not called
    per_record = instance
    if inspect.isfunction(method):
        per_record = instance.__call__  # Saves a lookup per record.
    return UserFunction(
        name=function_name(function),
        call=per_record,
        setup=hook("setup"),
        close=hook("close"),
        is_plain_generator=_is_plain_generator(method),
        traits=traits_of(instance),
        allows_bare_keys=allows_bare_keys,
        is_async=is_async(instance),
        label=label,
        set_up_again=set_up_again,
    )


def function_label(function: object, role: str) -> FunctionLabel | None:
    """Return a label with a name such as "parse (job.py:4)", or None for one of jobrunner's own functions."""
    while isinstance(function, partial):
        function = function.func
    if str(getattr(function, "__module__", "")).startswith("jobrunner."):
        return None
    _, bracket, place = function_name(function).partition(" (")
    name = f"{short_name(function)}{bracket}{place}"[:FUNCTION_CHARS_MAX]
    # A file name may be in any encoding.
    if not name.isprintable():
        name = ascii(name)[1:-1]
    return FunctionLabel(role, name, is_async=is_async(function), has_slot_setup=has_slot_setup(function))


def short_name(function: object) -> str:
    """Return a name such as "parse", "lambda" or "Embed"."""
    while isinstance(function, partial):
        function = function.func
    qualified_name = function_name(function).partition(" (")[0]
    return qualified_name.rpartition(".")[2].strip("<>")


def has_callable_instances(cls: type) -> bool:
    """Return whether tasks call an instance of a class. Any other class, such as `int`, is itself the function."""
    return any("__call__" in vars(base) for base in cls.__mro__)


def check_constructor(function: object, role: str) -> None:
    """Raise SpecError for a class that tasks would instantiate, if its constructor needs arguments."""
    if not (isinstance(function, type) and has_callable_instances(function)):
        return

    try:
        # Some native classes have no signature.
        with suppress(ValueError):
            signature_of(function, follow_wrapped=False).bind()
    except TypeError:
        name = function.__name__
        raise SpecError(f"{role}: {name}() needs arguments; pass an object, {name}(...)") from None


def prepare_callable(function: object, role: str) -> UserFunction:
    """Like `prepare_function`, but also accept a class that is itself the function."""
    if isinstance(function, type) and not has_callable_instances(function):
        return UserFunction(function_name(function), function, label=function_label(function, role))
    return prepare_function(function, role)


def call_and_await(method: Callable[[], Any]) -> Any:
    result = method()
    if inspect.iscoroutine(result) or inspect.isasyncgen(result):
        return slot_state().call_in_loop(lambda: result)
    return result


def _check_slot_setup(result: object, function: object) -> None:
    # A generator's body does not run until it is iterated.
    if inspect.isgenerator(result):
        raise BadResult(f"{function_name(function)}: setup_slot() cannot yield; emit pairs from setup() instead")


def with_limits(function: UserFunction, limits: CallLimits | None) -> UserFunction:
    if limits is None:
        return function
    function = msgspec.structs.replace(function, limits=limits)
    is_rate_limited = bool(limits.rate) and (function.is_async or not limits.is_async_only)
    if function.label:
        label = msgspec.structs.replace(
            function.label, is_async=function.is_concurrent, is_rate_limited=is_rate_limited
        )
        function = msgspec.structs.replace(function, label=label)
    if function.is_concurrent or not is_rate_limited:
        return function
    call = function.call
    limiter = slot_state().limiter(limits)
    progress = task().progress

    def limited(record: object) -> object:
        while (delay_s := limiter.take()) != 0:
            if delay_s is None:
                # The reserved permits are used up or have expired.
                limiter.renew()
            else:
                time.sleep(min(delay_s, PROGRESS_S))
            progress()
        return call(record)

    return msgspec.structs.replace(function, call=limited)


@lru_cache(maxsize=16)
def _prepare_routine(function: Any, role: str, allows_bare_keys: bool) -> UserFunction:
    """Prepare a plain function. Cached, because inspection is slow relative to a short attempt."""
    return UserFunction(
        name=function_name(function),
        call=function,
        is_plain_generator=_is_plain_generator(function),
        traits=traits_of(function),
        allows_bare_keys=allows_bare_keys,
        is_async=is_async(function),
        label=function_label(function, role),
    )


def forward(pair: tuple[Any, Any]) -> Iterator[tuple[Any, Any]]:
    """Emit a pair unchanged. This is the map function of stages that only repartition or write their input."""
    yield pair


def combiner_of(stage: "StageFunctions") -> Any:
    if is_fold(stage.reduce):
        return stage.reduce
    return stage.combine


# Prepares a function to run in a child process if necessary. It takes the arguments of `prepare_with_isolation`.
Isolation = Callable[[object, str, Callable[[Any], UserFunction], float, CallLimits], UserFunction]
_isolation: Isolation | None = None


def set_isolation(isolation: Isolation) -> None:
    """Let this process run functions in child processes. See runtime/isolated_calls.py."""
    global _isolation
    _isolation = isolation


def prepare_with_isolation(
    function: object, role: str, prepare: Callable[[Any], UserFunction], timeout_s: float, limits: CallLimits | None
) -> UserFunction:
    """Return `prepare(function)`. It runs in a child process if it has a timeout, or if its task has crashed."""
    if _isolation is None or function is forward or is_stage_function(function):
        return prepare(function)
    return _isolation(function, role, prepare, timeout_s, limits or CallLimits())


def prepare_map(stage: "StageFunctions", timeout_s: float = 0.0) -> UserFunction:
    """Prepare a stage's map function. It may emit bare keys if they are only counted."""
    prepare = partial(prepare_function, role="map", allows_bare_keys=isinstance(combiner_of(stage), Count))
    if traits_of(stage.map).takes == "records":
        function = prepare_with_isolation(stage.map, "map", prepare, timeout_s, stage.limits)
    else:
        function = prepare(stage.map)
    return with_limits(function, stage.limits)


def function_name(function: object) -> str:
    """Return a function's display name, such as `words (wordcount.py:4)`."""
    name = getattr(function, "__qualname__", None) or getattr(function, "__name__", None) or type(function).__qualname__
    code = getattr(function, "__code__", None)
    if code:
        return f"{name} ({os.path.basename(code.co_filename)}:{code.co_firstlineno})"
    return str(name)
