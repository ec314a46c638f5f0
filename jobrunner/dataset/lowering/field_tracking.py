"""Decides where tasks must record the field names of records that have no schema. See `dataset/operators/fields.py`.

A field exists even if a filter drops every record that has it. In `filter(is_late).select("gate")`, the name "gate" is
not a typo just because only punctual flights have that field. So if a later operation refers to a field, tasks record
the names that they see before each operation that may drop records. A `FieldStep` then describes how each later
operation adds, renames or removes fields.
"""

from collections.abc import Callable, Set

from msgspec.structs import replace

from jobrunner.dataset.expressions.tree import field_path, walk
from jobrunner.dataset.lowering.branches import Branch
from jobrunner.dataset.operators.fields import FieldStep, missing_field_key
from jobrunner.dataset.operators.records.field_notes import (
    FindNestedChunkFields,
    FindNestedFields,
    NoteBatchFields,
    NoteChunkFields,
    NoteFields,
)
from jobrunner.dataset.plan.graph import (
    Node,
    PlanEdge,
    downstream,
    edges_of,
    is_limit,
    keeps_records,
    topological,
    trace_back,
)
from jobrunner.dataset.plan.lineage import EVERY_COLUMN
from jobrunner.dataset.plan.nodes import StoreNode, restored_fields
from jobrunner.dataset.plan.schemas import ResolvedPlan

# The path of a field, and the key of the error if no record has it.
_WantedField = tuple[tuple[str, ...], str]


class FieldTracker:
    """Adds `FieldStep`s to the branches of each node whose fields a later operation refers to or joins."""

    def __init__(self, plan: ResolvedPlan, call_name: Callable[[Node, str], str]) -> None:
        self._call_name = call_name
        self._plan = plan
        self._needed = trace_back(plan.root, {EVERY_COLUMN} if plan.needs_fields else set(), self._needed_in_input)
        self._has_limit = any(is_limit(node) and names for node, names in self._needed.items())

        edges = [edge for node in topological(plan.root) for edge in edges_of(node)]
        opaque = {edge.node for edge in edges if edge.lineage.is_opaque}
        unnesting = {edge.node for edge in edges if edge.lineage.spread}
        self._after_functions = downstream(plan.root, opaque.__contains__)
        self._after_unnesting = downstream(plan.root, unnesting.__contains__)
        self._nested = trace_back(plan.root, set[_WantedField](), self._nested_in_input)

    def _nested_in_input(self, edge: PlanEdge, later_fields: Set[_WantedField]) -> Set[_WantedField]:
        """Return the fields of an input that are read from here on, and that are or may have been nested."""
        wanted = set[_WantedField]()
        if self._plan.is_typed(edge.source):
            return wanted

        for key in edge.use.reads:
            paths = {field_path(part) for value in key.expressions for part in walk(value)}
            paths = {path for path in paths if len(path) > 1}
            if edge.source in self._after_unnesting:
                paths.update((name,) for name in edge.named_columns)
            wanted.update((path, missing_field_key(self._call_name(edge.node, key.method), *path)) for path in paths)

        for (name, *inner), error_key in later_fields:
            starts: list[tuple[str, ...]] = [(column,) for column in edge.lineage.copied_from({name})]
            starts += [(struct, name) for struct in edge.lineage.spread]
            if name in edge.lineage.named:
                starts.append(field_path(edge.lineage.named[name].expression))
            wanted.update(((*start, *inner), error_key) for start in starts if start)
        return wanted

    def _needed_in_input(self, edge: PlanEdge, later_fields: Set[str]) -> Set[str]:
        if self._plan.is_typed(edge.node, edge.source):
            return set()

        # What a stage stores must not depend on which fields are used later.
        if isinstance(edge.node, StoreNode):
            return {EVERY_COLUMN}

        # An unmatched row gets None for each field of the other side.
        if edge.use.is_join_side and edge.lineage.may_clash:
            return {EVERY_COLUMN}
        if self._plan.is_typed(edge.node):
            return edge.named_columns
        return edge.named_columns | edge.lineage.copied_from(later_fields)

    def before(self, edge: PlanEdge, branch: Branch) -> Branch:
        """Extend a branch of a node's input so that it notes its field names, if the node may drop records."""
        node, source = edge.node, edge.source
        if self._plan.is_typed(source):
            # The schema has the names, so there is nothing to note.
            if not self._plan.is_typed(node) and EVERY_COLUMN in self._needed[source]:
                return branch.with_step(FieldStep(added=list(self._plan.row_schemas[source].types)))
            return branch

        is_noted = keeps_records(source) and source.row_count.may_drop
        may_drop = node.row_count.may_drop or edge.use.is_join_side
        if may_drop and self._nested[node] and not is_noted and not branch.gives_batches:
            branch = self._finding_nested(edge, branch)

        # A shuffle join collects the field names of its sides itself.
        is_collected = edge.use.is_join_side and (edge.position > 0 or self._plan.shuffles(node))
        may_lose_fields = node.row_count.may_drop and edge.lineage.others is not None and not is_collected
        if self._needed[node] and may_lose_fields and not is_noted:
            return branch.then(self._note_operator(edge, branch)).with_step(FieldStep())
        return branch

    def after(self, node: Node, branch: Branch, step: FieldStep) -> Branch:
        """Extend a branch of a node with the `step` that describes how the node changes the fields."""
        if not self._needed[node] or self._plan.is_typed(node):
            # The tracking ends here.
            step = FieldStep(keeps_others=False)
        adds_fields = bool(step.added or step.stored)
        defines_all_fields = adds_fields and not step.keeps_others
        if branch.tracks_fields or defines_all_fields:
            return replace(branch.with_step(step), tracks_fields=step.keeps_others or adds_fields)
        return branch

    def at_root(self, branch: Branch) -> Branch:
        """Extend a final branch so that it also notes the fields of the records that are left."""
        operator_class = NoteBatchFields if branch.gives_batches else NoteFields
        is_certain = self._plan.root not in self._after_functions
        operator = operator_class(step=len(branch.steps), needed_names=None, is_certain=is_certain, may_peek=False)
        return branch.then(operator).with_step(FieldStep())

    def _finding_nested(self, edge: PlanEdge, branch: Branch) -> Branch:
        wanted = tuple((path, key) for path, key in sorted(self._nested[edge.source]) if len(path) > 1)
        operator_class = FindNestedChunkFields if self._has_chunks(edge, branch) else FindNestedFields
        return branch.then(operator_class(wanted)) if wanted else branch

    def _has_chunks(self, edge: PlanEdge, branch: Branch) -> bool:
        takes_chunks = bool(edge.use.reads) and not edge.use.shuffles and not edge.node.functions
        return not branch.gives_single_records and bool(branch.operators or takes_chunks or self._has_limit)

    def _note_operator(self, edge: PlanEdge, branch: Branch) -> NoteFields:
        operator_class = NoteFields
        if branch.gives_batches:
            operator_class = NoteBatchFields
        elif self._has_chunks(edge, branch):
            operator_class = NoteChunkFields

        needed = self._needed[edge.node]
        return operator_class(
            step=len(branch.steps),
            needed_names=None if EVERY_COLUMN in needed else tuple(sorted(needed)),
            is_certain=edge.source not in self._after_functions,
            may_peek=not any(operator.functions for operator in branch.operators),
        )


def field_step(node: Node) -> FieldStep:
    """Return how a node changes the field names of its first input."""
    lineage = edges_of(node)[0].lineage
    renamed = {origin.column: name for name, origin in lineage.named.items() if origin.column in lineage.removed}
    return FieldStep(
        keeps_others=lineage.others is not None,
        dropped=sorted(name for name in lineage.removed if name not in renamed),
        renamed=renamed,
        added=[name for name, origin in lineage.named.items() if origin.column not in renamed],
        stored=dict(restored_fields(node).names),
    )
