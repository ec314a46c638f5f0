"""Choosing where tasks *note* (save) the field names of records without a schema. See `dataset/fields.py`.

A field exists even if a filter drops every record that has it. So if a later operation needs to know a field, the names
are noted before each operation that may drop records, and `FieldStep`s describe how later operations change them.
A *branch* is a stage that is still being built, to which the planner appends operators.
"""

from collections.abc import Set

from msgspec.structs import replace

from jobrunner.dataset.fields import FieldStep
from jobrunner.dataset.lineage import EVERY_COLUMN
from jobrunner.dataset.plan import (
    Node,
    PlanEdge,
    downstream,
    edges_of,
    is_limit,
    keeps_records,
    trace_back,
)
from jobrunner.dataset.planning.branches import Branch
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.dataset.records.field_notes import NoteBatchFields, NoteChunkFields, NoteFields


class FieldTracker:
    """Adds `FieldStep`s to the branches of each node whose fields a later operation refers to or joins."""

    def __init__(self, plan: ResolvedPlan) -> None:
        self._plan = plan
        self._needed = trace_back(plan.root, set[str](), self._needed_in_input)
        self._has_limit = any(is_limit(node) and names for node, names in self._needed.items())
        self._after_functions = downstream(
            plan.root, lambda node: any(edge.lineage.is_opaque for edge in edges_of(node))
        )

    def _needed_in_input(self, edge: PlanEdge, later_fields: Set[str]) -> Set[str]:
        if self._plan.is_typed(edge.node, edge.source):
            return set()

        # An unmatched row gets None for each field of the other side.
        if edge.use.is_join_side and edge.lineage.may_clash:
            return {EVERY_COLUMN}
        if self._plan.is_typed(edge.node):
            return edge.named_columns
        return edge.named_columns | edge.lineage.copied_from(later_fields)

    def before(self, edge: PlanEdge, branch: Branch) -> Branch:
        """Extend a branch of a node's input so that it notes its field names, if the node may drop records."""
        node, source = edge.node, edge.source
        if self._plan.is_typed(source):  # The schema has the names, so there is nothing to note.
            if not self._plan.is_typed(node) and EVERY_COLUMN in self._needed[source]:
                return branch.with_step(FieldStep(added=list(self._plan.row_schemas[source].types)))
            return branch

        # A shuffle join collects the field names of its sides itself.
        is_collected = edge.use.is_join_side and (edge.position > 0 or self._plan.shuffles(node))
        may_lose_fields = node.row_count.may_drop and edge.lineage.others is not None and not is_collected
        if self._needed[node] and may_lose_fields and not (keeps_records(source) and source.row_count.may_drop):
            return branch.then(self._note_operator(edge, branch)).with_step(FieldStep())
        return branch

    def after(self, node: Node, branch: Branch, step: FieldStep) -> Branch:
        """Extend a branch of a node with the `step` that describes how the node changes the fields."""
        if not self._needed[node] or self._plan.is_typed(node):
            step = FieldStep(keeps_others=False)  # The tracking ends here.
        defines_all_fields = step.added and not step.keeps_others
        if branch.tracks_fields or defines_all_fields:
            return replace(branch.with_step(step), tracks_fields=step.keeps_others or bool(step.added))
        return branch

    def _has_chunks(self, edge: PlanEdge, branch: Branch) -> bool:
        is_expression_filter = edge.use.condition is not None and not edge.node.functions
        return not branch.gives_single_records and bool(branch.operators or is_expression_filter or self._has_limit)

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
    )
