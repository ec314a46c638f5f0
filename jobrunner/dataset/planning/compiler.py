"""Compilation of a plan to the stage graph of a job. Each node runs on tables if it can, and otherwise on records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from jobrunner.client.job import Job
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.registry import output_format
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.dataset.operators import BatchesToCount, BatchesToOutput, Operator, ToCount, ToLines, ToOutput, ToPickles
from jobrunner.dataset.plan import Joined, Limit, Node, Read, Sampled, Shuffle, summary, topological
from jobrunner.dataset.planning.branches import Branch, Stages
from jobrunner.dataset.planning.estimates import Estimates
from jobrunner.dataset.planning.on_records import Branches, RecordPlanner
from jobrunner.dataset.planning.schemas import ResolvedPlan
from jobrunner.dataset.scans.factory import PrunedSource
from jobrunner.engine.shipping.loop_variables import check_loop_variables

if TYPE_CHECKING:
    from jobrunner.dataset.planning.on_tables import TablePlanner, TypedBranches

Sink = Literal["rows", "lines", "count", "pickles"]  # What the output receives.

_SHOWN_COLUMNS = 40


class CompiledJob(msgspec.Struct, frozen=True):
    job: Job
    notes: Mapping[str, Sequence[str]]  # For each stage, the lines that `explain` adds.


@storage_errors("input")
def compile_job(
    plan: ResolvedPlan,
    sink: Sink,
    format: OutputFormat | str,
    *,
    is_collected: bool = False,
    parts: int | None = None,
    **options: Any,
) -> CompiledJob:
    """Return the job that writes the records of a plan. Raises SpecError.

    With `is_collected`, they fit in the submitter's memory, and their order must not depend on the number of reducers.
    `parts` is that number, if the user has asked for so many output files. `options` are arguments of Job.
    """
    compiler = Compiler(plan, needs_result=sink != "count", is_ordered=is_collected)
    stages = compiler.stages
    schema = None
    if sink == "rows":
        schema = plan.schemas.get(plan.root)
    rule = output_format(format).merge_rule()
    if rule is None:
        branches = _in_parts(compiler, plan, parts, is_collected=is_collected)
    else:
        from jobrunner.dataset.planning.merging import merged, stored_columns  # Lazy: it imports pyarrow.

        if schema is not None:
            schema = stored_columns(schema, rule)
        branches = [merged(stages, compiler.final_branches(needs_order=False), rule)]
    for branch in branches:
        stage = stages.close(branch.then(_last_operator(sink, branch)))
        stages.builder.write(stage, format=format, schema=schema)
    graph = msgspec.structs.replace(stages.builder.build(), recipe=summary(plan.root), merge_rule=rule)
    job = Job.from_graph(graph, **options)
    check_loop_variables(job.graph.user_functions())
    return CompiledJob(job, stages.notes)


def _in_parts(compiler: Compiler, plan: ResolvedPlan, parts: int | None, *, is_collected: bool) -> Branches:
    """Return the final branches, whose tasks each write one part of the output."""
    is_small = parts is None and compiler.root in plan.schemas and compiler.estimates.is_small(compiler.root)
    branches = compiler.final_branches(in_one_task=is_collected or is_small or parts == 1)
    if not parts:
        return branches
    if len(branches) == 1:
        (branch,) = branches
        if branch.has_task_per_reducer or (branch.has_one_task and parts == 1):
            return branches
    return [compiler.stages.gather(compiler.stages.few(branches), tasks=int(parts == 1))]


def _last_operator(sink: Sink, branch: Branch) -> Operator:
    on_records: dict[Sink, Operator] = {
        "rows": ToOutput(),
        "lines": ToLines(),
        "count": ToCount(),
        "pickles": ToPickles(),
    }
    on_batches: dict[Sink, Operator] = {"rows": BatchesToOutput(), "count": BatchesToCount()}
    if branch.gives_batches and sink in on_batches:
        return on_batches[sink]
    return on_records[sink]


def _sees_order(node: Node, *, is_ordered: bool) -> list[bool]:
    """Return for each input whether its order affects the node's result, or with `is_ordered` the result's order."""
    if isinstance(node, Shuffle):
        return [node.sees_order]
    if isinstance(node, Limit | Sampled):
        return [True]
    if isinstance(node, Joined) and node.spec.filters:
        return [is_ordered, False]
    return [is_ordered] * len(node.inputs)


class Compiler:
    """Turns the nodes of one plan into branches, and adds each branch that it closes to `stages`."""

    def __init__(self, plan: ResolvedPlan, *, needs_result: bool = True, is_ordered: bool = False) -> None:
        self._needs_result = needs_result
        self._needed: Mapping[Node, Sequence[str]] = {}
        if plan.schemas:
            from jobrunner.dataset.planning import pushdown  # Lazy, like all planning that imports pyarrow.

            plan = pushdown.optimized(plan)
            self._needed = pushdown.needed_columns(plan, needs_result=needs_result)
        self.root = plan.root
        self._plan = plan
        self._nodes = topological(plan.root)
        self.inputs: dict[Node, PrunedSource] = {}  # Of the sources with a schema.
        for node in self._nodes:
            if isinstance(node, Read) and node in plan.scans:
                self.inputs[node] = plan.scans[node].narrow(self._needed[node], node.hints)
        self.stages = Stages()
        self.estimates = Estimates(plan, self._needed, self.inputs)
        self._records = RecordPlanner(self.stages, self.estimates)
        self._table_planner: TablePlanner | None = None
        self._ordered = self._ordered_nodes(is_ordered=is_ordered)
        self._tables: dict[Node, TypedBranches] = {}  # The results of the nodes with a schema.
        self._branches: dict[Node, Branches] = {}  # Those of the others.

    def _ordered_nodes(self, *, is_ordered: bool) -> set[Node]:
        """Return the nodes whose order can be observed."""
        ordered = set[Node]()
        if is_ordered:
            ordered.add(self.root)
        for node in reversed(self._nodes):
            for source, is_seen in zip(node.inputs, _sees_order(node, is_ordered=node in ordered), strict=True):
                if is_seen:
                    ordered.add(source)
        return ordered

    @property
    def _on_tables(self) -> TablePlanner:
        from jobrunner.dataset.planning.on_tables import TablePlanner

        if self._table_planner is None:
            self._table_planner = TablePlanner(
                self._plan, self._needed, stages=self.stages, estimates=self.estimates, records=self._records
            )
        return self._table_planner

    def final_branches(self, *, in_one_task: bool = False, needs_order: bool = True) -> Branches:
        """Compile all nodes, and return the open branches of the last. `in_one_task` applies to a sort of a table."""
        uses = Counter(source for node in self._nodes for source in node.inputs)
        for node in self._nodes:
            self._compile(node)
            if uses[node] > 1:
                self._store(node)
        if self.root not in self._tables:
            return self._branches[self.root]
        table = self._tables[self.root]
        if not (self._needs_result and needs_order):
            return self._on_tables.unordered(table).branches
        return self._on_tables.in_order(table, in_one_task=in_one_task).branches

    def _store(self, node: Node) -> None:
        if node in self._tables:
            table = self._tables[node]
            self._tables[node] = msgspec.structs.replace(table, branches=list(map(self.stages.stored, table.branches)))
        else:
            self._branches[node] = list(map(self.stages.stored, self._branches[node]))

    def _compile(self, node: Node) -> None:
        if isinstance(node, Read):
            self._read(node)
            return
        is_ordered = node in self._ordered
        tables = self._input_tables(node)
        if len(tables) == len(node.inputs) and self._on_tables.can_compile(node):
            result = self._on_tables.compile(node, list(tables.values()), is_ordered=is_ordered)
        else:
            inputs = []
            for position, source in enumerate(node.inputs):
                if position in tables:
                    inputs.append(self._on_tables.in_order(tables[position]).branches)
                else:
                    inputs.append(self._branches[source])
            result = self._records.compile(node, inputs, is_ordered=is_ordered)
        if node in self._plan.schemas:
            self._tables[node] = self._on_tables.finished(node, result)
        else:
            assert isinstance(result, Sequence)
            self._branches[node] = result

    def _input_tables(self, node: Node) -> dict[int, TypedBranches]:
        """Return the inputs that are tables, by position. An order that a shuffle would destroy anyway is dropped."""
        tables = {}
        seen = _sees_order(node, is_ordered=True)
        for position, source in enumerate(node.inputs):
            if source in self._tables:
                tables[position] = self._tables[source]
                if not seen[position]:
                    tables[position] = self._on_tables.unordered(tables[position])
        return tables

    def _read(self, node: Read) -> None:
        if node not in self.inputs:
            self._branches[node] = [Branch(source=node.source, read=node, calls=(node.call,))]
            return
        narrowed = self.inputs[node]
        notes = _scan_notes(node, narrowed, self._needed[node], all_columns=len(self._plan.schemas[node]))
        scan = partial(self._plan.scans[node].narrow, filters=node.hints)
        branch = Branch(source=narrowed.input, read=node, scan=scan, calls=(node.call,), notes=notes)
        self._tables[node] = self._on_tables.scanned(node, branch)


def _scan_notes(node: Read, narrowed: PrunedSource, columns: Sequence[str], *, all_columns: int) -> tuple[str, ...]:
    names = list(columns[:_SHOWN_COLUMNS])
    if len(columns) > _SHOWN_COLUMNS:
        names.append("...")
    notes = [f"columns ({len(columns)} of {all_columns}): {', '.join(names) or 'none'}"]
    if node.hints:
        notes.append(f"filters: {', '.join(map(str, node.hints))}")
    if narrowed.files or narrowed.skipped_files:
        notes.append(f"files: {narrowed.files} read, {narrowed.skipped_files} skipped")
    return tuple(notes)
