"""The `@batch` and `@whole_split` decorators, for map functions that process many records per call.

    @batch
    def words(lines: pa.RecordBatch) -> pa.RecordBatch | pa.Table: ...

The function receives a few megabytes of lines in the string column `line`. It returns None or a table with the columns
`key` and `value`, of any Arrow types that convert to keys and values. With reduce=Count(), `value` is optional. Batch
boundaries depend only on the input.

    @whole_split
    def totals(lines: Iterator[str]) -> Iterator[tuple[str, int]]: ...

The function is called once per task with all records of the split, and may yield pairs at any time. This avoids a
function call per record. Any state that it accumulates must fit in the attempt's memory.

User modules import this module, so it must not import anything heavy.
"""

import inspect
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import msgspec
from msgspec.structs import replace

if TYPE_CHECKING:
    from jobrunner.support.spec.error_policy import ErrorPolicy

_TRAITS = "__jobrunner__"

# A stage function is called once in each task, with its whole input, and returns an iterator. The runtime adapts all
# other functions to this convention.
Takes = Literal[
    "records",  # Of a source, or the pairs of one-to-one edges.
    "lists",  # The same in the lists that the reader gives.
    "batches",  # The same as Arrow record batches.
    "columns",  # Record batches without positions. In a reduce stage: plain columns `key` and `value`, sorted by key.
    "rows",  # The batches of shuffle rows of one-to-one edges, not decoded.
    "groups",  # In a reduce stage: (key, values) for each key.
    "stored",  # A list with the StoredBatches of each one-to-one or shuffle edge, whose source gives "partitioned".
]
Gives = Literal[
    "records",  # Pairs, or rows for an output.
    "tables",  # The same as Arrow tables: pairs if the columns are `key` and `value`, and otherwise rows.
    "columns",  # Tables of pairs with plain columns: each has only strings, only bytes, only numbers or only None.
    "rows",  # Batches of shuffle rows.
    "batches",  # Record batches of rows for an output.
    "partitioned",  # Tuples (partition, record batch) for later stages. The batches must not change afterwards.
]
PAIR_TABLES: tuple[Gives, ...] = ("tables", "columns")  # The kinds that hold pairs as Arrow columns.

Function = TypeVar("Function")


class FunctionTraits(msgspec.Struct, frozen=True):
    """What the runtime must know about a function. A decorator or a class puts it in the attribute `__jobrunner__`."""

    is_batch: bool = False
    takes: Takes | None = None  # Set for a stage function.
    gives: Gives = "records"
    functions: tuple[Any, ...] | None = None  # Set for a chain of a dataset's operators: the user's functions in it.
    policies: "tuple[ErrorPolicy, ...]" = ()  # Of those functions.
    stops_early: bool = False  # It ends each task after its first results, as for a dataset's `limit`.
    takes_headers: bool = False  # The values of the key None go to every task of this reduce function, and come first.


def traits_of(function: object) -> FunctionTraits:
    traits = getattr(function, _TRAITS, None)
    if isinstance(traits, FunctionTraits):  # A proxy or a mock has every attribute.
        return traits
    return FunctionTraits()


def batch(function: Function) -> Function:
    """Mark a map function, or a class with `__call__`, as taking record batches."""
    setattr(function, _TRAITS, replace(traits_of(function), is_batch=True, gives="tables"))
    return function


def is_batch(function: object) -> bool:
    return traits_of(function).is_batch


def whole_split(function: Function) -> Function:
    """Mark a map function, or a class with `__call__`, as taking an iterator over all records of a split."""
    return stage_function("records", "records")(function)


def stage_function(takes: Takes, gives: Gives) -> Callable[[Function], Function]:
    """Mark one of jobrunner's own functions as a stage function."""

    def mark(function: Function) -> Function:
        setattr(function, _TRAITS, replace(traits_of(function), takes=takes, gives=gives))
        return function

    return mark


def takes_split(function: object) -> bool:
    """Return whether this is a stage function."""
    return traits_of(function).takes is not None


def takes_of(function: object) -> Takes:
    traits = traits_of(function)
    if traits.is_batch:
        return "batches"
    return traits.takes or "records"


def is_fused(function: object) -> bool:
    """Return whether a stage's function is a chain of a dataset's operators."""
    return traits_of(function).functions is not None


def user_functions(function: object) -> tuple[Any, ...]:
    """Return the user's functions that a stage's function calls: itself, unless it is a chain of fused functions."""
    functions = traits_of(function).functions
    if functions is None:
        return (function,)
    return functions


def is_async(function: object) -> bool:
    """Return whether a function, or the `__call__` method of a class or an object, is defined with `async def`."""
    while isinstance(function, partial):
        function = function.func
    if callable(function) and not inspect.isroutine(function):
        if not isinstance(function, type):
            function = type(function)
        function = function.__call__
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def has_slot_setup(function: object) -> bool:
    """Return whether this is a class or an object with a `setup_slot` method."""
    return callable(getattr(function, "setup_slot", None))
