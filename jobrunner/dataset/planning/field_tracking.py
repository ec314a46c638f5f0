"""Choosing where tasks *note* (save) the field names of records without a schema. See `dataset/fields.py`.

A field exists even if a filter drops every record that has it. So if a later operation needs to know a field, the names
are noted before each operation that may drop records, and `FieldStep`s describe how later operations change them.
A *branch* is a stage that is still being built, to which the planner appends operators.
"""

from msgspec.structs import replace

from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.fields import FieldStep
from jobrunner.dataset.plan import Node, drops_or_reorders, named_fields, topological
from jobrunner.dataset.planning.branches import Branch
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.dataset.records.field_notes import NoteBatchFields, NoteChunkFields, NoteFields

_ALL_FIELDS = None  # In a set of field names, this member means that every field is needed.


class FieldTracker:
    """Adds `FieldStep`s to the branches of each node whose fields a later operation refers to or joins."""

    def __init__(self, plan: ResolvedPlan) -> None:
        self._plan = plan
        self._needed = _needed_fields(plan)
        self._has_limit = any(isinstance(node, nodes.LimitNode) and self._needed[node] for node in self._needed)

    def before(self, node: Node, position: int, branch: Branch) -> Branch:
        """Extend a branch of a node's input so that it notes its field names, if the node may drop records."""
        source = node.inputs[position]
        schemas = self._plan.schemas
        if source in schemas:  # The schema has the names, so there is nothing to note.
            if node not in schemas and _ALL_FIELDS in self._needed[source]:
                return branch.with_step(FieldStep(added=schemas[source].names))
            return branch
        is_already_noted = drops_or_reorders(source) and self._may_drop(source)
        if self._needed[node] and position == 0 and self._may_drop(node) and not is_already_noted:
            return branch.then(self._note_operator(node, branch)).with_step(FieldStep())
        return branch

    def after(self, node: Node, branch: Branch) -> Branch:
        """Extend a branch of a node with the `FieldStep` that describes how the node changes the fields."""
        step = _step_of(node)
        if not self._needed[node] or node in self._plan.schemas:
            step = FieldStep(keeps_others=False)  # The tracking ends here.
        defines_all_fields = step.added and not step.keeps_others
        if branch.tracks_fields or defines_all_fields:
            return replace(branch.with_step(step), tracks_fields=step.keeps_others or bool(step.added))
        return branch

    def _note_operator(self, node: Node, branch: Branch) -> NoteFields:
        is_expression_filter = isinstance(node, nodes.FilterNode) and not node.functions
        operator_class = NoteFields
        if branch.gives_batches:
            operator_class = NoteBatchFields
        elif not branch.gives_single_records and (branch.operators or is_expression_filter or self._has_limit):
            operator_class = NoteChunkFields
        needed = self._needed[node]
        return operator_class(
            step=len(branch.steps),
            needed_names=None if _ALL_FIELDS in needed else tuple(sorted(map(str, needed))),
            is_certain=not any(map(_is_made_by_function, topological(node.inputs[0]))),
            may_peek=not any(operator.functions for operator in branch.operators),
        )

    def _may_drop(self, node: Node) -> bool:
        """Return whether a node may drop records of its first input without collecting their field names."""
        if isinstance(node, nodes.JoinNode):  # A shuffle join collects the field names of its sides itself.
            return node.spec.how != "left" and self._plan.strategy(node) != "shuffle"
        if isinstance(node, nodes.SortNode):
            return node.count > 0
        return drops_or_reorders(node) or isinstance(node, nodes.ExplodeNode)


def _needed_fields(plan: ResolvedPlan) -> dict[Node, set[str | None]]:
    """Return for each node the fields of its result that later operations need, which may include `_ALL_FIELDS`."""
    needed = {node: set[str | None]() for node in topological(plan.root)}
    for node, later_fields in reversed(needed.items()):
        step = _step_of(node)
        for position, source in enumerate(node.inputs):
            if not isinstance(node, nodes.JoinNode):
                needed[source].update(named_fields(node))
            elif node.spec.is_semi_or_anti:
                needed[source].update(node.keys[position].columns or ())
            else:  # An unmatched row gets None for each field of the other side.
                needed[source].add(_ALL_FIELDS)
            if step.keeps_others and node not in plan.schemas:
                needed[source] |= later_fields.difference(step.added, step.renamed.values())
    return needed


def _is_made_by_function(node: Node) -> bool:
    return isinstance(node, nodes.MapNode | nodes.MapGroupsNode) and not drops_or_reorders(node)


def _step_of(node: Node) -> FieldStep:
    match node:
        case nodes.ReadNode() if isinstance(node.source.format, JsonLines):
            known_names = node.source.format.columns
            if node.incremental and node.expected and not known_names:  # New files may lack expected fields.
                known_names = sorted({*node.expected.optional, *node.source.format.types})
            return FieldStep(keeps_others=False, added=known_names)
        case nodes.AggregateNode():
            return FieldStep(keeps_others=False, added=(*node.key.names, *node.reducers))
        case nodes.ProjectNode(projection=projection):
            dropped = (*projection.dropped, *projection.unnested)
            added = tuple(projection.computed)
            return FieldStep(
                keeps_others=projection.keeps_others, dropped=dropped, renamed=projection.renamed, added=added
            )
    return FieldStep(keeps_others=not _is_made_by_function(node))
