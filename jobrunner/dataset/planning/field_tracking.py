"""Choosing where tasks record the field names of records without a schema. See `dataset/fields.py`."""

from msgspec.structs import replace

from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.dataset import plan as nodes
from jobrunner.dataset.fields import FieldStep
from jobrunner.dataset.plan import Node, is_selection, named_fields, topological
from jobrunner.dataset.planning.branches import Branch
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.dataset.records.field_notes import NoteBatchFields, NoteChunkFields, NoteFields


class FieldTracker:
    """Adds `FieldStep`s to the branches of each node whose fields a later operation refers to or joins."""

    def __init__(self, plan: ResolvedPlan) -> None:
        self._plan = plan
        self._needed = {node: set[str | None]() for node in topological(plan.root)}  # None stands for all fields.
        for node, later_fields in reversed(self._needed.items()):
            step = _step_of(node)
            for position, source in enumerate(node.inputs):
                source_fields = self._needed[source]
                if isinstance(node, nodes.JoinNode):
                    source_fields.update((node.keys[position].columns or ()) if node.spec.filters else [None])
                else:
                    source_fields.update(named_fields(node))
                if step.keeps_others and node not in plan.schemas:
                    source_fields |= later_fields.difference(step.added, step.renamed.values())
        self._has_limit = any(isinstance(node, nodes.LimitNode) and self._needed[node] for node in self._needed)

    def before(self, node: Node, position: int, branch: Branch) -> Branch:
        """Extend a branch of a node's input so that it records its field names, if the node may drop records."""
        source = node.inputs[position]
        needed = self._needed[node]
        if source in self._plan.schemas:
            if node in self._plan.schemas or None not in self._needed[source]:
                return branch
            return branch.with_step(FieldStep(added=self._plan.schemas[source].names))
        if not needed or position or not self._may_drop(node) or (is_selection(source) and self._may_drop(source)):
            return branch
        operator_class = NoteFields
        in_chunks = isinstance(node, nodes.FilterNode) and not node.functions
        if branch.gives_batches:
            operator_class = NoteBatchFields
        elif not branch.gives_single_records and (branch.operators or in_chunks or self._has_limit):
            operator_class = NoteChunkFields
        names = None if None in needed else tuple(sorted(map(str, needed)))
        is_certain = not any(map(_is_made_by_function, topological(source)))
        may_peek = not any(operator.functions for operator in branch.operators)
        note_operator = operator_class(step=len(branch.steps), wanted=names, is_certain=is_certain, may_peek=may_peek)
        return branch.then(note_operator).with_step(FieldStep())

    def after(self, node: Node, branch: Branch) -> Branch:
        """Extend a branch of a node with the `FieldStep` that describes how the node changes the fields."""
        step = _step_of(node)
        if not self._needed[node] or node in self._plan.schemas:
            step = FieldStep(keeps_others=False)
        if branch.tracks_fields or (step.added and not step.keeps_others):
            return replace(branch.with_step(step), tracks_fields=step.keeps_others or bool(step.added))
        return branch

    def _may_drop(self, node: Node) -> bool:
        if isinstance(node, nodes.JoinNode):  # A shuffle join collects the field names of its sides itself.
            return node.spec.how != "left" and self._plan.strategy(node) != "shuffle"
        if isinstance(node, nodes.SortNode):
            return node.count > 0
        return is_selection(node) or isinstance(node, nodes.ExplodeNode)


def _is_made_by_function(node: Node) -> bool:
    return isinstance(node, nodes.MapNode | nodes.MapGroupsNode) and not is_selection(node)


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
