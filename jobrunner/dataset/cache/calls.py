"""The calls of a function with a cache, for the rows that have no answer.

    rows ─► make_calls ─► arguments ─► the function ─► encoded answers ─► the store
            in the slot                in the slot, or in a child         in the slot

Rate limits, retries, concurrency and timeouts are those of any other function. An answer reaches the store when its
call ends. Waiting for its turn in the output would lose all answers behind a slow call in a kill.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any

import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.dataset.cache.arguments import Arguments
from jobrunner.dataset.cache.encoding import encode_answer
from jobrunner.dataset.cache.options import CacheOptions
from jobrunner.dataset.cache.reads import FileRule, WatchedCall, start_watching
from jobrunner.dataset.cache.store import Store
from jobrunner.dataset.expressions.frames import check_row_order, values_in
from jobrunner.dataset.operators.chain import Application
from jobrunner.dataset.operators.functions import refuse_unawaited
from jobrunner.dataset.plan.graph import HIDDEN_PREFIX
from jobrunner.engine.functions.calls import CallStyle, ResultGroups, make_calls
from jobrunner.engine.functions.context import UnknownSplit, current_call
from jobrunner.engine.functions.user_function import UserFunction, prepare_callable, prepare_with_isolation, with_limits
from jobrunner.engine.runtime.cursor import TracedBatch
from jobrunner.engine.runtime.record_errors import ErrorGuard
from jobrunner.support.errors import NonRetryableError

KEY_COLUMN = f"{HIDDEN_PREFIX}cache_key"


class CachedApplication(Application, frozen=True, kw_only=True):
    """An operator that calls a function with a cache."""

    cache: CacheOptions
    arguments: Arguments

    may_yield = False

    @property
    def cache_directory(self) -> str:
        return self.cache.directory


class Caller:
    """The function of one attempt. Creating this object runs `setup_slot()`."""

    def __init__(self, step: CachedApplication, store: Store) -> None:
        assert step.policy is not None
        self._policy = step.policy
        self._arguments = step.arguments
        self._cache = step.cache
        self._store = store

        prepare = partial(_prepare, step.cache)
        prepared = prepare_with_isolation(step.function, "map", prepare, self._policy.timeout_s, step.limits)
        self._function = with_limits(prepared, step.limits)

    def outcomes(self, rows: pa.RecordBatch) -> Iterator[bytes | str]:
        """Lazily yield the answer for each row, or the reason of a failure that `on_error` tolerates."""
        is_awaited = self._function.is_async and self._function.is_concurrent
        # A child that makes many calls for one request would hold back their answers.
        function = replace(self._function, call=self._call_async if is_awaited else self._call, prefetch=None)

        guard = None
        if not self._policy.is_default:
            guard = ErrorGuard(self._policy, function.limits, set_up_again=function.set_up_again, gives_reasons=True)

        size = self._cache.batch_size
        batches = (TracedBatch(rows.slice(start, size), start, RecordReader()) for start in range(0, len(rows), size))
        call_concurrently = partial(self._call_concurrently, function, guard)
        style = CallStyle(apply=_call_in_turn, call_concurrently=call_concurrently, records_in=_rows_in)
        return chain.from_iterable(make_calls(function, style, [batches], guard))

    def _call_concurrently(
        self, function: UserFunction, guard: ErrorGuard | None, batches: Iterator[TracedBatch]
    ) -> ResultGroups:
        from jobrunner.engine.runtime.async_calls import AsyncCalls  # Lazy: asyncio is slow to import.

        return AsyncCalls(function, convert_result=iter, convert_item=iter, guard=guard).run(batches)

    def _call(self, batch: TracedBatch) -> list[bytes]:
        return self._stored(batch, self._function.call(self._arguments_for(batch)))

    async def _call_async(self, batch: TracedBatch) -> list[bytes]:
        return self._stored(batch, await self._function.call(self._arguments_for(batch)))

    def _arguments_for(self, batch: TracedBatch) -> tuple[object, ...]:
        if self._cache.batch_format:
            return self._arguments.as_columns(batch.rows, self._cache.batch_format)
        (arguments,) = self._arguments.of_rows(batch.rows)
        return arguments

    def _stored(self, batch: TracedBatch, answers: list[bytes]) -> list[bytes]:
        keys = batch.rows.column(KEY_COLUMN).to_pylist()
        if len(answers) != len(keys):
            problem = f"the function must return one value for each of {len(keys)} rows, but gave {len(answers)}"
            raise NonRetryableError(f"apply: {problem}")
        for key, answer in zip(keys, answers, strict=True):
            self._store.add(key, answer)
        return answers


def _call_in_turn(call: Callable[[TracedBatch], list[bytes]], batches: Iterator[TracedBatch]) -> Iterator[bytes]:
    for batch in batches:
        yield from call(batch)


def _rows_in(batch: TracedBatch) -> int:
    return len(batch.rows)


# --- in the process of the function ----------------------------------------------------------------------------------


def _prepare(cache: CacheOptions, function: object) -> UserFunction:
    """Prepare a function to take a tuple of arguments, and to return a list of encoded answers."""
    rule = None if cache.covered is None else FileRule(cache.covered)
    variables = None if cache.variables is None else frozenset(cache.variables)
    start_watching()
    with _watched(rule, variables, arguments=()):
        prepared = prepare_callable(function, "map")

    def call(arguments: tuple[object, ...]) -> list[bytes]:
        with _watched(rule, variables, arguments):
            result = prepared.call(*arguments)
        return _encoded(result, cache)

    async def call_async(arguments: tuple[object, ...]) -> list[bytes]:
        with _watched(rule, variables, arguments):
            result = await prepared.call(*arguments)
        return _encoded(result, cache)

    return replace(prepared, call=call_async if prepared.is_async else call)


@contextmanager
def _watched(rule: FileRule | None, variables: frozenset[str] | None, arguments: tuple[object, ...]) -> Iterator[None]:
    """Raise NonRetryableError if the block needs more than the arguments, or has an effect that hits would lack."""
    call = WatchedCall(UnknownSplit(files=0), deque(), rule, arguments, variables)
    token = current_call.set(call)
    try:
        yield
    finally:
        current_call.reset(token)

    if call.named_rows:
        name, _ = call.named_rows[0]
        problem = f"named_output({name!r}) would lack the rows of stored answers"
        raise NonRetryableError(f"cache: {problem}; return them, and write them in a later step")
    if call.forbidden_file:
        raise NonRetryableError(
            f"cache: the function reads {call.forbidden_file}, and would keep its answers after that file has changed. "
            "Name it in depends_on=[...], or take it from read_files(), which makes its content part of the key. "
            "If no answer depends on it, pass depends_on=[]"
        )
    if name := call.forbidden_variable:
        raise NonRetryableError(
            f"cache: the function looks up the environment variable {name} by a computed name, and would keep its "
            f'answers after a change. Pass env=["{name}"], or env={{"{name}": None}} if it should be absent'
        )


def _encoded(result: Any, cache: CacheOptions) -> list[bytes]:
    refuse_unawaited(result, "cache")
    if cache.batch_format == "pandas":
        check_row_order(result)
    values = values_in(result) if cache.batch_format else [result]
    return [encode_answer(value, is_typed=cache.is_typed) for value in values]
