"""Calling the user's function in an `apply` expression."""

import inspect
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice, repeat, starmap

import pyarrow as pa

from jobrunner.data.columns.arrow import batch_of, python_values
from jobrunner.data.columns.object_reuse import copy_if_mutable
from jobrunner.data.columns.rows import column_of
from jobrunner.data.columns.types import ColumnTypeError
from jobrunner.dataset.expressions.arrays import convert_rows, repeated
from jobrunner.dataset.expressions.errors import NoResult
from jobrunner.dataset.expressions.frames import check_row_order, column_in, to_batch_format
from jobrunner.engine.functions.context import OutsideTask, task
from jobrunner.engine.functions.timing import FunctionTimer, function_times
from jobrunner.engine.functions.user_function import AWAIT_HINT, UserFunction
from jobrunner.support.errors import NonRetryableError

_CALLS_PER_REPORT_MAX = 64  # The maximum number of calls between two progress reports.

# If the calls between two reports take longer than this, report again after a single call.
_REPORT_INTERVAL_S = 0.001


def call_for_rows(function: UserFunction, columns: Sequence[pa.Array], length: int, data_type: pa.DataType) -> pa.Array:
    """Call a function with the values of each row, and return the results as `data_type`.

    Raises NoResult with the index of the row that failed. Its `__cause__` is the function's exception, if any.
    """
    arguments = [convert_rows(python_values, repeated(column, length)) for column in columns]
    if arguments:
        calls: Iterator[object] = map(function.call, *arguments)
    else:
        calls = starmap(function.call, repeat((), length))

    # Copy nested results, because the function may reuse one mutable object.
    if data_type.num_fields or isinstance(data_type, pa.BaseExtensionType):
        calls = map(copy_if_mutable, calls)

    function_times.new_counter(function.label).add(length)
    results: list[object] = []
    try:
        FunctionTimer(function.label).call(_collect, calls, results, length)
    except Exception as error:
        raise NoResult(len(results), f"the function raised {type(error).__name__}: {error}") from error

    try:
        array: pa.Array = convert_rows(partial(_result_column, data_type), results)
    except NoResult as failure:
        result = results[failure.row]
        if inspect.iscoroutine(result):
            raise NoResult(failure.row, f"the function returned a coroutine: {AWAIT_HINT}, in map()") from None
        raise NoResult(failure.row, f"the result {result!r:.200} does not fit type={data_type}: {failure}") from None
    return array


def call_for_columns(
    function: UserFunction, columns: Sequence[pa.Array], length: int, data_type: pa.DataType, batch_format: str
) -> pa.Array:
    """Call a function once with whole columns, and return its column as `data_type`.

    Raises NonRetryableError for a bad result.
    """
    named = {f"column_{position}": repeated(column, length) for position, column in enumerate(columns)}
    table = to_batch_format(batch_of(named, length), batch_format, method="apply")

    function_times.new_counter(function.label).add(length)
    returned = FunctionTimer(function.label).call(function.call, *(table[name] for name in named))
    if batch_format == "pandas":
        check_row_order(returned)

    result = column_in(returned, data_type)
    if len(result) != length:
        raise NonRetryableError(
            f"apply: the function must return one value for each of {length} rows, but gave {len(result)}"
        )

    with suppress(OutsideTask):
        task().progress()
    return result


def _result_column(data_type: pa.DataType, results: Sequence[object]) -> pa.Array:
    try:
        return column_of(results, data_type)
    except ColumnTypeError as error:
        raise ColumnTypeError(error.reason or str(error)) from None


def _collect(calls: Iterator[object], results: list[object], length: int) -> None:
    """Append the results of `calls` to `results`, a few at a time for speed, and report progress in between."""
    context = None
    with suppress(OutsideTask):
        context = task()
    calls_per_report = 1
    while len(results) < length:
        expected_count = min(len(results) + calls_per_report, length)
        started = time.monotonic()
        results.extend(islice(calls, calls_per_report))
        if len(results) < expected_count:
            # `extend` has mistaken a StopIteration for the end of `calls`.
            raise RuntimeError("the function raised StopIteration")
        if time.monotonic() - started < _REPORT_INTERVAL_S:
            calls_per_report = min(2 * calls_per_report, _CALLS_PER_REPORT_MAX)
        else:
            calls_per_report = 1
        if context is not None:
            context.progress()
