"""The nodes of an expression, and the functions and methods that build them.

    (col("price") * 2).is_null()   is   Call("is_null", (Call("*", (Column("price"), Literal(2))),))

As in Polars, a bare string is a column name in `when`, `then`, `otherwise`, `is_between`, `clip`, and the
functions that combine columns, such as `coalesce`. Everywhere else it is text.

`==` builds a node, so code must not compare expressions, or containers of them, with `==` or `in`. A sum of
thousands of columns is a tree of that depth, so code must not recurse into operands either.
"""

from __future__ import annotations

import builtins
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from itertools import repeat
from operator import and_
from types import MethodType
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

import msgspec

from jobrunner.dataset.expressions.arguments import checked, literal_value, parse_type, refuse_polars, shown_value
from jobrunner.engine.shipping.loop_variables import Bindings
from jobrunner.support.errors import SpecError
from jobrunner.support.expression_advice import advising, advising_methods, expression_advice, polars_advice

if TYPE_CHECKING:
    import pyarrow as pa

COMPARISONS = ("==", "!=", "<", "<=", ">", ">=")
ARITHMETIC = ("+", "-", "*", "/", "//", "%", "**")
RANKS = ("rank", "dense_rank")
RANKING_FUNCTIONS = ("row_number", *RANKS)
POLARS = "polars"  # The name of the call that evaluates a Polars expression.

_INFIX = frozenset({*COMPARISONS, *ARITHMETIC, "&", "|"})
_SHOWN_PIECES_MAX = 2_000
_PREFIXES = {"~": "~", "negate": "-"}
_BOUND_OPERATORS = {"both": (">=", "<="), "left": (">=", "<"), "right": (">", "<="), "none": (">", "<")}
_TEMPORARY_SUFFIX = re.compile(r"\(\) #\d+$")
_PRINTED_COLUMN = re.compile(r'\bcol\(".*"\)')
_PLAIN_FUNCTIONS = ("coalesce", "min_horizontal", "max_horizontal", "concat_str", "concat_list", "from_epoch")
_EPOCH_UNITS = ("d", "s", "ms", "us", "ns")

# A task holds this many rows in memory.
_SHIFT_MAX = 100_000

# A batch of longer strings could exceed the 2 GiB of a text column.
_PADDED_LENGTH_MAX = 10_000


@advising_methods
class Expression(msgspec.Struct, frozen=True, eq=False):
    """A value that is computed from the columns of each row. Start with `col`, `lit`, `when`, `coalesce` or `apply`.

    Combine expressions with `+ - * / // % **`, comparisons, and `&`, `|` and `~`. Nulls follow SQL, and arithmetic
    follows Python. Integer and decimal results are exact, or the job fails and shows the row. An invalid
    argument raises SpecError at once, and a wrong column name or type does so before a job with a schema starts.

    Examples:
        >>> jr.from_items([{"n": 3}]).select(x=jr.col("n") * 2 + 1).collect()
        [{'x': 7}]
    """

    def is_null(self) -> Expression:
        """Test for None. NaN is not null.

        Examples:
            >>> jr.from_items([{"n": None}]).select(x=jr.col("n").is_null()).collect()
            [{'x': True}]
        """
        return Call("is_null", (self,))

    def is_not_null(self) -> Expression:
        """Test for any value but None.

        Examples:
            >>> jr.from_items([{"n": 3}]).select(x=jr.col("n").is_not_null()).collect()
            [{'x': True}]
        """
        return Call("is_not_null", (self,))

    def fill_null(self, value: object) -> Expression:
        """Replace None with `value`: a constant, or an expression that is computed only for those rows.

        A string is text, not a column name.

        Examples:
            >>> jr.from_items([{"n": None}]).select(x=jr.col("n").fill_null(0)).collect()
            [{'x': 0}]
        """
        return Call("fill_null", (self, _as_expression(value)))

    def is_in(self, other: Iterable[object]) -> Expression:
        """Test whether the value equals one of the constants in the collection `other`.

        As in SQL, the result is None for None, and also for a value that is not found if the collection has a None.

        Examples:
            >>> jr.from_items([{"n": 3}]).select(x=jr.col("n").is_in([1, 3])).collect()
            [{'x': True}]
        """
        if isinstance(other, str | bytes | Expression) or not isinstance(other, Iterable):
            raise SpecError(f"is_in() takes a list or a set of constants, not {other!r:.200}")
        values = [literal_value(value) for value in other]
        # The order of a set differs between processes.
        if isinstance(other, set | frozenset):
            values.sort(key=repr)
        return Call("is_in", (self,), {"other": tuple(values)})

    def is_between(self, lower_bound: object, upper_bound: object, closed: builtins.str = "both") -> Expression:
        """Test whether the value lies between `lower_bound` and `upper_bound`.

        A string is a column name, so write `lit("a")` for text. `closed` names the bounds that belong to the range:
        "both", "left", "right" or "none".

        Examples:
            >>> jr.from_items([{"n": 3}]).select(x=jr.col("n").is_between(1, 3, closed="left")).collect()
            [{'x': False}]
        """
        if checked("is_between", closed, str) not in _BOUND_OPERATORS:
            raise SpecError(f"is_between: closed= must be 'both', 'left', 'right' or 'none', not {closed!r}")
        above, below = _BOUND_OPERATORS[closed]
        lower = _comparison(above, self, column_or_value(lower_bound))
        upper = _comparison(below, self, column_or_value(upper_bound))
        return RangeCheck("&", (lower, upper), {"closed": closed})

    def cast(self, type: pa.DataType | builtins.str, *, strict: bool = True) -> Expression:
        """Convert to a pyarrow `type` or its alias, such as "int32".

        A value that is invalid or would lose digits fails the job, or with `strict=False` becomes None.
        Text that is a valid date or timestamp never becomes None, as in `str.to_datetime`.

        Examples:
            >>> jr.from_items([{"s": "42"}]).select(x=jr.col("s").cast("int32")).collect()
            [{'x': 42}]
        """
        return Call("cast", (self,), {"type": parse_type("cast", type), **_strictness("cast", strict)})

    def hash(self, seed: int = 0) -> Expression:
        """Compute a hash that depends only on the value and the seed, in every run and version.

        Equal values have equal hashes, even as an int32 and a float. To hash several columns, put them in a `struct`.

        Args:
            seed: Different seeds give independent hashes.

        Returns:
            A non-negative int64, or None for None.

        Raises:
            SpecError: If `seed` is not an integer.

        Examples:
            >>> pages = jr.from_items([{"url": "/a"}, {"url": None}])
            >>> pages.select(bucket=jr.col("url").hash() % 100).collect(inline=True)
            [{'bucket': 91}, {'bucket': None}]
        """
        return Call("hash", (self,), {"seed": checked("hash", seed, int)})

    def abs(self) -> Expression:
        """Return the absolute value of a number or a duration.

        Examples:
            >>> jr.from_items([{"n": -3}]).select(x=jr.col("n").abs()).collect()
            [{'x': 3}]
        """
        return Call("abs", (self,))

    def round(self, decimals: int = 0) -> Expression:
        """Round to `decimals` places, which may be negative, as Python's `round` does: halves go to the even digit.

        Examples:
            >>> jr.from_items([{"n": 3.14159}]).select(x=jr.col("n").round(2)).collect()
            [{'x': 3.14}]
        """
        return Call("round", (self,), {"decimals": checked("round", decimals, int)})

    def floor(self) -> Expression:
        """Round down to a whole number. A float stays a float.

        Examples:
            >>> jr.from_items([{"n": -1.5}]).select(x=jr.col("n").floor()).collect()
            [{'x': -2.0}]
        """
        return Call("floor", (self,))

    def ceil(self) -> Expression:
        """Round up to a whole number. A float stays a float.

        Examples:
            >>> jr.from_items([{"n": 1.5}]).select(x=jr.col("n").ceil()).collect()
            [{'x': 2.0}]
        """
        return Call("ceil", (self,))

    def sqrt(self) -> Expression:
        """Return the square root as a float64. A negative number fails the job.

        Examples:
            >>> jr.from_items([{"n": 9}]).select(x=jr.col("n").sqrt()).collect()
            [{'x': 3.0}]
        """
        return Call("sqrt", (self,))

    def exp(self) -> Expression:
        """Raise e to this power, as a float64. An overflow fails the job.

        Examples:
            >>> jr.from_items([{"n": 0}]).select(x=jr.col("n").exp()).collect()
            [{'x': 1.0}]
        """
        return Call("exp", (self,))

    def log(self, base: float = math.e) -> Expression:
        """Return the logarithm to the constant `base`, as a float64. Zero or a negative number fails the job.

        Examples:
            >>> jr.from_items([{"n": 1000}]).select(x=jr.col("n").log(10)).collect()
            [{'x': 3.0}]
        """
        if not isinstance(base, int | float) or not 0 < base < math.inf or base == 1:
            raise SpecError(f"log: base= must be a positive number other than 1, not {base!r:.200}")
        return Call("log", (self,), {} if base == math.e else {"base": literal_value(base)})

    def clip(self, lower_bound: object = None, upper_bound: object = None) -> Expression:
        """Replace a value below `lower_bound` or above `upper_bound` with that bound.

        A bound that is None does not apply, and a string is a column name. None and NaN stay as they are.

        Examples:
            >>> jr.from_items([{"n": 12}]).select(x=jr.col("n").clip(0, 10)).collect()
            [{'x': 10}]
        """
        cases: list[Expression] = []
        for symbol, bound in (("<", lower_bound), (">", upper_bound)):
            if bound is not None:
                limit = column_or_value(bound)
                cases += [Call(symbol, (self, limit)), limit]
        return CaseExpression("when", (*cases, self)) if cases else self

    def is_nan(self) -> Expression:
        """Test whether a number is NaN. The result for None is None.

        Examples:
            >>> jr.from_items([{"n": float("nan")}]).select(x=jr.col("n").is_nan()).collect()
            [{'x': True}]
        """
        return Call("is_nan", (self,))

    def fill_nan(self, value: object) -> Expression:
        """Replace NaN with `value`: a constant, None, or an expression that is computed only for those rows.

        Examples:
            >>> jr.from_items([{"n": float("nan")}]).select(x=jr.col("n").fill_nan(None)).collect()
            [{'x': None}]
        """
        return when(self.is_nan()).then(_as_expression(value)).otherwise(self)

    def shift(self, n: int = 1) -> WindowFunction:
        """Take the value from `n` rows earlier in a window, or later if `n` is negative. Beyond its ends, it is None.

        Examples:
            >>> import pyarrow as pa
            >>> rows = jr.from_arrow(pa.table({"user": ["a", "a", "b"], "n": [5, 5, 7]}))
            >>> rows.select(x=jr.col("n").shift().over("user")).to_arrow().to_pydict()
            {'x': [None, 5, None]}
        """
        n = checked("shift", n, int)
        if abs(n) > _SHIFT_MAX:
            raise SpecError(f"shift() moves by at most {_SHIFT_MAX} rows, not {n}; for more, join on jr.row_number()")
        return WindowFunction("shift", (self,), {"n": n})

    def cum_sum(self) -> WindowFunction:
        """Sum the values of a window up to each row. As in SQL, None is skipped, and the sum of no values is None.

        Examples:
            >>> import pyarrow as pa
            >>> rows = jr.from_arrow(pa.table({"user": ["a", "a", "b"], "n": [5, 5, 7]}))
            >>> rows.select(x=jr.col("n").cum_sum().over("user")).to_arrow().to_pydict()
            {'x': [5, 10, 7]}
        """
        return WindowFunction("cum_sum", (self,))

    @property
    def str(self) -> TextMethods:
        """The methods for text."""
        return TextMethods(self)

    @property
    def dt(self) -> TimeMethods:
        """The methods for dates and timestamps."""
        return TimeMethods(self)

    @property
    def struct(self) -> StructMethods:
        """The methods for structs, which are dicts in Python."""
        return StructMethods(self)

    @property
    def list(self) -> ListMethods:
        """The methods for lists."""
        return ListMethods(self)

    @property
    def map(self) -> MapMethods:
        """The methods for maps."""
        return MapMethods(self)

    # --- operators ---------------------------------------------------------------------------------------------------

    def __eq__(self, other: object) -> Expression:  # type: ignore[override]
        return _comparison("==", self, _as_expression(other))

    def __ne__(self, other: object) -> Expression:  # type: ignore[override]
        return _comparison("!=", self, _as_expression(other))

    def __lt__(self, other: object) -> Expression:
        return _comparison("<", self, _as_expression(other))

    def __le__(self, other: object) -> Expression:
        return _comparison("<=", self, _as_expression(other))

    def __gt__(self, other: object) -> Expression:
        return _comparison(">", self, _as_expression(other))

    def __ge__(self, other: object) -> Expression:
        return _comparison(">=", self, _as_expression(other))

    def __add__(self, other: object) -> Expression:
        return Call("+", (self, _as_expression(other)))

    def __radd__(self, other: object) -> Expression:
        return Call("+", (_as_expression(other), self))

    def __sub__(self, other: object) -> Expression:
        return Call("-", (self, _as_expression(other)))

    def __rsub__(self, other: object) -> Expression:
        return Call("-", (_as_expression(other), self))

    def __mul__(self, other: object) -> Expression:
        return Call("*", (self, _as_expression(other)))

    def __rmul__(self, other: object) -> Expression:
        return Call("*", (_as_expression(other), self))

    def __truediv__(self, other: object) -> Expression:
        return Call("/", (self, _as_expression(other)))

    def __rtruediv__(self, other: object) -> Expression:
        return Call("/", (_as_expression(other), self))

    def __floordiv__(self, other: object) -> Expression:
        return Call("//", (self, _as_expression(other)))

    def __rfloordiv__(self, other: object) -> Expression:
        return Call("//", (_as_expression(other), self))

    def __mod__(self, other: object) -> Expression:
        return Call("%", (self, _as_expression(other)))

    def __rmod__(self, other: object) -> Expression:
        return Call("%", (_as_expression(other), self))

    def __pow__(self, other: object) -> Expression:
        return Call("**", (self, _as_expression(other)))

    def __rpow__(self, other: object) -> Expression:
        return Call("**", (_as_expression(other), self))

    def __and__(self, other: object) -> Expression:
        return Call("&", (self, _as_expression(other)))

    def __rand__(self, other: object) -> Expression:
        return Call("&", (_as_expression(other), self))

    def __or__(self, other: object) -> Expression:
        return Call("|", (self, _as_expression(other)))

    def __ror__(self, other: object) -> Expression:
        return Call("|", (_as_expression(other), self))

    def __invert__(self) -> Expression:
        return Call("~", (self,))

    def __neg__(self) -> Expression:
        return Call("negate", (self,))

    def __abs__(self) -> Expression:
        return self.abs()

    def __round__(self, decimals: int = 0) -> Expression:
        return self.round(decimals)

    __array_ufunc__ = None  # Makes a numpy number on the left defer to the operators above.

    def __hash__(self) -> int:
        return id(self)

    def __repr__(self) -> builtins.str:
        return str(self)

    # --- mistakes ----------------------------------------------------------------------------------------------------

    def __bool__(self) -> NoReturn:
        raise SpecError(
            f"{self} has no truth value before the job runs: for `and`, `or` and `not` write &, | and ~ with each "
            "comparison in parentheses, for `in` .is_in(), for `a < x < b` .is_between(), and for `if` jr.when()"
        )

    def __contains__(self, item: object) -> NoReturn:
        raise SpecError(f"`in` cannot look into {self}; write .list.contains(), or .str.contains(text, literal=True)")

    if not TYPE_CHECKING:  # Type checkers would accept any attribute if they saw `__getattr__`.

        def __getattr__(self, name):
            raise AttributeError(
                f"an expression has no method {name!r}; {expression_advice(name)}", name=name, obj=self
            )

        def _refuse_operator(self, *operands):
            raise TypeError(f"an expression does not have this operator; {polars_advice('it')}")

        __xor__ = __rxor__ = __pos__ = __getitem__ = _refuse_operator
        __iter__ = None  # Python would otherwise iterate through `__getitem__`.


class Column(Expression, frozen=True, eq=False):
    name: str

    def __str__(self) -> str:
        return f"col({shown_value(self.name)})"


class KnownColumn(Column, frozen=True, eq=False):
    """A field of Python values whose type the plan knows. The values alone might suggest another, such as float64."""

    type: pa.DataType


class Literal(Expression, frozen=True, eq=False):
    """A constant. `value` has one of the types that `lit` accepts."""

    value: object

    def __str__(self) -> str:
        return f"lit({shown_value(self.value)})"

    def _shipped_constants(self) -> list[object]:
        """Return the constants, so that code shipping can check them for paths inside a package sent to workers."""
        return [self.value]


class Call(Expression, frozen=True, eq=False):
    """An operator or a method. `name` is a symbol such as "<=", "negate", or a name such as "str.contains".

    `options` has the constant arguments of a method, under the names of its parameters.
    """

    name: str
    operands: tuple[Expression, ...]
    options: dict[str, Any] = {}

    def _shipped_constants(self) -> Iterable[object]:
        return list(self.options["other"] if self.name == "is_in" else self.options.values())

    def __str__(self) -> str:
        parts: list[str] = []
        stack: list[_Piece] = [self]
        while stack:
            # Each reuse of a subexpression may double the text.
            if len(parts) == _SHOWN_PIECES_MAX:
                return f"{''.join(parts)} ..."
            piece = stack.pop()
            if isinstance(piece, Call):
                stack += reversed(piece._pieces())
            elif isinstance(piece, list):
                stack += reversed(piece)
            else:
                parts.append(str(piece))
        return "".join(parts)

    def _pieces(self) -> list[_Piece]:
        first = self.operands[0]
        if self.name in _INFIX:
            return _shown_infix(self)
        if self.name in _PREFIXES:
            return [_PREFIXES[self.name], _shown_receiver(first)]
        if self.name in _PLAIN_FUNCTIONS:
            keywords = [f"{name}={shown_value(value)}" for name, value in self.options.items() if value]
            return _shown_call(self.name, [*map(_shown_column_or_value, self.operands), *keywords])
        if self.name == "struct":
            fields = zip(self.options["names"], self.operands, strict=True)
            return _shown_call("struct", ([name, "=", operand] for name, operand in fields))

        arguments = [_shown_value(operand) for operand in self.operands[1:]]
        for position, (name, value) in enumerate(self.options.items()):
            if value is None or (name == "literal" and not value):
                continue
            if position == 0 or name in ("value", "length", "group_index"):
                arguments.append(shown_value(value))
            else:
                arguments.append(f"{name}={shown_value(value)}")
        return [_shown_receiver(first), _shown_call(f".{self.name}", arguments)]

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the tree as a flat list. A shared FunctionCall keeps its identity, so that it still runs only once."""
        numbers: dict[int, int] = {}
        steps: list[object] = []
        for node in walk(self, leaves=FunctionCall):
            numbers[id(node)] = len(steps)
            if isinstance(node, Call) and (node is self or not isinstance(node, FunctionCall)):
                name, operands, *other_fields = msgspec.structs.astuple(node)
                steps.append((type(node), name, [numbers[id(operand)] for operand in operands], other_fields))
            else:
                steps.append(node)
        return _unpickle_tree, (steps,)


def _unpickle_tree(steps: list[Any]) -> Expression:
    nodes: list[Expression] = []
    for step in steps:
        if isinstance(step, Expression):
            nodes.append(step)
        else:
            node_class, name, numbers, other_fields = step
            nodes.append(node_class(name, tuple(nodes[number] for number in numbers), *other_fields))
    return nodes[-1]


class RangeCheck(Call, frozen=True, eq=False):
    """The node for `is_between`. It is evaluated as the `&` of two comparisons, but printed as the method call."""

    def _pieces(self) -> list[_Piece]:
        value, lower = operands_of(self.operands[0])
        _, upper = operands_of(self.operands[1])
        arguments = [_shown_column_or_value(lower), _shown_column_or_value(upper)]
        if self.options["closed"] != "both":
            arguments.append(f"closed={shown_value(self.options['closed'])}")
        return [_shown_receiver(value), _shown_call(".is_between", arguments)]


@advising_methods
class CaseExpression(Call, frozen=True, eq=False):
    """The result of `then`: an expression that `when` and `otherwise` can extend.

    Its operands are alternating conditions and values, followed by the value of `otherwise`, if any.
    """

    def when(self, *predicates: Expression | str) -> WhenClause:
        """Add a case for the remaining rows for which all `predicates` are true.

        Examples:
            >>> value = jr.when(jr.col("n") > 0).then(1).when(jr.col("n") < 0).then(-1)
            >>> jr.from_items([{"n": -3}]).select(x=value).collect()
            [{'x': -1}]
        """
        return WhenClause((*self._open_cases("when"), _all_of(predicates)))

    def otherwise(self, statement: object) -> Expression:
        """Use `statement` for all remaining rows. A string is a column name, so write `lit("a")` for text.

        Examples:
            >>> jr.from_items([{"n": -3}]).select(x=jr.when(jr.col("n") > 0).then("n").otherwise(0)).collect()
            [{'x': 0}]
        """
        return CaseExpression("when", (*self._open_cases("otherwise"), column_or_value(statement)))

    def _open_cases(self, method: str) -> tuple[Expression, ...]:
        # An unpaired last operand is the value of `otherwise`.
        if len(self.operands) % 2:
            raise SpecError(f"{self}: {method}() cannot follow otherwise()")
        return self.operands

    def _pieces(self) -> list[_Piece]:
        methods = ["when", "then"] * (len(self.operands) // 2) + ["otherwise"]
        arguments = map(_shown_column_or_value, self.operands)
        return _join_pieces(
            ".", ([method, "(", argument, ")"] for method, argument in zip(methods, arguments, strict=False))
        )


class FunctionCall(Call, frozen=True, eq=False):
    """The node for `apply`, which calls a user's function. The option "type" is the type of its results.

    A Polars expression is such a node too, with the name POLARS and without a type.
    """

    function: object = None
    function_name: str = ""
    bindings: Bindings | None = None  # The variables of `function` when the expression was made.

    def _pieces(self) -> list[_Piece]:
        if self.name == POLARS:
            return _shown_call(POLARS, [self.function_name])
        return _shown_call("apply", [self.function_name, *self.operands])


class CachedCall(FunctionCall, frozen=True, eq=False):
    """An `apply` with `cache=`. `select` and `with_columns` make a step of it, and no plan has it."""

    map_options: dict[str, Any] = {}  # The arguments for `Dataset.map`.
    batch_size: int = 1


WindowKey = str | Expression | Sequence[str | Expression] | None


@advising_methods
class WindowFunction(Call, frozen=True, eq=False):
    """The result of `rank`, `shift` and the like: a function of several rows that still needs its `over`."""

    def over(
        self,
        partition_by: WindowKey = None,
        *more: builtins.str | Expression,
        order_by: WindowKey = None,
        descending: bool | Sequence[bool] = False,
    ) -> Expression:
        """Compute the function for each partition, in `select`, `with_columns` or `filter` of rows with a schema.

        Args:
            partition_by: A column name, an expression, or a list of those, which are compared as in `groupby`.
                By default, all rows are one partition, which one task processes.
            *more: Further parts of the partition: `over("a", "b")` means `over(["a", "b"])`.
            order_by: The same for the order within a partition, as in `sort`. Ties keep their earlier order.
            descending: True puts the greatest first. It may be a list with one item for each part of `order_by`.

        Raises:
            SpecError: An argument is invalid, or a rank has no `order_by`.

        Examples:
            >>> import pyarrow as pa
            >>> rows = jr.from_arrow(pa.table({"user": ["a", "a", "b"], "n": [5, 5, 7]}))
            >>> rows.select(x=jr.rank().over(order_by="n", descending=True)).to_arrow().to_pydict()
            {'x': [2, 2, 1]}
        """
        partition = _window_key("partition_by", partition_by) + _window_key("partition_by", more)
        order = _window_key("order_by", order_by)
        if self.name in RANKS and not order:
            raise SpecError(f'{self}.over() needs the values to rank, as in order_by="score"')
        if "reducer" in self.options and order:
            fix = 'for a running total, write col("name").cum_sum().over(...)'
            raise SpecError(f"{self}.over() covers its whole partition, and takes no order_by=; {fix}")
        if descending is not False and not order:
            raise SpecError("over: descending= needs order_by=")

        directions = tuple(descending) if isinstance(descending, list | tuple) else (descending,) * len(order)
        if len(directions) != len(order):
            raise SpecError(f"over: descending= needs one item for each part of order_by=, not {descending!r:.200}")

        return WindowCall(
            self.name,
            (*partition, *order, *self.operands),
            self.options,
            partition_size=len(partition),
            descending=tuple(checked("over", direction, bool) for direction in directions),
        )

    def _pieces(self) -> list[_Piece]:
        if "reducer" in self.options or not self.operands:
            return _shown_call(self.name, self.operands)
        return super()._pieces()


class WindowCall(Call, frozen=True, eq=False):
    """The result of `over`. Its operands are the partition, the order, and the function's argument if it has one."""

    partition_size: int = 0
    descending: tuple[bool, ...] = ()  # For each part of the order.

    @property
    def partition(self) -> tuple[Expression, ...]:
        return self.operands[: self.partition_size]

    @property
    def order(self) -> tuple[Expression, ...]:
        return self.operands[self.partition_size :][: len(self.descending)]

    @property
    def arguments(self) -> tuple[Expression, ...]:
        return self.operands[self.partition_size + len(self.descending) :]

    def _pieces(self) -> list[_Piece]:
        shown: list[_Piece] = []
        for keyword, key in (("", self.partition), ("order_by=", self.order)):
            if key:
                shown.append([keyword, "[", _join_pieces(", ", key), "]"])
        if any(self.descending):
            shown.append(f"descending={shown_value(self.descending)}")
        return [WindowFunction(self.name, self.arguments, self.options), _shown_call(".over", shown)]


def _window_key(option: str, key: object) -> tuple[Expression, ...]:
    if key is None:
        return ()

    fields = key if isinstance(key, list | tuple) else [key]
    refuse_polars(*fields)
    if not all(isinstance(field, str | Expression) for field in fields):
        allowed = "a column name, an expression such as jr.apply(function, ...), or a list of those"
        raise SpecError(f"over: {option}= must be {allowed}, not {key!r:.200}")
    return tuple(map(column_or_value, fields))


def reducer_function(reducer_class: type, field: object) -> WindowFunction:
    """Return the window function for a reducer. Its field becomes an operand, where the planner can see it."""
    operands = () if field is None else (column_or_value(field),)
    return WindowFunction(reducer_class.__name__, operands, {"reducer": reducer_class})


class WhenClause(msgspec.Struct, frozen=True, eq=False):
    """The result of `when`: a condition that still needs its `then`."""

    _operands: tuple[Expression, ...]

    def then(self, statement: object) -> CaseExpression:
        """Use `statement` as the value where the condition is true. A string is a column name; `lit("a")` is text.

        Examples:
            >>> jr.from_items([{"n": 3}]).select(x=jr.when(jr.col("n") > 0).then(jr.lit("gain"))).collect()
            [{'x': 'gain'}]
        """
        return CaseExpression("when", (*self._operands, column_or_value(statement)))

    def __repr__(self) -> str:
        return f"when({self._operands[-1]}) without .then()"


class _Methods(msgspec.Struct, frozen=True, eq=False):
    _namespace: ClassVar[str]
    _operand: Expression

    def _call(self, name: str, **options: object) -> Expression:
        return Call(name, (self._operand,), options)

    def _slice(self, name: str, offset: int, length: int | None) -> Expression:
        if length is not None:
            length = checked(name, length, int)
            if length < 0:
                raise SpecError(f"{name}: length= must be at least 0, or None for the rest, not {length}")
        return self._call(name, offset=checked(name, offset, int), length=length)

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            methods = ", ".join(method for method in vars(type(self)) if not method.startswith("_"))
            fix = expression_advice(f"{self._namespace}.{name}")
            raise AttributeError(f"there is no method {name!r}; the methods are {methods}; {fix}", name=name, obj=self)

        def __getitem__(self, key):
            raise TypeError(f".{self._namespace} has no [...]; use .list.get(index) or .struct.field(name)")


@advising_methods
class TextMethods(_Methods, frozen=True, eq=False):
    """The methods of `expression.str`. Their arguments are constants, and positions count code points."""

    _namespace = "str"

    def contains(self, pattern: str, *, literal: bool = False) -> Expression:
        """Test whether the regular expression `pattern` (RE2) matches anywhere. With `literal`, it is plain text.

        Examples:
            >>> jr.from_items([{"s": "room 12"}]).select(x=jr.col("s").str.contains("[0-9]+")).collect()
            [{'x': True}]
        """
        name = "str.contains"
        return self._call(name, pattern=checked(name, pattern, str), literal=checked(name, literal, bool))

    def extract(self, pattern: str, group_index: int = 1) -> Expression:
        """Return the group `group_index` of the first match of `pattern` (RE2), or None. Group 0 is the whole match.

        Examples:
            >>> jr.from_items([{"s": "room 12"}]).select(x=jr.col("s").str.extract("room ([0-9]+)")).collect()
            [{'x': '12'}]
        """
        name = "str.extract"
        return self._call(name, pattern=checked(name, pattern, str), group_index=checked(name, group_index, int))

    def starts_with(self, prefix: str) -> Expression:
        """Test whether the text starts with `prefix`.

        Examples:
            >>> jr.from_items([{"s": "a.csv"}]).select(x=jr.col("s").str.starts_with("a.")).collect()
            [{'x': True}]
        """
        return self._call("str.starts_with", prefix=checked("str.starts_with", prefix, str))

    def ends_with(self, suffix: str) -> Expression:
        """Test whether the text ends with `suffix`.

        Examples:
            >>> jr.from_items([{"s": "a.csv"}]).select(x=jr.col("s").str.ends_with(".csv")).collect()
            [{'x': True}]
        """
        return self._call("str.ends_with", suffix=checked("str.ends_with", suffix, str))

    def to_lowercase(self) -> Expression:
        """Convert as Python's `str.lower` does.

        Examples:
            >>> jr.from_items([{"s": "Ada"}]).select(x=jr.col("s").str.to_lowercase()).collect()
            [{'x': 'ada'}]
        """
        return self._call("str.to_lowercase")

    def to_uppercase(self) -> Expression:
        """Convert as Python's `str.upper` does.

        Examples:
            >>> jr.from_items([{"s": "Ada"}]).select(x=jr.col("s").str.to_uppercase()).collect()
            [{'x': 'ADA'}]
        """
        return self._call("str.to_uppercase")

    def to_titlecase(self) -> Expression:
        """Put the first letter of each word in upper case, and the others in lower case. A word is a run of letters.

        Examples:
            >>> jr.from_items([{"s": "ada LOVELACE"}]).select(x=jr.col("s").str.to_titlecase()).collect()
            [{'x': 'Ada Lovelace'}]
        """
        return self._call("str.to_titlecase")

    def pad_start(self, length: int, fill_char: str = " ") -> Expression:
        """Put the character `fill_char` before the text, until it has at least `length` characters.

        Examples:
            >>> jr.from_items([{"s": "7"}]).select(x=jr.col("s").str.pad_start(3, "0")).collect()
            [{'x': '007'}]
        """
        name = "str.pad_start"
        length = checked(name, length, int)
        if not 0 <= length <= _PADDED_LENGTH_MAX:
            raise SpecError(f"{name}: length= must be from 0 to {_PADDED_LENGTH_MAX}, not {length}")
        if len(checked(name, fill_char, str)) != 1:
            raise SpecError(f"{name}: fill_char= must be one character, not {fill_char!r:.200}")
        return self._call(name, length=length, fill_char=fill_char)

    def strip_chars(self, characters: str | None = None) -> Expression:
        """Remove any of `characters`, or else white space, from both ends.

        Examples:
            >>> jr.from_items([{"s": " Ada "}]).select(x=jr.col("s").str.strip_chars()).collect()
            [{'x': 'Ada'}]
        """
        if characters is not None:
            characters = checked("str.strip_chars", characters, str)
        return self._call("str.strip_chars", characters=characters)

    def len_chars(self) -> Expression:
        """Return the number of code points.

        Examples:
            >>> jr.from_items([{"s": "Ada"}]).select(x=jr.col("s").str.len_chars()).collect()
            [{'x': 3}]
        """
        return self._call("str.len_chars")

    def slice(self, offset: int, length: int | None = None) -> Expression:
        """Return up to `length` characters from `offset`, which counts from the end if it is negative.

        Examples:
            >>> jr.from_items([{"s": "abcde"}]).select(x=jr.col("s").str.slice(1, 2)).collect()
            [{'x': 'bc'}]
        """
        return self._slice("str.slice", offset, length)

    def replace_all(self, pattern: str, value: str, *, literal: bool = False) -> Expression:
        """Replace each match of `pattern` (RE2) with `value`.

        In `value`, `$1` or `${1}` is a group, and `$$` is a dollar sign. With `literal`, both arguments are plain text.

        Examples:
            >>> jr.from_items([{"s": "a1b22"}]).select(x=jr.col("s").str.replace_all("[0-9]+", "<$0>")).collect()
            [{'x': 'a<1>b<22>'}]
        """
        name = "str.replace_all"
        pattern = checked(name, pattern, str)
        return self._call(name, pattern=pattern, value=checked(name, value, str), literal=checked(name, literal, bool))

    def split(self, by: str) -> Expression:
        """Split into a list at each occurrence of the text `by`, which must not be empty.

        Examples:
            >>> jr.from_items([{"s": "a,b"}]).select(x=jr.col("s").str.split(",")).collect()
            [{'x': ['a', 'b']}]
        """
        if not checked("str.split", by, str):
            raise SpecError("str.split() cannot take an empty separator")
        return self._call("str.split", by=by)

    def json_decode(self, type: pa.DataType | str, *, strict: bool = True) -> Expression:
        """Parse JSON as a pyarrow `type` or its alias. A struct may name only some fields, and a missing one is None.

        Text that is not JSON or does not fit the type fails the job, or with `strict=False` becomes None.

        Examples:
            >>> import pyarrow as pa
            >>> value = jr.col("s").str.json_decode(pa.struct({"id": pa.int64()}))
            >>> jr.from_items([{"s": '{"id": 7, "more": []}'}]).select(x=value).collect()
            [{'x': {'id': 7}}]
        """
        name = "str.json_decode"
        return self._call(name, type=parse_type(name, type), **_strictness(name, strict))

    def to_date(self, format: str | None = None, *, strict: bool = True) -> Expression:
        """Parse a date in ISO 8601, or in a `format` with the directives of `dt.strftime`.

        Text that does not match, or names no real day, fails the job, or with `strict=False` becomes None.

        Examples:
            >>> jr.from_items([{"s": "25.12.2026"}]).select(x=jr.col("s").str.to_date("%d.%m.%Y")).collect()
            [{'x': datetime.date(2026, 12, 25)}]
        """
        if format is not None:
            format = checked("str.to_date", format, str)
        return self._call("str.to_date", format=format, **_strictness("str.to_date", strict))

    def to_datetime(
        self, format: str | None = None, *, time_zone: str | None = None, strict: bool = True
    ) -> Expression:
        """Parse a timestamp in microseconds, like `to_date`.

        The result has a zone if `time_zone` names one, or if `format` has `%z`, which gives UTC. Text without an offset
        is then a local time in `time_zone`. Text with an offset fails the job if the result has no zone.
        So does a valid time with digits below a microsecond, or one that the clocks skip or repeat. With
        `strict=False`, only text that is no time in the format becomes None.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25 09:30"}]).select(x=jr.col("s").str.to_datetime()).collect()
            [{'x': datetime.datetime(2026, 12, 25, 9, 30)}]
        """
        if format is not None:
            format = checked("str.to_datetime", format, str)
        if time_zone is not None:
            time_zone = checked("str.to_datetime", time_zone, str)
        return self._call(
            "str.to_datetime", format=format, time_zone=time_zone, **_strictness("str.to_datetime", strict)
        )


@advising_methods
class TimeMethods(_Methods, frozen=True, eq=False):
    """The methods of `expression.dt`. For a timestamp with a zone, they use the local time in that zone."""

    _namespace = "dt"

    def year(self) -> Expression:
        """Return the year.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25"}]).select(x=jr.col("s").str.to_date().dt.year()).collect()
            [{'x': 2026}]
        """
        return self._call("dt.year")

    def month(self) -> Expression:
        """Return the month, from 1 to 12.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25"}]).select(x=jr.col("s").str.to_date().dt.month()).collect()
            [{'x': 12}]
        """
        return self._call("dt.month")

    def day(self) -> Expression:
        """Return the day of the month, from 1 to 31.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25"}]).select(x=jr.col("s").str.to_date().dt.day()).collect()
            [{'x': 25}]
        """
        return self._call("dt.day")

    def hour(self) -> Expression:
        """Return the hour of a timestamp or a time of day, from 0 to 23.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25 09:30"}]).select(x=jr.col("s").str.to_datetime().dt.hour()).collect()
            [{'x': 9}]
        """
        return self._call("dt.hour")

    def minute(self) -> Expression:
        """Return the minute of a timestamp or a time of day, from 0 to 59.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25 09:30"}]).select(x=jr.col("s").str.to_datetime().dt.minute()).collect()
            [{'x': 30}]
        """
        return self._call("dt.minute")

    def second(self) -> Expression:
        """Return the whole second of a timestamp or a time of day, from 0 to 59.

        Examples:
            >>> value = jr.col("s").str.to_datetime().dt.second()
            >>> jr.from_items([{"s": "2026-12-25 09:30:15"}]).select(x=value).collect()
            [{'x': 15}]
        """
        return self._call("dt.second")

    def quarter(self) -> Expression:
        """Return the quarter of the year, from 1 to 4.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25"}]).select(x=jr.col("s").str.to_date().dt.quarter()).collect()
            [{'x': 4}]
        """
        return self._call("dt.quarter")

    def week(self) -> Expression:
        """Return the ISO week, from 1 to 53. The days around New Year may be in a week of the other year.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25"}]).select(x=jr.col("s").str.to_date().dt.week()).collect()
            [{'x': 52}]
        """
        return self._call("dt.week")

    def weekday(self) -> Expression:
        """Return the day of the week, from 1 for Monday to 7 for Sunday.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25"}]).select(x=jr.col("s").str.to_date().dt.weekday()).collect()
            [{'x': 5}]
        """
        return self._call("dt.weekday")

    def date(self) -> Expression:
        """Return the date of a timestamp.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25 09:30"}]).select(x=jr.col("s").str.to_datetime().dt.date()).collect()
            [{'x': datetime.date(2026, 12, 25)}]
        """
        return self._call("dt.date")

    def truncate(self, every: str) -> Expression:
        """Round down to the start of a period of length `every`, such as "15m", "1d" or "1mo".

        The units are ns, us, ms, s, m, h, d, w, mo, q and y. Periods count from 1970, and weeks start on Monday.

        Examples:
            >>> jr.from_items([{"s": "2026-12-25"}]).select(x=jr.col("s").str.to_date().dt.truncate("1mo")).collect()
            [{'x': datetime.date(2026, 12, 1)}]
        """
        return self._call("dt.truncate", every=checked("dt.truncate", every, str))

    def strftime(self, format: str) -> Expression:
        """Write a date, a timestamp or a time of day as text in `format`, with English names.

        As in Polars, `%3f`, `%6f` and `%f` are 3, 6 and 9 digits of the second, and `%-d` has no padding.

        Examples:
            >>> value = jr.col("s").str.to_date().dt.strftime("%d %b %Y")
            >>> jr.from_items([{"s": "2026-12-25"}]).select(x=value).collect()
            [{'x': '25 Dec 2026'}]
        """
        return self._call("dt.strftime", format=checked("dt.strftime", format, str))

    def epoch(self, time_unit: str = "us") -> Expression:
        """Return the time since 1970 in UTC, rounded down to the `time_unit`: "d", "s", "ms", "us" or "ns".

        Examples:
            >>> jr.from_items([{"s": "1970-01-02"}]).select(x=jr.col("s").str.to_date().dt.epoch("s")).collect()
            [{'x': 86400}]
        """
        return self._call("dt.epoch", time_unit=_epoch_unit("dt.epoch", time_unit))

    def offset_by(self, by: str) -> Expression:
        """Add the offset `by`, such as "1mo", "-2w" or "1d12h", in the units of `truncate`.

        Days and longer units keep the local time. As in `truncate`, a time that the clocks repeat is its first
        occurrence, and one that they skip moves to the end of the gap.
        A day that the new month lacks becomes its last day.

        Examples:
            >>> jr.from_items([{"s": "2026-01-31"}]).select(x=jr.col("s").str.to_date().dt.offset_by("1mo")).collect()
            [{'x': datetime.date(2026, 2, 28)}]
        """
        return self._call("dt.offset_by", by=checked("dt.offset_by", by, str))

    def convert_time_zone(self, time_zone: str) -> Expression:
        """Return the same instant in `time_zone`. A timestamp without a zone is taken to be in UTC.

        Examples:
            >>> value = jr.col("s").str.to_datetime().dt.convert_time_zone("Asia/Tokyo").dt.hour()
            >>> jr.from_items([{"s": "2026-12-25 09:30:15"}]).select(x=value).collect()
            [{'x': 18}]
        """
        return self._call("dt.convert_time_zone", time_zone=checked("dt.convert_time_zone", time_zone, str))


@advising_methods
class StructMethods(_Methods, frozen=True, eq=False):
    """The methods of `expression.struct`."""

    _namespace = "struct"

    def field(self, name: str) -> Expression:
        """Return the field `name`, which is None where the struct is None.

        Examples:
            >>> jr.from_items([{"user": {"id": 7}}]).select(x=jr.col("user").struct.field("id")).collect()
            [{'x': 7}]
        """
        return self._call("struct.field", field=checked("struct.field", name, str))


@advising_methods
class ListMethods(_Methods, frozen=True, eq=False):
    """The methods of `expression.list`."""

    _namespace = "list"

    def get(self, index: int) -> Expression:
        """Return the item at `index`, or None beyond the end. A negative index counts from the end.

        Examples:
            >>> jr.from_items([{"tags": ["a", "b"]}]).select(x=jr.col("tags").list.get(-1)).collect()
            [{'x': 'b'}]
        """
        return self._call("list.get", index=checked("list.get", index, int))

    def len(self) -> Expression:
        """Return the number of items, including those that are None.

        Examples:
            >>> jr.from_items([{"tags": ["a", "b"]}]).select(x=jr.col("tags").list.len()).collect()
            [{'x': 2}]
        """
        return self._call("list.len")

    def contains(self, item: object) -> Expression:
        """Test whether the list has `item`, a constant or an expression. If either is None, so is the result.

        Examples:
            >>> jr.from_items([{"tags": ["a", "b"]}]).select(x=jr.col("tags").list.contains("b")).collect()
            [{'x': True}]
        """
        return Call("list.contains", (self._operand, _as_expression(item)))

    def join(self, separator: str, *, ignore_nulls: bool = True) -> Expression:
        """Join a list of text with `separator`. Without `ignore_nulls`, an item that is None makes the result None.

        Examples:
            >>> jr.from_items([{"tags": ["a", "b"]}]).select(x=jr.col("tags").list.join("-")).collect()
            [{'x': 'a-b'}]
        """
        return self._call("list.join", **_joining("list.join", separator, ignore_nulls))

    def slice(self, offset: int, length: int | None = None) -> Expression:
        """Return up to `length` items from `offset`, which counts from the end if it is negative.

        Examples:
            >>> jr.from_items([{"tags": ["a", "b"]}]).select(x=jr.col("tags").list.slice(-1)).collect()
            [{'x': ['b']}]
        """
        return self._slice("list.slice", offset, length)


@advising_methods
class MapMethods(_Methods, frozen=True, eq=False):
    """The methods of `expression.map`."""

    _namespace = "map"

    def get(self, key: object) -> Expression:
        """Return the value for `key`, a constant or an expression, or None. A repeated key fails the job.

        Examples:
            >>> import pyarrow as pa
            >>> scores = pa.array([{"art": 3}], pa.map_(pa.string(), pa.int64()))
            >>> jr.from_arrow(pa.table({"scores": scores})).select(x=jr.col("scores").map.get("art")).collect()
            [{'x': 3}]
        """
        return Call("map.get", (self._operand, _as_expression(key)))

    def keys(self) -> Expression:
        """Return a list of the keys, in their stored order.

        Examples:
            >>> import pyarrow as pa
            >>> scores = pa.array([{"art": 3}], pa.map_(pa.string(), pa.int64()))
            >>> jr.from_arrow(pa.table({"scores": scores})).select(x=jr.col("scores").map.keys()).collect()
            [{'x': ['art']}]
        """
        return self._call("map.keys")

    def values(self) -> Expression:
        """Return a list of the values, in the order of the keys.

        Examples:
            >>> import pyarrow as pa
            >>> scores = pa.array([{"art": 3}], pa.map_(pa.string(), pa.int64()))
            >>> jr.from_arrow(pa.table({"scores": scores})).select(x=jr.col("scores").map.values()).collect()
            [{'x': [3]}]
        """
        return self._call("map.values")


# --- starting an expression ------------------------------------------------------------------------------------------


@advising
def col(name: str) -> Expression:
    """Return the expression for the column `name`. The name is taken literally, not as a pattern.

    Examples:
        >>> jr.from_items([{"n": 3}]).select(x=jr.col("n") + 1).collect()
        [{'x': 4}]
    """
    return Column(checked("col", name, str))


@advising
def lit(value: object) -> Expression:
    """Return the expression for the constant `value`.

    It may be None, a bool, number, Decimal, string, bytes, date, time, datetime or timedelta, or a list of those.

    Examples:
        >>> jr.from_items([{"n": 3}]).select(x=jr.lit("text")).collect()
        [{'x': 'text'}]
    """
    refuse_polars(value)
    if hasattr(value, "over") and not isinstance(value, Expression):
        fix = "use it in aggregate(), or add .over(key) to give each row the result for its key"
        raise SpecError(f"{value} is a reducer, not an expression; {fix}")
    return Literal(literal_value(value))


@advising
def coalesce(*expressions: object) -> Expression:
    """Return the first of the `expressions` that is not None. Each is computed only for the rows that need it.

    A string is a column name, so write `lit("a")` for text.

    Examples:
        >>> jr.from_items([{"a": None, "b": 2}]).select(x=jr.coalesce("a", "b", 0)).collect()
        [{'x': 2}]
    """
    return _combination("coalesce", expressions)


@advising
def min_horizontal(*expressions: object) -> Expression:
    """Return the least of the `expressions` in each row. A string is a column name.

    None is skipped, and so is NaN if there is another number.

    Examples:
        >>> jr.from_items([{"a": 1, "b": 2}]).select(x=jr.min_horizontal("a", "b")).collect()
        [{'x': 1}]
    """
    return _combination("min_horizontal", expressions)


@advising
def max_horizontal(*expressions: object) -> Expression:
    """Return the greatest of the `expressions` in each row. A string is a column name.

    None is skipped, and so is NaN if there is another number.

    Examples:
        >>> jr.from_items([{"a": 1, "b": 2}]).select(x=jr.max_horizontal("a", "b")).collect()
        [{'x': 2}]
    """
    return _combination("max_horizontal", expressions)


@advising
def concat_str(*expressions: object, separator: str = "", ignore_nulls: bool = False) -> Expression:
    """Cast the `expressions` to text, and join them with `separator`. A string is a column name.

    A None makes the result None, or with `ignore_nulls` is left out.

    Examples:
        >>> jr.from_items([{"a": 1, "b": 2}]).select(x=jr.concat_str("a", "b", separator="-")).collect()
        [{'x': '1-2'}]
    """
    return _combination("concat_str", expressions, **_joining("concat_str", separator, ignore_nulls))


@advising
def concat_list(*expressions: object) -> Expression:
    """Return one list with the items of the `expressions`, which are lists or single values.

    A string is a column name. A list that is None makes the result None, but a single None is an item. A None
    whose type is unknown, as it may be in rows without a schema, fails the job: use `cast` or `fill_null` there.

    Examples:
        >>> jr.from_items([{"a": [1, 2], "b": 3}]).select(x=jr.concat_list("a", "b")).collect()
        [{'x': [1, 2, 3]}]
    """
    return _combination("concat_list", expressions)


@advising
def from_epoch(column: Expression | str, time_unit: str = "s") -> Expression:
    """Convert the integers in `column`, which count from 1970, to timestamps without a zone.

    The `time_unit` is "s", "ms", "us" or "ns", or "d", which gives dates.

    Examples:
        >>> jr.from_items([{"n": 86400}]).select(x=jr.from_epoch("n")).collect()
        [{'x': datetime.datetime(1970, 1, 2, 0, 0)}]
    """
    return Call("from_epoch", (column_or_value(column),), {"time_unit": _epoch_unit("from_epoch", time_unit)})


def struct(*columns: Expression | str | Sequence[Expression | str], **named: object) -> Expression:
    """Return a struct of `columns`, which keep their names, and `named` expressions. A string is a column name.

    Examples:
        >>> jr.from_items([{"n": 3}]).select(x=jr.struct("n", twice=jr.col("n") * 2)).collect()
        [{'x': {'n': 3, 'twice': 6}}]
    """
    if len(columns) == 1 and isinstance(columns[0], list | tuple):
        columns = tuple(columns[0])
    operands = tuple(map(column_or_value, (*columns, *named.values())))
    names = (*map(_field_name, operands[: len(columns)]), *named)
    if not names or len(set(names)) < len(names):
        raise SpecError(f"struct() needs one or more fields with different names, not {list(names)}")
    return Call("struct", operands, {"names": names})


def _field_name(operand: Expression) -> str:
    if not isinstance(operand, Column):
        raise SpecError(f"struct: {operand} needs a name, as in struct(name=expression)")
    return operand.name


@advising
def when(*predicates: Expression | str) -> WhenClause:
    """Start `when(a).then(b).when(c).then(d).otherwise(e)`. Several `predicates` must all be true.

    Each row gets the value of the first true condition, or else of `otherwise`, or else None. Only that value is
    computed for the row, so a condition protects it from an overflow or a division by zero.

    Examples:
        >>> value = jr.when(jr.col("n") != 0).then(10 / jr.col("n")).otherwise(0.0)
        >>> jr.from_items([{"n": 0}]).select(x=value).collect()
        [{'x': 0.0}]
    """
    return WhenClause((_all_of(predicates),))


@advising
def row_number() -> WindowFunction:
    """Number the rows of each partition of a window from 1.

    Examples:
        >>> import pyarrow as pa
        >>> rows = jr.from_arrow(pa.table({"user": ["a", "a", "b"], "n": [5, 5, 7]}))
        >>> rows.select(x=jr.row_number().over("user")).to_arrow().to_pydict()
        {'x': [1, 2, 1]}
    """
    return WindowFunction("row_number", ())


@advising
def rank() -> WindowFunction:
    """Rank the rows of each partition of a window from 1. Ties have the same rank, and leave a gap after it.

    Examples:
        >>> import pyarrow as pa
        >>> rows = jr.from_arrow(pa.table({"user": ["a", "a", "b"], "n": [5, 5, 7]}))
        >>> rows.select(x=jr.rank().over(order_by="n")).to_arrow().to_pydict()
        {'x': [1, 1, 3]}
    """
    return WindowFunction("rank", ())


@advising
def dense_rank() -> WindowFunction:
    """Rank the rows of each partition of a window from 1. Ties have the same rank, and leave no gap.

    Examples:
        >>> import pyarrow as pa
        >>> rows = jr.from_arrow(pa.table({"user": ["a", "a", "b"], "n": [5, 5, 7]}))
        >>> rows.select(x=jr.dense_rank().over(order_by="n")).to_arrow().to_pydict()
        {'x': [1, 1, 2]}
    """
    return WindowFunction("dense_rank", ())


def _combination(name: str, expressions: Sequence[object], **options: object) -> Expression:
    """Return the call of a function that takes several operands, or one list of them."""
    if len(expressions) == 1 and isinstance(expressions[0], list | tuple):
        expressions = expressions[0]
    if not expressions:
        raise SpecError(f"{name}() needs at least one column name, expression or constant")
    return Call(name, tuple(map(column_or_value, expressions)), options)


def _strictness(method: str, strict: bool) -> dict[str, bool]:
    return {} if checked(method, strict, bool) else {"strict": False}


def _joining(method: str, separator: str, ignore_nulls: bool) -> dict[str, object]:
    return {"separator": checked(method, separator, str), "ignore_nulls": checked(method, ignore_nulls, bool)}


def _epoch_unit(method: str, time_unit: str) -> str:
    if checked(method, time_unit, str) not in _EPOCH_UNITS:
        raise SpecError(f"{method}: time_unit= must be one of {', '.join(_EPOCH_UNITS)}, not {time_unit!r}")
    return time_unit


def _as_expression(operand: object) -> Expression:
    if isinstance(operand, Expression):
        return operand
    if isinstance(operand, str) and _PRINTED_COLUMN.search(operand):
        fix = "to join values, use jr.concat_str(); if you mean this text, write jr.lit(text)"
        raise SpecError(f"the text {operand!r:.200} has the name of an expression, as from an f-string; {fix}")
    return lit(operand)


def column_or_value(operand: object) -> Expression:
    if isinstance(operand, str):
        return col(operand)
    return _as_expression(operand)


def _comparison(symbol: str, left: Expression, right: Expression) -> Expression:
    comparison = Call(symbol, (left, right))
    if isinstance(right, Literal) and right.value is None:
        raise SpecError(f"{comparison} is never true, as in SQL; write .is_null() or .is_not_null()")
    return comparison


def _all_of(predicates: tuple[object, ...]) -> Expression:
    if not predicates:
        raise SpecError("when() needs at least one condition")
    return reduce(and_, map(column_or_value, predicates))


# --- taking an expression apart --------------------------------------------------------------------------------------


def operands_of(expression: Expression) -> tuple[Expression, ...]:
    if isinstance(expression, Call):
        return expression.operands
    return ()


def walk(expression: Expression, *, leaves: type[Call] | None = None) -> Iterator[Expression]:
    """Yield each node once, after its operands, from left to right. Do not descend into nodes of the class `leaves`."""
    seen: set[int] = set()
    stack = [(expression, False)]
    while stack:
        node, are_operands_done = stack.pop()
        if are_operands_done:
            yield node
        elif id(node) not in seen:
            seen.add(id(node))
            if isinstance(node, Call) and (node is expression or type(node) is not leaves):
                stack.append((node, True))
                stack += zip(reversed(node.operands), repeat(False))
            else:
                yield node


def columns_in(expression: Expression) -> tuple[str, ...]:
    """Return the names of the columns that the expression reads, in order of first use."""
    names = [node.name for node in walk(expression) if isinstance(node, Column)]
    return tuple(dict.fromkeys(names))


def functions_in(expression: Expression) -> tuple[object, ...]:
    return tuple(node.function for node in walk(expression) if isinstance(node, FunctionCall))


def bindings_in(expression: Expression) -> list[Bindings]:
    return [node.bindings for node in walk(expression) if isinstance(node, FunctionCall) and node.bindings]


def has_expensive_apply(expressions: Iterable[Expression]) -> bool:
    nodes = (node for expression in expressions for node in walk(expression))
    return any(isinstance(node, FunctionCall) and "expensive" in node.options for node in nodes)


def polars_calls_in(expressions: Iterable[Expression]) -> list[FunctionCall]:
    nodes = (node for expression in expressions for node in walk(expression))
    return [node for node in nodes if isinstance(node, FunctionCall) and node.name == POLARS]


def windows_in(expression: Expression) -> list[Call]:
    return [node for node in walk(expression) if isinstance(node, WindowCall | WindowFunction)]


def temporary_name(function: str, number: int) -> str:
    """Name a column that holds an intermediate result within one call, such as `rank.over() #1`."""
    return f"{function}() #{number}"


def without_temporary_names(names: Iterable[str]) -> list[str]:
    """Return the column names that an error may suggest, which are those that the user knows."""
    return [name for name in names if not _TEMPORARY_SUFFIX.search(str(name))]  # A record's key may be any value.


def is_same_expression(first: Expression, second: Expression) -> bool:
    """Return True only if two expressions without windows give the same values. A user's function may not."""
    pairs = [(first, second)]
    seen = set()
    while pairs:
        left, right = pairs.pop()
        if isinstance(left, FunctionCall) or _own_signature(left) != _own_signature(right):
            return False
        if (id(left), id(right)) not in seen:
            seen.add((id(left), id(right)))
            pairs += zip(operands_of(left), operands_of(right), strict=True)
    return True


def _own_signature(node: Expression) -> object:
    if isinstance(node, Call):
        return node.name, len(node.operands), repr(node.options)
    return type(node), repr(msgspec.structs.astuple(node))


def declared_type(expression: Expression) -> pa.DataType | None:
    """Return the type that an expression has whatever its operands are, as a cast does, or None."""
    return expression.options.get("type") if isinstance(expression, Call) else None


def field_path(expression: Expression) -> tuple[str, ...]:
    """Return ("a", "b") for `col("a").struct.field("b")`, ("a",) for `col("a")`, and () for anything else."""
    fields: tuple[str, ...] = ()
    while isinstance(expression, Call) and expression.name == "struct.field":
        fields = (expression.options["field"], *fields)
        (expression,) = expression.operands
    return (expression.name, *fields) if isinstance(expression, Column) else ()


def compares_columns(expression: Expression) -> bool:
    """Return whether an expression contains a comparison in which both sides read a column."""
    comparisons = (node for node in walk(expression) if isinstance(node, Call) and node.name in COMPARISONS)
    return any(all(map(columns_in, comparison.operands)) for comparison in comparisons)


def is_method_of_expression(method: MethodType) -> bool:
    return isinstance(method.__self__, Expression | _Methods)


def conjuncts(expression: Expression) -> list[Expression]:
    """Return the terms of `a & b & ...`, in order. `is_between` gives its two comparisons."""
    return _terms(expression, "&")


def disjuncts(expression: Expression) -> list[Expression]:
    """Return the terms of `a | b | ...`, in order."""
    return _terms(expression, "|")


def _terms(expression: Expression, symbol: str) -> list[Expression]:
    terms = []
    stack = [expression]
    while stack:
        node = stack.pop()
        if isinstance(node, Call) and node.name == symbol:
            stack += reversed(node.operands)
        else:
            terms.append(node)
    return terms


def substitute(expression: Expression, replacements: Mapping[str, Expression]) -> Expression:
    """Replace columns by expressions, all at once."""
    return rewritten(expression, lambda node: replacements.get(node.name, node) if isinstance(node, Column) else node)


def with_replaced_nodes(expression: Expression, replacements: Mapping[int, Expression]) -> Expression:
    """Replace the nodes with these values of `id()`."""
    # `rewritten` passes copies of the nodes, in the order of `walk`.
    originals = walk(expression)
    return rewritten(expression, lambda copy: replacements.get(id(next(originals)), copy))


def rewritten(expression: Expression, change: Callable[[Expression], Expression]) -> Expression:
    """Apply `change` to each node, bottom-up. A shared node is still shared in the result."""
    changed: dict[int, Expression] = {}
    for node in walk(expression):
        rebuilt = node
        if isinstance(node, Call):
            rebuilt = msgspec.structs.replace(node, operands=tuple(changed[id(operand)] for operand in node.operands))
        changed[id(node)] = change(rebuilt)
    return changed[id(expression)]


# --- printing --------------------------------------------------------------------------------------------------------


# Text, or a node or list that has yet to be converted to text.
_Piece = str | Expression | list["_Piece"]


def _join_pieces(separator: str, pieces: Iterable[_Piece]) -> list[_Piece]:
    return [part for piece in pieces for part in (separator, piece)][1:]


def _shown_call(name: str, arguments: Iterable[_Piece]) -> list[_Piece]:
    return [name, "(", _join_pieces(", ", arguments), ")"]


def _is_infix(expression: Expression) -> bool:
    return type(expression) is Call and expression.name in _INFIX


def _shown_infix(call: Call) -> list[_Piece]:
    left, right = call.operands
    is_chain = type(left) is Call and left.name == call.name and call.name in ("&", "|", "+")
    needs_lit = isinstance(left, Literal) and (isinstance(right, Literal) or call.name in COMPARISONS)
    first = left if is_chain or needs_lit else _shown_operand(left)
    return [first, f" {call.name} ", _shown_operand(right)]


def _shown_operand(expression: Expression) -> _Piece:
    if _is_infix(expression):
        return ["(", expression, ")"]
    return _shown_value(expression)


def _shown_receiver(expression: Expression) -> _Piece:
    if _is_infix(expression) or (isinstance(expression, Call) and expression.name in _PREFIXES):
        return ["(", expression, ")"]
    return expression


def _shown_value(expression: Expression) -> _Piece:
    if isinstance(expression, Literal):
        return shown_value(expression.value)
    return expression


def _shown_column_or_value(expression: Expression) -> _Piece:
    if isinstance(expression, Literal) and isinstance(expression.value, str):
        return expression
    return _shown_value(expression)
