"""The operations of a plan. Each states here all that the planner may assume about it; see `graph.Node`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, cast

import msgspec
from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.read_context import ExpectedColumns
from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.source_kinds import urls_or_default
from jobrunner.data.formats.textual.jsonl import BuiltInJsonSource
from jobrunner.dataset.expressions.arguments import BatchFormat
from jobrunner.dataset.expressions.tree import (
    RANKS,
    Call,
    Column,
    Expression,
    Literal,
    WindowCall,
    conjuncts,
    declared_type,
    polars_calls_in,
)
from jobrunner.dataset.plan.graph import (
    ANY_ROWS,
    SAME_ROWS,
    SOME_ROWS,
    SPLIT_ROWS,
    Directions,
    InputRole,
    InputUse,
    JoinSpec,
    JoinStrategy,
    Key,
    Node,
    OrderUse,
    Projection,
    RowCount,
    describe_taken_index,
    expression_of,
    parse_field,
    rewritten,
    row_by_row,
    topological,
)
from jobrunner.dataset.plan.lineage import (
    NO_COLUMNS,
    OPAQUE,
    UNCHANGED,
    UNKNOWN_SCHEMA,
    ColumnOrigin,
    Derivation,
    Lineage,
    RowSchema,
)
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.reducers import is_built_in_reducer
from jobrunner.engine.functions.traits import is_expensive
from jobrunner.engine.graph.limits import StepResources
from jobrunner.lakehouse.loads.load import NewInput
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.expression_advice import NEEDS_SCHEMA
from jobrunner.support.spec.error_policy import ErrorPolicy
from jobrunner.support.system.imports import LazyModule

# The rules import pyarrow, which a plan without any known type does not need.
if TYPE_CHECKING:
    from jobrunner.dataset.cache.options import CacheOptions
    from jobrunner.dataset.expressions.polars_expressions import PolarsFunction
    from jobrunner.dataset.plan import type_rules
else:
    type_rules = LazyModule("jobrunner.dataset.plan.type_rules")

POLARS_NEEDS_SCHEMA = f"a Polars expression {NEEDS_SCHEMA}"

_CONDITION_SELECTIVITY = 0.2  # The fraction of rows that is assumed to pass one condition.
_JOIN_ROLES = {
    "inner": (InputRole.JOINED, InputRole.JOINED),
    "left": (InputRole.JOINED, InputRole.MISSED),
    "anti": (InputRole.JOINED, InputRole.MISSED),
    "semi": (InputRole.JOINED, InputRole.FOUND),
    "outer": (InputRole.MISSED, InputRole.MISSED),
}


def _know_nothing(inputs: Sequence[RowSchema]) -> bool:
    return all(schema.is_open and not schema.types for schema in inputs)


class ReadNode(Node, frozen=True, eq=False):
    source: Input
    # The new files of an incremental source. It is set only if the job writes a table; other jobs read all files.
    incremental: NewInput | None = None
    is_for_checks: bool = False  # True if only the data quality checks (`checks=`) read this source.
    expected: ExpectedColumns | None = None  # What the output table implies about this source's columns.
    hints: tuple[Expression, ...] = ()  # Conditions of later filters. The source may skip rows that do not meet them.
    # For a materialized dataset: the input of the job that has stored it, and that job's plan as `whole_plan` gives it.
    origin: Provenance | None = None
    origin_plan: Node | None = None
    absent_fields: tuple[str, ...] = ()  # For a merge of new JSON files: the named columns that no record has.

    uses = ()
    row_count = ANY_ROWS

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return []

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        """Return what is known without opening the source. If it has a `Scan`, that knows all columns."""
        source = input_format(self.source.format).open_source()
        return RowSchema(source.record_types() if isinstance(source, BuiltInJsonSource) else {}, is_open=True)

    def provenance(self) -> Provenance:
        source = input_format(self.source.format).open_source()
        return self.origin or source.provenance(urls_or_default(source.format, parse_urls("input", self.source.urls)))


# --- choosing and ordering rows --------------------------------------------------------------------------------------


class RowChoiceNode(Node, frozen=True, eq=False):
    """An operation that drops or reorders the records of its first input, and changes none of them."""

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return [UNCHANGED, *(NO_COLUMNS for _ in inputs[1:])]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        return inputs[0]


class FilterNode(RowChoiceNode, frozen=True, eq=False):
    condition: Expression

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        return [replace(row_by_row(Key("filter", (self.condition,))), condition=self.condition)]

    @property
    def row_count(self) -> RowCount:
        return replace(SOME_ROWS, selectivity=_CONDITION_SELECTIVITY ** len(conjuncts(self.condition)))

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        _check_polars_input(self, *inputs)
        return inputs[0]


class DistinctNode(RowChoiceNode, frozen=True, eq=False):
    """The first record for each key."""

    key: Key
    # If set, the records count as sorted by this key. Only the optimizer sets it, for records without a schema.
    order: Key | None = None
    descending: Directions = False

    row_count = SOME_ROWS

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        # Whole records that are equal are interchangeable.
        order = OrderUse.IGNORED if self.key.is_whole_record else OrderUse.OBSERVED
        use = InputUse(InputRole.DEDUPLICATED, order, reads=(self.key,), shuffles=True, key=self.key)
        if self.order is None:
            return [use]
        return [replace(use, reads=(self.order, self.key), compared=(self.order,), ranked=self.order.values)]


class SortNode(RowChoiceNode, frozen=True, eq=False):
    key: Key
    descending: Directions
    count: int = 0  # If nonzero, later nodes use only the first `count` sorted records.

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        role = InputRole.LIMITED if self.count else InputRole.EACH_ROW
        keys = (self.key,)
        return [InputUse(role, OrderUse.OBSERVED, reads=keys, shuffles=True, compared=keys, ranked=self.key.values)]

    @property
    def row_count(self) -> RowCount:
        return SOME_ROWS if self.count else SAME_ROWS


class LimitNode(RowChoiceNode, frozen=True, eq=False):
    count: int
    offset: int = 0

    uses = (InputUse(InputRole.LIMITED, OrderUse.OBSERVED, reads=(), shuffles=False),)

    @property
    def row_count(self) -> RowCount:
        return replace(SOME_ROWS, rows_max=self.count)


class SampleNode(RowChoiceNode, frozen=True, eq=False):
    fraction: float
    seed: int

    uses = (InputUse(InputRole.RANDOMIZED, OrderUse.OBSERVED, reads=(), shuffles=False),)

    @property
    def row_count(self) -> RowCount:
        return replace(SOME_ROWS, selectivity=self.fraction)


class RandomOrderNode(RowChoiceNode, frozen=True, eq=False):
    seed: int | None

    uses = (InputUse(InputRole.RANDOMIZED, OrderUse.OBSERVED, reads=(), shuffles=True),)
    row_count = SAME_ROWS


class RepartitionNode(RowChoiceNode, frozen=True, eq=False):
    """The same rows in the same order. Only their tasks change, on which no result depends."""

    tasks: int  # 0 means one for each slot.

    uses = (row_by_row(),)
    row_count = SAME_ROWS


class CheckedNode(RowChoiceNode, frozen=True, eq=False):
    """The root of a plan with checks. The inputs are the output and, for each of `names`, rows that must not exist."""

    names: tuple[str, ...]

    row_count = SAME_ROWS

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        check = InputUse(InputRole.CHECKED, OrderUse.KEPT, reads=(), shuffles=False)
        return [row_by_row(), *(check for _ in self.names)]


# --- changing rows ---------------------------------------------------------------------------------------------------


class ProjectNode(Node, frozen=True, eq=False):
    projection: Projection

    row_count = SAME_ROWS

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        key = Key(self.call.method, (*self.projection.evaluated.values(), *self.projection.unnested))
        return [replace(row_by_row(key), reads_on_demand=True)]

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return [self.projection.lineage(*inputs)]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        _check_polars_input(self, *inputs)
        if _know_nothing(inputs) and all(declared_type(expression) is None for expression in self.expressions):
            return UNKNOWN_SCHEMA
        return type_rules.projected_schema(self.projection, *inputs)


class ExplodeNode(Node, frozen=True, eq=False):
    name: str
    keeps_empty: bool

    row_count = SPLIT_ROWS

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        return [row_by_row(Key("explode", (self.name,)))]

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return [replace(UNCHANGED, named={self.name: ColumnOrigin(Column(self.name), Derivation.DEPENDENT)})]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        return UNKNOWN_SCHEMA if _know_nothing(inputs) else type_rules.exploded_schema(self.name, *inputs)


class MapNode(Node, frozen=True, eq=False):
    """The calls of a user's function. `method` is "map", "flat_map", "filter" or "map_batches"."""

    method: str
    function: object
    limits: CallLimits
    declared: pa.Schema | None = None  # The schema that the user has declared for the results.
    policy: ErrorPolicy | None = None
    batch_size: int | None = None
    batch_format: BatchFormat = "arrow"
    resources: StepResources = StepResources()

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        return [row_by_row(Key(self.method, function=self.function))]

    @property
    def has_expensive_calls(self) -> bool:
        return bool(self.resources.milli_gpus) or is_expensive(self.function, self.limits, self.policy)

    @property
    def stores_results(self) -> bool:
        return self.limits.is_expensive

    @property
    def declares_rows(self) -> bool:
        """Whether the results are Python rows, which must be converted to a declared schema."""
        return self.declared is not None and self.method != "map_batches"

    @property
    def is_rate_limited(self) -> bool:
        return bool(self.limits.rate)

    @property
    def drops_failed_records(self) -> bool:
        return self.policy is not None and self.policy.on_error != "fail"

    @property
    def row_count(self) -> RowCount:
        if self.method == "flat_map":
            return SPLIT_ROWS
        return replace(SOME_ROWS, selectivity=_CONDITION_SELECTIVITY) if self.method == "filter" else ANY_ROWS

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return [UNCHANGED if self.method == "filter" else OPAQUE]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        if self.declared is not None:
            return type_rules.declared_schema(self.declared, is_of_batches=self.method == "map_batches")
        return inputs[0] if self.method == "filter" else UNKNOWN_SCHEMA


class CachedNode(MapNode, frozen=True, eq=False, kw_only=True):
    """The calls of a function with `cache=`. For `apply`, the column `result` replaces the columns `arguments`."""

    cache: CacheOptions
    arguments: tuple[str, ...] = ()
    result: str = ""
    result_type: pa.DataType | None = None

    # Its own stages spread the rows, and store the results.
    has_expensive_calls = False
    stores_results = False

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        # A kept record is the whole row.
        if not self.arguments or (self.policy and self.policy.on_error == "keep"):
            return super().uses
        return [row_by_row(Key("apply", self.arguments))]

    @cached_property
    def functions(self) -> tuple[object, ...]:
        return (self.function,)

    @property
    def row_count(self) -> RowCount:
        return SOME_ROWS if self.drops_failed_records else SAME_ROWS

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        if not self.arguments:
            return [OPAQUE]
        all_arguments = Call("struct", tuple(map(Column, self.arguments)), {"names": self.arguments})
        named = {self.result: ColumnOrigin(all_arguments, Derivation.DEPENDENT)}
        return [replace(UNCHANGED, named=named, removed=frozenset(self.arguments))]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        if not self.arguments:
            return super().schema(inputs)
        (schema,) = inputs
        return RowSchema(self.with_result(schema.types), schema.is_open)

    def with_result(self, types: Mapping[str, pa.DataType | None]) -> dict[str, pa.DataType | None]:
        """Return the types of the columns after `apply`, given those before it."""
        others = {name: data_type for name, data_type in types.items() if name not in self.arguments}
        return others | {self.result: self.result_type}


def _store(record: object) -> object:
    return record


class StoreNode(MapNode, frozen=True, eq=False):
    """The stored results of an expensive function. See `rules/stored_results.py`.

    To the other rules, it is a user's filter that keeps every record, or a `map` if it has a `declared` schema.
    """

    method: str = "filter"
    function: object = _store
    limits: CallLimits = CallLimits()

    row_count = SAME_ROWS

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        return [replace(row_by_row(Key(self.method, function=self.function)), order=OrderUse.OBSERVED)]


class StoredFields(msgspec.Struct, frozen=True):
    """What was known about the fields of records without a schema when they were materialized."""

    names: Mapping[object, bool] = {}  # Their `KnownFields`, which include those of dropped records.

    # About the fields that only some records have with a type. See `lowering/known_types.py`.
    mark_depth: int = 0
    mixed_in: tuple[tuple[tuple[str, ...], pa.DataType], ...] = ()


class DecodeNode(MapNode, frozen=True, eq=False):
    """The records of a materialized dataset without a schema, with the types that were known when it was stored."""

    stored_schema: RowSchema = UNKNOWN_SCHEMA
    fields: StoredFields = StoredFields()

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        return self.stored_schema


def restored_fields(node: Node) -> StoredFields:
    """Return what a node knows about its fields from an earlier job."""
    return node.fields if isinstance(node, DecodeNode) else StoredFields()


# --- groups ----------------------------------------------------------------------------------------------------------


class AggregateNode(Node, frozen=True, eq=False):
    key: Key
    reducers: Mapping[str, Aggregate]

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        read = Key("aggregate", tuple(parse_field(each.field) for each in self.reducers.values() if each.reads_values))
        ranked = tuple(expression_of(each.field) for each in self.reducers.values() if _ranks(each))
        order = OrderUse.OBSERVED if any(map(_depends_on_order, self.reducers.values())) else OrderUse.IGNORED
        key = self.key
        return [
            InputUse(
                InputRole.GROUPED, order, reads=(key, read), shuffles=True, key=key, compared=(key,), ranked=ranked
            )
        ]

    @cached_property
    def functions(self) -> tuple[object, ...]:
        custom = (reducer for reducer in self.reducers.values() if not is_built_in_reducer(reducer))
        return (*super().functions, *custom)

    @property
    def row_count(self) -> RowCount:
        return replace(SOME_ROWS, rows_max=None if self.key.names else 1)

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        # A key function and a reducer of whole records name no column.
        named = dict.fromkeys([*self.key.names, *self.reducers], ColumnOrigin(Literal(None), Derivation.DEPENDENT))
        for name, value in zip(self.key.names, self.key.values, strict=False):
            named[name] = ColumnOrigin(value, Derivation.SAME_ROW)

        for name, reducer in self.reducers.items():
            if reducer.field is not None:
                derivation = Derivation.CHOSEN if reducer.chooses_value else Derivation.DEPENDENT
                named[name] = ColumnOrigin(expression_of(reducer.field), derivation)
        return [Lineage(named=named, others=None)]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        declared = [*map(declared_type, self.expressions), *(each.result_type for each in self.reducers.values())]
        if _know_nothing(inputs) and all(data_type is None for data_type in declared):
            return UNKNOWN_SCHEMA
        return type_rules.aggregated_schema(self.key, self.reducers, *inputs)


def _ranks(reducer: Aggregate) -> bool:
    return reducer.ranks_values and reducer.field is not None


def _depends_on_order(reducer: Aggregate) -> bool:
    # Whole records may rank as equal although they differ, and then the earliest wins.
    return reducer.depends_on_order or (reducer.ranks_values and reducer.field is None)


class MapGroupsNode(Node, frozen=True, eq=False):
    key: Key
    function: object
    order: Key | None
    descending: Directions
    declared: pa.Schema | None
    resources: StepResources
    batch_format: BatchFormat | None = None
    is_expensive: bool = False

    row_count = ANY_ROWS

    @property
    def stores_results(self) -> bool:
        return self.is_expensive

    @property
    def declares_rows(self) -> bool:
        return self.declared is not None and self.batch_format is None

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        order = self.order or Key("map_groups")
        reads = (self.key, order, Key("map_groups", function=self.function))
        return [
            InputUse(
                InputRole.GROUPED,
                OrderUse.OBSERVED,
                reads=reads,
                shuffles=True,
                key=self.key,
                compared=(self.key, order),
                ranked=order.values,
            )
        ]

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return [OPAQUE]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        if self.batch_format is not None and inputs[0].is_open:
            _refuse_missing_schema(self, self.describe_missing_schema())
        if self.declared is None:
            return UNKNOWN_SCHEMA
        return type_rules.declared_schema(self.declared, is_of_batches=self.batch_format is not None)

    def describe_missing_schema(self) -> str:
        return f"map_groups() with batch_format= {NEEDS_SCHEMA}"


class WindowNode(Node, frozen=True, eq=False):
    """The rows with one more column, the result of a window. Wherever their order can be observed, it is kept."""

    name: str
    window: WindowCall
    is_for_filter: bool = False  # The rows must come back unchanged, although the column makes them dicts.

    row_count = SAME_ROWS

    @cached_property
    def partition(self) -> Key:
        return Key("window", tuple(map(parse_field, self.window.partition)))

    @cached_property
    def reducer(self) -> Aggregate | None:
        reducer_class = self.window.options.get("reducer")
        return reducer_class(*map(parse_field, self.window.arguments)) if reducer_class else None

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        window = self.window
        treats_ties_alike = self.reducer is not None or window.name in RANKS
        return [
            InputUse(
                InputRole.GROUPED,
                OrderUse.KEPT if treats_ties_alike else OrderUse.OBSERVED,
                reads=(Key("window", tuple(map(parse_field, window.operands))),),
                shuffles=True,
                key=self.partition,
                compared=(self.partition, Key("window", window.order)),
                ranked=window.arguments if self.reducer and _ranks(self.reducer) else window.order,
            )
        ]

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        window = self.window
        if window.name == "shift" or (self.reducer and self.reducer.chooses_value):
            origin = ColumnOrigin(window.arguments[0], Derivation.CHOSEN)
        else:
            all_operands = Call("struct", window.operands, {"names": tuple(map(str, window.operands))})
            origin = ColumnOrigin(all_operands, Derivation.DEPENDENT)
        return [replace(UNCHANGED, named={self.name: origin})]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        (schema,) = inputs
        if not schema.is_open:
            data_type = type_rules.window_type(self.window, self.reducer, schema)
            return RowSchema(schema.types | {self.name: data_type}, is_open=False)
        return schema


def _check_polars_input(node: FilterNode | ProjectNode, schema: RowSchema) -> None:
    for call in polars_calls_in(node.expressions):
        if schema.is_open:
            _refuse_missing_schema(node, POLARS_NEEDS_SCHEMA)
        else:
            cast("PolarsFunction", call.function).check_selection(schema.arrow)


def _refuse_missing_schema(node: Node, message: str) -> None:
    # The new files of a load may all be empty, and have no schema. Such a run fails only if a row arrives.
    if not any(read.incremental for read in reads_of(node)):
        raise SpecError(message)


class RowIndexNode(Node, frozen=True, eq=False):
    """The rows with a new first column, their position."""

    name: str

    # A position depends on all other rows, as if they were one group.
    uses = (InputUse(InputRole.GROUPED, OrderUse.OBSERVED, reads=(), shuffles=False),)
    row_count = SAME_ROWS

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        origin = ColumnOrigin(Literal(None), Derivation.DEPENDENT)
        return [replace(UNCHANGED, named={self.name: origin}, may_clash=True)]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        (schema,) = inputs
        if self.name in schema.types:
            raise SpecError(describe_taken_index(self.name))
        return RowSchema({self.name: pa.int64(), **schema.types}, schema.is_open)


# --- several inputs --------------------------------------------------------------------------------------------------


class UnionNode(Node, frozen=True, eq=False):
    """The records of all inputs, one input after the other."""

    row_count = SAME_ROWS

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        return [row_by_row()] * len(self.inputs)

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return [Lineage(named={}, others=Derivation.WIDENED)] * len(inputs)

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        return UNKNOWN_SCHEMA if _know_nothing(inputs) else type_rules.united_schema(inputs)


class JoinNode(Node, frozen=True, eq=False):
    """The inputs are the left side and the right side."""

    spec: JoinSpec
    broadcast: bool | None  # The `broadcast=` argument of `Dataset.join`.
    strategy: JoinStrategy | None = None  # Set by the optimizer. Without one, the join shuffles.
    key_set: KeySetNode | None = None  # The summary of one side's keys that filters the other side.

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        spec = self.spec
        left_role, right_role = _JOIN_ROLES[spec.how]
        right_order = OrderUse.IGNORED if spec.is_semi_or_anti else OrderUse.KEPT
        return [
            InputUse(left_role, OrderUse.KEPT, reads=(spec.left,), shuffles=True, key=spec.left),
            InputUse(right_role, right_order, reads=(spec.right,), shuffles=True, key=spec.right),
        ]

    @property
    def row_count(self) -> RowCount:
        return RowCount(may_drop=self.spec.how not in ("left", "outer"), may_multiply=not self.spec.is_semi_or_anti)

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        """Return the columns of each side. No other part of the planner knows which side a name refers to."""
        spec = self.spec
        left, right = inputs
        if spec.how == "outer":
            keys = {name: ColumnOrigin(Column(name), Derivation.WIDENED) for name in spec.shared_keys}
            from_left = Lineage(named=keys, others=Derivation.PADDED, may_clash=True)
        else:
            keys = {name: ColumnOrigin(Column(other), Derivation.MATCHED) for name, other in spec.named_keys}
            from_left = replace(UNCHANGED, may_clash=True)
        if spec.is_semi_or_anti:
            return [UNCHANGED, Lineage(named=keys, others=None)]

        # A right column gets the suffix if the left side has its name.
        derivation = Derivation.SAME_ROW if spec.how == "inner" else Derivation.PADDED
        taken = {} if left.is_open else left.types
        clashes = [name for name in taken if spec.suffix and right.may_have(name) and name not in spec.shared_keys]
        suffixed = {f"{name}{spec.suffix}": ColumnOrigin(Column(name), derivation) for name in clashes}
        from_right = Lineage(
            named={name: origin for name, origin in suffixed.items() if name not in taken} | keys,
            others=derivation,
            removed=taken.keys(),
            may_clash=True,
            suffix=spec.suffix if spec.suffix and left.is_open else "",
        )
        return [from_left, from_right]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        if _know_nothing(inputs):
            return UNKNOWN_SCHEMA
        return type_rules.joined_schema(self.spec, *inputs, from_right=self.lineage(inputs)[1])


class SkipExistingNode(JoinNode, frozen=True, eq=False):
    """An anti join with a table that need not exist yet. If the job writes that table, the result is new rows."""

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        return self.with_comparable_uuids(inputs).schema(inputs)

    def with_comparable_uuids(self, inputs: Sequence[RowSchema]) -> JoinNode:
        """Return a join that finds a key even if writing it has turned a UUID into text, or text into a UUID."""
        spec = self.spec if inputs[1].is_open else type_rules.with_comparable_uuids(self.spec, *inputs)
        return JoinNode(self.call, self.inputs, spec, self.broadcast)


class KeySetNode(Node, frozen=True, eq=False):
    """A summary of the keys of one side of a join, converted to `types`. Only a `KeyFilterNode` can read it."""

    side: int  # 0 for the join's left side, and 1 for its right.
    key_positions: tuple[int, ...]  # The parts of the join's key that it covers.
    types: tuple[pa.DataType, ...]

    # It reads nothing itself, because the join computes the keys.
    uses = (InputUse(InputRole.GROUPED, OrderUse.IGNORED, reads=(), shuffles=True),)
    row_count = SOME_ROWS

    def lineage(self, inputs: Sequence[RowSchema]) -> Sequence[Lineage]:
        return [NO_COLUMNS]

    def schema(self, inputs: Sequence[RowSchema]) -> RowSchema:
        return UNKNOWN_SCHEMA


class KeyFilterNode(RowChoiceNode, frozen=True, eq=False):
    """A filter that drops most rows of the first input whose `columns` are not in the second, a `KeySetNode`."""

    columns: tuple[str, ...]
    types: tuple[pa.DataType, ...]  # Those of the `KeySetNode`.
    precedes_groups: bool  # True if an `aggregate` or a `distinct` lies between this filter and its join.

    row_count = SOME_ROWS

    @cached_property
    def uses(self) -> Sequence[InputUse]:
        keys = InputUse(InputRole.FOUND, OrderUse.IGNORED, reads=(), shuffles=False)
        return [row_by_row(Key("join", self.columns)), keys]


# --- finding nodes in a plan -----------------------------------------------------------------------------------------


def output_of(root: Node) -> Node:
    """Return a plan without its checks."""
    return root.inputs[0] if isinstance(root, CheckedNode) else root


def whole_plan(root: Node) -> Node:
    """Return the plan as it would be without any `materialize`. It is only for analysis, and never runs."""

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if isinstance(node, ReadNode):
            return node.origin_plan or node
        return inputs[0] if isinstance(node, DecodeNode) else replace(node, inputs=inputs)

    return rewritten(root, rewrite)


def reads_of(root: Node) -> list[ReadNode]:
    return [node for node in topological(root) if isinstance(node, ReadNode)]


def provenance_of(root: Node) -> Provenance:
    return Provenance.combined(read.provenance() for read in reads_of(root))


def windows_of(root: Node) -> list[WindowNode]:
    return [node for node in topological(root) if isinstance(node, WindowNode)]


def joins_of(root: Node) -> list[JoinNode]:
    return [node for node in topological(root) if isinstance(node, JoinNode)]


def with_reads(root: Node, change: Callable[[ReadNode], ReadNode]) -> Node:
    """Return a copy of a plan in which each `ReadNode` is replaced by `change(node)`."""
    return rewritten(root, lambda node, new: change(node) if isinstance(node, ReadNode) else replace(node, inputs=new))
