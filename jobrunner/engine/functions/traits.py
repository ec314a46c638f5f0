"""How the runtime calls a function: how often, with which input, and for which kind of results.

An ordinary function is called for each record, batch or key. A *stage function* is called once with its task's whole
input, and returns an iterator. User modules import this module, so it must not import anything heavy.
"""

import inspect
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import msgspec
from msgspec.structs import replace

if TYPE_CHECKING:
    from jobrunner.engine.functions.rate_limit import CallLimits
    from jobrunner.support.spec.error_policy import ErrorPolicy

_TRAITS = "__jobrunner__"

Takes = Literal[
    # Python values. In a reduce stage, each is (key, values).
    "records",
    "lists",  # Records in the lists that the reader produces.
    # Arrow record batches. Pairs are in the columns `key` and `value`.
    "batches",
    # A list of iterables of record batches, exactly as the parent stages stored them.
    "stored",
]
Gives = Literal[
    "records",  # Python values: pairs, or rows for an output.
    # Lists of rows for an output: dicts of plain values, which nothing will modify.
    "row_lists",
    # Arrow tables, which hold pairs if their columns are `key` and `value`, and otherwise rows.
    "tables",
    "batches",  # Record batches of rows for an output, whatever their columns.
    # Tuples (partition, record batch) for later stages. The batches must not change afterwards.
    "partitioned",
    # Pairs that are already encoded. See shuffle/kernels/columns.py.
    "shuffle_rows",
]
Function = TypeVar("Function")


class FunctionTraits(msgspec.Struct, frozen=True):
    """What the runtime must know about a function. A decorator or a class puts it in the attribute `__jobrunner__`."""

    takes: Takes = "records"
    gives: Gives = "records"
    is_stage_function: bool = False
    # It runs a Hadoop Streaming program: input files may be split, input positions are untracked, and it yields pairs.
    runs_program: bool = False
    functions: tuple[Any, ...] | None = None  # For a fused chain of dataset operators, the user's functions in it.
    policies: "tuple[ErrorPolicy, ...]" = ()  # The error policies of `functions`.
    with_timeout: tuple[object, ...] = ()  # Those of `functions` that have a timeout.
    with_cache: tuple[object, ...] = ()  # Those of `functions` that are called only for rows without a stored answer.
    cache_directories: tuple[str, ...] = ()  # The URLs of their answers.
    is_rescan: bool = False  # Another stage reads the same source, and its records are those that count as read.
    has_expensive_calls: bool = False  # Whether `is_expensive` holds for one of `functions`, given its options.
    stops_early: bool = False  # It stops reading once it has enough results, as a dataset's `limit` does.
    stores_results: bool = False  # It ends with an expensive function, and passes its kept records to the next stage.
    result_policy: "ErrorPolicy | None" = None  # That of the user's function whose results it stores or writes.
    batch_rows: int = 1  # The largest number of rows that one of `functions` asks to get in each call.
    row_adding_steps: int = 0  # The steps of a fused chain that may give more rows than they take.


def traits_of(function: object) -> FunctionTraits:
    traits = getattr(function, _TRAITS, None)
    # A proxy or a mock has every attribute.
    if isinstance(traits, FunctionTraits):
        return traits
    return FunctionTraits()


def set_traits(function: Function, **changes: object) -> Function:
    setattr(function, _TRAITS, replace(traits_of(function), **changes))
    return function


def stage_function(*, takes: Takes, gives: Gives, runs_program: bool = False) -> Callable[[Function], Function]:
    return partial(set_traits, takes=takes, gives=gives, is_stage_function=True, runs_program=runs_program)


def is_stage_function(function: object) -> bool:
    return traits_of(function).is_stage_function


def is_batch(function: object) -> bool:
    """Return whether a function is decorated with `@batch`."""
    traits = traits_of(function)
    return traits.gives == "tables" and not traits.runs_program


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
    """Return whether a class or object has state that lasts as long as a slot."""
    return callable(getattr(function, "setup_slot", None)) or has_slot_close(function)


def has_slot_close(function: object) -> bool:
    return callable(getattr(function, "close_slot", None))


def is_expensive(function: object, limits: "CallLimits | None" = None, policy: "ErrorPolicy | None" = None) -> bool:
    """Return whether a user's function or its options show that its calls are slow, paid for or unreliable."""
    is_limited = limits is not None and bool(limits.is_expensive or limits.concurrency or limits.rate)
    is_unreliable = policy is not None and bool(policy.retries or policy.timeout_s)
    return is_limited or is_unreliable or is_async(function) or has_slot_setup(function)
