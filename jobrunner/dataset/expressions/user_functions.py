"""`apply`, the expression that calls a user's function. Unlike the rest of the tree, it depends on `engine`."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Never

from jobrunner.dataset.expressions.arguments import BatchFormat, check_batch_format, parse_type
from jobrunner.dataset.expressions.tree import Expression, FunctionCall, column_or_value
from jobrunner.engine.functions.traits import is_async
from jobrunner.engine.functions.user_function import short_name
from jobrunner.engine.graph.limits import read_expensive
from jobrunner.engine.shipping.loop_variables import Bindings, note_variables
from jobrunner.support.error_text import nearest
from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    import pyarrow as pa

_OPTIONS_OF_MAP = frozenset(
    {"on_error", "retries", "retry_delay", "timeout", "concurrency", "rate_limit", "cpus", "memory", "gpus"}
)


def apply(
    fn: Callable[..., object],
    *columns: Expression | str,
    type: pa.DataType | str | None = None,
    batch_format: BatchFormat | None = None,
    expensive: bool = False,
    **unsupported: Never,
) -> Expression:
    """Call a Python function for each row, or for whole columns.

    Args:
        fn: A function, or a callable object or class, which may have `setup_slot()`. It must not be async or yield.
        *columns: The names or expressions whose values, including None, are the arguments of `fn`. Only these are
            converted to Python.
        type: The pyarrow type of the results, or its alias. It is required. A result that does not fit fails the job.
        batch_format: With "polars" or "pandas", `fn` gets a series for each column, and returns one of the same length.
            With "arrow" or "numpy", those are arrays. A call has any part of the rows, so `fn` must not combine rows.
        expensive: As in `Dataset.map`. Inside `when`, `coalesce` or `fill_null`, their result is what is stored.
        **unsupported: Refused. For `on_error`, `retries`, resources and the like, pass the function to `Dataset.map`.

    Examples:
        >>> jr.from_items([{"n": 255}]).select(x=jr.apply(hex, "n", type="string")).collect()
        [{'x': '0xff'}]
    """
    for name in unsupported:
        if name in _OPTIONS_OF_MAP:
            raise SpecError(f"apply() has no {name}=; pass a function of the whole row to map(function, {name}=...)")
        raise TypeError(f"apply: unknown option {name!r}{nearest(name, ['type', 'batch_format', 'expensive'])}")
    if not callable(fn):
        raise SpecError(f"apply() takes a function, followed by its columns, not {fn!r:.200}")
    if is_async(fn):
        raise SpecError(f"apply: {short_name(fn)} is async; pass it to map() instead")
    if inspect.isgeneratorfunction(fn):
        raise SpecError(f"apply: {short_name(fn)} yields; return a list, and explode() the column")
    if hasattr(fn, "setup") or hasattr(fn, "close"):
        raise SpecError(f"apply: {short_name(fn)} has setup() or close(); use setup_slot(), or pass it to map()")
    if type is None:
        raise SpecError(f'apply: name the type of the results of {short_name(fn)}, as in type="string"')

    options: dict[str, object] = {"type": parse_type("apply", type)}
    if batch_format is not None:
        check_batch_format("apply", batch_format)
        if not columns:
            raise SpecError("apply: batch_format= needs at least one column")
        options["batch_format"] = batch_format

    if read_expensive(expensive):
        options["expensive"] = True

    # Record the loop variables that `fn` uses, to detect whether they change before the run.
    note_variables(fn)
    return FunctionCall("apply", tuple(map(column_or_value, columns)), options, fn, short_name(fn), Bindings([fn]))
