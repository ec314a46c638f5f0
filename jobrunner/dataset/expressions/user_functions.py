"""`apply`, the expression that calls a user's function. Unlike the rest of the tree, it depends on `engine`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from os import PathLike
from typing import TYPE_CHECKING, Any

from jobrunner.dataset.expressions.arguments import BatchFormat, check_batch_format, parse_type
from jobrunner.dataset.expressions.tree import CachedCall, Expression, FunctionCall, column_or_value
from jobrunner.engine.functions.traits import is_async
from jobrunner.engine.functions.user_function import short_name
from jobrunner.engine.graph.limits import read_expensive
from jobrunner.engine.shipping.loop_variables import Bindings, note_variables
from jobrunner.support.error_text import nearest
from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    import pyarrow as pa

_OPTIONS_OF_MAP = frozenset(
    {"on_error", "retries", "retry_delay", "timeout", "concurrency", "rate_limit", "cpus", "memory", "gpus", "labels"}
)
_OWN_OPTIONS = ("type", "batch_format", "batch_size", "expensive", "cache", "keep_answers")
_BATCH_SIZE = 1_024


def apply(
    fn: Callable[..., object],
    *columns: Expression | str,
    type: pa.DataType | str | None = None,
    batch_format: BatchFormat | None = None,
    expensive: bool = False,
    cache: str | PathLike[str] | None = None,
    keep_answers: str | bool = False,
    batch_size: int | None = None,
    **options_of_map: Any,
) -> Expression:
    """Call a Python function for each row, or for whole columns.

    Args:
        fn: A function, or a callable object or class, which may have `setup_slot()`. It must not yield, and may be
            async only with `cache`.
        *columns: The names or expressions whose values, including None, are the arguments of `fn`. Only these are
            converted to Python.
        type: The pyarrow type of the results, or its alias. It is required. A result that does not fit fails the job,
            unless `on_error` sets its row aside.
        batch_format: With "polars" or "pandas", `fn` gets a series for each column, and returns one of the same length.
            With "arrow" or "numpy", those are arrays. A call has any part of the rows, so `fn` must not combine rows.
        expensive: As in `Dataset.map`. Inside `when`, `coalesce` or `fill_null`, their result is what is stored.
        cache: As in `Dataset.map`, but each result is kept under its arguments alone, and before `type` applies.
            The expression must then be a whole column of `select` or `with_columns`.
        keep_answers: As in `Dataset.map`.
        batch_size: With `cache` and `batch_format`, the most rows in one call, by default 1,024. Hits are left out.
        **options_of_map: Only with `cache`: `concurrency`, `rate_limit`, `on_error`, `retries`, `retry_delay`,
            `timeout`, `cpus`, `gpus`, `labels` and `memory`, as in `Dataset.map`. `on_error` drops the whole row.

    Examples:
        >>> jr.from_items([{"n": 255}]).select(x=jr.apply(hex, "n", type="string")).collect()
        [{'x': '0xff'}]
    """
    for name in options_of_map.keys() - _OPTIONS_OF_MAP:
        raise TypeError(f"apply: unknown option {name!r}{nearest(name, [*_OWN_OPTIONS, *sorted(_OPTIONS_OF_MAP)])}")
    if not callable(fn):
        raise SpecError(f"apply() takes a function, followed by its columns, not {fn!r:.200}")
    if cache is None:
        _check_without_cache(fn, options_of_map, has_cache_options=keep_answers is not False or batch_size is not None)
    if inspect.isgeneratorfunction(fn):
        raise SpecError(f"apply: {short_name(fn)} yields; return a list, and explode() the column")
    if type is None:
        raise SpecError(f'apply: name the type of the results of {short_name(fn)}, as in type="string"')

    options: dict[str, object] = {"type": parse_type("apply", type)}
    if batch_format is not None:
        check_batch_format("apply", batch_format)
        options["batch_format"] = batch_format
    if not columns and (batch_format is not None or cache is not None):
        raise SpecError(f"apply: {'batch_format' if cache is None else 'cache'}= needs at least one column")

    if read_expensive(expensive):
        options["expensive"] = True

    # Record the loop variables that `fn` uses, to detect whether they change before the run.
    note_variables(fn)
    fields = ("apply", tuple(map(column_or_value, columns)), options, fn, short_name(fn), Bindings([fn]))
    if cache is None:
        return FunctionCall(*fields)
    map_options = {"cache": cache, "keep_answers": keep_answers, **options_of_map}
    return CachedCall(*fields, map_options, _read_batch_size(batch_size, batch_format))


def _check_without_cache(fn: object, options_of_map: Iterable[str], *, has_cache_options: bool) -> None:
    for name in options_of_map:
        fix = f"pass a function of the whole row to map(function, {name}=...)"
        raise SpecError(f"apply() has no {name}= without cache=; {fix}")
    if has_cache_options:
        raise SpecError("apply: keep_answers= and batch_size= have no effect without cache=")
    if is_async(fn):
        raise SpecError(f"apply: {short_name(fn)} is async; pass it to map() instead, or add cache=")
    if hasattr(fn, "setup") or hasattr(fn, "close"):
        raise SpecError(f"apply: {short_name(fn)} has setup() or close(); use setup_slot(), or pass it to map()")


def _read_batch_size(batch_size: int | None, batch_format: BatchFormat | None) -> int:
    if batch_size is None:
        return _BATCH_SIZE if batch_format else 1
    if batch_format is None:
        raise SpecError("apply: batch_size= needs batch_format=, which says how the function takes its columns")
    if isinstance(batch_size, bool) or not isinstance(batch_size, int) or batch_size < 1:
        raise SpecError(f"apply: batch_size= must be an integer of at least 1, not {batch_size!r}")
    return batch_size
