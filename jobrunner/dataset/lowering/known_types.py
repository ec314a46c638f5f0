"""Preserves the types of columns where rows that have a schema are combined with records that have none.

For example, a union of Parquet rows and JSON records runs on Python values, in which a float32 looks like any other
float. This module inserts the operators of `records/known_types.py`, which keep that information.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from functools import cached_property
from itertools import product

from jobrunner.data.formats.lazy_imports import arrow_types, ndarrays, pa
from jobrunner.dataset.expressions.tree import Call, columns_in, walk
from jobrunner.dataset.lowering.branches import Branch
from jobrunner.dataset.operators.chain import ToTypedRows
from jobrunner.dataset.operators.records.float_marks import FieldPath, float32_paths
from jobrunner.dataset.operators.records.known_types import (
    CheckZones,
    MarkFloats,
    MixedInColumn,
    ToKnownTypes,
    ToMarkedRows,
    UnmarkFloats,
    UnmarkForBatches,
    UnmarkForText,
)
from jobrunner.dataset.plan.graph import InputRole, Node, PlanEdge, topological, trace_back
from jobrunner.dataset.plan.lineage import COPYING, Derivation, RowSchema
from jobrunner.dataset.plan.nodes import CachedNode, MapNode, output_of, restored_fields
from jobrunner.dataset.plan.schemas import ResolvedPlan

# The values of these types get them again without help.
_INFERRED_TYPES = ("null", "bool", "int64", "double", "string", "binary", "date32[day]", "timestamp[us]")


class TypeKeeper:
    """Appends type-preserving operators to the inputs of the nodes that run on Python values.

    It must see the nodes in topological order.
    """

    def __init__(self, plan: ResolvedPlan) -> None:
        self._plan = plan
        self._depths: dict[Node, int] = {}  # See `mark_depth`.

    def before(self, edge: PlanEdge, branch: Branch) -> Branch:
        if stored_depth := restored_fields(edge.node).mark_depth:
            self._depths[edge.node] = stored_depth
        if edge.lineage.is_opaque:
            takes_batches = isinstance(edge.node, MapNode) and edge.node.method == "map_batches"
            return self.unmarked(edge.source, branch, UnmarkForBatches if takes_batches else UnmarkFloats)

        schema = self._plan.row_schemas[edge.source]
        floats = self._forgotten_floats(edge)
        zones = self._zones_to_match(edge)
        depth = max([self.mark_depth(edge.source), *map(len, floats)])

        # Batches keep their own types, until their rows move as Python values.
        shuffles = edge.use.shuffles or isinstance(edge.node, CachedNode)
        moves_rows = shuffles and edge.lineage.others is not None
        needs_rows = shuffles or edge.use.role is InputRole.LIMITED or edge.node.row_count.may_multiply
        moves_marks = depth > 0 and needs_rows
        if not branch.gives_batches:
            branch = branch.then(MarkFloats(floats)) if floats else branch
        elif zones or moves_marks or (moves_rows and (schema.is_open or self._has_arrays_to_mark(edge))):
            depth = max(depth, 1)
            branch = branch.then(ToMarkedRows(depth))
        elif moves_rows and arrow_types.contains_type(pa.struct(schema.types), arrow_types.is_float32_vector):
            branch = branch.then(ToTypedRows())

        if depth and not self._plan.is_typed(edge.node):
            self._depths[edge.node] = max(depth + _added_levels(edge), self.mark_depth(edge.node))
        return branch.then(CheckZones(zones, edge.node.call.method)) if zones else branch

    def _has_arrays_to_mark(self, edge: PlanEdge) -> bool:
        """Return whether a typed input has arrays, and no schema will restore their type for a later batch."""
        types = self._plan.row_schemas[edge.source].types.values()
        return not self._plan.is_typed(edge.node) and any(map(ndarrays.needs_marks, types))

    def has_marks(self, node: Node) -> bool:
        return self.mark_depth(node) > 0

    def mark_depth(self, node: Node) -> int:
        """Return the length of the longest path to a mark in a node's records, or 0 if they have none."""
        return self._depths.get(node, 0)

    def unmarked(self, node: Node, branch: Branch, unmark: type[UnmarkFloats] = UnmarkFloats) -> Branch:
        """Prepare the records of a node for the user's code."""
        depth = self.mark_depth(node)
        return branch.then(unmark(depth)) if depth and not branch.gives_batches else branch

    def at_untyped_sink(self, node: Node, branch: Branch, *, is_text: bool) -> Branch:
        """Mark every float32 for a text format, which writes it with fewer digits. Any other sink gets no marks."""
        if not is_text:
            return self.unmarked(node, branch)

        if not branch.gives_parsed_json:
            branch = self.unmarked(node, branch, UnmarkForText)
        types = self._plan.row_schemas[node].types
        floats = tuple(path for name in types for path in float32_paths(types[name], (name,)))
        return branch.then(MarkFloats(floats)) if floats and not branch.gives_batches else branch

    def in_one_form(self, node: Node, branches: Sequence[Branch]) -> Sequence[Branch]:
        """Convert the batches of a node to marked rows if any of its other branches gives records."""
        if len({branch.gives_batches for branch in branches}) == 1:
            return branches

        to_rows = ToMarkedRows(self._depths.setdefault(node, 1))
        return [branch.then(to_rows) if branch.gives_batches else branch for branch in branches]

    def _forgotten_floats(self, edge: PlanEdge) -> tuple[FieldPath, ...]:
        """Return the float32 fields of an input that reach a result whose schema cannot tell their type."""
        if len(edge.node.inputs) == 1 or edge.lineage.others is None:
            return ()

        types = self._plan.row_schemas[edge.source].types
        floats = [path for name in types for path in float32_paths(types[name], (name,))]
        known = edge.lineage.copied_from(self._plan.row_schemas[edge.node].types.keys())
        return tuple(path for path in floats if edge.lineage.suffix or path[0] not in known)

    def _zones_to_match(self, edge: PlanEdge) -> tuple[tuple[str, str], ...]:
        """Return the zones that other inputs give to the columns which this input supplies without a type."""
        schema = self._plan.row_schemas[edge.source]
        if len(edge.node.inputs) == 1 or not schema.is_open:
            return ()

        zones = set[tuple[str, str]]()
        for name in edge.lineage.copies_of(self._evaluated[edge.node] - schema.types.keys(), [Derivation.WIDENED]):
            types = (self._plan.row_schemas[other].types.get(name) for other in edge.node.inputs)
            zones.update((name, zone) for data_type in types if (zone := getattr(data_type, "tz", None)))
        return tuple(sorted(zones))

    @cached_property
    def _evaluated(self) -> dict[Node, set[str]]:
        """The columns of each node that later expressions read. As keys and in outputs, times are instants."""

        def step(edge: PlanEdge, names: Set[str]) -> Set[str]:
            passed = set(names) if edge.lineage.is_opaque else edge.lineage.sources(names)
            return passed.union(*map(columns_in, edge.node.expressions))

        return trace_back(self._plan.root, set[str](), step)


def _added_levels(edge: PlanEdge) -> int:
    """Return an upper bound on the number of containers that a node puts around the values of an input."""
    parts = (part for expression in edge.node.expressions for part in walk(expression))
    structs = sum(isinstance(part, Call) and part.name == "struct" for part in parts)

    # An aggregate may collect values or whole rows in a list.
    may_collect = edge.use.shuffles and edge.lineage.others is None
    return structs + may_collect


def with_known_types(
    branches: Sequence[Branch], plan: ResolvedPlan, *, existing: "Mapping[str, pa.DataType]"
) -> Sequence[Branch]:
    """Extend the branches of an output that stores types, so that the fields that the plan knows keep theirs.

    `existing` has the columns that the output table has already, whose types win.
    """
    if all(branch.gives_batches for branch in branches):
        return branches

    known = _types_to_keep(plan.row_schemas[plan.root])
    mixed = mixed_in_columns(plan)
    if all(name in existing for name in [*known, *(column.names[0] for column in mixed)]):
        return branches

    operator = ToKnownTypes(pa.schema({**known, **existing}), mixed)
    return [branch if branch.gives_batches else branch.then(operator) for branch in branches]


def _types_to_keep(schema: RowSchema) -> "dict[str, pa.DataType]":
    types = {name: arrow_types.value_type(data_type) for name, data_type in schema.types.items()}
    return {name: data_type for name, data_type in types.items() if str(data_type) not in _INFERRED_TYPES}


def mixed_in_columns(plan: ResolvedPlan) -> tuple[MixedInColumn, ...]:
    """Return the typed columns that reach the output under names which rows without a schema may have too."""
    output = output_of(plan.root)
    reached = defaultdict[Node, dict[MixedInColumn, None]](dict)  # Ordered sets.
    for node in topological(output):
        if plan.is_typed(node):
            continue

        reached[node] = {MixedInColumn(*column): None for column in restored_fields(node).mixed_in}
        for edge in plan.edges(node):
            columns = list(reached[edge.source])
            if len(node.inputs) > 1:
                types = _types_to_keep(plan.row_schemas[edge.source])
                columns += [MixedInColumn((name,), data_type) for name, data_type in types.items()]

            for column in columns:
                for names in _names_after(edge, column.names):
                    if names[0] not in plan.row_schemas[node].types:
                        reached[node][MixedInColumn(names, column.type)] = None

    return tuple(reached[output])


def _names_after(edge: PlanEdge, names: tuple[str, ...]) -> list[tuple[str, ...]]:
    """Return the possible names of each copy that a node makes of a `MixedInColumn`."""
    lineage = edge.lineage
    if lineage.suffix and lineage.named.keys().isdisjoint(names):
        return [tuple(new_name for name in names for new_name in (name + lineage.suffix, name))]

    # A call can only name a field that exists.
    if names[1:] and names[0] in edge.named_columns:
        names = names[:1]

    copies = [lineage.copies_of([name], COPYING | {Derivation.CHOSEN}) for name in names]
    return list(product(*filter(None, copies))) if any(copies) else []
