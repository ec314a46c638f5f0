"""The job that writes a dataset. Its plan is compiled once, when the job is submitted.

Only then are the input, the output and the settings known. The output determines which files of an
incremental source are new, and those files determine the columns, the join strategies and the stages.
"""

import dataclasses
import hashlib
import os
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any

import msgspec
from msgspec.structs import replace

from jobrunner.client.job import Job, job_from_graph
from jobrunner.data.formats.inputs import FileInputFormat, overrides
from jobrunner.data.formats.lazy_imports import value_texts
from jobrunner.data.formats.options import with_hints
from jobrunner.data.formats.outputs import OutputFormat, merge_rule_of
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.read_context import ExpectedColumns, with_planning
from jobrunner.data.formats.registry import input_format, output_format
from jobrunner.data.formats.scans import UnreadableSourceError
from jobrunner.data.formats.textual.csv_options import BuiltInCsvSource
from jobrunner.data.formats.textual.text import Lines, Text
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.urls import canonical_url
from jobrunner.dataset.expressions.tree import Expression, columns_in
from jobrunner.dataset.loads.destination import checked_columns, extended_columns, resolve_for_destination
from jobrunner.dataset.loads.existing_rows import refuse_missing_tables, without_missing_tables, without_skipping
from jobrunner.dataset.loads.file_filters import filters_digest
from jobrunner.dataset.loads.incremental import (
    failed_rows_return,
    new_key,
    refuse_dependence_on_runs,
    refuse_lost_rows,
    refuse_partial_keys,
    refuse_stored_samples,
    skips_of_output,
)
from jobrunner.dataset.loads.new_files import refuse_joins, refuse_limits, row_conditions
from jobrunner.dataset.loads.partition_filters import with_partition_filters
from jobrunner.dataset.lowering.compiler import CompiledPlan, Sink, compile_plan
from jobrunner.dataset.plan import nodes
from jobrunner.dataset.plan.ambiguous_text import check_typed_output
from jobrunner.dataset.plan.filter_digests import bound_digests, filter_digests
from jobrunner.dataset.plan.graph import Node, downstream, rewritten, summary, topological
from jobrunner.dataset.plan.nodes import output_of, provenance_of, reads_of, whole_plan, with_reads
from jobrunner.dataset.plan.schemas import ResolvedPlan, resolve, schemas_without_new_rows
from jobrunner.dataset.scans.interface import local_context
from jobrunner.engine.functions.traits import FunctionTraits
from jobrunner.engine.graph.load import ChosenInput
from jobrunner.engine.graph.stages import Description, JobGraph, Source, Stage, StageFunctions
from jobrunner.lakehouse.commit.terms import LoadTerms
from jobrunner.lakehouse.format.formats import LakehouseFormat
from jobrunner.lakehouse.loads.load import NewInput, TableLoad, load_of, new_input
from jobrunner.protocol.run_options import parse_urls
from jobrunner.protocol.values import MAIN_OUTPUT
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import InferredTypes, InputFile


class _UncompiledFunction(msgspec.Struct, frozen=True):
    """A placeholder for the stage functions until compilation. It exposes the user's functions to the submission."""

    functions: tuple[object, ...]

    @property
    def __jobrunner__(self) -> FunctionTraits:
        return FunctionTraits(is_stage_function=True, functions=self.functions)

    @property
    def __name__(self) -> str:
        return "dataset"

    def __call__(self, records: object) -> None:
        raise AssertionError("the plan is not compiled")


class DeferredPlan:
    """A dataset's plan, as a job holds it until submission. `compiled` is the result for the latest submission."""

    def __init__(
        self, root: Node, *, min_rows: int = 0, compression: str | None = None, is_single_file: bool = False
    ) -> None:
        self._root = root
        self._min_rows = min_rows
        self._is_single_file = is_single_file
        self._settings = {"output.compression": compression} if compression else {}
        self.compiled: CompiledPlan | None = None

    def to_job(self, format: OutputFormat | str, **options: Any) -> Job:
        """Return the job, without opening a source. `options` are arguments of Job. Raises SpecError."""
        whole = whole_plan(self._root)  # A repeated `job_id` also compares the code before a `materialize`.
        function = _UncompiledFunction(
            tuple(user_function for node in topological(whole) for user_function in node.functions)
        )

        stages = list[Stage]()
        output_reads = reads_of(output_of(self._root))  # Excludes sources that only `checks=` read.
        for node in reads_of(self._root):
            source = Source(
                node.source.urls,
                input_format(node.source.format),
                function,
                on_error=node.source.on_error,
                is_for_checks=node not in output_reads,
                origin=node.origin,
            )
            if node.source.incremental:
                source = replace(source, incremental=ChosenInput(node.source.on_changed))
            stages.append(Stage(f"source-{len(stages) + 1}", StageFunctions(function), sources=(source,)))

        format = output_format(format)
        if self._root is not output_of(self._root) and isinstance(format, LakehouseFormat):
            format = with_hints(format, checked_columns=checked_columns(self._root))
        outputs = {MAIN_OUTPUT: format}
        description = Description(
            summary=summary(whole),
            filters=partial(filter_digests, self._root),
            bound_values=partial(bound_digests, self._root),
        )
        graph = JobGraph(stages=tuple(stages), outputs=outputs, description=description, logical_plan=self)
        graph = replace(graph, min_rows=self._min_rows, is_single_file=self._is_single_file, settings=self._settings)
        return job_from_graph(graph, **options)

    def _with_submitted_sources(self, graph: JobGraph) -> Node:
        sources = dict(zip(reads_of(self._root), graph.sources, strict=True))

        def change(node: nodes.ReadNode) -> nodes.ReadNode:
            source = sources[node]
            input = dataclasses.replace(node.source, urls=source.urls, format=source.format)
            # The option `input` may have replaced the files of a materialized dataset.
            if source.origin is None:
                node = replace(node, origin=None, origin_plan=None)
            return replace(node, source=input, incremental=new_input(source), is_for_checks=source.is_for_checks)

        root = with_reads(self._root, change)
        recorded = load_of(graph).inferred_types
        return _with_recorded_types(root, recorded) if recorded else root

    def checked_as_load(
        self, graph: JobGraph, is_output: Callable[[Provenance], bool], *, mode: str, per_run: bool
    ) -> TableLoad:
        submitted = self._with_submitted_sources(graph)
        root = whole_plan(submitted)
        output = output_of(root)
        own_skips = skips_of_output(output, is_output)
        refuse_missing_tables(output, own_skips)
        # With the mode "error", there is no second run.
        skips = [] if mode == "error" else own_skips
        if not skips and not graph.is_incremental:
            return TableLoad()

        refuse_limits(output)
        refuse_joins(root)
        for skip in skips:
            refuse_lost_rows(output, skip, graph.output_format, mode)
            refuse_partial_keys(output, skip)
        # An overwrite reads all files.
        if not per_run and mode != "overwrite":
            refuse_dependence_on_runs(output, merge_rule_of(graph.output_format), skips)
        if skips and not per_run:
            refuse_stored_samples(output_of(submitted), is_output)
        return TableLoad(
            skips_own_rows=bool(skips),
            terms=LoadTerms(new_key(skips) if mode == "append" and not per_run else ()),
            failed_rows_return=failed_rows_return(root, skips),
        )

    def with_wanted_files(self, graph: JobGraph, settings: Settings) -> JobGraph:
        root = self._with_submitted_sources(graph)

        # Only the directories of files can rule them out, so without any, no other source need be opened.
        directories = {read: _directory_columns(read.incremental) for read in reads_of(root) if read.incremental}
        schemas = schemas_without_new_rows(root, settings) if any(directories.values()) else {}
        conditions = row_conditions(output_of(root), schemas)
        conditions_with_checks = {} if root is output_of(root) else row_conditions(root, schemas)
        reads = iter(reads_of(root))

        def change(source: Source) -> Source:
            node = next(reads)
            if conditions_with_checks and source.incremental and source.incremental.files:
                read_options = new_input(_with_matching_files(source, node, conditions_with_checks[node], settings))
                assert read_options is not None
                source = replace(source, incremental=replace(read_options, read_files=read_options.files))
            if source.is_for_checks:
                return source
            source = with_partition_filters(source, conditions[node])
            if input := new_input(source):
                input = replace(input, filters=filters_digest(output_of(root), node, directories[node], schemas))
                otherwise = _matching_files(node, input.loaded_otherwise(), conditions[node], settings)
                source = replace(source, incremental=replace(input, filtered_otherwise=otherwise))
            return _with_matching_files(source, node, conditions[node], settings)

        return graph.with_sources(change)

    def compile(
        self, graph: JobGraph, *, output: str | None, settings: Settings | None, parts: int | None, keeps_sources: bool
    ) -> JobGraph:
        root = without_missing_tables(self._with_submitted_sources(graph), settings)
        load = load_of(graph)
        if graph.is_incremental or load.skips_own_rows:
            root = _with_seeds_of_run(root, skips_own_rows=load.skips_own_rows)
        if settings and graph.is_incremental:
            root = _with_copies_for_checks(root, settings)
            root = with_reads(root, lambda node: _without_header_only_files(node, settings))

        format = graph.output_format
        if output is None:
            plan = resolve(root, settings, tolerated=UnreadableSourceError)
        else:
            plan = resolve_for_destination(root, output, format, settings)
            if not format.is_text:
                check_typed_output(plan.ambiguous[plan.root])

        sink: Sink = "rows"
        if isinstance(format, Text | Lines) and not overrides(format, "open", "open_rows"):
            sink = "lines"
        self.compiled = compile_plan(
            replace(plan, keeps_sources=keeps_sources),
            sink,
            format,
            parts=parts,
            is_single_file=graph.is_single_file,
            counts_rows=bool(self._min_rows),
            table_columns=None if output is None else extended_columns(plan, output, format),
            replacement=load.terms.replacement,
        )
        return replace(self.compiled.graph, load=replace(load, inferred_types=_types_to_record(plan)))


def _source_keys(root: Node) -> dict[nodes.ReadNode, list[str]]:
    """Return the keys under which a table records the types of each incremental source.

    The first stands for its URLs. The second stands for its place in the pipeline, in case each run has other URLs.
    """
    reads = [read for read in reads_of(output_of(root)) if read.incremental]
    pipeline = topological(without_skipping(output_of(root)))
    steps = _digest([(node.call.method, node.call.arguments) for node in pipeline if node.inputs])
    keys = {}
    for position, read in enumerate(reads):
        urls = sorted(map(canonical_url, parse_urls("input", read.source.urls)))
        keys[read] = [_digest([read.call.method, urls]), _digest([read.call.method, position, steps])]
    return keys


def _notations_key(key: str) -> str:
    """Return the key under which a source's date formats and decimal marks are recorded beside its types."""
    return f"{key} notations"


def _digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:15]


def _with_recorded_types(root: Node, recorded: InferredTypes) -> Node:
    keys = _source_keys(root)

    def change(node: nodes.ReadNode) -> nodes.ReadNode:
        key = next((key for key in keys.get(node, ()) if key in recorded), "")
        types = {name: value_texts.named_type(type_name) for name, type_name in recorded.get(key, {}).items()}
        expected = ExpectedColumns(recorded=types, notations=recorded.get(_notations_key(key), {}))
        return replace(node, expected=expected) if _infers_types(node) else node

    return with_reads(root, change)


def _types_to_record(plan: ResolvedPlan) -> InferredTypes:
    recorded: InferredTypes = {}
    for read, keys in _source_keys(plan.root).items():
        if read in plan.scans and _infers_types(read):
            type_names = {name: value_texts.type_name(each) for name, each in plan.scans[read].inferred.items()}
            recorded |= {key: recorded.get(key, {}) | type_names for key in keys if type_names}
            if notations := dict(plan.scans[read].notations):
                recorded |= {key: recorded.get(key, {}) for key in keys}
                recorded |= {_notations_key(key): notations for key in keys}
    return recorded


def _infers_types(node: nodes.ReadNode) -> bool:
    """Return False for a source whose options decide all its types."""
    format = node.source.format
    return getattr(format, "infer_types", None) is not False and getattr(format, "schema", None) is None


def _with_seeds_of_run(root: Node, *, skips_own_rows: bool) -> Node:
    """Give each sample of new rows another seed in every run, because their positions start at 0 each time."""
    loads: dict[Node, int] = {read: read.incremental.earlier_loads for read in reads_of(root) if read.incremental}
    if skips_own_rows and not loads:
        loads = {node: _skipped_versions(node) for node in topological(root)}
    reached = downstream(root, loads.get)

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if isinstance(node, nodes.SampleNode) and node in reached:
            return replace(node, inputs=inputs, seed=int(_digest([node.seed, sum(loads.values())]), 16))
        return replace(node, inputs=inputs)

    return rewritten(root, rewrite)


def _skipped_versions(node: Node) -> int:
    """Return a number that changes with each commit to the tables whose keys a node skips, or 0 if there are none."""
    if isinstance(node, nodes.ReadNode) and node.origin_plan is not None:
        return sum(map(_skipped_versions, topological(node.origin_plan)))
    if not isinstance(node, nodes.SkipExistingNode):
        return 0

    skipped = provenance_of(whole_plan(node.inputs[1]))
    # A database has no versions.
    if skipped.relations:
        return int.from_bytes(os.urandom(8))
    return sum(table.version + 1 for table in skipped.latest_versions())


def _directory_columns(input: NewInput) -> set[str]:
    files = chain(input.files, *input.loaded.values())
    by_directory = {(os.path.dirname(file.url), os.path.dirname(file.link)): file for file in files}
    return {name for file in by_directory.values() for name in file_columns(file)}


def _with_matching_files(source: Source, node: nodes.ReadNode, condition: Expression, settings: Settings) -> Source:
    incremental = source.incremental
    if incremental is None:
        return source
    files = _matching_files(node, incremental.files, condition, settings)
    return replace(source, incremental=replace(incremental, files=files))


def _matching_files(
    node: nodes.ReadNode, files: Sequence[InputFile], condition: Expression, settings: Settings
) -> Sequence[InputFile]:
    names = set(columns_in(condition))
    if all(names.isdisjoint(file_columns(file)) for file in files):
        return files
    from jobrunner.dataset.scans.directories import prune_by_directories  # Lazy, because it imports pyarrow.

    assert isinstance(node.source.format, FileInputFormat)
    context = with_planning(local_context(settings.input), expected=node.expected or ExpectedColumns())
    return prune_by_directories(node.source.format, files, condition, context)


def _with_copies_for_checks(root: Node, settings: Settings) -> Node:
    """Give `checks=` their own copies of nodes, so that files read only by checks cannot affect the output's types."""
    # For each source, the files that only checks read.
    check_files = {}
    for read in reads_of(root):
        if read.incremental is not None and len(read.incremental.read_files) > len(read.incremental.files):
            loaded_urls = {file.url for file in read.incremental.files}
            check_files[read] = [file for file in read.incremental.read_files if file.url not in loaded_urls]
    if not check_files:
        return root

    schemas = schemas_without_new_rows(root, settings)

    def needs_check_files(node: Node) -> bool:
        conditions = row_conditions(node, schemas)
        reads = check_files.keys() & conditions.keys()
        return any(_matching_files(read, check_files[read], conditions[read], settings) for read in reads)

    output_nodes = set(topological(output_of(root)))
    copies: dict[Node, Node] = {}
    for node in topological(root):
        if node in output_nodes and not needs_check_files(node):
            copies[node] = node
        elif isinstance(node, nodes.ReadNode) and node in check_files:
            assert node.incremental is not None
            incremental = replace(node.incremental, files=node.incremental.read_files)
            copies[node] = replace(node, incremental=incremental, is_for_checks=True)
        else:
            copies[node] = replace(node, inputs=tuple(copies[source] for source in node.inputs))
    return replace(root, inputs=(output_of(root), *copies[root].inputs[1:]))


def _without_header_only_files(node: nodes.ReadNode, settings: Settings) -> nodes.ReadNode:
    """Skip the new CSV files if all have only a header, because a new table would then get only string columns."""
    if node.incremental is None:
        return node

    source = input_format(node.source.format).open_source()
    if not isinstance(source, BuiltInCsvSource) or source.has_rows(
        node.incremental.files, local_context(settings.input)
    ):
        return node
    return replace(node, incremental=replace(node.incremental, files=()))
