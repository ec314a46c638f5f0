"""Finding the fields of struct columns that nothing uses, so that a source need not read them.

Such a field keeps its name, on which `unnest` and the suffixes of a join depend, but its values get the null type.
"""

from collections.abc import Iterator, Set

from msgspec.structs import replace

from jobrunner.data.formats.lazy_imports import arrow_types, pa
from jobrunner.dataset.expressions.tree import Expression, field_path, operands_of, walk
from jobrunner.dataset.lineage import COPYING, EVERY_COLUMN, RowSchema
from jobrunner.dataset.plan import InputRole, Node, PlanEdge, rewritten, trace_back
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.dataset.records.float_marks import FieldPath

_WHOLE_ROWS: Set[FieldPath] = {()}


def prune_struct_fields(plan: ResolvedPlan) -> ResolvedPlan:
    """Let the sources skip the nested fields that no later node uses."""
    if not any(data_type.num_fields for scan in plan.scans.values() for data_type in scan.schema.types):
        return plan

    start = _WHOLE_ROWS if plan.needs_result else set()
    used = trace_back(plan.root, start, lambda edge, paths: _used_in_input(plan, edge, paths), plan.row_schemas)

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        copy = plan.with_inputs(node, inputs)
        if node in plan.scans:
            copy = plan.copy(node)
            types = plan.row_schemas[node].types
            used_names = {name for path in used[node] for name in path[:1]}
            pruned = {name: _pruned(types[name], _inside(used[node], name)) for name in used_names & types.keys()}
            plan.scans[copy] = plan.scans[node].with_pruned_structs(pruned)
            plan.row_schemas[copy] = RowSchema.closed(plan.scans[copy].schema)
        elif copy is not node:
            plan.row_schemas[copy] = copy.schema([plan.row_schemas[source] for source in inputs])
        return copy

    return replace(plan, root=rewritten(plan.root, rewrite))


def _used_in_input(plan: ResolvedPlan, edge: PlanEdge, used: Set[FieldPath]) -> Set[FieldPath]:
    node, lineage = edge.node, edge.lineage
    if EVERY_COLUMN in edge.use.columns or edge.use.role is InputRole.CHECKED or not plan.is_typed(node, *node.inputs):
        return _WHOLE_ROWS
    if () in used:
        used = {(name,) for name in plan.row_schemas[node].types}

    paths = {
        path for path in used if lineage.others and path[0] not in lineage.named and path[0] not in lineage.removed
    }
    for name, origin in lineage.named.items():
        start = field_path(origin.expression)
        if node.row_count.splits_rows:
            # Even if no item is used, their number is.
            paths.update(start + inner for inner in _inside(used, name) or _WHOLE_ROWS)
        elif start and origin.derivation in COPYING:
            paths.update(start + inner for inner in _inside(used, name))
        else:
            paths.update(_paths_in(origin.expression))

    if not (edge.use.reads_on_demand or node.row_count.splits_rows):
        paths.update(path for key in edge.use.reads for value in key.values for path in _paths_in(value))
    return paths


def _paths_in(expression: Expression) -> Iterator[FieldPath]:
    """Return the paths of the columns and nested fields that an expression reads whole."""
    operands = (operand for part in walk(expression) if not field_path(part) for operand in operands_of(part))
    return filter(None, map(field_path, [expression, *operands]))


def _inside(paths: Set[FieldPath], name: str) -> Set[FieldPath]:
    return {path[1:] for path in paths if not path or path[0] == name}


def _pruned(data_type: "pa.DataType", used: Set[FieldPath]) -> "pa.DataType":
    if () in used:
        return data_type
    if pa.types.is_struct(data_type):
        return pa.struct({field.name: _pruned(field.type, _inside(used, field.name)) for field in data_type})
    if arrow_types.is_list(data_type):
        return arrow_types.with_fields(data_type, [pa.field("item", _pruned(data_type.value_type, used))])
    return data_type if used else pa.null()
