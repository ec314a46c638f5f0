"""In-process job execution, for fast unit tests of job functions.

    Job ──► client-side validation and planning ──► JobPlan ──► map and reduce attempts, run sequentially

Only the I/O differs from a real run: splits are lists of records, and output parts are lists of pairs.
"""

import dataclasses
import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import msgspec

from jobrunner.client.job import Job
from jobrunner.client.launch.inline import LocalJob
from jobrunner.client.submission.input_sampler import SAMPLE_ROWS_MAX, cuts_of_sample
from jobrunner.client.submission.planning_lock import exclusive
from jobrunner.client.submission.preparation import make_request
from jobrunner.commit.committer import AttemptFiles
from jobrunner.commit.directory.attempt import AttemptWriters, OutputWriter
from jobrunner.data.columns.object_reuse import copy_if_mutable
from jobrunner.data.columns.rows import field_names
from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.inputs import RecordReader
from jobrunner.data.formats.outputs import as_pair
from jobrunner.data.formats.values.batches import batches_of
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.data.formats.values.spool import WriterContext
from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.engine.functions.context import SplitInfo, Task, is_built_in
from jobrunner.engine.functions.keys import UnsupportedKey, encode_key
from jobrunner.engine.functions.random_numbers import advance_generators, draw_seeds
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.build import ShippedCode, ShuffleParameters, build_plan, input_plans
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.planner.splits import InputDivision, Split
from jobrunner.engine.runtime.inputs import MapInput, TaskStorage
from jobrunner.engine.shipping.packing.pickling import pack_snapshot, snapshot_of
from jobrunner.protocol.values import MAIN_OUTPUT, OutputFile
from jobrunner.protocol.worker import Start
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.structs import OutputSection, Settings
from jobrunner.support.spec.params import unread_warnings
from jobrunner.support.spec.plan_values import FileRange, InputFile, OutputTarget

logger = logging.getLogger(__name__)

Pairs = list[tuple[Any, Any]]

_URL = "<records>"
_JOB = job_id_from_number(0)
_SETTINGS = Settings(output=OutputSection(regroup_bytes=0))


@exclusive()
def run_inline(
    job: Job,
    records: Iterable[Any],
    *,
    params: Mapping[str, object] | None = None,
    mappers: int = 2,
    reducers: int | None = None,
    counters: dict[str, int] | None = None,
    outputs: dict[str, list[Any]] | None = None,
) -> list[Any]:
    """Run `job` on `records` in this process and return the output as a list of (key, value) pairs, or of rows.

        assert run_inline(job, ["a b", "b"]) == [("a", 1), ("b", 2)]

    records:  Records as the input format would pass them to `map`, such as lines. If `Job.inputs` use different map
              functions or formats, pass one list per input.
    params:   {"name": value}. Functions read the values with `param("name")`.
    mappers:  Number of splits per input, each with up to ceil(len(records) / mappers) consecutive records. The default
              exposes functions that work only if a single task sees all records.
    reducers: Number of reduce tasks. Pairs are returned in part order, exactly as a real run would write them. By
              default, two tasks run, and the pairs are sorted by key if the last step has a reduce.
    counters: A dict to which the job's user-defined counters are added.
    outputs:  A dict that receives the list of rows of each of the job's named outputs.

    Rows are dicts in the order in which the tasks yielded them, with None for a missing field.

    Exceptions from the functions propagate, as do the errors that would reject or fail the job in a real run.
    Raises SpecError if a task changes a global or a closure variable, which other tasks would not see on a cluster,
    unless the job has `reuse_processes=True`.
    """
    if job.graph.logical_plan is not None:
        job = dataclasses.replace(job, _given_graph=job.graph.compiled(reducers=reducers))
    graph = job.graph
    splits = _cut_splits(graph, records, max(1, mappers))
    snapshot = snapshot_of(graph)
    spools = BlobSpools(_SETTINGS.limits.job_data_bytes_max)
    packed = pack_snapshot(graph, snapshot, spools, bytes_max=_SETTINGS.limits.job_bytes_max)
    lists = _ListStorage([split for _, split in splits])
    local = LocalJob(graph, snapshot, packed)
    with local.entered():
        with local.isolated():
            plan = _plan(job, [source for source, _ in splits], lists, params, 2 if reducers is None else reducers)
        local.run(plan, lists)
    advance_generators(snapshot.values())
    totals = local.tally.counters
    notes = local.tally.notes
    for warning in unread_warnings(notes.params_read, notes.params_unset):
        logger.warning("%s", warning)
    if counters is not None:
        counters.update({name: counters.get(name, 0) + n for name, n in totals.items() if not is_built_in(name)})
    if outputs is not None:
        outputs.update({name: lists.rows_of(name) for name in job.outputs})
    if rows := lists.rows_of(MAIN_OUTPUT):
        return rows
    pairs = [pair for _, part in sorted(lists.parts.items()) for pair in part]
    if reducers is None and graph.stages[-1].is_reduce:
        with suppress(UnsupportedKey):  # Output keys may have any type.
            return sorted(pairs, key=lambda pair: encode_key(pair[0]))
    return pairs


def _cut_splits(job: JobGraph, records: Iterable[Any], mappers: int) -> list[tuple[int, list[Any]]]:
    """Return (input index, records) for each split. Raises SpecError."""
    if job.has_uniform_inputs:
        inputs = [list(records)]
    else:
        inputs = [list(some) for some in records]
    if not job.has_uniform_inputs and len(inputs) != len(job.sources):
        raise SpecError(f"records: found {len(inputs)} lists, allowed: {len(job.sources)}, one for each of Job.inputs")
    splits = []
    for source, some in enumerate(inputs):
        size = -(-len(some) // mappers) or 1
        splits += [(source, some[start : start + size]) for start in range(0, size * mappers, size)]
    return splits


def _plan(
    job: Job, sources: list[int], lists: "_ListStorage", params: Mapping[str, object] | None, reducers: int
) -> JobPlan:
    """Plan the job as a client does, with one file for each split. Raises SpecError."""
    graph = job.graph
    request = make_request(
        job,
        input=_URL if graph.has_uniform_inputs else (),
        output=_URL,
        reducers=reducers if graph.has_reduce else None,
        params=params,
    )
    request = msgspec.structs.replace(request, job=_JOB, is_printed=job.output_format == "text")
    cuts = None
    if graph.samples_input:
        reading = input_plans(graph, _SETTINGS.input)[0]
        first = graph.stages[0].functions
        cuts = cuts_of_sample(first, reading, lists.open_sample, reducers=reducers, job=_JOB, params=request.params)
    files = tuple(InputFile(_URL, bytes=1, mtime_ns=0, source=source) for source in sources)
    splits = [list[Split]() for _ in request.input]
    for number, source in enumerate(sources):
        splits[source].append([FileRange(number, 0, 1)])
    division = InputDivision(files=files, splits=splits, section=_SETTINGS.input)
    code = ShippedCode(bundle=b"", seeds=draw_seeds())
    return build_plan(request, _SETTINGS, OutputTarget(_URL), division, code, ShuffleParameters(reducers, cuts))


class _ListStorage(TaskStorage):
    """In-memory task storage that reads splits from lists, collects output pairs in `parts` and discards the bytes."""

    def __init__(self, splits: list[list[Any]]) -> None:
        self.parts: dict[int, Pairs] = {}
        self._rows: dict[str, dict[int, list[dict[str, Any]]]] = {}  # By output and partition.
        self._splits = splits

    def open_split(self, plan: JobPlan, task: Task, bad: BadRecords) -> MapInput:
        split = plan.split_of(task.attempt_id)
        return _ListInput(self._splits[split], task, bad)

    def open_sample(self, task: Task, bad: BadRecords) -> MapInput:
        """Return the sample that a client would take of small files: the first records of each."""
        records = [record for split in self._splits for record in split[:SAMPLE_ROWS_MAX]]
        return _ListInput(records, task, bad)

    def open_attempt(self, plan: JobPlan, start: Start) -> AttemptFiles:
        return _DroppedFiles()

    @contextmanager
    def write_part(self, plan: JobPlan, start: Start, file: OutputWriter, workspace: WriterContext) -> Iterator[Any]:
        with super().write_part(plan, start, file, workspace) as writer:
            keeping = _KeepingWriter(writer)
            yield keeping
        if plan.stage(start.attempt.stage).output == MAIN_OUTPUT:
            self.parts[plan.output_partition(start.attempt)] = keeping.pairs

    def buffer_rows(self, plan: JobPlan, start: Start, output: str, buffer: RowBuffer) -> RowBuffer:
        buffer.copies = self._rows.setdefault(output, {})[plan.output_partition(start.attempt)] = []
        return buffer

    def rows_of(self, output: str) -> list[dict[str, Any]]:
        rows = [row for _, part in sorted(self._rows.get(output, {}).items()) for row in part]
        blank = dict.fromkeys(field_names(rows) if rows else ())
        return [blank | row for row in rows]


class _ListInput(MapInput):
    """A list of records as the input of a map attempt."""

    bytes = 0

    def __init__(self, records: list[Any], task: Task, bad: BadRecords) -> None:
        self.bad = bad
        self._records = list(map(copy_if_mutable, records))  # Functions may mutate records that are read twice.
        task.split = SplitInfo(_URL, 0, 0)

    def records(self) -> Iterator[Any]:
        if self._records:
            yield _ListSource([self._records])

    def batches(self) -> Iterator[Any]:
        if self._records:
            yield _ListSource(batches_of(self._records))


class _ListSource(RecordReader):
    """An in-memory source of record lists or batches."""

    def __init__(self, parts: Iterable[Any]) -> None:
        self._parts = parts

    def __iter__(self) -> Iterator[Any]:
        return iter(self._parts)

    batches = __iter__


class _KeepingWriter:
    """A writer that records a copy of each pair and forwards it to the real format writer for validation."""

    accepts_cells = False

    def __init__(self, writer: Any) -> None:
        self.pairs: Pairs = []
        self._writer = writer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._writer, name)

    def write_pairs(self, pairs: Iterable[Any]) -> None:
        self._writer.write_pairs(map(self._keep, pairs))

    def write_columns(self, keys: Any, values: Any) -> bool:
        """Decline columnar output, so that the caller falls back to pairs."""
        return False

    def _keep(self, pair: Any) -> Any:
        key, value = as_pair(pair)
        self.pairs.append((copy_if_mutable(key), copy_if_mutable(value)))
        return pair


class _DroppedFiles(AttemptWriters):
    """Attempt output files whose metadata is tracked but whose contents are discarded."""

    def create(self, file_name: str, output: str = "main") -> OutputWriter:
        writer = OutputWriter(_NullSink(), file_name)
        self._writers[file_name] = (output, writer)
        return writer

    def seal(self) -> list[OutputFile]:
        return self._finish_files()

    def _delete_files(self) -> None: ...


class _NullSink:
    def write(self, data: memoryview) -> None: ...
    def sync(self) -> None: ...
    def close(self) -> None: ...
