"""run_inline: runs a job in this process, with the real shuffle, for quick tests of its functions."""

import logging
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from jobrunner.api.input_sampler import mapped_keys
from jobrunner.api.job import Job, Step
from jobrunner.api.side_files import read_side_files
from jobrunner.ids import AttemptId, JobId, StageName, Token, job_id_from_number
from jobrunner.planner.build import plan_shuffle
from jobrunner.protocol.client import without_phases
from jobrunner.shuffle.blocks import read_partition_bytes
from jobrunner.shuffle.buffer import unzip
from jobrunner.shuffle.columns import make_rows, value_column
from jobrunner.shuffle.groups import ReadOnce
from jobrunner.shuffle.keys import UnsupportedKey, encode_key, encode_keys
from jobrunner.shuffle.partition import HASH_VERSION
from jobrunner.shuffle.reduce import pairs_of
from jobrunner.shuffle.runs import BytesRun
from jobrunner.shuffle.total_order import TotalOrder, cut_points
from jobrunner.shuffle.user_function import BadPair, combiner_of, function_name, ready_map
from jobrunner.shuffle.writer import MapOutputWriter
from jobrunner.spec.formats import Text
from jobrunner.spec.params import unread_warnings
from jobrunner.spec.plan_values import InputPlan
from jobrunner.spec.settings import LimitsSection, Settings, ShuffleSection
from jobrunner.storage.bad_records import BadRecords
from jobrunner.storage.input_formats import BatchSource, RecordSource
from jobrunner.storage.object_reuse import copy_if_mutable
from jobrunner.storage.text_writer import BadOutput, as_pair
from jobrunner.storage.value_batches import batches_of
from jobrunner.worker.context import SplitInfo, Task, running
from jobrunner.worker.map_task import MapRunner
from jobrunner.worker.reduce_task import CurrentKey, reduced_pairs
from jobrunner.worker.side_files import files_here
from jobrunner.worker.user_code import name_function_in_errors

logger = logging.getLogger(__name__)

_SPLIT = SplitInfo("<records>", 0, 0)
_JOB: JobId = job_id_from_number(0)
_MAP, _REDUCE = StageName("map"), StageName("reduce")
_SHUFFLE = plan_shuffle(
    Settings(shuffle=ShuffleSection(compression="none")), reducers=1, hash_version=HASH_VERSION
)  # Callers pass the number of reducers themselves.


def run_inline(
    job: Job,
    records: Iterable[Any],
    *,
    params: Mapping[str, object] | None = None,
    mappers: int = 2,
    reducers: int = 2,
    counters: dict[str, int] | None = None,
) -> list[tuple[Any, Any]]:
    """Run `job` on `records` in this process, and return the output pairs.

        assert run_inline(job, ["a b", "b"]) == [("a", 1), ("b", 2)]

    The pairs are in the order of their keys, or of the records if the job has no reduce.

    records:  What the input format would give to `map`, such as lines. If `Job.inputs` have several map functions: one
              list for each of them.
    params:   {"name": value}, which the functions read with `param("name")`.
    mappers, reducers: Number of tasks. There are two of each, so that the test finds functions that only work if one
              task sees everything.
    counters: A dict that gets the values of the job's counters.

    Raises what the functions raise. Unlike in a cluster, all tasks share the globals of this process.
    """
    with files_here(read_side_files(job, bytes_max=LimitsSection().job_bytes_max)):
        return _InlineJob(job, params or {}, mappers, reducers, counters if counters is not None else {}).run(records)


class _InlineJob:
    """One call of run_inline: the settings, counters and bad records that all its tasks share."""

    def __init__(
        self, job: Job, params: Mapping[str, object], mappers: int, reducers: int, counters: dict[str, int]
    ) -> None:
        self._job = job
        self._params = {name: str(value) for name, value in params.items()}
        self._mappers, self._reducers = max(1, mappers), reducers
        self._counters = counters
        self._all_counters: Counter[str] = Counter()  # With the internal ones.
        self._split: SplitInfo | None = _SPLIT
        self._bad = BadRecords(InputPlan(Text(), "strict", 0, on_error=job.on_error))

    def run(self, records: Iterable[Any]) -> list[tuple[Any, Any]]:
        inputs = [(self._job.first, list(records))]
        if not self._job.reads_alike:
            steps = [replace(self._job.first, map=cast(Any, source.map)) for source in self._job.sources]
            inputs = [(step, list(some)) for step, some in zip(steps, records, strict=True)]
        for step in self._job.chain[1:]:
            inputs = [(step, _stored(self._run_step(inputs)))]
            self._split = None
        pairs = self._run_step(inputs)
        for warning in unread_warnings(self._all_counters):
            logger.warning("%s", warning)
        return pairs

    def _run_step(self, inputs: list[tuple[Step, list[Any]]]) -> list[tuple[Any, Any]]:
        """Run one step. Each input has its records, and the step with the map function for them."""
        step = inputs[0][0]
        tasks = [(each, share) for each, records in inputs for share in _shares(records, self._mappers)]
        with tempfile.TemporaryDirectory(prefix="jobrunner-inline-") as name:
            scratch = Path(name)
            if step.reduce is None:
                return [
                    pair
                    for number, (each, share) in enumerate(tasks)
                    for pair in self._map_to_output(each, share, self._task(_MAP, number, scratch))
                ]
            cuts = self._cut_points(tasks, scratch) if isinstance(step.partition, TotalOrder) else None
            blocks = [
                self._map_to_block(each, share, self._task(_MAP, number, scratch), scratch, cuts)
                for number, (each, share) in enumerate(tasks)
            ]
            pairs: list[tuple[Any, Any]] = []
            for partition in range(self._reducers):
                pairs += self._reduce(step, blocks, self._task(_REDUCE, partition, scratch), scratch)
        return sorted(pairs, key=lambda pair: encode_key(pair[0])) if _are_sortable(pairs) else pairs

    def _task(self, stage: StageName, partition: int, scratch: Path) -> Task:
        split = self._split if stage == _MAP else None
        return Task(AttemptId(_JOB, stage, partition, 0), self._params, f"{scratch}/{stage}-{partition}", split)

    def _mapper(self, step: Step, records: list[Any], task: Task) -> MapRunner:
        function = ready_map(step)
        return MapRunner(_RecordInput(records, self._bad, blocks=function.blocks), function, task)

    def _cut_points(self, tasks: list[tuple[Step, list[Any]]], scratch: Path) -> list[bytes]:
        """Return where partitions begin for TotalOrder(). The sample is the whole input."""
        keys: list[bytes] = []
        for number, (step, records) in enumerate(tasks):
            with running(self._task(_MAP, number, scratch / "sample")) as task:
                keys += mapped_keys(self._mapper(step, records, task))
        return cut_points(keys, self._reducers)

    def _map_to_output(self, step: Step, records: list[Any], task: Task) -> list[tuple[Any, Any]]:
        with running(task):
            mapper = self._mapper(step, records, task)
            with mapper.locate_errors():
                pairs = _copy_pairs(mapper.pairs())
        self._add_counters(task)
        return pairs

    def _map_to_block(
        self, step: Step, records: list[Any], task: Task, scratch: Path, cuts: list[bytes] | None
    ) -> Path:
        path = scratch / f"{task.partition}.jrb"
        spills = scratch / f"spill-{task.partition}"
        spills.mkdir()
        with running(task):
            writer = MapOutputWriter(
                spills,
                path,
                task.attempt_id,
                Token(task.partition + 1),
                self._reducers,
                _SHUFFLE,
                combiner_of(step),
                None if isinstance(step.partition, TotalOrder) else step.partition,
                sort_values=step.sort_values,
                cuts=cuts,
            )
            self._mapper(step, records, task).write_to(writer)
            writer.finish()
        self._add_counters(task)
        return path

    def _reduce(self, step: Step, blocks: list[Path], task: Task, scratch: Path) -> list[tuple[Any, Any]]:
        merges = scratch / f"merge-{task.partition}"
        merges.mkdir()
        runs = [BytesRun(read_partition_bytes(block, task.partition), str(block)) for block in blocks]
        name = f"reduce function {function_name(step.reduce)}"
        with running(task), name_function_in_errors(name, BadOutput, BadPair):
            pairs = reduced_pairs(runs, step.reduce, _SHUFFLE, merges, task, CurrentKey(), sort_values=step.sort_values)
            copied = _copy_pairs(pairs)
        self._add_counters(task)
        return copied

    def _add_counters(self, task: Task) -> None:
        counted = task.counted()
        self._all_counters.update(counted)
        for name, amount in without_phases(counted).items():
            self._counters[name] = self._counters.get(name, 0) + amount


class _RecordInput:
    """A list of records as the input of a map attempt. With `blocks`, batches are lines as bytes."""

    bytes = 0

    def __init__(self, records: list[Any], bad: BadRecords, *, blocks: bool) -> None:
        self._records, self.bad, self._blocks = records, bad, blocks

    def records(self) -> Iterator[RecordSource]:
        yield cast("RecordSource", _MemorySource([self._records] if self._records else []))

    def batches(self) -> Iterator[BatchSource]:
        if self._records:
            yield cast("BatchSource", _MemorySource(list(self._batches())))

    def counters(self, records: int) -> dict[str, int]:
        return {}

    def _batches(self) -> Iterable[Any]:
        return ["".join(f"{line}\n" for line in self._records).encode()] if self._blocks else batches_of(self._records)


class _MemorySource:
    """Lists of records, or batches, that are in no file."""

    url = ""

    def __init__(self, parts: list[Any]) -> None:
        self._parts = parts

    def __iter__(self) -> Iterator[Any]:
        return iter(self._parts)

    batches = __iter__

    def position(self, record: int) -> None:
        return None


def _shares(records: list[Any], mappers: int) -> list[list[Any]]:
    size = -(-len(records) // mappers) or 1
    return [records[start : start + size] for start in range(0, size * mappers, size)]


def _stored(pairs: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    """Return the pairs as the next step would read them from a disk. Raises UnsupportedKey."""
    keys, values = unzip(pairs)
    return list(pairs_of(make_rows(encode_keys(keys), value_column(values))))


def _copy_pairs(pairs: Iterable[Any]) -> list[tuple[Any, Any]]:
    """Return output pairs as they are now: the functions may change them later. Raises BadOutput."""
    copies = [(key, copy_if_mutable(value)) for key, value in map(as_pair, pairs)]
    for _, value in copies:
        if isinstance(value, ReadOnce):
            raise BadOutput(repr(value))
    return copies


def _are_sortable(pairs: list[tuple[Any, Any]]) -> bool:
    try:
        for key, _ in pairs:
            encode_key(key)
    except UnsupportedKey:
        return False
    return True
