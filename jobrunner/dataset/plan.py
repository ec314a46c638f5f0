"""The logical plan of a dataset: a graph of immutable relational nodes, which are compared by identity.

A node says what its records are, and not how they are computed. `planning` chooses the operators.
"""

import os
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.data.formats.inputs import ExpectedColumns
from jobrunner.dataset.expressions.errors import ExpressionError
from jobrunner.dataset.expressions.tree import Column, Expression, columns_in, functions_in
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.reducers import Collect, Count, Distinct, First, Mean, Quantile, Reducer, Std, Sum
from jobrunner.engine.functions.traits import is_async
from jobrunner.engine.functions.user_function import short_name
from jobrunner.engine.graph.limits import StepResources
from jobrunner.engine.graph.stages import IncrementalOptions
from jobrunner.engine.shipping.loop_variables import note_variables
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.system.imports import pa

Field = str | Expression | None  # None stands for the whole record.
Directions = bool | tuple[bool, ...]  # Whether a sort is descending, for all fields of its key or for each.
How = Literal["inner", "left", "outer", "semi", "anti"]
JoinStrategy = Literal["shuffle", "broadcast left", "broadcast right"]
BatchFormat = Literal["arrow", "pandas", "numpy"]

HIDDEN_PREFIX = "__jobrunner_"  # The prefix of the columns that the planner adds.
TOP_RECORDS_MAX = 10_000  # The largest limit for which sort().limit() runs as a top-N in each task.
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
    def expressions(self) -> tuple[Expression, ...]:
        return tuple(field for field in self.fields if isinstance(field, Expression))

    @property
    def functions(self) -> tuple[Any, ...]:
        if self.function is not None:
            return (self.function,)
        return tuple(function for expression in self.expressions for function in functions_in(expression))


def parse_field(field: object) -> Field:
    """Normalize a field of a key or reducer: `col(name)` becomes `name`, and anything else is unchanged."""
    assert isinstance(field, str | Expression | None), field
    if isinstance(field, Column):
        return field.name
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
        note_variables(key)  # Record the loop variables that it uses, to detect whether they change before the run.
        return Key(method, function=key)
    if isinstance(key, list | tuple) and key and all(isinstance(field, str | Expression) for field in key):
        fields = tuple(map(parse_field, key))
        names = [field for field in fields if isinstance(field, str)]
        if len(set(names)) == len(names):
            return Key(method, fields, is_tuple=True)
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
        return self.left.method.partition(",")[0]  # `method` has the form "join, left side".

    @property
    def is_semi_or_anti(self) -> bool:
        """True for a semi or an anti join, which only filters the left records."""
        return self.how in ("semi", "anti")

    @property
    def shared_keys(self) -> tuple[str, ...]:
        """The key fields that have the same name on both sides. They appear once in the result."""
        pairs = zip(self.left.fields, self.right.fields, strict=False)
        return tuple(
            left for left, right in pairs if isinstance(left, str) and isinstance(right, str) and left == right
        )

    def right_names(self, left: "pa.Schema", right: "pa.Schema") -> dict[str, str]:
        """Map the result name of each column that the right side adds to its name on the right side."""
        if self.is_semi_or_anti:
            return {}
        added = [name for name in right.names if name not in self.shared_keys]
        left_names = set(left.names)
        clashes = [name for name in added if name in left_names]
        if clashes and self.suffix is None:
            raise SpecError(describe_clashes(clashes))
        names = {}
        for name in added:
            new_name = name
            if name in left_names:
                new_name = f"{name}{self.suffix}"
                if new_name in left_names or new_name in right.names:
                    raise SpecError(
                        f"suffix={self.suffix!r} makes the name {new_name!r}, which is taken; choose another"
                    )
            names[new_name] = name
        return names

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


class Projection(msgspec.Struct, frozen=True, eq=False):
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

    @property
    def functions(self) -> tuple[object, ...]:
        return tuple(function for expression in self.computed.values() for function in functions_in(expression))

    def outputs(self, schema: "pa.Schema") -> dict[str, Expression]:
        """Return the expression of each result column, for an input with this schema. Raises ExpressionError."""
        if not self.keeps_others:
            return dict(self.computed)
        outputs: dict[str, Expression] = {}
        for field in schema:
            columns = self._outputs_of(field)
            for name in columns.keys() & outputs.keys():
                raise ExpressionError(self.describe_clash(name))
            outputs |= columns
        return {**outputs, **self.computed}

    def copied_column(self, name: str) -> str | None:
        """Return the input column that the result column `name` copies, or None."""
        expression = self.computed.get(name)
        if isinstance(expression, Column):
            return expression.name
        for old, new in self.renamed.items():
            if new == name:
                return old
        if not self.keeps_others or name in (*self.computed, *self.dropped, *self.renamed):
            return None
        return name

    def _outputs_of(self, field: "pa.Field") -> dict[str, Expression]:
        column = Column(field.name)
        if field.name in self.dropped:
            return {}
        if field.name not in self.unnested:
            return {self.renamed.get(field.name, field.name): column}
        if pa.types.is_null(field.type):
            return {}
        if not pa.types.is_struct(field.type):
            raise ExpressionError(f"the column {field.name!r} must be a struct, but it has the type {field.type}")
        return {member.name: column.struct.field(member.name) for member in field.type}

    def describe_clash(self, name: object) -> str:
        for old, new in self.renamed.items():
            if new == name:
                return f"cannot rename {old!r} to {new!r}, which exists; drop() that column first"
        return f"the field {name!r} of {self.unnested[0]!r} is a column too; rename() or drop() that column first"


# --- nodes -----------------------------------------------------------------------------------------------------------


class Node(msgspec.Struct, frozen=True, eq=False):
    call: CallSite
    inputs: tuple["Node", ...]

    @property
    def keys(self) -> tuple[Key, ...]:
        """All fields, expressions and functions that the node evaluates, not only those that it groups or sorts by."""
        return ()

    @property
    def functions(self) -> tuple[object, ...]:
        return tuple(function for key in self.keys for function in key.functions)

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return tuple(expression for key in self.keys for expression in key.expressions)

    @property
    def reads(self) -> tuple[str, ...] | None:
        """The names of the columns in `keys`, or None if the node reads whole records."""
        names: list[str] = []
        for key in self.keys:
            if key.columns is None:
                return None
            names += key.columns
        return tuple(names)


class ReadNode(Node, frozen=True, eq=False):
    source: Input
    # The new files of an incremental source. It is set only if the job writes a table; other jobs read all files.
    incremental: IncrementalOptions | None = None
    is_for_checks: bool = False  # True if only the data quality checks (`checks=`) read this source.
    expected: ExpectedColumns | None = None  # What the output table implies about this source's columns.
    hints: tuple[Expression, ...] = ()  # Conditions of later filters. The source may skip rows that do not meet them.


class FilterNode(Node, frozen=True, eq=False):
    condition: Expression

    @property
    def keys(self) -> tuple[Key, ...]:
        return (Key("filter", (self.condition,)),)


class ProjectNode(Node, frozen=True, eq=False):
    projection: Projection

    @property
    def keys(self) -> tuple[Key, ...]:
        computed = [
            expression for expression in self.projection.computed.values() if not isinstance(expression, Column)
        ]
        return (Key(self.call.method, (*computed, *self.projection.unnested)),)


class ExplodeNode(Node, frozen=True, eq=False):
    name: str

    @property
    def keys(self) -> tuple[Key, ...]:
        return (Key("explode", (self.name,)),)


class MapNode(Node, frozen=True, eq=False):
    """The calls of a user's function. `method` is "map", "flat_map", "filter" or "map_batches"."""

    method: str
    function: object
    limits: CallLimits
    schema: "pa.Schema | None" = None  # The schema that the user has declared for the results.
    policy: ErrorPolicy | None = None
    batch_size: int | None = None
    batch_format: BatchFormat = "arrow"
    resources: StepResources = StepResources()

    @property
    def keys(self) -> tuple[Key, ...]:
        return (Key(self.method, function=self.function),)


class KeyedNode(Node, frozen=True, eq=False):
    """An operation that brings the records of each key together."""

    key: Key

    @property
    def keys(self) -> tuple[Key, ...]:
        return (self.key,)


class DistinctNode(KeyedNode, frozen=True, eq=False):
    """The first record for each key."""


class SortNode(KeyedNode, frozen=True, eq=False):
    descending: Directions
    count: int = 0  # If nonzero, later nodes use only the first `count` sorted records.


class AggregateNode(KeyedNode, frozen=True, eq=False):
    reducers: Mapping[str, Reducer]

    @property
    def is_global(self) -> bool:
        return not self.key.names

    @property
    def keys(self) -> tuple[Key, ...]:
        value_reducers = [
            reducer for reducer in self.reducers.values() if reducer.field is not None or not isinstance(reducer, Count)
        ]
        return self.key, Key("aggregate", tuple(parse_field(reducer.field) for reducer in value_reducers))


class MapGroupsNode(KeyedNode, frozen=True, eq=False):
    function: object
    order: Key | None
    descending: Directions
    schema: "pa.Schema | None"
    resources: StepResources

    @property
    def keys(self) -> tuple[Key, ...]:
        return self.key, self.order or Key("map_groups"), Key("map_groups", function=self.function)


class JoinNode(Node, frozen=True, eq=False):
    """The inputs are the left side and the right side."""

    spec: JoinSpec
    broadcast: bool | None  # The `broadcast=` argument of `Dataset.join`.
    strategy: JoinStrategy | None = None  # If set, the optimizer must use this strategy.
    key_set: "KeySetNode | None" = None  # The summary of one side's keys that filters the other side.

    @property
    def keys(self) -> tuple[Key, ...]:
        return self.spec.left, self.spec.right


class KeySetNode(Node, frozen=True, eq=False):
    """A summary of the keys of one side of a join, converted to `types`. Only a `KeyFilterNode` can read it."""

    side: int  # 0 for the join's left side, and 1 for its right.
    key_positions: tuple[int, ...]  # The parts of the join's key that it covers.
    types: tuple["pa.DataType", ...]


class KeyFilterNode(Node, frozen=True, eq=False):
    """A filter that drops most rows of the first input whose `columns` are not in the second, a `KeySetNode`."""

    columns: tuple[str, ...]
    precedes_groups: bool  # True if an `aggregate` or a `distinct` lies between this filter and its join.

    @property
    def keys(self) -> tuple[Key, ...]:
        return (Key("join", self.columns),)


class UnionNode(Node, frozen=True, eq=False):
    """The records of all inputs, one input after the other."""


class LimitNode(Node, frozen=True, eq=False):
    count: int
    offset: int = 0


class SampleNode(Node, frozen=True, eq=False):
    fraction: float
    seed: int


class ShuffleNode(Node, frozen=True, eq=False):
    seed: int | None

    def draw_seed(self) -> int:
        """Return the seed for one submission. The top bit is set so that it differs from the seed of any `sample`."""
        return (int.from_bytes(os.urandom(8)) if self.seed is None else self.seed) | 1 << 63


class CheckedNode(Node, frozen=True, eq=False):
    """The root of a plan with checks. The inputs are the output and, for each of `names`, rows that must not exist."""

    names: tuple[str, ...]


# --- whole plans -----------------------------------------------------------------------------------------------------


def output_of(root: Node) -> Node:
    """Return a plan without its checks."""
    return root.inputs[0] if isinstance(root, CheckedNode) else root


def only_filters_or_projects(node: Node) -> bool:
    """Return whether a node only filters or projects columns, without a user's function."""
    return isinstance(node, FilterNode | ProjectNode) and not node.functions


def use_counts(root: Node) -> Counter[Node]:
    """Return how often each node of a plan is the input of another."""
    return Counter(source for node in topological(root) for source in node.inputs)


def named_fields(node: Node) -> tuple[str, ...]:
    """Return the input columns that a node names, even if it also reads whole records."""
    if isinstance(node, ProjectNode):
        return node.projection.reads
    return tuple(name for key in node.keys for name in key.columns or ())


def drops_or_reorders(node: Node) -> bool:
    if isinstance(node, MapNode):
        return node.method == "filter"
    return isinstance(node, FilterNode | DistinctNode | SortNode | LimitNode | SampleNode | ShuffleNode)


def depends_on_order(node: Node, *, is_ordered: bool) -> list[bool]:
    """Return whether each input's order affects the result. `is_ordered` says whether the result's order matters."""
    match node:
        case AggregateNode():
            return [any(map(_reducer_depends_on_order, node.reducers.values()))]
        case DistinctNode(key=Key(fields=(None,))):  # The key is the whole record, so duplicates are interchangeable.
            return [False]
        case KeyedNode() | LimitNode() | SampleNode() | ShuffleNode():
            return [True]
        case JoinNode(spec=JoinSpec(is_semi_or_anti=True)) | KeyFilterNode():
            return [is_ordered, False]
    return [is_ordered] * len(node.inputs)


def _reducer_depends_on_order(reducer: Reducer) -> bool:
    """Return whether the order of the values matters, apart from rounding and the choice among equal values."""
    if isinstance(reducer, Count | Sum | Mean | Std | Distinct | Quantile):
        return False
    return isinstance(reducer, First | Collect) or reducer.field is None


def ordered_nodes(root: Node, *, is_ordered: bool) -> set[Node]:
    """Return the nodes whose record order is observable. `is_ordered` says whether the root's order is."""
    ordered = set[Node]()
    if is_ordered:
        ordered.add(root)
    for node in reversed(topological(root)):
        for source, order_matters in zip(node.inputs, depends_on_order(node, is_ordered=node in ordered), strict=True):
            if order_matters:
                ordered.add(source)
    return ordered


def reads_of(root: Node) -> list[ReadNode]:
    return [node for node in topological(root) if isinstance(node, ReadNode)]


def rewritten(root: Node, rewrite: Callable[[Node, tuple[Node, ...]], Node]) -> Node:
    """Replace each node by the result of `rewrite`, which also receives the node's new inputs."""
    copies: dict[Node, Node] = {}
    for node in topological(root):
        copies[node] = rewrite(node, tuple(copies[source] for source in node.inputs))
    return copies[root]


def with_reads(root: Node, change: Callable[[ReadNode], ReadNode]) -> Node:
    """Return a copy of a plan in which each `ReadNode` is replaced by `change(node)`."""
    return rewritten(root, lambda node, new: change(node) if isinstance(node, ReadNode) else replace(node, inputs=new))


def topological(root: Node, inputs_of: Callable[[Node], Sequence[Node]] = attrgetter("inputs")) -> list[Node]:
    """Return each node that `root` depends on once, after its inputs."""
    order: dict[Node, None] = {}
    stack = [root]
    while stack:
        missing = [node for node in inputs_of(stack[-1]) if node not in order]
        if missing:
            stack.append(missing[0])
        else:
            order[stack.pop()] = None
    return list(order)


def summary(node: Node) -> str:
    return ", ".join(f"{step.call.method}({step.call.arguments})" for step in topological(node))
