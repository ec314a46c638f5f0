"""Task input: an input split, or the output of upstream tasks."""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain, dropwhile
from pathlib import Path
from typing import Any, Protocol

import msgspec
import pyarrow as pa

from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.limit import RecordBudget
from jobrunner.data.formats.read_context import ByteRange, ReadContext, with_planning
from jobrunner.data.formats.readers import open_file_range, reading_ranges
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.formats.values.batches import BatchConversionError, batches_of
from jobrunner.data.storage.urls import is_local, local_path, shown_url
from jobrunner.engine.functions.context import SplitInfo, StoredBatches, Task, UnknownSplit
from jobrunner.engine.functions.slot_state import stage_cache
from jobrunner.engine.planner.plan import JobPlan, TaskSplit
from jobrunner.engine.resume.task.checkpoint_blocks import CheckpointBlocks
from jobrunner.engine.runtime import ipc
from jobrunner.engine.shipping.variables import stored_env
from jobrunner.engine.shuffle.files.batch_blocks import StoredRuns
from jobrunner.engine.shuffle.files.runs import SortedRun, StoredRun
from jobrunner.engine.shuffle.kernels.columns import plain_columns
from jobrunner.engine.shuffle.reduce_side.broadcasts import fetch_broadcast
from jobrunner.engine.shuffle.reduce_side.fetch import OutputTracker, PartitionFetch, fetch_runs
from jobrunner.engine.shuffle.reduce_side.reduce import pairs_of
from jobrunner.engine.shuffle.timing import stopwatch
from jobrunner.protocol.secret_masking import mask_text, mask_values, secret_values
from jobrunner.protocol.worker import EdgeInput, MapOutputs, combine_digests
from jobrunner.support.errors import TaskError
from jobrunner.support.spec.file_counts import UNDECODABLE, count_file
from jobrunner.support.spec.plan_values import FileRange, InputFile, OpaqueSplit, PlannedInput, ShufflePlan


class MapInput(Protocol):
    """The records of one map attempt, as a sequence of readers."""

    bad: BadRecords  # Collects unreadable records and records for which the map function raises.

    @property
    def bytes(self) -> int: ...
    def readers(self, *, batches: bool) -> Iterator[RecordReader]: ...
    def counters(self, records: int) -> dict[str, int]:
        """Return the input counters, given the number of records read."""
        return {}

    def shuffled_rows(self, records: int) -> int:
        """Return the rows that came from an earlier stage, given the number of records read."""
        return 0

    def is_cut_short(self, *, has_stopped_early: bool) -> bool:
        """Return whether a limit has left some of the job's input unread, given whether the function has stopped."""
        return False

    def undecodable_lines(self) -> dict[str, int]:
        """Return the number of lines with undecodable bytes in the first few files that have any."""
        return {}


class SplitInput:
    """A list of byte ranges in the job's input files. With a `limit`, only that many of their records are read.

    With `stops_early`, the first file may be all that the task needs, so no other is prefetched until it has ended.
    """

    def __init__(
        self, plan: JobPlan, split: TaskSplit, task: Task, bad: BadRecords, limit: int = 0, *, stops_early: bool = False
    ) -> None:
        self._stops_early = stops_early
        self._budget = RecordBudget(limit) if limit else None
        self._plan = plan
        self._files = split.files
        self._ranges = split.ranges
        self._task = task
        self.bad = bad
        self._counters: dict[str, int] = {}
        self._url = ""  # The file that was opened last.
        self._undecodable: dict[str, int] = {}  # The number of undecodable lines, by file.
        self._undecodable_total = 0  # The value of the counter when `_undecodable` was last updated.
        # setup() and close() have no current record, so they see the split as a whole.
        if len(split.files) == 1:
            task.split = split_info(split.files, FileRange(0, split.ranges[0].start, self.bytes))
        elif split.files:
            task.split = UnknownSplit(len(split.files))

    def describe_opened(self) -> str:
        """Name the files that a record may be from, if it was buffered before its error."""
        is_first = not self._files or self._url == self._files[0].url
        return shown_url(self._url) + ("" if is_first else ", or from an earlier file of this task")

    @property
    def bytes(self) -> int:
        return sum(
            file_range.length for file_range in self._ranges if isinstance(self._files[file_range.file], InputFile)
        )

    def counters(self, records: int) -> dict[str, int]:
        return {"input.records": records, "input.bytes": self.bytes, **self._counters}

    def shuffled_rows(self, records: int) -> int:
        return 0

    def is_cut_short(self, *, has_stopped_early: bool) -> bool:
        return has_stopped_early or (self._budget is not None and not self._budget.left)

    def undecodable_lines(self) -> dict[str, int]:
        self._count_undecodable()
        return self._undecodable

    def _count_undecodable(self) -> None:
        """Add the undecodable lines found since the last call to the count of the file that was opened last."""
        total = self._counters.get(UNDECODABLE, 0)
        if total != self._undecodable_total:
            count_file(self._undecodable, shown_url(self._url), total - self._undecodable_total)
            self._undecodable_total = total

    def readers(self, *, batches: bool) -> Iterator[RecordReader]:
        """Open each byte range, after setting `task().split` and the bad-record policy."""
        files = self._files
        task = self._task
        budget = self._budget
        open_range: Callable[..., RecordReader] = partial(open_file_range, hints=task.scan_hints)
        if budget:
            open_range = budget.open_file_range
            # Skipping by key would change which records fall within the limit.
            task.scan_hints.key_ranges = ()
        with reading_ranges(self._remote_ranges()):
            for file_range in self._ranges:
                if budget and not budget.left:
                    return
                self._count_undecodable()
                self._url = files[file_range.file].url
                task.split = split_info(files, file_range)
                self.bad.source = files[file_range.file].source
                plan = self.bad.plan = self._plan.sources[self.bad.source]
                yield open_range(
                    plan,
                    files,
                    file_range,
                    self._counters,
                    self.bad.unread,
                    batches=batches,
                    progress=task.progress,
                    scratch_directory=lambda: task.scratch_directory,
                )

    def _remote_ranges(self) -> Iterator[tuple[FileInputFormat, ByteRange]]:
        for file_range in self._ranges:
            file = self._files[file_range.file]
            if self._stops_early and file is self._files[self._ranges[0].file]:
                continue
            if isinstance(file, InputFile) and not is_local(file.url):
                end = file_range.start + file_range.length
                context = with_planning(ReadContext(), hints=self._task.scan_hints)
                yield self._plan.sources[file.source].format, ByteRange(file, file_range.start, end, context)


def split_info(files: Sequence[PlannedInput], file_range: FileRange) -> SplitInfo:
    """Return the value of `task().split`."""
    url = files[file_range.file].url
    if isinstance(files[file_range.file], OpaqueSplit):
        return SplitInfo(url, 0, 0)
    if is_local(url):
        url = local_path(url)
    return SplitInfo(url, file_range.start, file_range.length)


class StepOutput(MapInput):
    """Pairs written by one task of the previous step, sorted by key. They are not counted as job input."""

    bytes = 0

    def __init__(self, fetched: "FetchedInput", bad: BadRecords) -> None:
        self._fetched = fetched
        self.bad = bad

    def readers(self, *, batches: bool) -> Iterator[RecordReader]:
        yield _PairSource(self._fetched.runs)

    def shuffled_rows(self, records: int) -> int:
        # A function that takes the stored batches passes by the reader, which counts the records.
        return sum(edge.rows for edge in self._fetched.stored) or records

    def stored(self, progress: Callable[[], None]) -> Sequence[Iterable[pa.RecordBatch]]:
        """Return the batches as the parents stored them. Pairs remain encoded as shuffle rows."""
        return self._fetched.stored or [_read_rows(self._fetched.runs, progress)]


class _PairSource(RecordReader):
    """A reader of pairs, or of record batches with key and value columns. Its records have no file position."""

    def __init__(self, runs: Sequence[SortedRun]) -> None:
        self._runs = runs

    def __iter__(self) -> Iterator[list[Any]]:
        for run in self._runs:
            yield from map(list, map(pairs_of, run.batches()))

    def batches(self) -> Iterator[pa.RecordBatch]:
        for run in self._runs:
            for rows in run.batches():
                columns = plain_columns(rows)
                if columns:
                    yield pa.record_batch(list(columns), ["key", "value"])
                else:
                    yield from _pair_batches(list(pairs_of(rows)))


def _pair_batches(pairs: list[tuple[object, object]]) -> Iterator[pa.RecordBatch]:
    """Convert pairs to record batches with columns key and value. Raises TaskError if Arrow has no type for them."""
    try:
        yield from batches_of(pairs)
    except BatchConversionError as error:
        reason = f"cannot convert the previous step's pairs to Arrow columns: {error}"
        raise TaskError(f"{reason}; remove @batch from the map function to process them individually") from error


class FetchedInput(msgspec.Struct, frozen=True):
    """The input of an attempt over its one-to-one or shuffle edges, which carry either pairs or batches."""

    runs: list[StoredRun]  # Sequences of pairs, each sorted by key.
    stored: list[StoredBatches]  # One for each edge that carries record batches. `runs` has the pairs.
    input_digest: int  # A hash of the rows from all edges, including broadcasts.


def fetch_input(
    run: ipc.ExecuteAttempt, plan: JobPlan, limits: ShufflePlan, task: Task, tracker: OutputTracker | None
) -> FetchedInput:
    """Fetch the map output of all edges of an attempt into memory and its scratch directory.

    The returned runs are ordered by edge, then by map task, so values with equal keys have a deterministic order. The
    runs of broadcast edges go to `task.broadcasts` instead. `tracker` finds the new location of lost output.

    Raises LostOutput, Denied, StorageFailed or OSError.
    """
    edges = run.start.inputs
    if len(edges) > 1:
        limits = msgspec.structs.replace(limits, fetch_bytes_max=limits.fetch_bytes_max // len(edges))

    stage = plan.stage(run.start.attempt.stage)
    runs = list[StoredRun]()
    stored = list[StoredBatches]()
    open_copy = None
    if edges and plan.resume is not None and plan.resume.checkpoint:
        open_copy = CheckpointBlocks(plan.resume).open

    digests = []
    fetched_bytes = 0
    for edge, outputs in zip(edges, run.outputs, strict=True):
        parent = plan.stage(edge.stage)
        first_partition = 0
        # A block file has its ordinary partitions, headers, then named outputs.
        if stage.reads_extra_partitions:
            first_partition = parent.output_partitions + (parent.header_partitions if stage.is_side else 0)
        partitions, maps = _partitions_and_maps(edge, first_partition + run.start.attempt.partition)

        fetch = PartitionFetch(
            outputs=msgspec.msgpack.decode(outputs.read(), type=MapOutputs),
            partitions=partitions,
            job=run.start.attempt.job,
            stage=edge.stage,
            limits=limits,
            own_directory=run.directory_id,
            blocks_root=Path(run.directory, "blocks"),
            scratch=Path(run.scratch),
            cluster_token=run.cluster_token,
            certificates=run.certificates,
            progress=task.progress,
            tracker=tracker,
            open_copy=open_copy,
            may_map=stage.resources.milli_gpus > 0 and maps is not None and len(maps) == 1,  # A GPU waits for copies.
        )
        if edge.is_broadcast:
            fetched = fetch_broadcast(fetch, maps, needed=partial(_needed_broadcasts, plan, stage.name))
        else:
            fetched = fetch_runs(fetch, maps)
        digests.append(fetched.input_digest)
        fetched_bytes += fetched.bytes

        has_batches = parent.batch_partitions > 0 and not stage.is_side
        if edge.is_broadcast:
            task.broadcasts[edge.stage] = partial(_read_pairs, fetched.runs, task.progress)
            if has_batches:
                task.stored_broadcasts[edge.stage] = StoredRuns(fetched.runs, task.progress)
        elif has_batches:
            stored.append(StoredRuns(fetched.runs, task.progress))
        else:
            runs += fetched.runs

    broadcast_digests = tuple(digest for edge, digest in zip(edges, digests, strict=True) if edge.is_broadcast)
    task.cache = stage_cache(task.job, task.stage, broadcast_digests)  # Holds values built from the broadcasts.
    stopwatch.add_bytes("fetch", fetched_bytes)
    return FetchedInput(runs, stored, combine_digests(digests))


def _needed_broadcasts(plan: JobPlan, name: str) -> set[str]:
    """Return the stages whose output this stage or a later one reads. Stages run in about the order of the plan."""
    later_stages = dropwhile(lambda stage: stage.name != name, plan.stages)
    return {edge.source for stage in later_stages for edge in stage.edges}


def _partitions_and_maps(edge: EdgeInput, default_partition: int) -> tuple[range, range | None]:
    """Return the partitions that an attempt reads over an edge, and the range of maps, or None for all."""
    if share := edge.share:
        # The task reads given ranges of both. `share.reducer` is its first partition.
        return range(share.reducer, share.reducer + share.partitions), range(share.first, share.last)
    return range(default_partition, default_partition + 1), None


def _read_rows(runs: Sequence[SortedRun], progress: Callable[[], None]) -> Iterator[pa.RecordBatch]:
    for run in runs:
        for rows in run.batches():
            progress()
            yield rows


def _read_pairs(runs: Sequence[SortedRun], progress: Callable[[], None]) -> Iterator[tuple[Any, Any]]:
    return chain.from_iterable(map(pairs_of, _read_rows(runs, progress)))


def _secret_masker(run: ipc.ExecuteAttempt, plan: JobPlan) -> Callable[[str], str]:
    """Return a function that masks the secrets of an attempt in a text."""

    # This waits for the first text, because the job's code may set variables.
    @cache
    def secrets() -> list[str]:
        return secret_values(
            plan.params, dict(os.environ), {"token": run.cluster_token}, env=stored_env(plan.large_blobs)
        )

    return lambda text: mask_values(text, secrets())


def new_bad_records(run: ipc.ExecuteAttempt, plan: JobPlan) -> BadRecords:
    """Return the tracker of an attempt's bad records, whose reasons it masks like the error of a failed attempt."""
    mask_secrets = _secret_masker(run, plan)
    return BadRecords(plan.input, mask=lambda reason: mask_text(mask_secrets(reason)))


def new_task(run: ipc.ExecuteAttempt, plan: JobPlan, progress: Callable[[], None]) -> Task:
    """Return the context in which a map or reduce attempt calls the user's functions."""
    task = Task(run.start.attempt, plan.params, f"{run.scratch}/user", on_progress=progress, plan=plan)
    task.mask_secrets = _secret_masker(run, plan)
    task.suspects_gpu = run.start.suspects_gpu
    return task
