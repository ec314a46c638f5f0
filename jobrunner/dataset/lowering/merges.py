"""The stages that merge the rows of a dataset into a table. `tables/merging.py` describes them.

A *branch* is a stage under construction. Closing it adds the stage to the graph, and returns the stage's name.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.data.columns.types import NO_CATEGORY_ORDER, is_ordered_categorical
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.dataset.lowering.branches import Branch, ShuffleOptions, Stages
from jobrunner.dataset.operators.tables.columns import is_condition
from jobrunner.dataset.operators.tables.keys import is_comparable
from jobrunner.dataset.operators.tables.merging import ByMergeKey, Decide, NewBatches, NewRecords, Rewrite, Search
from jobrunner.dataset.operators.tables.replacing import CheckPaths, CheckPathsOfBatches, DropPaths
from jobrunner.dataset.plan.graph import CallSite, Node, selected_columns, topological
from jobrunner.dataset.plan.nodes import ReadNode, UnionNode, output_of
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.lakehouse.commit.terms import Replacement
from jobrunner.support.errors import SpecError


def add_merge_stages(
    stages: Stages, branches: Sequence[Branch], rule: MergeRule, plan: ResolvedPlan, format: OutputFormat
) -> Branch:
    """Return the branch with the rows to write: inserted and updated rows, and the other rows of replaced files."""
    call = CallSite("merge", f"on={', '.join(rule.on)}", plan.root.call.place)
    declared = tuple(field.name for field in format.row_schema() or ())
    padded = tuple(sorted(_padded_columns(plan).difference(declared)))
    converted = []
    # Merge branches if one stage could not read them all.
    for branch in stages.limit_fan_in(branches):
        if branch.gives_batches:
            converted.append(branch.then(NewBatches(rule, declared, padded)))
        else:
            converted.append(branch.then(NewRecords(rule, declared, padded)))
    new_row_stages = stages.close_all(converted, ByMergeKey(rule), call)
    search = stages.close(_reduce_branch(new_row_stages).then(Search(rule), replace(call, step="search")))
    decide = stages.close(_reduce_branch((search, *new_row_stages)).then(Decide(rule), replace(call, step="decide")))
    return _reduce_branch((decide,)).then(Rewrite(), replace(call, step="rewrite"))


def _padded_columns(plan: ResolvedPlan) -> set[str]:
    """Return the columns of the result that only copy a column which the new files of a load lack."""
    output = output_of(plan.root)
    padded: dict[Node, set[str]] = {}
    for node in topological(output):
        by_input = [set(edge.lineage.copies_of(padded[edge.source])) for edge in plan.edges(node)]
        if isinstance(node, ReadNode):
            padded[node] = set(plan.scans[node].absent if node in plan.scans else node.absent_fields)
        elif isinstance(node, UnionNode):
            padded[node] = set.intersection(*by_input)
        else:
            padded[node] = set().union(*by_input)
    return padded[output]


def _reduce_branch(parents: tuple[str, ...]) -> Branch:
    """Return a reduce stage that is never coalesced, because files are assigned to tasks by task number."""
    return Branch(parents=parents, shuffle=ShuffleOptions(may_coalesce=False))


def check_new_columns(plan: ResolvedPlan, rule: MergeRule, *, needs_column_names: bool) -> None:
    """Raise SpecError if a column that the merge rule names is missing from the new rows or has an invalid type."""
    schema = plan.arrow_schema(plan.root)
    names = selected_columns(output_of(plan.root)) if schema is None else schema.names
    if names is None and needs_column_names:
        raise SpecError(
            "cannot merge rows without a schema, because the columns to set would depend on the data; end the "
            "dataset with select(), or give it a schema"
        )

    for option, name in rule.named_columns():
        if names is not None and name not in names:
            raise SpecError(f"{option}= names {name!r}, which is not a column of the new rows: {', '.join(names)}")
        if schema is None:
            continue

        data_type = schema.field(name).type
        if option == "delete_if" and not is_condition(data_type):
            fix = "compute it with with_columns() and a comparison"
            raise SpecError(f"delete_if= needs a column of booleans, but {name!r} has the type {data_type}; {fix}")
        if option == "sequence_by" and is_ordered_categorical(data_type):
            raise SpecError(f"sequence_by= cannot use {name!r}: {NO_CATEGORY_ORDER}")
        if data_type.num_fields and not is_comparable(data_type):
            raise SpecError(f"{option}= cannot use a list, a map or a struct, but {name!r} has the type {data_type}")


def with_replacement(branches: Sequence[Branch], replacement: Replacement, plan: ResolvedPlan) -> list[Branch]:
    """Return the branches to write with `on_changed="replace"`: the new rows, and the rest of the replaced files."""
    column = replacement.column
    checked = [
        branch.then(CheckPathsOfBatches(column) if branch.gives_batches else CheckPaths(column)) for branch in branches
    ]
    scan = replacement.scan
    if scan is None:
        return checked

    call = CallSite("replace", f"on={column}", plan.root.call.place)
    source = Input.from_items(scan.files)
    # As a rescan, the stage does not count its items among the rows that the job has read.
    files = Branch(source=source, read=ReadNode(call, (), source), is_rescan=True, useful_tasks=len(scan.files))
    return [*checked, files.then(DropPaths(column, scan.encoded_schema, replacement.paths), call)]
