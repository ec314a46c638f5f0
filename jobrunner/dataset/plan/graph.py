"""The logical plan of a dataset: a graph of immutable relational nodes, which are compared by identity.

A node says what its records are, and not how they are computed. This module has the terms in which it says so, and
`nodes.py` has the operations. Analyses use these terms alone.
"""

import io
import os
import pickle
import sys
from abc import abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence, Set
from enum import Enum, auto
from functools import cached_property
from operator import attrgetter
from typing import Any, Literal, TypeVar

import msgspec

from jobrunner.dataset.expressions.arguments import refuse_polars
from jobrunner.dataset.expressions.errors import ExpressionError
from jobrunner.dataset.expressions.tree import (
    CachedCall,
    Column,
    Expression,
    columns_in,
    functions_in,
    has_expensive_apply,
    walk,
    windows_in,
)
from jobrunner.dataset.expressions.tree import Literal as Constant
from jobrunner.dataset.plan.lineage import (
    EVERY_COLUMN,
    UNCHANGED,
    UNKNOWN_SCHEMA,
    ColumnOrigin,
    Derivation,
    Lineage,
    RowSchema,
)
from jobrunner.engine.functions.traits import is_async, is_expensive
from jobrunner.engine.functions.user_function import short_name
from jobrunner.engine.shipping.loop_variables import Bindings, note_variables
from jobrunner.support.errors import SpecError
from jobrunner.support.system.imports import pa

T = TypeVar("T")
Field = str | Expression | None  # None stands for the whole record.

# Whether a sort is descending, for all fields of its key or for each.
Directions = bool | tuple[bool, ...]

How = Literal["inner", "left", "outer", "semi", "anti"]
JoinStrategy = Literal["shuffle", "broadcast left", "broadcast right"]

HIDDEN_PREFIX = "__jobrunner_"  # The prefix of the columns that the planner adds.

# The largest limit for which sort().limit() runs as a top-N in each task.
TOP_RECORDS_MAX = 10_000

_NOT_USER_CODE = ("jobrunner.", "contextlib")  # Some of our functions are decorated with context managers.


class CallSite(msgspec.Struct, frozen=True):
    """The method call that created a node. It is only for display, and never ships with the job."""

    method: str
    arguments: str
    place: str  # Such as "report.py:12".
    function: str = ""  # The name of the user's function, unless it is a lambda.
    step: str = ""  # The name of a preparatory stage, such as "sample" for a sort. Otherwise empty.

    @property
    def word(self) -> str:
        """The word that stands for this call in the name of a stage."""
        return f"{self.method}-{self.step}" if self.step else self.function or self.method

    def __str__(self) -> str:
        return f"{self.method}({self.arguments}) at {self.place}"


def call_site(method: str, arguments: str = "", function: str = "") -> CallSite:
    """Return the call site of a Dataset method, with the file and line from which the user's code is calling it."""
    frame = sys._getframe(1)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith(_NOT_USER_CODE):
        frame = frame.f_back
    place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
    if function == "lambda":
        function = ""
    return CallSite(method=method, arguments=arguments, place=place, function=function)


# --- the arguments of nodes ------------------------------------------------------------------------------------------


class Key(msgspec.Struct, frozen=True):
    """The value to read from each record: the result of `function`, or else `fields`.

    Several fields are read as a tuple, as is a single field if `is_tuple`. With no fields and no function, the key is
    (). `method` appears in error messages. Do not compare Keys with `==`, because they may contain expressions.
    """

    method: str
    fields: tuple[Field, ...] = ()
    function: Any = None
    is_tuple: bool = False
    mark_depth: int = 0  # How deep the marks lie that `function` must not see. See `records/known_types.py`.
    has_text_uuids: bool = False  # A UUID counts as its text, which is how an output stores it.

    def __str__(self) -> str:
        if self.function is not None:
            return short_name(self.function)
        if not self.fields or self.fields[0] is None:
            return ""
        if self.is_tuple:
            return repr(list(self.fields))
        return repr(self.fields[0])

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the key's fields in the result of an aggregation."""
        if self.function is not None:
            return ("key",)
        names = []
        for position, field in enumerate(self.fields):
            if isinstance(field, str):
                names.append(field)
            elif self.is_tuple:
                names.append(f"key_{position}")
            else:
                names.append("key")
        return tuple(names)

    @property
    def columns(self) -> tuple[str, ...] | None:
        """The names of the fields that the key reads, or None if it needs whole records."""
        if self.function is not None:
            return None
        names: list[str] = []
        for field in self.fields:
            if field is None:
                return None
            if isinstance(field, str):
                names.append(field)
            else:
                names += columns_in(field)
        return tuple(dict.fromkeys(names))

    @property
    def is_whole_record(self) -> bool:
        return any(field is None for field in self.fields)

    def includes(self, name: str | None) -> bool:
        """Return whether records with equal keys have equal values in this column."""
        return self.is_whole_record or any(isinstance(field, str) and field == name for field in self.fields)

    @property
    def values(self) -> tuple[Expression, ...]:
        """The columns and expressions of the key."""
        return tuple(expression_of(field) for field in self.fields if field is not None)

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return tuple(field for field in self.fields if isinstance(field, Expression))

    @property
    def functions(self) -> tuple[Any, ...]:
        if self.function is not None:
            return (self.function,)
        return tuple(function for expression in self.expressions for function in functions_in(expression))


def parse_field(field: object) -> Field:
    """Normalize a field of a key or reducer: `col(name)` becomes `name`, and a window raises SpecError."""
    assert isinstance(field, str | Expression | None), field
    if isinstance(field, Column):
        return field.name
    if isinstance(field, Expression) and windows_in(field):
        raise SpecError(f"a key or a reducer cannot contain a window; first write with_columns(name={field})")
    return field


def expression_of(field: object) -> Expression:
    """Return a field of a key or of a reducer, which is a name or an expression, as an expression."""
    if isinstance(field, str):
        return Column(field)
    assert isinstance(field, Expression), field
    return field


def parse_key(method: str, key: object) -> Key:
    """Convert a field name, an expression, a list of those, or a function. Raises SpecError."""
    if isinstance(key, str | Expression):
        return Key(method, (parse_field(key),))
    if callable(key) and not is_async(key):
        # Record the loop variables that the key uses, to detect whether they change before the run.
        note_variables(key)
        return Key(method, function=key)
    if isinstance(key, list | tuple) and key and all(isinstance(field, str | Expression) for field in key):
        fields = tuple(map(parse_field, key))
        names = [field for field in fields if isinstance(field, str)]
        if len(set(names)) == len(names):
            return Key(method, fields, is_tuple=True)

    refuse_polars(*key if isinstance(key, list | tuple) else [key])
    allowed = "a field name, an expression, a list of different ones, or a function of a record that is not async"
    raise SpecError(f"{method}: the key must be {allowed}, not {key!r:.200}")


def keeps_unmatched(how: How, *, is_left: bool) -> bool:
    """Return whether the result of a join includes the records of this side that have no match."""
    return how == "outer" or (is_left and how in ("left", "anti"))


class JoinSpec(msgspec.Struct, frozen=True):
    left: Key
    right: Key
    how: How
    suffix: str | None
    left_fields: tuple[object, ...] | None = None  # The field names to assume for a side that has no records.
    right_fields: tuple[object, ...] | None = None

    @property
    def name(self) -> str:
        """The join's name in messages."""
        # `method` has the form "join, left side".
        return self.left.method.partition(",")[0]

    @property
    def is_cross(self) -> bool:
        """True if the key is a constant, so that every pair of records matches."""
        return self.left.function is None and all(isinstance(field, Constant) for field in self.left.fields)

    @property
    def is_semi_or_anti(self) -> bool:
        """True for a semi or an anti join, which only filters the left records."""
        return self.how in ("semi", "anti")

    @property
    def named_keys(self) -> list[tuple[str, str]]:
        """The left and the right name of each part of the key that is a column on both sides."""
        pairs = zip(self.left.fields, self.right.fields, strict=False)
        return [(left, right) for left, right in pairs if isinstance(left, str) and isinstance(right, str)]

    @property
    def shared_keys(self) -> tuple[str, ...]:
        """The key fields that have the same name on both sides. They appear once in the result."""
        return tuple(left for left, right in self.named_keys if left == right)

    def divisible_sides(self, left: range, right: range) -> tuple[tuple[int, ...], ...]:
        """Return the sides of the join whose rows may be divided among tasks, as indices of parent stages.

        Each of those tasks gets a copy of the other side, but cannot tell which of its rows have no match at all. So a
        side may be divided only if the join drops the unmatched rows of the other side.
        """
        if self.how == "inner":
            return tuple(left), tuple(right)
        if self.how == "outer":
            return ()
        return (tuple(left),)


def describe_clashes(names: Sequence[object]) -> str:
    noun = "fields" if len(names) > 1 else "field"
    shown = ", ".join(map(repr, names))
    return f'both sides have the {noun} {shown:.500}; pass suffix="_right" to rename those of the right side'


def describe_taken_index(name: str) -> str:
    return f"the rows have a column {name!r} already; pass another name, or drop() that column first"


class Projection(msgspec.Struct, frozen=True, eq=False, dict=True):
    """The arguments of one call of `select`, `with_columns`, `drop`, `rename` or `unnest`."""

    computed: Mapping[str, Expression] = {}  # New or replaced columns, all computed from the input row.
    keeps_others: bool = True  # False for `select`, whose result has only the `computed` columns.
    dropped: tuple[str, ...] = ()
    renamed: Mapping[str, str] = {}  # Maps old names to new names. All renames apply simultaneously.
    unnested: tuple[str, ...] = ()

    @property
    def reads(self) -> tuple[str, ...]:
        """The input columns that the projection names."""
        names = [name for expression in self.computed.values() for name in columns_in(expression)]
        return tuple(dict.fromkeys([*names, *self.dropped, *self.renamed, *self.unnested]))

    @cached_property
    def functions(self) -> tuple[object, ...]:
        return tuple(function for expression in self.evaluated.values() for function in functions_in(expression))

    @property
    def evaluated(self) -> dict[str, Expression]:
        """The `computed` columns that are not mere copies."""
        return {name: expression for name, expression in self.computed.items() if not isinstance(expression, Column)}

    def lineage(self, schema: RowSchema) -> Lineage:
        return self._lineage(schema) if self.unnested else self._lineage_for_any_schema

    @cached_property
    def _lineage_for_any_schema(self) -> Lineage:
        return self._lineage(UNKNOWN_SCHEMA)

    def _lineage(self, schema: RowSchema) -> Lineage:
        outputs = {**self.computed, **{new: Column(old) for old, new in self.renamed.items()}}
        for name in () if schema.is_open else self.unnested:
            outputs |= {field: Column(name).struct.field(field) for field in struct_fields(name, schema.types[name])}

        return Lineage(
            named={name: ColumnOrigin(expression, Derivation.SAME_ROW) for name, expression in outputs.items()},
            others=Derivation.SAME_ROW if self.keeps_others else None,
            removed={*self.dropped, *self.renamed, *self.unnested},
            may_clash=bool(self.renamed or self.unnested),
            spread=self.unnested if schema.is_open else (),
        )

    def other_columns(self, columns: dict[str, T], fields_of: Callable[[str, T], Mapping[str, T]]) -> dict[str, T]:
        """Drop, rename and unnest columns, which may be types or arrays. Raises ExpressionError if names clash."""
        if not self.keeps_others:
            return {}

        result = columns.copy()
        for name in self.dropped:
            result.pop(name, None)
        if not (self.renamed or self.unnested):
            return result

        pairs = list(zip(map(self.renamed.get, result, result), result.values(), strict=True))
        for name in result.keys() & self.unnested:
            position = [other for other, _ in pairs].index(name)
            pairs[position : position + 1] = fields_of(name, result[name]).items()

        result = dict(pairs)
        if len(result) < len(pairs):
            ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
            raise ExpressionError(self.describe_clash(name))
        return result

    def describe_clash(self, name: object) -> str:
        for old, new in self.renamed.items():
            if new == name:
                return f"cannot rename {old!r} to {new!r}, which exists; drop() that column first"
        return f"the field {name!r} of {self.unnested[0]!r} is a column too; rename() or drop() that column first"


def struct_fields(name: str, data_type: "pa.DataType") -> "dict[str, pa.DataType]":
    """Return the fields of a column that is unnested. Raises ExpressionError."""
    if pa.types.is_null(data_type):
        return {}
    if not pa.types.is_struct(data_type):
        raise ExpressionError(f"the column {name!r} must be a struct, but it has the type {data_type}")
    return {field.name: field.type for field in data_type}


# --- what a node says about itself -----------------------------------------------------------------------------------


class InputRole(Enum):
    """How the rows of one input determine the rows of the result."""

    EACH_ROW = auto()  # Each row gives its results, whatever other rows there are.
    RANDOMIZED = auto()  # The same, but with a random number that depends on the row's position.
    LIMITED = auto()  # Only the first rows count.
    GROUPED = auto()  # All rows with one key give their results together.
    DEDUPLICATED = auto()  # One row is kept for each key.
    JOINED = auto()  # Each row gives its results, depending on the other input's rows with its key.
    FOUND = auto()  # A row of the other input is kept if this input has its key, however often.
    MISSED = auto()  # A row of the other input gives a result if this input lacks its key.
    CHECKED = auto()  # The rows must not exist, and are shown if they do.


class OrderUse(Enum):
    """What the order of an input's rows affects."""

    IGNORED = auto()
    KEPT = auto()  # Only the order of the result.
    OBSERVED = auto()  # The rows of the result, or the order of ties.


class InputUse(msgspec.Struct, frozen=True, eq=False, dict=True):
    """What a node does with one of its inputs."""

    role: InputRole
    order: OrderUse
    reads: tuple[Key, ...]  # All fields, expressions and functions that it evaluates. Copying is not reading.
    shuffles: bool  # The rows may move to other tasks.
    key: Key = Key("")  # The key that `role` refers to. By default, all rows have the same key.
    condition: Expression | None = None  # The node does nothing but drop the rows for which this is not true.
    compared: tuple[Key, ...] = ()  # Those of `reads` whose columns must have scalar types.
    ranked: tuple[Expression, ...] = ()  # The values that it puts in order, as a sort or `Max` does.
    reads_on_demand: bool = False  # On Arrow, it reads only the origins of the columns that later nodes use.

    @cached_property
    def columns(self) -> frozenset[str]:
        """The columns in `reads`, which may include EVERY_COLUMN."""
        by_key = (key.columns for key in self.reads)
        return frozenset(name for names in by_key for name in ([EVERY_COLUMN] if names is None else names))

    @property
    def is_join_side(self) -> bool:
        return self.role in (InputRole.JOINED, InputRole.FOUND, InputRole.MISSED)

    @property
    def forms_groups(self) -> bool:
        return self.role in (InputRole.GROUPED, InputRole.DEDUPLICATED)


def row_by_row(*reads: Key) -> InputUse:
    """Return the use of a node that handles each row alone, and keeps their order."""
    return InputUse(InputRole.EACH_ROW, OrderUse.KEPT, reads=reads, shuffles=False)


class RowCount(msgspec.Struct, frozen=True, kw_only=True):
    """How the number of a node's rows relates to that of its input."""

    may_drop: bool
    may_multiply: bool
    splits_rows: bool = False  # Its purpose is to turn one row into several, which then share that row's key.
    rows_max: int | None = None
    selectivity: float = 1.0  # A guess at the fraction of the rows that is left. No result depends on it.


SAME_ROWS = RowCount(may_drop=False, may_multiply=False)
SOME_ROWS = RowCount(may_drop=True, may_multiply=False)
ANY_ROWS = RowCount(may_drop=True, may_multiply=True)
SPLIT_ROWS = RowCount(may_drop=True, may_multiply=True, splits_rows=True)

_UNSET_BINDINGS = Bindings()


class _WithBindings(msgspec.Struct, frozen=True, eq=False, kw_only=True):
    """The part of a node that its constructor fills in, and that its copies share."""

    bindings: Bindings = _UNSET_BINDINGS


class Node(_WithBindings, frozen=True, eq=False, dict=True):
    """An operation. Its four abstract members are all that an analysis of the plan knows about it."""

    call: CallSite
    inputs: tuple["Node", ...]

    def __post_init__(self) -> None:
        if self.bindings is _UNSET_BINDINGS:
            msgspec.structs.force_setattr(self, "bindings", Bindings(self.functions))
            _refuse_cached_calls(self.call.method, self.expressions if self.functions else ())

    @property
    @abstractmethod
    def uses(self) -> Sequence[InputUse]:
        """For each input: what the node reads and calls, how it combines rows, and whether their order matters."""

    @property
    @abstractmethod
    def row_count(self) -> RowCount:
        """Whether the node drops or multiplies rows."""

    @abstractmethod
    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        """Return for each input which columns come from it. The schemas are open before the sources are opened."""

    @abstractmethod
    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        """Return the schema of the result. Raises SpecError. The planner checks `uses` against the inputs."""

    @cached_property
    def functions(self) -> tuple[object, ...]:
        """The user's functions that the node calls."""
        return tuple(function for use in self.uses for key in use.reads for function in key.functions)

    @property
    def has_expensive_calls(self) -> bool:
        """Whether the node's calls are slow enough to be worth spreading over many tasks."""
        return bool(self.functions) and (
            any(map(is_expensive, self.functions)) or has_expensive_apply(self.expressions)
        )

    @property
    def stores_results(self) -> bool:
        """Whether a function has `expensive=True`, and its stage must end here. A shuffle ends it anyway."""
        return self.has_expensive_calls and has_expensive_apply(self.expressions) and not self.uses[0].shuffles

    @property
    def is_rate_limited(self) -> bool:
        return False

    @property
    def drops_failed_records(self) -> bool:
        """Whether the job goes on without a record for which the node's function fails."""
        return False

    @cached_property
    def expressions(self) -> tuple[Expression, ...]:
        return tuple(expression for use in self.uses for key in use.reads for expression in key.expressions)

    @cached_property
    def upstream(self) -> "Sequence[Node]":
        """The nodes that this one depends on, each after its inputs."""
        return topological(self, attrgetter("inputs"))[:-1]


def _refuse_cached_calls(method: str, expressions: Iterable[Expression]) -> None:
    # Moved out of its expression, such a function would be called for rows from which `when` protects it.
    if any(isinstance(part, CachedCall) for expression in expressions for part in walk(expression)):
        raise SpecError(
            f"{method}: apply() with cache= must be a whole column of select() or with_columns(); "
            "add that column first, and refer to it by name"
        )


Schemas = Mapping[Node, RowSchema]


class PlanEdge(msgspec.Struct, frozen=True, eq=False):
    """One input of a node, with all that the node says about it."""

    node: Node
    position: int
    source: Node
    use: InputUse
    lineage: Lineage

    @property
    def named_columns(self) -> set[str]:
        """The input columns that the user's call names, and which must therefore exist."""
        lineage = self.node.lineage([UNKNOWN_SCHEMA] * len(self.node.inputs))[self.position]
        return lineage.sources(lineage.named.keys()).union(lineage.removed, self.use.columns) - {EVERY_COLUMN}

    def filter_origin(self, name: str) -> ColumnOrigin | None:
        """Return the origin of a result column, if input rows that fail a test of it affect only results that do."""
        origin = self.lineage.origin(name)
        if origin is None or origin.derivation not in (Derivation.SAME_ROW, Derivation.WIDENED, Derivation.MATCHED):
            return None

        is_alone = self.use.role in (InputRole.EACH_ROW, InputRole.JOINED)
        return origin if is_alone or self.use.key.includes(origin.column) else None


def edges_of(node: Node, schemas: Mapping[Node, RowSchema] = {}) -> list[PlanEdge]:
    lineages = node.lineage([schemas.get(source, UNKNOWN_SCHEMA) for source in node.inputs])
    uses = node.uses
    return [PlanEdge(node, at, source, uses[at], lineages[at]) for at, source in enumerate(node.inputs)]


def keeps_records(node: Node) -> bool:
    """Return whether a node only drops or reorders the records of a single input."""
    return len(node.inputs) == 1 and edges_of(node)[0].lineage is UNCHANGED and not node.row_count.may_multiply


def is_limit(node: Node) -> bool:
    """Return whether a node may stop reading its input before the end."""
    return any(use.role is InputRole.LIMITED and not use.shuffles for use in node.uses)


def only_filters_or_projects(node: Node) -> bool:
    """Return whether a node turns each row into at most one, in place and without a user's function."""
    is_narrow = len(node.uses) == 1 and node.uses[0].role is InputRole.EACH_ROW and not node.uses[0].shuffles
    return is_narrow and not node.row_count.may_multiply and not node.functions


# --- whole plans -----------------------------------------------------------------------------------------------------


def trace_back(
    root: Node, start: Set[T], step: Callable[[PlanEdge, Set[T]], Set[T]], schemas: Mapping[Node, RowSchema] = {}
) -> dict[Node, set[T]]:
    """Carry a set, such as one of column names, from the root to every node.

    `step` translates the set of a node for one of its inputs. A node gets the union from all its consumers.
    """
    traced = defaultdict(set, {root: set(start)})
    for node in reversed(topological(root)):
        for edge in edges_of(node, schemas):
            traced[edge.source].update(step(edge, traced[node]))
    return traced


def downstream(root: Node, is_start: Callable[[Node], object]) -> set[Node]:
    """Return the nodes for which `is_start` is true, and all that depend on them."""
    reached = set[Node]()
    for node in topological(root):
        if is_start(node) or not reached.isdisjoint(node.inputs):
            reached.add(node)
    return reached


def ordered_nodes(root: Node, *, is_ordered: bool) -> set[Node]:
    """Return the nodes whose record order is observable. `is_ordered` says whether the root's order is."""
    ordered = {root} if is_ordered else set()
    for node in reversed(topological(root)):
        for source, use in zip(node.inputs, node.uses, strict=True):
            if use.order is OrderUse.OBSERVED or (use.order is OrderUse.KEPT and node in ordered):
                ordered.add(source)
    return ordered


def selected_columns(node: Node) -> list[str] | None:
    """Return the columns of a node if the plan itself names them all, as after a `select`."""
    while keeps_records(node):
        (node,) = node.inputs
    lineages = [edge.lineage for edge in edges_of(node)]
    if not lineages or any(lineage.others or lineage.is_opaque or lineage.spread for lineage in lineages):
        return None
    return [name for lineage in lineages for name in lineage.named]


def topological(root: Node, inputs_of: Callable[[Node], Sequence[Node]] | None = None) -> list[Node]:
    """Return each node that `root` depends on once, after its inputs."""
    if inputs_of is None:
        return [*root.upstream, root]

    order: dict[Node, None] = {}
    stack = [(root, False)]
    while stack:
        node, are_inputs_done = stack.pop()
        if are_inputs_done:
            order[node] = None
        elif node not in order:
            stack += [(node, True), *((source, False) for source in reversed(inputs_of(node)))]
    return list(order)


def count_consumers(nodes: Iterable[Node]) -> Counter[Node]:
    """Return how often each node is the input of one of these."""
    return Counter(source for node in nodes for source in node.inputs)


def consumers_by_node(root: Node) -> Mapping[Node, Sequence[Node]]:
    consumers = defaultdict[Node, list[Node]](list)
    for node in topological(root):
        for source in node.inputs:
            consumers[source].append(node)
    return consumers


def rewritten(root: Node, rewrite: Callable[[Node, tuple[Node, ...]], Node]) -> Node:
    """Replace each node by the result of `rewrite`, which also receives the node's new inputs."""
    copies: dict[Node, Node] = {}
    for node in topological(root):
        copies[node] = rewrite(node, tuple(copies[source] for source in node.inputs))
    return copies[root]


def fingerprint(value: object) -> Hashable:
    """Return what only equal parts of a plan share. `==` would not do, because it builds an expression."""
    stream = io.BytesIO()
    pickler = pickle.Pickler(stream)
    pickler.fast = True
    try:
        pickler.dump(value)
    except Exception:
        # A literal may be any object, with a cycle or with its own `__reduce__`.
        return object()
    return stream.getvalue()


def float_key_message(field: object, decimal_type: str = "decimal(P, S)") -> str:
    """Explain why a key of floats is not matched with decimals. `field` has the floats, or is None for a function."""
    name = "the key" if field is None else f"the key {field!r}"
    fix = "cast() one side"
    if isinstance(field, str):
        fix += f', or read a text file with types={{"{field}": "{decimal_type}"}}'
    return f"{name} is a float on one side and a decimal on the other, so 19.99 would not match 19.99; {fix}"


def summary(node: Node) -> str:
    return ", ".join(f"{step.call.method}({step.call.arguments})" for step in topological(node))
