"""Refuses an incremental load whose result would depend on how its input is divided among runs.

For example, a filter gives the same table whether Monday's and Tuesday's files are loaded together or separately. A
count for each customer does not, because each run would count only its own rows.

The check follows the *new rows* through the plan. These come from an incremental source, or from a `skip_existing` that
reads the job's own output. For each node that they reach, a `_NewRows` records what is known about them, such as
whether a later run may produce a row again. A step is accepted only if `_after` has a rule that shows it to be safe.
"""

from collections.abc import Callable, Iterable, Sequence, Set
from itertools import zip_longest

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.column_options import ColumnOptions
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.options import hints_of
from jobrunner.data.formats.outputs import OutputFormat, row_policy_of
from jobrunner.data.formats.provenance import Provenance
from jobrunner.dataset.expressions.tree import Call, Expression, Literal, columns_in, rewritten
from jobrunner.dataset.plan.graph import (
    InputRole,
    Node,
    PlanEdge,
    downstream,
    edges_of,
    selected_columns,
    topological,
    trace_back,
)
from jobrunner.dataset.plan.lineage import COPYING, EVERY_COLUMN, Derivation
from jobrunner.dataset.plan.nodes import (
    ProjectNode,
    ReadNode,
    SampleNode,
    SkipExistingNode,
    output_of,
    provenance_of,
    reads_of,
)
from jobrunner.lakehouse.loads.load import per_run_error
from jobrunner.support.errors import SpecError

_Copies = frozenset[str]  # The columns that hold one value unchanged.


class _MergeCondition(msgspec.Struct, frozen=True):
    """A requirement on the keys of the final merge, without which `node` is not safe in an incremental load.

    For example, `distinct("id")` sees only the rows of one run. It is safe if the rows are merged on "id", because the
    merge then removes the duplicates between runs.
    """

    node: Node
    columns: tuple[_Copies, ...]
    is_whole_key: bool  # True if `on` must be exactly these. Otherwise `on` or `sequence_by` must include them.

    def is_met_by(self, rule: MergeRule) -> bool:
        compared = set(rule.on) if self.is_whole_key else {*rule.on, rule.sequence_by}
        has_no_others = compared <= frozenset[str]().union(*self.columns)
        return all(copies & compared for copies in self.columns) and (has_no_others or not self.is_whole_key)


class _NewRows(msgspec.Struct, frozen=True):
    # Rows that are equal in all these values arrive in the same run: their new file, or the key of `skip_existing`.
    run_key: tuple[_Copies, ...]
    is_incremental: bool = False  # The rows count as loaded, even if they do not reach the table.
    skip: Node | None = None  # The `skip_existing` that has left them.
    repeated_by: Node | None = None  # A step that may give a row again in a later run.
    full_rows_from: Node | None = None  # Such a step, whose rows are those of a source that is read in full.
    conditions: tuple[_MergeCondition, ...] = ()


def refuse_dependence_on_runs(output: Node, rule: MergeRule | None, skips: Sequence[Node]) -> None:
    """Raise SpecError unless several runs give the same table as one. Without a `rule`, they append their rows."""
    reached: dict[Node, _NewRows] = {}
    for read in reads_of(output):
        if read.incremental:
            format = read.source.format
            path_column = hints_of(format).path_column if isinstance(format, ColumnOptions) else None
            reached[read] = _NewRows((frozenset([path_column] if path_column else []),), is_incremental=True)

    for node in topological(output):
        if edges := [edge for edge in edges_of(node) if edge.source in reached]:
            reached[node] = _combined(edges, [_after(edge, reached[edge.source]) for edge in edges])
        if node in skips:
            reached[node] = _after_skip(node, reached.get(node, _NewRows(())))

    if output in reached:
        _check_write(reached[output], rule)


def _after_skip(skip: Node, rows: _NewRows) -> _NewRows:
    key = skip.uses[0].key
    # No column holds the value of a function or an expression.
    if key.columns is None or key.expressions:
        return replace(rows, run_key=(frozenset(),), skip=skip)
    return replace(rows, run_key=(*rows.run_key, *(frozenset([name]) for name in sorted(key.columns))), skip=skip)


def _after(edge: PlanEdge, rows: _NewRows) -> _NewRows:
    """Return what a node makes of the new rows in one of its inputs."""
    node, key = edge.node, edge.use.key

    def copies(names: Iterable[str]) -> _Copies:
        return frozenset(edge.lineage.copies_of(names, COPYING | {Derivation.MATCHED}))

    conditions = tuple(replace(each, columns=tuple(map(copies, each.columns))) for each in rows.conditions)
    passed = replace(rows, run_key=tuple(map(copies, rows.run_key)), conditions=conditions)
    in_key = tuple(frozenset(filter(key.includes, names)) for names in rows.run_key)

    match edge.use.role:
        case InputRole.EACH_ROW | InputRole.RANDOMIZED | InputRole.JOINED:
            return passed
        case InputRole.LIMITED if not rows.is_incremental:
            # The other rows return in the next run.
            return passed
        case InputRole.FOUND:
            return replace(passed, repeated_by=node, full_rows_from=node)
        case InputRole.GROUPED if all(in_key) and rows.repeated_by is None:
            # The function of `map_groups` has no lineage. It gets the key, and must return it under its name.
            columns = in_key if edge.lineage.is_opaque else tuple(map(copies, in_key))
            return replace(passed, conditions=(*conditions, _MergeCondition(node, columns, is_whole_key=False)))
        case InputRole.DEDUPLICATED if all(in_key):
            return passed
        case InputRole.DEDUPLICATED if all(map(key.includes, selected_columns(node) or [EVERY_COLUMN])):
            return replace(passed, repeated_by=node)
        case InputRole.DEDUPLICATED if key.columns and not key.expressions:
            condition = _MergeCondition(node, tuple(copies([name]) for name in key.columns), is_whole_key=True)
            return replace(passed, repeated_by=node, conditions=(*conditions, condition))
    raise _refusal(rows, node, "would see only the rows of one run")


def _combined(edges: Sequence[PlanEdge], parts: Sequence[_NewRows]) -> _NewRows:
    """Return the result of a node, given what it makes of each input that new rows reach."""
    node = edges[0].node
    if edges[0].use.is_join_side:
        if len(edges) > 1:
            raise _refusal(parts[0], node, "would never match rows of different runs")
    elif len(edges) < len(node.inputs):
        parts = [*parts, _NewRows((), repeated_by=node, full_rows_from=node)]

    by_position = zip_longest(*(part.run_key for part in parts), fillvalue=frozenset[str]())
    return _NewRows(
        run_key=tuple(frozenset.intersection(*copies) for copies in by_position),
        is_incremental=any(part.is_incremental for part in parts),
        skip=next((part.skip for part in parts if part.skip), None),
        repeated_by=next((part.repeated_by for part in parts if part.repeated_by), None),
        full_rows_from=next((part.full_rows_from for part in parts if part.full_rows_from), None),
        conditions=tuple(dict.fromkeys(condition for part in parts for condition in part.conditions)),
    )


def _check_write(rows: _NewRows, rule: MergeRule | None) -> None:
    if rule is None:
        if rows.repeated_by:
            raise _refusal(rows, rows.repeated_by, "may give a row again in a later run, which only a merge can absorb")
        return

    if rows.full_rows_from and rule.delete_if:
        raise _refusal(
            rows, rows.full_rows_from, "repeats the rows of a full source, which would undo deletions by delete_if="
        )

    for condition in rows.conditions:
        if not condition.is_met_by(rule):
            needed = "includes the key of skip_existing" if rows.skip else "is the file's column"
            unless = "its key is the merge's on=" if condition.is_whole_key else f"on= or sequence_by= {needed}"
            raise _refusal(rows, condition.node, f"would merge the results of single runs, unless {unless}")


def _refusal(rows: _NewRows, node: Node, problem: str) -> SpecError:
    if rows.skip is None:
        return per_run_error(f"{node.call} {problem}")
    return per_run_error(f"{node.call} {problem}", cause=f"{rows.skip.call} on the output")


# --- skip_existing ---------------------------------------------------------------------------------------------------


def skips_of_output(output: Node, is_output: Callable[[Provenance], bool]) -> list[Node]:
    """Return each `skip_existing` whose table the job writes."""
    skips = (node for node in topological(output) if isinstance(node, SkipExistingNode))
    return [skip for skip in skips if is_output(provenance_of(skip.inputs[1]))]


def new_key(skips: Sequence[Node]) -> tuple[str, ...]:
    """Return the columns whose values the skips have found nowhere in the output, or () if they prove less."""
    keys = {skip.uses[1].key.columns for skip in skips}
    has_expressions = any(skip.uses[1].key.expressions for skip in skips)
    table_nodes = (node for skip in skips for node in topological(skip.inputs[1]))
    if len(keys) != 1 or has_expressions or not all(map(_has_whole_table, table_nodes)):
        return ()
    return keys.pop() or ()


def _has_whole_table(node: Node) -> bool:
    if isinstance(node, ReadNode):
        return getattr(node.source.format, "query", None) is None
    lineages = (edge.lineage for edge in edges_of(node))
    origins = (named for lineage in lineages for named in lineage.named.items())
    return isinstance(node, ProjectNode) and all(name == origin.column for name, origin in origins)


def refuse_lost_rows(output: Node, skip: Node, format: OutputFormat, mode: str) -> None:
    """Raise SpecError if the write would delete the skipped rows, or hide failed ones from all later runs."""
    if mode not in ("append", "merge"):
        raise SpecError(
            f'{skip.call} leaves out the rows that the output has, so mode="{mode}" would delete them; append or merge '
            "into a table, or remove skip_existing() to compute all rows again"
        )

    after_split = _after_split(output, skip)
    steps = [
        str(node.call)
        for node in topological(output)
        if node.drops_failed_records and after_split.intersection(node.inputs)
    ]
    if after_split and row_policy_of(format):
        steps.append("the write")
    if steps:
        split = next(node for node in topological(output) if node in after_split)
        raise SpecError(
            f"{steps[0]} cannot skip or keep bad records: {split.call} gives several rows one key, so {skip.call} "
            "would never let a failed one through again; move skip_existing() after that step, with a key for each of "
            'its rows, or use on_error="fail"'
        )


def refuse_partial_keys(output: Node, skip: Node) -> None:
    """Raise SpecError if a limit or a sample may keep only some of the rows that share a key."""
    after_split = _after_split(output, skip)
    for node in topological(output):
        uses_positions = any(use.role in (InputRole.LIMITED, InputRole.RANDOMIZED) for use in node.uses)
        if node in after_split and uses_positions and node.row_count.may_drop:
            raise SpecError(
                f"{node.call} may keep only some rows of a key, and {skip.call} would skip the others in all later "
                "runs; move that step before flat_map() or explode()"
            )


def _after_split(output: Node, skip: Node) -> set[Node]:
    """Return the nodes in which several rows may come from one that a skip has let through."""
    after_skip = downstream(output, lambda node: node is skip)
    return downstream(output, lambda node: node in after_skip and node.row_count.splits_rows)


def refuse_stored_samples(output: Node, is_output: Callable[[Provenance], bool]) -> None:
    """Raise SpecError if `materialize` has sampled new rows, because only the write varies the seed between runs."""
    for stored in (read.origin_plan for read in reads_of(output) if read.origin_plan is not None):
        skips = skips_of_output(stored, is_output)
        for node in downstream(stored, skips.__contains__):
            if isinstance(node, SampleNode):
                raise SpecError(
                    f"{node.call} would pick the same positions among the new rows in every run; move it after "
                    "materialize(), or vary its seed= yourself and pass per_run=True"
                )


def failed_rows_return(root: Node, skips: Sequence[Node]) -> bool:
    """Return whether the next run of a load tries all failed records again."""
    if any(read.incremental for read in reads_of(root)):
        return False

    # A new row that fails leaves its key out of the table. But if other records fail, a group, an unmatched row or a
    # check still gives its result, which is final.
    new_rows = downstream(output_of(root), skips.__contains__)
    final_roles = (InputRole.GROUPED, InputRole.MISSED, InputRole.CHECKED)
    incomplete = downstream(root, lambda node: node.drops_failed_records and node not in new_rows)
    edges = (edge for node in incomplete for edge in edges_of(node) if edge.source not in new_rows)
    return not any(edge.source in incomplete and edge.use.role in final_roles for edge in edges)


# --- columns that the new files lack ---------------------------------------------------------------------------------


def deciding_columns(output: Node, rule: MergeRule | None, *, is_guard: Callable[[Call], bool]) -> dict[Node, set[str]]:
    """Return the columns of each node that decide which rows survive, other than through a call that `is_guard`."""

    def unguarded(expression: Expression) -> Iterable[str]:
        return columns_in(
            rewritten(expression, lambda part: Literal(None) if isinstance(part, Call) and is_guard(part) else part)
        )

    def step(edge: PlanEdge, names: Set[str]) -> Set[str]:
        # A function may pass a column on under its name.
        if edge.lineage.is_opaque:
            return names

        use = edge.use
        deciders = [] if use.condition is None else [use.condition]
        if use.is_join_side or use.role is InputRole.DEDUPLICATED:
            deciders += use.key.values
        return edge.lineage.sources(names, unguarded).union(*map(unguarded, deciders))

    return trace_back(output, merged_columns(rule), step)


def merged_columns(rule: MergeRule | None) -> set[str]:
    return {name for _, name in rule.compared_columns()} if rule else set()


def handles_null(call: Call, *, omits_nulls: bool) -> bool:
    """Return whether a call says what an absent column means. JSON often omits a field to say that it is None."""
    from jobrunner.dataset.expressions.functions import FUNCTIONS  # Lazy, because it imports pyarrow.

    return FUNCTIONS[call.name].replaces_null or (omits_nulls and FUNCTIONS[call.name].tests_null)
