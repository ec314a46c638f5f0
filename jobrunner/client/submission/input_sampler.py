"""Input sampling to choose the range bounds for TotalOrder().

Before the job runs, its map function is applied to records from evenly spaced input positions. The positions are
deterministic, so resubmitting a job yields the same range bounds. They are stored in the plan.
The sample grows with the number of reducers.
"""

import math
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.readers import open_file_range
from jobrunner.data.formats.record_reader import RecordReader
from jobrunner.data.storage.spill import spill_directory
from jobrunner.engine.functions.context import Task, running
from jobrunner.engine.functions.keys import encode_key
from jobrunner.engine.functions.slot_state import new_slot
from jobrunner.engine.functions.total_order import BOUND_BYTES_MAX, SAMPLE_KEYS_PER_PARTITION, choose_range_bounds
from jobrunner.engine.functions.user_function import function_name, prepare_map
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.runtime.inputs import MapInput, split_info
from jobrunner.engine.runtime.map_task import MapRunner
from jobrunner.engine.runtime.user_code import original_error, summary
from jobrunner.engine.shuffle.map_side.batch_rows import column_keys, table_chunks
from jobrunner.engine.shuffle.map_side.buffer import chunks, counted_keys, unzip
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.ids import AttemptId, JobId, RecordPosition, StageName
from jobrunner.support.spec.params import Params
from jobrunner.support.spec.plan_values import FileRange, InputPlan, PlannedInput, file_bytes
from jobrunner.support.system.streams import printing_to_stderr

# The number of input ranges to sample. With more reducers, there is one range for each reducer.
SAMPLES = 128

SAMPLE_BYTES = 16_384

# Records per sample, unless there are few samples for many reducers.
SAMPLE_ROWS_MAX = 2_000

_KEYS_MAX = 200_000  # With many reducers, the limit grows to `_KEYS_PER_PARTITION` for each reducer.
_KEYS_PER_PARTITION = 2 * SAMPLE_KEYS_PER_PARTITION

# The total size of the sampled keys. Larger samples are downsampled evenly.
_KEY_BYTES_MAX = 256 << 20

# Approximate memory of a bytes object and its list entry, without the data.
_KEY_OVERHEAD_BYTES = 48

# An unsplittable file is costly to open, so with many reducers, only one file is sampled per this many partitions.
_PARTITIONS_PER_FILE = SAMPLE_ROWS_MAX // _KEYS_PER_PARTITION


def sample_range_bounds(
    functions: StageFunctions,
    plan: InputPlan,
    files: Sequence[PlannedInput],
    *,
    reducers: int,
    job: JobId,
    params: Params,
    whole_files: bool,
) -> list[bytes]:
    """Return the encoded first key of each partition but the first. Runs the map function in this process.

    `whole_files` means that some files are unsplittable. Samples then start at the beginning of each file.
    Raises SpecError if the map function raises or the input cannot be read.
    """
    whole_files = whole_files or getattr(plan.format, "has_large_blocks", True)
    # A file of unknown size (UNSIZED, or -1) counts as one byte.
    sizes = [abs(file_bytes(file)) for file in files]
    ranges = plan_samples(sizes, whole_files=whole_files, reducers=reducers)
    rows_max = max(SAMPLE_ROWS_MAX, _KEYS_PER_PARTITION * reducers // max(1, len(ranges)))

    try:
        with tempfile.TemporaryDirectory(prefix="jobrunner-sample-", dir=spill_directory()) as scratch:
            task = Task(AttemptId(job, StageName("map"), 0, 0), params, scratch)
            # Discard rows for named outputs: the real tasks write them.
            task.write_named = lambda name, row: None
            # Whatever `setup_slot()` loads is released after the block.
            with running(task), new_slot(), printing_to_stderr():
                # The tasks report bad records.
                bad_records = BadRecords(plan, quiet=True)
                sample = _SampledInput(plan, files, ranges, rows_max, task, bad_records)
                runner = MapRunner(sample, prepare_map(functions), task, name="sample")
                keys = _downsample(_mapped_keys(runner), reducers)
    except Exception as caught:
        error = original_error(caught)
        if isinstance(error, JobrunnerError):
            raise SpecError(f"partition: no sample of the input for TotalOrder(): {error}") from error
        name = function_name(functions.map)
        raise SpecError(f"partition: map {name} failed on a sample for TotalOrder(): {summary(error)}") from error

    return choose_range_bounds(keys, reducers)


def _downsample(keys: Iterator[bytes], reducers: int) -> list[bytes]:
    """Return evenly spaced keys that fit in memory. `keys` comes from a map function, and may be infinite."""
    keys_max = max(_KEYS_MAX, _KEYS_PER_PARTITION * reducers)
    read_max = _KEYS_MAX * max(1, math.ceil(reducers / SAMPLES))
    sample: list[bytes] = []
    sample_bytes = 0
    stride = 1
    for number, key in enumerate(islice(keys, read_max)):
        if number % stride:
            continue
        sample.append(key[:BOUND_BYTES_MAX])
        sample_bytes += len(sample[-1]) + _KEY_OVERHEAD_BYTES
        if len(sample) > keys_max or sample_bytes > _KEY_BYTES_MAX:
            sample = sample[::2]
            sample_bytes = sum(map(len, sample)) + _KEY_OVERHEAD_BYTES * len(sample)
            stride *= 2
    return sample


def plan_samples(sizes: Sequence[int], *, whole_files: bool, reducers: int = 1) -> list[FileRange]:
    """Return the byte ranges to sample: whole files if they are small or unsplittable, else evenly spaced ranges."""
    total = sum(sizes)
    samples = max(SAMPLES, reducers)
    if whole_files or total <= SAMPLES * SAMPLE_BYTES:
        files = [FileRange(number, 0, size) for number, size in enumerate(sizes) if size]
        stride = max(1, math.ceil(len(files) / max(SAMPLES, reducers // _PARTITIONS_PER_FILE)))
        return files[::stride]
    length = max(1, min(SAMPLE_BYTES, total // samples))
    ranges = []
    file = 0
    file_offset = 0
    for number in range(samples):
        offset = total * number // samples
        while offset >= file_offset + sizes[file]:
            file_offset += sizes[file]
            file += 1
        start = offset - file_offset
        ranges.append(FileRange(file, start, min(length, sizes[file] - start)))
    return ranges


class _SampledInput(MapInput):
    """The first records of each sampled range, as the input of a map attempt."""

    bytes = 0

    def __init__(
        self,
        plan: InputPlan,
        files: Sequence[PlannedInput],
        ranges: list[FileRange],
        rows_max: int,
        task: Task,
        bad: BadRecords,
    ) -> None:
        self._plan = plan
        self._files = files
        self._ranges = ranges
        self._rows_max = rows_max
        self._task = task
        self.bad = bad
        # setup() may read `task.split`. A wrong file name can at worst skew the partition sizes.
        if ranges:
            task.split = split_info(files, ranges[0])

    def readers(self, *, batches: bool) -> Iterator[RecordReader]:
        for file_range in self._ranges:
            self._task.split = split_info(self._files, file_range)
            source = open_file_range(self._plan, self._files, file_range, {}, self.bad.unread, batches=batches)
            yield _FirstRecords(source, self._rows_max)


class _FirstRecords(RecordReader):
    def __init__(self, source: RecordReader, count: int) -> None:
        self._source = source
        self._count = count

    def position(self, record: int) -> RecordPosition | None:
        return self._source.position(record)

    def positions(self, count: int) -> RecordReader:
        return self._source.positions(count)

    def __iter__(self) -> Iterator[Any]:
        return _take_records(self._source, self._count)

    def batches(self) -> Iterator[Any]:
        return _take_records(self._source.batches(), self._count)


def _take_records(parts: Iterable[Any], count: int) -> Iterator[Any]:
    remaining = count
    for part in parts:
        yield part[:remaining]
        remaining -= len(part)
        if remaining <= 0:
            break


def _mapped_keys(source: MapRunner) -> Iterator[bytes]:
    """Yield the encoded key of each pair that a map function emits.

    Raises UnsupportedKey, BadPair, or any error from the function.
    """
    with source.locate_errors():
        if source.gives == "tables":
            for table in source.results():
                keys_only = "value" not in table.schema.names
                for column, _ in table_chunks(table, bytes_max=1 << 24, keys_only=keys_only):
                    yield from column_keys(column).encoded.to_pylist()
            return
        for pairs in chunks(source.results()):
            # A function that feeds Count() may emit keys without values.
            if source.function.allows_bare_keys:
                keys = counted_keys(pairs)
            else:
                keys, _ = unzip(pairs)
            yield from map(encode_key, keys)
