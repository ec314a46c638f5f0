"""The compilation of a dataset that may read only new files.

Which files are new depends on the output, and so do the columns, the joins and all other stages. The job is therefore
compiled at first without opening a source, and again by the submission (`submission/incremental.py`).
A dataset with a source that cannot be read at first is compiled again in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import replace as replace_input
from typing import Protocol

from msgspec.structs import replace

from jobrunner.client.job import Job
from jobrunner.data.formats.lakehouse.formats import LakehouseFormat
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.dataset.plan import Limit, Node, Read, Shuffle, topological
from jobrunner.dataset.planning.compiler import CompiledJob
from jobrunner.dataset.planning.schemas import ResolvedPlan, resolve
from jobrunner.dataset.scans.interface import UnreadableSourceError
from jobrunner.dataset.scans.lakehouse_types import with_table_types
from jobrunner.engine.graph.stages import IncrementalOptions, JobGraph
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings


def is_incremental(root: Node) -> bool:
    return any(isinstance(node, Read) and node.source.incremental for node in topological(root))


class CompileFunction(Protocol):
    def __call__(self, plan: ResolvedPlan, *, parts: int | None) -> CompiledJob: ...


class WriteJob:
    """The job that writes a dataset. `compiled` is the result of the last compilation. Raises SpecError.

    Without `parts`, a run of the job can still ask for a number of them.
    """

    def __init__(
        self,
        root: Node,
        settings: Settings | Mapping[str, object] | None,
        compile: CompileFunction,
        parts: int | None = None,
    ) -> None:
        self._root = root
        self._compile = compile
        if is_incremental(root):
            self._plan = resolve(_with_reads(root, _without_files), settings, opens_sources=False)
        else:
            # The run may have other input, or need none because its job_id is committed.
            self._plan = resolve(root, settings, tolerated=UnreadableSourceError)
        self._make_job(parts)

    def _make_job(self, parts: int | None) -> None:
        self._parts = parts
        self.compiled = self._compile(self._plan, parts=parts)
        job = self.compiled.job
        graph = replace(job.graph, replan=self._replan)
        if parts is None:
            graph = replace(graph, in_parts=self._in_parts)
        self.job: Job = replace_input(job, _given_graph=graph)

    def _in_parts(self, parts: int) -> JobGraph:
        """Compile the same plan again, so that the job still expects the columns that its sources had at first."""
        other = copy(self)
        other._make_job(parts)
        return other.job.graph

    def _replan(self, graph: JobGraph, output: str, settings: Settings) -> JobGraph:
        by_origin = {id(source.origin): source for source in graph.sources}
        has_same_sources = all(id(source.origin) in by_origin for source in self.job.graph.sources)
        if not graph.is_incremental and not (self._plan.unread and has_same_sources):
            return graph

        def with_files(node: Read) -> Read:
            source = by_origin.get(id(node.source))
            if source is None or (source.incremental is None and node not in self._plan.unread):
                return node
            incremental = source.incremental and _without_bare_headers(node, source.incremental, settings)
            return replace(node, source=replace_input(node.source, urls=source.urls), incremental=incremental)

        root = _with_reads(self._root, with_files)
        _refuse_limits(root)
        if isinstance(graph.output_format, LakehouseFormat) and graph.is_incremental:
            root = with_table_types(root, output, graph.output_format)
        self.compiled = self._compile(resolve(root, settings), parts=self._parts)
        compiled = self.compiled.job.graph
        return replace(graph, stages=compiled.stages, schemas=compiled.schemas)


def _with_reads(root: Node, change: Callable[[Read], Read]) -> Node:
    """Return a copy of a plan with each source changed."""
    copies: dict[Node, Node] = {}
    for node in topological(root):
        if isinstance(node, Read):
            copies[node] = change(node)
        else:
            copies[node] = replace(node, inputs=tuple(copies[source] for source in node.inputs))
    return copies[root]


def _refuse_limits(root: Node) -> None:
    """Raise SpecError if a limit may end the reading of new files, whose other rows no later job would load."""
    streamed = set[Node]()  # The nodes that get the records of new files while those are being read.
    for node in topological(root):
        is_new = isinstance(node, Read) and node.incremental is not None
        if isinstance(node, Shuffle) or (not is_new and streamed.isdisjoint(node.inputs)):
            continue
        if not isinstance(node, Limit):
            streamed.add(node)
        elif node.before is None:
            raise SpecError(
                f"incremental: given together with limit({node.count}), which would record files that are not read in "
                "full; to try the job, use show() or take()"
            )


def _without_files(node: Read) -> Read:
    if not node.source.incremental:
        return node
    return replace(node, incremental=IncrementalOptions(node.source.on_changed))


def _without_bare_headers(node: Read, incremental: IncrementalOptions, settings: Settings) -> IncrementalOptions:
    """Read no CSV files if none has a row, since all their columns would be text."""
    format = node.source.format
    if type(format) is not Csv:
        return incremental
    from jobrunner.dataset.scans.files import has_rows

    if has_rows(format, incremental.files, settings.input):
        return incremental
    return replace(incremental, files=())
