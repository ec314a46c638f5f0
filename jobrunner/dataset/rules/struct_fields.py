"""Finds the nested fields that a plan uses, so that its sources need not read the others.

A columnar source gives an unused field the null type, instead of dropping it, because `unnest` and the suffixes of a
join depend on the names of all fields. A JSON reader receives the used paths, such as `user.id`, and decodes only
those.
"""

import dataclasses
from collections.abc import Iterator, Set

from jobrunner.client.job import Input
from jobrunner.data.formats.lazy_imports import arrow_types, pa
from jobrunner.data.formats.options import with_hints
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.used_paths import WHOLE, PathStep, UsedPath, first_names, paths_inside
from jobrunner.dataset.expressions.tree import Call, Expression, field_path, operands_of, walk
from jobrunner.dataset.plan.graph import InputRole, Node, PlanEdge, rewritten, trace_back
from jobrunner.dataset.plan.lineage import COPYING, EVERY_COLUMN, Lineage, RowSchema
from jobrunner.dataset.plan.nodes import reads_of
from jobrunner.dataset.plan.schemas import ResolvedPlan

_PRESENCE: Set[UsedPath] = {(PathStep.PRESENCE,)}

# The functions that do not need their whole operand.
_PARTS_USED_BY: dict[str, UsedPath] = {
    "is_null": (PathStep.PRESENCE,),
    "is_not_null": (PathStep.PRESENCE,),
    "list.len": (PathStep.ITEMS, PathStep.PRESENCE),
}

# Without a schema, each `unnest` doubles the paths from which a column may come.
_UNNESTED_PATHS_MAX = 2_000


def prune_struct_fields(plan: ResolvedPlan) -> Node:
    """Let the sources skip the nested fields that no later node uses."""
    json_sources: dict[Node, Input] = {
        node: node.source for node in reads_of(plan.root) if type(node.source.format) is JsonLines
    }
    has_nested_types = any(data_type.num_fields for scan in plan.scans.values() for data_type in scan.schema.types)
    if not (json_sources or has_nested_types):
        return plan.root

    start = WHOLE if plan.needs_result else set()
    used = trace_back(plan.root, start, lambda edge, paths: _used_in_input(plan, edge, paths), plan.row_schemas)

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        copy = plan.with_inputs(node, inputs)
        if node in json_sources and () not in used[node]:
            paths = tuple(sorted(used[node], key=repr))
            format = with_hints(json_sources[node].format, used_paths=paths)
            copy = plan.copy(node, source=dataclasses.replace(json_sources[node], format=format))
            if node in plan.scans:
                plan.scans[copy] = plan.scans[node].with_used_paths(paths)
        elif node in plan.scans:
            copy = plan.copy(node)
            types = plan.row_schemas[node].types
            used_names = first_names(used[node]) & types.keys()
            pruned = {name: _pruned(types[name], paths_inside(used[node], name)) for name in used_names}
            plan.scans[copy] = plan.scans[node].with_pruned_structs(pruned)
            plan.row_schemas[copy] = RowSchema.closed(plan.scans[copy].schema)
        elif copy is not node and has_nested_types:
            plan.add(copy)
        return copy

    return rewritten(plan.root, rewrite)


def _used_in_input(plan: ResolvedPlan, edge: PlanEdge, used: Set[UsedPath]) -> Set[UsedPath]:
    node, lineage = edge.node, edge.lineage
    is_typed = plan.is_typed(node, *node.inputs)
    loses_types = plan.is_typed(edge.source) and not is_typed and not edge.use.is_join_side
    if EVERY_COLUMN in edge.use.columns or edge.use.role is InputRole.CHECKED or loses_types:
        return WHOLE

    if () in used and is_typed:
        used = {(name,) for name in plan.row_schemas[node].types}
    if (() in used and lineage.others) or (lineage.spread and len(used) > _UNNESTED_PATHS_MAX):
        return WHOLE

    paths = _passed_paths(lineage, used, is_typed=is_typed)
    for name, origin in lineage.named.items():
        start = field_path(origin.expression)
        inner_paths = paths_inside(used, name)
        if node.row_count.splits_rows:
            # Even if no item is used, their number is.
            paths.update((*start, PathStep.ITEMS, *inner) for inner in inner_paths or _PRESENCE)
        elif start and origin.derivation in COPYING:
            # Without a schema, only the records show whether the name of an unused result is misspelled.
            paths.update(start + inner for inner in inner_paths or (() if is_typed else _PRESENCE))
        else:
            paths.update(_paths_in(origin.expression))

    if not (edge.use.reads_on_demand or node.row_count.splits_rows):
        paths.update(path for key in edge.use.reads for value in key.values for path in _paths_in(value))
    return paths


def _passed_paths(lineage: Lineage, used: Set[UsedPath], *, is_typed: bool) -> set[UsedPath]:
    """Return the input's paths for the used columns that a node passes on without naming them."""
    if lineage.others is None:
        return set()

    # Without a schema, a name that ends with a join's suffix may also be the field's own.
    replaced = lineage.named if is_typed or not lineage.may_clash else {}
    paths = {path for path in used if path[0] not in replaced and path[0] not in lineage.removed}
    if lineage.suffix:
        paths.update((name.removesuffix(lineage.suffix), *inner) for name, *inner in used if isinstance(name, str))

    for struct in lineage.spread:
        paths.update((struct, *path) for path in used)
        paths.add((struct, PathStep.NAMES))
    return paths


def _paths_in(expression: Expression) -> Iterator[UsedPath]:
    """Yield the paths of the columns and nested fields that an expression reads."""
    if path := field_path(expression):
        yield path

    for part in walk(expression):
        inner = _PARTS_USED_BY.get(part.name, ()) if isinstance(part, Call) else ()
        if not field_path(part):
            yield from (start + inner for start in map(field_path, operands_of(part)) if start)


def _pruned(data_type: "pa.DataType", used: Set[UsedPath]) -> "pa.DataType":
    if () in used:
        return data_type

    # A used value needs at least one of its parts, which tells whether it is null.
    if pa.types.is_struct(data_type):
        inner = {field.name: paths_inside(used, field.name) for field in data_type}
        if not used or any(inner.values()):
            return pa.struct({field.name: _pruned(field.type, inner[field.name]) for field in data_type})
    elif arrow_types.is_list(data_type):
        item_paths = paths_inside(used, PathStep.ITEMS)
        if not used or item_paths:
            return arrow_types.with_fields(data_type, [pa.field("item", _pruned(data_type.value_type, item_paths))])
    return data_type if used else pa.null()
