"""The rule that a load gives the same table however its input is divided among runs, or is refused.

Each node that new rows reach gets a `_NewRows`, which says what its results over all runs have in common with those of
a single run. A step is accepted only if `_after` has a rule for the role that new rows play in it.
"""

from collections.abc import Callable, Iterable, Sequence, Set

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.column_options import ColumnOptions
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.data.formats.options import hints_of
from jobrunner.dataset.expressions.tree import Call, Expression, Literal, columns_in, rewritten
from jobrunner.dataset.lineage import COPYING, EVERY_COLUMN, Derivation
from jobrunner.dataset.nodes import reads_of
from jobrunner.dataset.plan import InputRole, Node, PlanEdge, edges_of, selected_columns, topological, trace_back
from jobrunner.engine.graph.stages import per_run_error
from jobrunner.support.errors import SpecError

_Copies = frozenset[str]  # The columns that hold one value unchanged.


class _MergeCondition(msgspec.Struct, frozen=True):
    """What a merge must compare, so that a step's rows from several runs give the same table as those from one."""

    node: Node
    columns: tuple[_Copies, ...]
    is_whole_key: bool  # True if `on` must be exactly these. Otherwise `on` or `sequence_by` must include them.

    def is_met_by(self, rule: MergeRule) -> bool:
        compared = set(rule.on) if self.is_whole_key else {*rule.on, rule.sequence_by}
        has_no_others = compared <= frozenset[str]().union(*self.columns)
        return all(copies & compared for copies in self.columns) and (has_no_others or not self.is_whole_key)


class _NewRows(msgspec.Struct, frozen=True):
    file_columns: _Copies  # They hold each row's new file, so rows that are equal in one arrive in the same run.
    repeated_by: Node | None = None  # A step that may give a row again in a later run.
    full_rows_from: Node | None = None  # Such a step, whose rows are those of a source that is read in full.
    conditions: tuple[_MergeCondition, ...] = ()


def refuse_dependence_on_runs(output: Node, rule: MergeRule | None) -> None:
    """Raise SpecError unless several runs give the same table as one. Without a `rule`, they append their rows."""
    reached: dict[Node, _NewRows] = {}
    for read in reads_of(output):
        if read.incremental:
            format = read.source.format
            path_column = hints_of(format).path_column if isinstance(format, ColumnOptions) else None
            reached[read] = _NewRows(frozenset([path_column] if path_column else []))

    for node in topological(output):
        if edges := [edge for edge in edges_of(node) if edge.source in reached]:
            reached[node] = _combined(edges, [_after(edge, reached[edge.source]) for edge in edges])

    if output in reached:
        _check_write(reached[output], rule)


def _after(edge: PlanEdge, rows: _NewRows) -> _NewRows:
    """Return what a node makes of the new rows in one of its inputs."""
    node, key = edge.node, edge.use.key

    def copies(names: Iterable[str]) -> _Copies:
        return frozenset(edge.lineage.copies_of(names, COPYING | {Derivation.MATCHED}))

    conditions = tuple(replace(each, columns=tuple(map(copies, each.columns))) for each in rows.conditions)
    passed = replace(rows, file_columns=copies(rows.file_columns), conditions=conditions)
    files_in_key = frozenset(filter(key.includes, rows.file_columns))

    match edge.use.role:
        case InputRole.EACH_ROW | InputRole.RANDOMIZED | InputRole.JOINED:
            return passed
        case InputRole.FOUND:
            return replace(passed, repeated_by=node, full_rows_from=node)
        case InputRole.GROUPED if files_in_key and rows.repeated_by is None:
            # The function of `map_groups` has no lineage. It gets the key, and must return it under its name.
            columns = files_in_key if edge.lineage.is_opaque else copies(files_in_key)
            return replace(passed, conditions=(*conditions, _MergeCondition(node, (columns,), is_whole_key=False)))
        case InputRole.DEDUPLICATED if files_in_key:
            return passed
        case InputRole.DEDUPLICATED if all(map(key.includes, selected_columns(node) or [EVERY_COLUMN])):
            return replace(passed, repeated_by=node)
        case InputRole.DEDUPLICATED if key.columns and not key.expressions:
            condition = _MergeCondition(node, tuple(copies([name]) for name in key.columns), is_whole_key=True)
            return replace(passed, repeated_by=node, conditions=(*conditions, condition))
    raise _refusal(node, "would see only the rows of one run")


def _combined(edges: Sequence[PlanEdge], parts: Sequence[_NewRows]) -> _NewRows:
    """Return the result of a node, given what it makes of each input that new rows reach."""
    node = edges[0].node
    if edges[0].use.is_join_side:
        if len(edges) > 1:
            raise _refusal(node, "would never match rows of different runs")
    elif len(edges) < len(node.inputs):
        parts = [*parts, _NewRows(frozenset(), repeated_by=node, full_rows_from=node)]

    return _NewRows(
        file_columns=frozenset.intersection(*(part.file_columns for part in parts)),
        repeated_by=next((part.repeated_by for part in parts if part.repeated_by), None),
        full_rows_from=next((part.full_rows_from for part in parts if part.full_rows_from), None),
        conditions=tuple(dict.fromkeys(condition for part in parts for condition in part.conditions)),
    )


def _check_write(rows: _NewRows, rule: MergeRule | None) -> None:
    if rule is None:
        if rows.repeated_by:
            raise _refusal(rows.repeated_by, "may give a row again in a later run, which only a merge can absorb")
        return

    if rows.full_rows_from and rule.delete_if:
        raise _refusal(
            rows.full_rows_from, "repeats the rows of a full source, which would undo deletions by delete_if="
        )

    for condition in rows.conditions:
        if not condition.is_met_by(rule):
            unless = (
                "its key is the merge's on=" if condition.is_whole_key else "on= or sequence_by= is the file's column"
            )
            raise _refusal(condition.node, f"would merge the results of single runs, unless {unless}")


def _refusal(node: Node, problem: str) -> SpecError:
    return per_run_error(f"{node.call} {problem}")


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
