"""The job that writes a dataset. Its plan is compiled once, when the job is submitted.

Only then are the input, the output and the settings known. Which files are new depends on the output, and so do the
columns, the joins and all stages.
"""

import dataclasses
from typing import Any

import msgspec
from msgspec.structs import replace

from jobrunner.client.job import Job
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.registry import input_format, output_format
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.formats.textual.text import Lines, Text
from jobrunner.dataset.plan import (
    KeyedNode,
    LimitNode,
    Node,
    ReadNode,
    reads_of,
    summary,
    topological,
    with_reads,
)
from jobrunner.dataset.planning.compiler import CompiledPlan, Sink, compile_plan
from jobrunner.dataset.planning.destination import with_destination_types
from jobrunner.dataset.planning.schemas import resolve
from jobrunner.dataset.scans.interface import UnreadableSourceError
from jobrunner.engine.functions.decorators import FunctionTraits
from jobrunner.engine.graph.stages import IncrementalOptions, JobGraph, Source, Stage, StageFunctions
from jobrunner.protocol.values import MAIN_OUTPUT
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings


class _UncompiledFunction(msgspec.Struct, frozen=True):
    """The stand-in for all stage functions, through which a submission finds the user's code."""

    functions: tuple[object, ...]

    @property
    def __jobrunner__(self) -> FunctionTraits:
        return FunctionTraits(takes="records", functions=self.functions)

    @property
    def __name__(self) -> str:
        return "dataset"

    def __call__(self, records: object) -> None:
        raise AssertionError("the plan is not compiled")


class DeferredPlan:
    """The `LogicalPlan` of a dataset. `compiled` is the result for the latest submission."""

    def __init__(self, root: Node) -> None:
        self._root = root
        self.compiled: CompiledPlan | None = None

    def to_job(self, format: OutputFormat | str, **options: Any) -> Job:
        """Return the job, without opening a source. `options` are arguments of Job. Raises SpecError."""
        function = _UncompiledFunction(tuple(one for node in topological(self._root) for one in node.functions))
        stages = list[Stage]()
        for node in reads_of(self._root):
            source = Source(node.source.urls, input_format(node.source.format), function)
            if node.source.incremental:
                source = replace(source, incremental=IncrementalOptions(node.source.on_changed))
            stages.append(Stage(f"source-{len(stages) + 1}", StageFunctions(function), sources=(source,)))
        outputs = {MAIN_OUTPUT: output_format(format)}
        graph = JobGraph(stages=tuple(stages), outputs=outputs, recipe=summary(self._root), logical_plan=self)
        return Job.from_graph(graph, **options)

    def compile(self, graph: JobGraph, *, output: str | None, settings: Settings | None, parts: int | None) -> JobGraph:
        sources = dict(zip(reads_of(self._root), graph.sources, strict=True))

        def as_submitted(node: ReadNode) -> ReadNode:
            source = sources[node]
            given = dataclasses.replace(node.source, urls=source.urls, format=source.format)
            incremental = source.incremental
            if incremental and settings:
                incremental = _without_bare_headers(node, incremental, settings)
            return replace(node, source=given, incremental=incremental)

        root = with_reads(self._root, as_submitted)
        _refuse_limits(root)
        format = graph.output_format
        if output is None:
            plan = resolve(root, settings, tolerated=UnreadableSourceError)
        else:
            plan = resolve(with_destination_types(root, output, format, settings), settings)
        sink: Sink = "rows"
        if type(format) in (Text, Lines):
            sink = "lines"
        self.compiled = compile_plan(plan, sink, format, parts=parts)
        return self.compiled.graph


def _refuse_limits(root: Node) -> None:
    """Raise SpecError if a limit may end the reading of new files, whose other rows no later job would load."""
    streamed = set[Node]()  # The nodes that get the records of new files while those are being read.
    for node in topological(root):
        is_new = isinstance(node, ReadNode) and node.incremental is not None
        if isinstance(node, KeyedNode) or (not is_new and streamed.isdisjoint(node.inputs)):
            continue
        streamed.add(node)
        if isinstance(node, LimitNode):
            raise SpecError(
                f"incremental: given together with limit({node.count}), which would record files that are not read in "
                "full; to try the job, use show() or take()"
            )


def _without_bare_headers(node: ReadNode, incremental: IncrementalOptions, settings: Settings) -> IncrementalOptions:
    """Read no CSV files if none has a row, since a new table would get only columns of text."""
    format = node.source.format
    if type(format) is not Csv:
        return incremental
    from jobrunner.dataset.scans.files import has_rows

    if has_rows(format, incremental.files, settings.input):
        return incremental
    return replace(incremental, files=())
