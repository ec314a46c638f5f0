"""The built-in reducers. All but Identity are aggregates: see `aggregate.py`.

The folds here define the results, and take any Python values, such as ints beyond 64 bits. Most also have kernels for
whole columns: `shuffle/kernels/fold.py` for jobs, and `dataset/operators/tables/aggregation.py` for datasets.

Clients import this module early, so it must not import pyarrow or numpy.
"""

import math
from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import fields, is_dataclass
from datetime import date, datetime, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation, localcontext
from functools import lru_cache, reduce
from itertools import chain, islice
from numbers import Integral, Number, Real
from operator import ne
from typing import TYPE_CHECKING, Any

import msgspec

from jobrunner.engine.functions.aggregate import Aggregate, FieldExpression
from jobrunner.support import window_hook
from jobrunner.support.encoding.missing_values import is_missing
from jobrunner.support.errors import SpecError, TaskError
from jobrunner.support.system.imports import LazyModule, pa

if TYPE_CHECKING:
    from jobrunner.data.columns import types as arrow_types
    from jobrunner.dataset.expressions import tree
else:
    arrow_types = LazyModule("jobrunner.data.columns.types")

_NAN = float("nan")
_TYPES_WITHOUT_NAN = frozenset({type(None), bool, int, str, bytes, date, datetime})

# numpy's and pandas' "not a time" compares like a NaN.
_NAT_TYPES = ("datetime64", "NaTType")

_PLAIN_NUMBERS = frozenset({int, float})
_INT64_MAX = (1 << 63) - 1
# The type in which arrays are added and its size in bytes, by numpy's `dtype.kind`.
_WIDE_TYPES = {"b": ("int64", 8), "i": ("int64", 8), "u": ("int64", 8), "f": ("float64", 8), "c": ("complex128", 16)}

# `contains_nan` searches no deeper than this, because values may be cyclic.
_DEPTH_MAX = 16

# The number of values of a group that `fold_group` holds at once.
_CHUNK_VALUES = 4_096

# Minimum precision for a mean of Decimals, as in Python's default context.
_MEAN_DIGITS_MIN = 28

# Python's default rounds sums to 28 digits.
_EXACT = Context(prec=1_000_000, traps=[InvalidOperation, Inexact])


class BadValue(TaskError):
    """A value that cannot be pickled, or that a reducer rejects (fields: `reducer`, and `key` as a repr)."""


def bad_value(reducer: Aggregate, *, key: object, value: object, error: Exception) -> BadValue:
    """Return the error for a value that a job's reducer has rejected."""
    name = type(reducer).__name__
    shown = f"{value!r:.200} of type {type(value).__name__}"
    return BadValue(f"{name}() cannot take value {shown} of key {key!r:.200}: {error}", reducer=name, key=repr(key))


def is_built_in_reducer(value: object) -> bool:
    return isinstance(value, BuiltinReducer | Identity)


class BuiltinReducer(Aggregate):
    """An aggregate that is not user code. Its attributes are its arguments, and its states can be pickled."""

    value_errors = (TypeError,)

    def __init_subclass__(cls) -> None:
        # The inherited shortcuts, such as `fold_values`, would bypass the methods of a user's subclass.
        if not cls.__module__.startswith("jobrunner."):
            raise SpecError(f"{cls.__name__} cannot extend a built-in reducer; make it a subclass of jr.Aggregate")

    def __repr__(self) -> str:
        arguments = [f"{name}={value!r}" for name, value in vars(self).items() if value is not None]
        return f"{type(self).__name__}({', '.join(arguments)})"

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash(type(self))

    @property
    def skips_none(self) -> bool:
        return self.field is not None

    def fold_group(self, key: object, values: Iterable[Any]) -> Any:
        rest = iter(values)
        states: list[object] = []

        def extended(chunk: list[object]) -> object:
            state = self.fold_values(chunk)
            return self.merge(states[0], state) if states else state

        # An array must be added before the iterator can refill it.
        chunk_size = 1 if self.adds_values else _CHUNK_VALUES
        while chunk := list(islice(rest, chunk_size)):
            try:
                states = [extended(chunk)]
            except self.value_errors as error:
                raise bad_value(self, key=key, value=first_rejected_value(chunk, extended), error=error) from error
        return states[0]


class WindowReducer(BuiltinReducer):
    """A reducer that is also a window function."""

    depends_on_order = False
    state_may_grow = False

    def over(
        self,
        partition_by: "tree.WindowKey" = None,
        *more: "str | tree.Expression",
        order_by: "tree.WindowKey" = None,
        descending: bool | Sequence[bool] = False,
    ) -> "tree.Expression":
        """Return an expression that gives each row of a dataset the result for its whole partition.

        `partition_by` is a column name, an expression, or a list of those. By default, all rows are one partition.
        `more` has further parts of it, as in `over("a", "b")`.
        `order_by` and `descending` raise SpecError, because SQL would then compute a running result: use `cum_sum`.

        Examples:
            >>> import pyarrow as pa
            >>> rows = jr.from_arrow(pa.table({"user": ["a", "a", "b"], "n": [5, 5, 7]}))
            >>> rows.select(x=jr.Sum("n").over("user")).to_arrow().to_pydict()
            {'x': [10, 10, 7]}
        """
        function = window_hook.function_for(type(self), self.field)
        return function.over(partition_by, *more, order_by=order_by, descending=descending)


def _check_numbers(reducer: Aggregate, value_type: "pa.DataType", *, allows_bools: bool = True) -> None:
    """Raise TypeError unless a column of this type holds numbers."""
    value_type = arrow_types.value_type(value_type)
    family = arrow_types.family(value_type)
    if family in arrow_types.NUMBERS or pa.types.is_null(value_type) or (allows_bools and value_type == pa.bool_()):
        return

    raise TypeError(f"needs numbers, and cannot take values of the type {value_type}; cast() it")


def _tensor_result_type(reducer: Aggregate, tensor: "pa.FixedShapeTensorType") -> "pa.DataType":
    """Return the type of a result that is computed for each element."""
    return pa.fixed_shape_tensor(
        reducer.result_type_for(tensor.value_type), tensor.shape, tensor.dim_names, tensor.permutation
    )


def _as_addend(value: Any) -> Any:
    """Return a value as an initial sum, in a type whose sums neither wrap around nor lose precision."""
    if type(value) is float or type(value) is int:
        return 0 + value
    if type(value) is Decimal:
        return _EXACT.plus(value)
    if isinstance(value, timedelta):
        if getattr(value, "nanoseconds", 0):
            return value
        # pandas would divide in a coarser unit.
        return timedelta(value.days, value.seconds, value.microseconds)

    kind = _numpy_kind(value)
    if not kind and is_missing(value):
        raise TypeError("it is a missing value, like None")
    if kind == "m":
        # NumPy deprecates adding a duration to a number without a unit.
        return value.copy()

    value = _widened(value)
    total = 0 + value
    if type(total) is Decimal:
        return _EXACT.plus(value)

    if isinstance(total, Integral):
        return int(total)
    return total


def _numpy_kind(value: object) -> str:
    """Return the `dtype.kind` of a numpy scalar, an array or a pandas Series, or "" for any other value."""
    dtype: Any = getattr(value, "dtype", None)
    if not type(dtype).__module__.startswith("numpy"):
        return ""
    kind: str = dtype.kind
    return kind


def _widened(value: Any) -> Any:
    """Convert a numpy number to Python's, and an array of numbers to its widest type. Return others unchanged.

    Raises TypeError for a container that cannot be added exactly.
    """
    kind = _numpy_kind(value)
    if not kind:
        _refuse_inexact_container(value)
    if kind == "O":
        # Already loaded, since the value has one of its types.
        import numpy as np

        return np.frompyfunc(_widened, 1, 1)(value)
    if kind not in _WIDE_TYPES:
        return value
    if not value.ndim:
        return value.item()
    wide_type, wide_bytes = _WIDE_TYPES[kind]
    if value.dtype.itemsize > wide_bytes:  # A long double.
        return value
    if kind == "u" and (value > _INT64_MAX).any():
        return value.astype(object)
    return value if value.dtype == wide_type else value.astype(wide_type)


def _refuse_inexact_container(value: Any) -> None:
    """Raise TypeError for another library's series, data frame or tensor, unless it holds only float64.

    Each library has its own rules for conversion and overflow, and most let integers wrap around silently.
    """
    if not hasattr(value, "__array__"):
        return
    # Check the class, because a data frame exposes its columns as attributes.
    if hasattr(type(value), "dtype"):
        dtypes = [value.dtype]
    else:
        dtypes = getattr(value, "dtypes", [])
    for dtype in dtypes:
        if not str(dtype).lower().endswith("float64"):
            raise TypeError(f"its sums of {dtype} could overflow or lose precision; convert it to a numpy array")


def _add(left: Any, right: Any) -> Any:
    """Add two results of `_as_addend`. NaNs are canonicalized, so that a retried map writes the same bytes."""
    try:
        total = left + right
    except OverflowError:
        # numpy refuses to add a very large Python int to an array of ints.
        kinds = (_numpy_kind(left), _numpy_kind(right))
        if "m" in kinds:
            raise TypeError("the sum does not fit in timedelta64; use a coarser unit") from None
        if "i" not in kinds:
            raise
        return _exact_integers(left) + _exact_integers(right)

    if type(total) is int:
        return total
    if type(total) is float:
        if total == total:
            return total
        return _NAN
    if type(total) is Decimal:
        return _EXACT.add(left, right)

    kind = _numpy_kind(total)
    if kind == "i" and _has_wrapped(left, right, total):
        return _exact_integers(left) + _exact_integers(right)
    if kind == "m" and _has_duration_wrapped(left, right, total):
        raise TypeError(f"the sum does not fit in {total.dtype}; use a coarser unit")
    return total


def _has_wrapped(left: Any, right: Any, total: Any) -> bool:
    """Return whether a sum of int64 arrays has overflowed, in which case its sign differs from both operands'."""
    # For counts, this needs no temporary arrays.
    if type(right) is type(total) and total.size and right.min() >= 0 and total.min() >= 0:
        return False
    return bool((((left ^ total) & (right ^ total)) < 0).any())


def _has_duration_wrapped(left: Any, right: Any, total: Any) -> bool:
    """Return whether a sum of timedelta64 has overflowed. NaT fails every comparison, so it is not an overflow."""
    for operand in (left, right):
        # The conversion of units can overflow, too.
        if _numpy_kind(operand) == "m" and operand.dtype != total.dtype:
            restored = operand.astype(total.dtype).astype(operand.dtype)
            if ((restored != operand) & (operand == operand)).any():
                return True
    zero = total.dtype.type(0, "ns").astype(total.dtype)
    is_too_high = (left > zero) & (right > zero) & ~(total > zero)
    is_too_low = (left < zero) & (right < zero) & ~(total < zero)
    return bool((is_too_high | is_too_low).any())


def _exact_integers(value: Any) -> Any:
    """Convert an array's elements to Python ints, which cannot overflow. Return an int unchanged."""
    if _numpy_kind(value):
        return value.astype(object)
    return value


def _sum_values(values: list[Any]) -> Any:
    types = set(map(type, values))
    if types <= _PLAIN_NUMBERS:
        total = sum(values)
        if total == total:
            return total
    elif types == {Decimal}:
        with localcontext(_EXACT):
            return +sum(values[1:], values[0])
    return reduce(_add, map(_as_addend, values))


class Sum(WindowReducer):
    """The sum of the values. In a dataset, it reads `field`, a column name or an expression, and skips None.

    Ints and Decimals are exact at any size, True counts as 1, and durations give a duration. numpy arrays are added
    element by element: ints exactly, and floats as float64. A sum of floats is reproducible across runs, but its last
    digit may differ from `sum()` over all values. A value that cannot be added fails the job.

    Examples:
        >>> jr.from_items([{"cents": 5}, {"cents": None}, {"cents": 7}]).aggregate(total=jr.Sum("cents")).collect()
        [{'total': 12}]
    """

    adds_values = True

    def start(self, value: object) -> object:
        return _as_addend(value)

    def merge(self, left: object, right: object) -> object:
        return _add(left, right)

    def fold_values(self, values: list[object]) -> object:
        return _sum_values(values)

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        if value_type is None:
            return None

        # Keep the null type, because in another run the column may be a duration or a decimal.
        value_type = arrow_types.value_type(value_type)
        if pa.types.is_null(value_type) or pa.types.is_duration(value_type):
            return value_type
        if arrow_types.is_tensor(value_type):
            return _tensor_result_type(self, value_type)

        _check_numbers(self, value_type)
        if pa.types.is_floating(value_type):
            return pa.float64()
        if not pa.types.is_decimal(value_type):
            return pa.int64()
        if value_type.precision <= arrow_types.DIGITS_MAX:
            return pa.decimal128(arrow_types.DIGITS_MAX, value_type.scale)
        return pa.decimal256(arrow_types.WIDE_DIGITS_MAX, value_type.scale)


class Count(WindowReducer):
    """The number of records. In a dataset, it skips records whose `field`, a column name or an expression, is None.

    In a job, the map function emits bare keys or (key, 1) pairs. Any other pair fails the job, because it could be
    intended as a two-field key. Emit ((first, second), 1) for such a key.

    Examples:
        >>> jr.from_items([{"tip": 5}, {"tip": None}]).aggregate(rows=jr.Count(), tips=jr.Count("tip")).collect()
        [{'rows': 2, 'tips': 1}]
    """

    def start(self, value: object) -> int:
        return 1

    def merge(self, left: int, right: int) -> int:
        return left + right

    def fold_values(self, values: list[object]) -> int:
        return len(values)

    @property
    def reads_values(self) -> bool:
        return self.field is not None

    def empty_result(self) -> int:
        return 0

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        return pa.int64()


def contains_nan(values: list[Any], seen_types: set[type] | None = None) -> bool:
    """Return True if any value is a NaN or NaT, or has one among the items or fields that `<` compares.

    The types that were searched are added to `seen_types`.
    """
    for depth in range(_DEPTH_MAX):
        types: set[Any] = set(map(type, values)) - _TYPES_WITHOUT_NAN
        if not types:
            break
        if seen_types is not None:
            seen_types |= types

        # Drop duplicates, or cyclic references would make the list grow at every level.
        if depth > 1:
            values = list(dict(zip(map(id, values), values, strict=True)).values())

        items: list[Any] = []
        for cls in types:
            instances = [value for value in values if type(value) is cls]
            if issubclass(cls, tuple | list | deque):
                items += chain.from_iterable(instances)
            elif names := _compared_fields(cls):
                items += [getattr(value, name, None) for value in instances for name in names]
            elif (issubclass(cls, Number) or cls.__name__ in _NAT_TYPES) and any(map(ne, instances, instances)):
                return True
        values = items
    return False


@lru_cache(maxsize=256)
def _compared_fields(cls: type) -> list[str]:
    """Return the names of the fields by which a dataclass, an attrs class or a msgspec.Struct is compared."""
    if is_dataclass(cls):
        return [field.name for field in fields(cls) if field.compare]
    attributes = getattr(cls, "__attrs_attrs__", ())
    ordered = [field.name for field in attributes if field.order]
    if ordered:
        return ordered
    return list(getattr(cls, "__struct_fields__", ()))


def _comparable(values: list[object]) -> tuple[list[Any], Callable[[object], Any] | None]:
    """Return the values that contain no NaN, and a sort key for them if they need one.

    Comparisons with a NaN would make the result depend on how the values are divided among tasks. So would numpy's
    comparisons, which round both numbers to one type.
    """
    types: set[type] = set()
    if contains_nan(values, types):
        values = [value for value in values if not contains_nan([value], types)]
    if types and any(cls.__module__ == "numpy" for cls in types):
        return values, _without_numpy_numbers
    return values, None


def _without_numpy_numbers(value: Any) -> Any:
    """Replace numpy's ints and floats with Python's, also inside tuples."""
    cls = type(value)
    if cls.__module__ == "numpy":
        if issubclass(cls, Number) and value.dtype.kind in "iuf":
            return value.item()
        return value
    if cls.__lt__ is tuple.__lt__:
        return tuple(map(_without_numpy_numbers, value))
    return value


def _min_or_max(choose: Callable[..., object], values: list[object]) -> object:
    if len(values) == 1 or _TYPES_WITHOUT_NAN.issuperset(map(type, values)):
        return choose(values)
    comparable, key = _comparable(values)
    return choose(comparable, key=key, default=values[0])


class _Choice(BuiltinReducer):
    """A reducer whose result is one of its values."""

    chooses_value = True

    def start(self, value: object) -> object:
        return value

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        return value_type


class _Extreme(_Choice, WindowReducer):
    ranks_values = True

    def merge(self, left: object, right: object) -> object:
        return self.merge_states([left, right])

    def fold_values(self, values: list[object]) -> object:
        return self.merge_states(values)


class Min(_Extreme):
    """The smallest value. In a dataset, it reads `field`, a column name or an expression, and skips None.

    Ties go to the earliest value. Values that are or contain a NaN are skipped, unless there are no others.

    Examples:
        >>> jr.from_items([{"cents": 5}, {"cents": 7}]).aggregate(lowest=jr.Min("cents")).collect()
        [{'lowest': 5}]
    """

    def merge_states(self, states: Iterable[object]) -> object:
        return _min_or_max(min, list(states))


class Max(_Extreme):
    """The largest value. In a dataset, it reads `field`, a column name or an expression, and skips None.

    Ties go to the earliest value. Values that are or contain a NaN are skipped, unless there are no others.

    Examples:
        >>> jr.from_items([{"cents": 5}, {"cents": 7}]).aggregate(highest=jr.Max("cents")).collect()
        [{'highest': 7}]
    """

    def merge_states(self, states: Iterable[object]) -> object:
        return _min_or_max(max, list(states))


class Mean(WindowReducer):
    """The mean of the values. In a dataset, it reads `field`, a column name or an expression, and skips None.

    The result is a float for ints and floats, a Fraction for Fractions, and a duration, rounded to microseconds, for
    durations. For Decimals it is a Decimal, but in a dataset a float.

    Examples:
        >>> jr.from_items([{"cents": 5}, {"cents": 8}]).aggregate(mean=jr.Mean("cents")).collect()
        [{'mean': 6.5}]
    """

    adds_values = True

    def start(self, value: object) -> tuple[object, int]:
        return _as_addend(value), 1

    def merge(self, left: tuple[object, int], right: tuple[object, int]) -> tuple[object, int]:
        left_total, left_count = left
        right_total, right_count = right
        return _add(left_total, right_total), left_count + right_count

    def fold_values(self, values: list[object]) -> tuple[object, int]:
        return _sum_values(values), len(values)

    def finish(self, state: Any) -> Any:
        total, count = state
        if type(total) is Decimal:
            digits = max(_MEAN_DIGITS_MIN, len(total.as_tuple().digits))
            return Context(prec=digits).divide(total, count)
        if _numpy_kind(total) == "O" and all(type(number) is int for number in total.__array__().flat):
            # `_add` switched to Python ints to avoid an overflow.
            return (total / count).astype("float64")
        return total / count

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        if value_type is None:
            return None

        value_type = arrow_types.value_type(value_type)
        if pa.types.is_null(value_type) or value_type == pa.duration("ns"):
            return value_type
        if pa.types.is_duration(value_type):
            return pa.duration("us")
        if arrow_types.is_tensor(value_type):
            return _tensor_result_type(self, value_type)
        _check_numbers(self, value_type)
        return pa.float64()


class Std(BuiltinReducer):
    """The sample standard deviation of the values. In a dataset, it reads `field`, a column name or an expression.

    It divides by `n - 1`, so the result is a float, or None for a single value. A dataset skips None. Large values
    that are close together lose no digits, thanks to the pairwise algorithm of Chan, Golub and LeVeque (1979).

    Examples:
        >>> jr.from_items([{"cents": 1}, {"cents": 3}, {"cents": 5}]).aggregate(spread=jr.Std("cents")).collect()
        [{'spread': 2.0}]
    """

    depends_on_order = False
    state_may_grow = False

    def start(self, value: object) -> tuple[float, ...]:
        # A state is (count, origin, mean - origin, sum of squared deviations). The origin is the first value.
        number = _as_addend(value)
        if not isinstance(number, Real | Decimal):
            raise TypeError("a standard deviation needs numbers")
        # The product is NaN for an infinity or a NaN.
        return 1, float(number), 0.0, 0.0 * float(number)

    def merge(self, left: tuple[float, ...], right: tuple[float, ...]) -> tuple[float, ...]:
        count, origin, mean, squares = left
        right_count, right_origin, right_mean, right_squares = right
        distance = right_origin - origin + right_mean - mean
        share = right_count / (count + right_count)
        squares += right_squares + distance * distance * count * share
        return count + right_count, origin, mean + distance * share, squares

    def finish(self, state: tuple[float, ...]) -> float | None:
        count, _, _, squares = state
        if count == 1:
            return None
        return math.sqrt(squares / (count - 1))

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        if value_type is None:
            return None
        _check_numbers(self, value_type)
        return pa.float64()


class CountDistinct(BuiltinReducer):
    """The exact number of distinct values. In a dataset, it reads `field`, a column name or an expression.

    Values must be valid keys and are compared as keys: True, 1 and 1.0 count as one value, as do all NaNs. A dataset
    skips None. Memory is bounded. To get the values themselves, use (key, value) as the key.

    Examples:
        >>> jr.from_items([{"id": 1}, {"id": 2}, {"id": 1}]).aggregate(users=jr.CountDistinct("id")).collect()
        [{'users': 2}]
    """

    depends_on_order = False

    def start(self, value: object) -> set[bytes]:
        from jobrunner.engine.functions.keys import UnsupportedKey, encode_key  # Lazy, because it imports pyarrow.

        try:
            return {encode_key(value)}
        except UnsupportedKey as error:
            raise TypeError(str(error)) from error

    def merge(self, left: Any, right: Any) -> Any:
        left |= right
        return left

    def finish(self, state: Any) -> int:
        return len(state)

    def empty_result(self) -> int:
        return 0

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        return pa.int64()


class First(_Choice):
    """The first value in input order, even if None. In a dataset, it reads `field`, a column name or an expression.

    Examples:
        >>> jr.from_items([{"page": "home"}, {"page": "cart"}]).aggregate(entry=jr.First("page")).collect()
        [{'entry': 'home'}]
    """

    skips_none = False
    state_may_grow = False

    def merge(self, left: object, right: object) -> object:
        return left

    def fold_values(self, values: list[object]) -> object:
        return values[0]


class TopK(BuiltinReducer):
    """A list of the `count` largest values in descending order. Ties keep their original order.

    In a dataset, it reads `field`, a column name or an expression, and skips None. Values that are or contain a NaN
    are skipped, unless there are no others. Raises SpecError unless `count` is an integer of at least 1.

    Examples:
        >>> jr.from_items([{"cents": 5}, {"cents": 9}, {"cents": 7}]).aggregate(top=jr.TopK(2, "cents")).collect()
        [{'top': [9, 7]}]
    """

    depends_on_order = False
    ranks_values = True

    def __init__(self, count: int, field: str | FieldExpression | None = None) -> None:
        if type(count) is not int or count < 1:
            raise SpecError(f'TopK() needs an integer count of at least 1, as in TopK(3, "cents"), not {count!r}')
        self.count = count
        super().__init__(field)

    def start(self, value: object) -> list[object]:
        return [value]

    def fold_values(self, values: list[object]) -> list[object]:
        return self._largest(values)

    def _largest(self, values: list[object]) -> list[object]:
        comparable, key = _comparable(values)
        ordered = sorted(comparable, key=key, reverse=True)  # Stable even in reverse.
        return (ordered or values)[: self.count]

    def merge_states(self, states: Iterable[list[object]]) -> list[object]:
        return self._largest(list(chain.from_iterable(states)))

    def merge(self, left: list[object], right: list[object]) -> list[object]:
        return self._largest(left + right)

    def empty_result(self) -> list[object]:
        return []

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        return None if value_type is None else pa.list_(value_type)


class Identity(msgspec.Struct, frozen=True):
    """The identity reducer of a job, which emits every value with its key, for sorting. No Python code runs per value.

    Examples:
        >>> from jobrunner.testing import run_inline
        >>> run_inline(jr.Job(map=lambda word: [(len(word), word)], reduce=jr.Identity()), ["pear", "fig", "plum"])
        [(3, 'fig'), (4, 'pear'), (4, 'plum')]
    """

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
        return ((key, value) for value in values)


class Collect(BuiltinReducer):
    """A list of all values, including None. In a dataset, it reads `field`, a column name or an expression.

    The list is in input order, or sorted if the job sets `sort_values`. It must fit in memory.

    Examples:
        >>> jr.from_items([{"page": "home"}, {"page": "cart"}]).aggregate(path=jr.Collect("page")).collect()
        [{'path': ['home', 'cart']}]
    """

    skips_none = False
    # Combining would save no bytes, and `sort_values` needs the single values.
    combines_in_jobs = False

    def start(self, value: object) -> list[object]:
        return [value]

    def merge(self, left: list[object], right: list[object]) -> list[object]:
        left += right
        return left

    def fold_values(self, values: list[object]) -> list[object]:
        return list(values)

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[tuple[Any, list[Any]]]:
        yield key, list(values)

    def empty_result(self) -> list[object]:
        return []

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        return None if value_type is None else pa.list_(value_type)


class Quantile(BuiltinReducer):
    """The exact quantile `q`, from 0 to 1, of `field`, a column name or an expression. It works only in datasets.

    The values must be numbers, and are taken as floats. In ascending order, the result is at the position
    `q * (n - 1)`, and is interpolated linearly between two values. None is skipped, and so is NaN unless there are no
    other values. With the field None, the records themselves are the values. Memory is bounded even for a huge group.

    Examples:
        >>> jr.from_items([{"cents": 5}, {"cents": 8}]).aggregate(median=jr.Quantile("cents", 0.5)).collect()
        [{'median': 6.5}]
    """

    depends_on_order = False
    ranks_values = True

    def __init__(self, field: str | FieldExpression | None, q: float) -> None:
        super().__init__(field)
        if isinstance(q, bool) or not isinstance(q, int | float) or not 0 <= q <= 1:
            raise SpecError(f"Quantile() needs q= to be a number from 0 to 1, such as 0.5, not {q!r:.200}")
        self.q = q

    def start(self, value: object) -> bytes:
        return self.fold_values([value])

    def merge(self, left: Any, right: bytes) -> Any:
        return left + right

    def fold_values(self, values: list[Any]) -> bytes:
        for value_type in set(map(type, values)):
            if value_type is bool or not issubclass(value_type, Real | Decimal) or value_type.__name__ == "timedelta64":
                raise TypeError("a quantile needs numbers")

        # A state holds all values except NaN, as the bytes of a float64 array. The sum turns -0.0 into 0.0.
        numbers = [number + 0.0 for number in map(float, values) if number == number]
        return array("d", numbers).tobytes()

    def finish(self, state: bytes) -> float:
        ordered = sorted(array("d", state))
        return self._interpolate(len(ordered), lambda ranks: [ordered[rank] for rank in ranks])

    def _interpolate(self, count: int, select: Callable[[list[int]], list[float]]) -> float:
        """Return the quantile of `count` numbers. `select` returns those with the given ranks."""
        if not count:
            return math.nan

        position = float(self.q) * (count - 1)
        rank = math.floor(position)
        fraction = position - rank
        low, high = select([rank, math.ceil(position)])
        if fraction == 0 or low == high:
            return low
        return low + (high - low) * fraction

    def check_in_job(self, keyword: str) -> None:
        fix = "in a job, use sort_values=True and a reduce function"
        raise SpecError(f"{keyword}= cannot be {self}, which works only in Dataset.aggregate(...); {fix}")

    def result_type_for(self, value_type: "pa.DataType | None") -> "pa.DataType | None":
        if value_type is None:
            return None
        _check_numbers(self, value_type, allows_bools=False)
        return pa.float64()


def first_rejected_value(values: list[object], fold: Callable[[list[object]], object]) -> object:
    """Return the last value of the shortest prefix that cannot be folded."""

    def fails(count: int) -> bool:
        try:
            fold(values[: count + 1])
        except TypeError:
            return True
        return False

    return values[bisect_left(range(len(values) - 1), True, key=fails)]
