"""The interface of aggregates, which both users and the built-in reducers implement.

    value ─► start ─► state ─► add ─► serialize ─► shuffle ─► deserialize ─► merge ─► finish ─► result

A *state* is a partial result. These methods are enough on every path; a kernel is only a faster way to the same result.

Clients import this module early, so it must not import pyarrow or numpy.
"""

from collections.abc import Iterable, Iterator
from copy import copy
from functools import reduce
from inspect import isgeneratorfunction
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeGuard

from jobrunner.engine.functions.traits import is_async
from jobrunner.support.errors import SpecError
from jobrunner.support.expression_advice import POLARS_STANDS_ALONE

if TYPE_CHECKING:
    import pyarrow as pa

_METHODS = ("start", "add", "merge", "finish", "serialize", "deserialize")
_FUNCTION_HOOKS = ("setup", "setup_slot", "close", "close_slot")


class FieldExpression(Protocol):
    """A dataset expression. This is a protocol because `engine` may not import `dataset`."""

    def is_not_null(self) -> object: ...


class _NoneOnInstances:
    """A default that the class itself does not show, so that a dataclass can still require the attribute."""

    def __get__(self, instance: object, owner: type) -> None:
        if instance is None:
            raise AttributeError("only instances have this attribute")


class Aggregate:
    """The base class of reducers whose partial results, or *states*, are combined in the map tasks.

    A subclass must define `start` and `merge`. It may define `add`, `finish`, `serialize` with `deserialize`, and
    `result_type`. The other members are internal. It may have parameters of its own. One state must fit in memory.

    In a dataset, it reads `field`, a column name or an expression, or else whole records. None is skipped there, and a
    group without values gives None. As the `reduce` of a job, it takes no field, and receives all values.

    Attributes:
        result_type: The pyarrow type of a dataset's results, or its alias. A result that does not fit fails the job.
            Without it, the aggregated rows have no schema.

    Examples:
        >>> class SumOfSquares(jr.Aggregate):
        ...     result_type = "float64"
        ...
        ...     def start(self, value):
        ...         return float(value) ** 2
        ...
        ...     def merge(self, left, right):
        ...         return left + right
        >>> jr.from_items([{"volts": 3}, {"volts": 4}]).aggregate(energy=SumOfSquares("volts")).collect()
        [{'energy': 25.0}]
    """

    # A subclass need not call `__init__`.
    field: str | FieldExpression | None = _NoneOnInstances()  # type: ignore[assignment]
    result_type: "pa.DataType | str | None" = None

    def __init__(self, field: str | FieldExpression | None = None) -> None:
        self.field = field
        _check_field(self)

    def __repr__(self) -> str:
        argument = "" if self.field is None else f"field={self.field!r}"
        return f"{type(self).__name__}({argument})"

    # --- the fold ---

    def start(self, value: Any) -> Any:
        """Return the state of one `value`. It must copy a value that `merge` would change."""
        raise NotImplementedError

    def merge(self, left: Any, right: Any) -> Any:
        """Combine two states, associatively. `left` is from rows before `right`, and may be changed and returned."""
        raise NotImplementedError

    def add(self, state: Any, value: Any) -> Any:
        """Return `state` with one more `value`. Define it if there is a faster way than `start` and `merge`."""
        return self.merge(state, self.start(value))

    def finish(self, state: Any) -> Any:
        """Return the result for the `state` of a whole group. By default, that is the state itself."""
        return state

    def serialize(self, state: Any) -> Any:
        """Convert a `state` that cannot be pickled to a value that can, such as bytes."""
        return state

    def deserialize(self, data: Any) -> Any:
        """Return the state for which `serialize` has returned `data`."""
        return data

    def fold_values(self, values: list[Any]) -> Any:
        """Return the state of one or more `values`, which are in row order."""
        return reduce(self.add, values[1:], self.start(values[0]))

    def merge_states(self, states: Iterable[Any]) -> Any:
        """Combine one or more `states`, which are in row order."""
        return reduce(self.merge, states)

    def fold_group(self, key: object, values: Iterable[Any]) -> Any:
        """Like `fold_values`, for a stream of the `values` of a job's `key`, which errors may name."""
        rest = iter(values)
        return reduce(self.add, rest, self.start(next(rest)))

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
        """Yield (key, result) as a reduce function does, or nothing if there are no values."""
        self.check_in_job("reduce")
        rest = iter(values)
        if first := list(islice(rest, 1)):
            yield key, self.finish(self.fold_group(key, chain(first, rest)))

    # --- what planners and tasks may assume; the defaults are right for any fold ---

    # The order of the values matters, apart from rounding and the choice among equal values.
    depends_on_order: ClassVar[bool] = True
    ranks_values: ClassVar[bool] = False  # It puts values in order, so their type must have one.
    chooses_value: ClassVar[bool] = False  # Each state, and the result, is one of the values.
    adds_values: ClassVar[bool] = False  # It sums the values, which may be arrays.
    state_may_grow: ClassVar[bool] = True  # A state may become larger with each value.
    combines_in_jobs: ClassVar[bool] = True  # If false, a job shuffles all values, and calls it for each key.
    # These errors mean that a value is unsuitable. They are reported with that value instead of a traceback.
    value_errors: ClassVar[tuple[type[Exception], ...]] = ()

    @property
    def reads_values(self) -> bool:
        """Whether the result depends on more than the number of records."""
        return True

    @property
    def skips_none(self) -> bool:
        """Whether a dataset leaves out the values that are None."""
        return True

    def empty_result(self) -> object:
        """Return a dataset's result for a group without values."""
        return None

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | str | None":
        """Return the result's type for `value_type`, where None means unknown. Raises TypeError with a reason."""
        return self.result_type

    def check_in_job(self, keyword: str) -> None:
        """Raise SpecError unless a job can take the aggregate as its argument `keyword`."""
        if self.field is not None:
            raise SpecError(
                f"{keyword}= cannot be {self}, which takes a field name only in Dataset.groupby(...).aggregate(...); "
                f"yield the field as the value, and use {without_field(self)}"
            )

    if not TYPE_CHECKING:  # A `__getattr__` would slow down every call of a method.

        @property
        def over(self):
            """Raise AttributeError, because only some built-in reducers are window functions."""
            fix = "use groupby(key).aggregate(), and join() its result"
            raise AttributeError(f"only Sum, Count, Mean, Min and Max have over(); for {type(self).__name__}, {fix}")

        def _refuse_as_expression(self, *operands):
            name = type(self).__name__
            raise TypeError(
                f"{name}() is a reducer, not an expression; name its result as in aggregate(x={name}(...)), and "
                "compute with that column in with_columns()"
            )

        __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = _refuse_as_expression
        __truediv__ = __rtruediv__ = _refuse_as_expression


def is_fold(function: object) -> TypeGuard[Aggregate]:
    """Return whether the shuffle itself applies a job's reduce or combine function, by merging states."""
    return isinstance(function, Aggregate) and function.combines_in_jobs


def defines(aggregate: Aggregate, method: str) -> bool:
    """Return whether an aggregate replaces a method of the base class."""
    function = getattr(getattr(aggregate, method), "__func__", None)
    return function is not getattr(Aggregate, method)


def without_field(aggregate: Aggregate) -> Aggregate:
    duplicate = copy(aggregate)
    # The class may be a frozen dataclass.
    object.__setattr__(duplicate, "field", None)
    return duplicate


def check_aggregate(aggregate: Aggregate) -> None:
    """Raise SpecError if tasks could not run an aggregate, as when its class lacks a method."""
    name = type(aggregate).__name__
    _check_field(aggregate)

    required = {"start": "value", "merge": "left, right"}
    if defines(aggregate, "serialize") or defines(aggregate, "deserialize"):
        required |= {"serialize": "state", "deserialize": "data"}
    for method, parameters in required.items():
        if not defines(aggregate, method):
            raise SpecError(f"the aggregate {name} lacks a method; define {method}(self, {parameters})")

    for method in _METHODS:
        function = getattr(aggregate, method)
        if not callable(function) or is_async(function) or isgeneratorfunction(function):
            raise SpecError(f"{name}.{method} must be a method that returns its result, without async or yield")

    for hook in _FUNCTION_HOOKS:
        if callable(getattr(aggregate, hook, None)):
            raise SpecError(f"{name}.{hook}() would never be called, because an aggregate has no such hook; remove it")


def _check_field(aggregate: Aggregate) -> None:
    field = aggregate.field
    if type(field).__module__.startswith("polars."):
        raise SpecError(POLARS_STANDS_ALONE)

    is_expression = hasattr(type(field), "is_not_null")
    if not (is_expression or isinstance(field, str | None)):
        name = type(aggregate).__name__
        raise SpecError(f"{name}() takes the name of one field, an expression, or nothing, not {field!r:.200}")
