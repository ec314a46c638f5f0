"""Bounded-memory merging of sorted runs, optionally folding rows with equal keys.

Rows are ordered by key, then by the position of their run in `runs`, then by their position in the run. Rows with equal
keys therefore stay in map order regardless of batch sizes.

Source: Knuth, The Art of Computer Programming, volume 3, section 5.4.1 (merging blocks).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import numbers_of
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.engine.functions.keys import Zones, encode_ints
from jobrunner.engine.shuffle.files.blocks import PartitionFile
from jobrunner.engine.shuffle.files.runs import FileRun, RowsRun, SortedRun, write_partition
from jobrunner.engine.shuffle.kernels.columns import ENCODED, concat_rows, make_rows, rows_bytes, values_list
from jobrunner.engine.shuffle.kernels.fold import fold_sorted
from jobrunner.engine.shuffle.kernels.groups import sorted_values, value_sort_keys
from jobrunner.engine.shuffle.kernels.sorting import first_word, first_words, sort_order, sorted_chunks
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.support.system.files import make_directories


def merge_batches(runs: Sequence[SortedRun]) -> Iterator[pa.RecordBatch]:
    """Merge sorted runs into one sorted stream of non-empty batches, whose value types may differ.

    Holds two batches per run in memory and opens all runs at once; use `merge_all` for many runs.
    """
    if len(runs) == 1:
        yield from runs[0].batches()
        return
    cursors = [_RunCursor(run) for run in runs]
    cursors = [cursor for cursor in cursors if cursor.batch is not None]
    while cursors:
        slices = _take_next_rows(cursors)
        if len(slices) == 1:
            yield slices[0]
        else:
            joined = concat_rows(slices)
            yield from sorted_chunks(joined, sort_order(joined.column("key")))
        cursors = [cursor for cursor in cursors if cursor.refill()]


class _RunCursor:
    """A cursor over a run: the current batch (None at the end), its first unmerged row, and the next batch."""

    def __init__(self, run: SortedRun) -> None:
        self.source = run.batches()
        self.batch: pa.RecordBatch = next(self.source, None)
        self.lookahead: pa.RecordBatch | None = next(self.source, None)
        self._open()

    def _open(self) -> None:
        self._row = 0
        if self.batch is not None:
            self._keys = self.batch.column("key")
            self._words = first_words(self._keys)  # The first 8 bytes of each key, as an integer.
            self.last_key: bytes = self._keys[len(self._keys) - 1].as_py()

    def count_before(self, bound: bytes, word: np.uint64, *, inclusive: bool) -> int:
        """Count the remaining rows less than `bound`, or less than or equal to it if `inclusive`.

        `word` is the first 8 bytes of `bound`. Only keys that start with these bytes are converted to Python objects.
        """
        start = self._row + int(self._words[self._row :].searchsorted(word))
        if start == len(self._words) or self._words[start] != word:
            return start - self._row
        stop = start + int(self._words[start:].searchsorted(word, "right"))
        if inclusive:
            return bisect_right(self._keys, bound, start, stop, key=pa.BinaryScalar.as_py) - self._row
        return bisect_left(self._keys, bound, start, stop, key=pa.BinaryScalar.as_py) - self._row

    def take(self, count: int) -> pa.RecordBatch:
        first = self._row
        self._row += count
        return self.batch.slice(first, count)

    def take_rest(self) -> pa.RecordBatch:
        return self.take(len(self._words) - self._row)

    def refill(self) -> bool:
        """Advance to the next batch if this one is exhausted. Return False at the end of the run."""
        if self._row == len(self._words):
            self.batch = self.lookahead
            self.lookahead = next(self.source, None)
            self._open()
        return self.batch is not None


def _take_next_rows(cursors: list[_RunCursor]) -> list[pa.RecordBatch]:
    """Take from each run the rows that are known to precede all unread rows.

    The bound is the smallest last key of the current batches, among runs that have another batch. Rows equal to the
    bound are taken from the bounding run and from earlier runs. Those in later runs must wait, because the bounding
    run's next batch may start with the same key.
    """
    unfinished = [(cursor.last_key, number) for number, cursor in enumerate(cursors) if cursor.lookahead is not None]
    if not unfinished:
        return [cursor.take_rest() for cursor in cursors]
    bound, bounding_run = min(unfinished)
    word = first_word(bound)
    slices = []
    for number, cursor in enumerate(cursors):
        count = cursor.count_before(bound, word, inclusive=number <= bounding_run)
        if count:
            slices.append(cursor.take(count))
    return slices


def merge_all(
    runs: Sequence[SortedRun], limits: ShufflePlan, scratch: Path, fold: Aggregate | None = None
) -> Iterator[pa.RecordBatch]:
    """Merge any number of runs, writing intermediate passes to `scratch`, which is created on demand.

    The fan-in is at most merge_runs_max, and lower if batches are large: one batch of each run must fit in
    `merge_bytes`. With `fold`, rows with equal keys are folded, so the resulting keys are distinct.
    """
    level = 0
    groups = list(_groups(runs, limits))
    while len(groups) > 1:
        # Create at most the last two directories of the path, <job>/<slot>.
        make_directories(scratch, levels=2)
        merged: list[SortedRun] = []
        for number, group in enumerate(groups):
            path = scratch / f"merge-{level}-{number}.run"
            merged.append(_write_run(path, group, limits, fold))
        _remove_pass(scratch, level - 1)
        runs = merged
        groups = list(_groups(runs, limits))
        level += 1
    yield from _merge_and_fold(runs, fold)
    _remove_pass(scratch, level - 1)


def _merge_and_fold(runs: Sequence[SortedRun], fold: Aggregate | None) -> Iterator[pa.RecordBatch]:
    batches = merge_batches(runs)
    if fold is None:
        return batches
    return fold_batches(batches, fold)


def _groups(runs: Sequence[SortedRun], limits: ShufflePlan) -> Iterator[Sequence[SortedRun]]:
    """Yield groups of adjacent runs to merge together. They depend only on the runs, so merges are reproducible."""
    start = 0
    size = 0
    for end, run in enumerate(runs):
        peak_bytes = run.peak_bytes or limits.batch_bytes
        size += peak_bytes
        count = end - start
        # A group takes two runs however large their batches are. With only one, the passes would never end.
        if count >= limits.merge_runs_max or (count >= 2 and size > limits.merge_bytes):
            yield runs[start:end]
            start = end
            size = peak_bytes
    yield runs[start:]


def _write_run(path: Path, group: Sequence[SortedRun], limits: ShufflePlan, fold: Aggregate | None) -> FileRun:
    with PartitionFile(path) as file:
        write_partition(file, _merge_and_fold(group, fold), limits)
        file.finish()
    return FileRun(path, file.offsets[0], file.lengths[0])


def _remove_pass(scratch: Path, level: int) -> None:
    if level < 0:
        return
    for path in scratch.glob(f"merge-{level}-*.run"):
        path.unlink()


def fold_batches(batches: Iterable[pa.RecordBatch], reducer: Aggregate) -> Iterator[pa.RecordBatch]:
    """Fold a sorted stream so that its keys are distinct. Batches may differ in value type. Raises BadValue."""
    # Partial result of the last key, which may continue in the next batch.
    last_row: list[pa.RecordBatch] = []
    for batch in batches:
        rows = fold_sorted(concat_rows([*last_row, batch]), reducer)
        last_row = [rows.slice(len(rows) - 1)]
        if len(rows) > 1:
            yield rows.slice(0, len(rows) - 1)
    yield from last_row


def sort_group(
    limits: ShufflePlan, scratch: Path, key: object, batches: Iterator[pa.RecordBatch]
) -> Iterator[list[object]]:
    """Yield the values of one key's rows, stably sorted, in lists. Raises BadValue.

    A group that is too large to hold as Python objects is sorted externally, in a subdirectory of `scratch`.
    """
    first_batches = _take_bytes(batches, limits.buffer_bytes // 16)
    next_batch = next(batches, None)
    if next_batch is None:
        values = chain.from_iterable(values_list(rows.column("value")) for rows in first_batches)
        yield sorted_values(key, list(values))
        return
    batches = chain(first_batches, [next_batch], batches)
    zones = Zones()
    del first_batches, next_batch

    def until_zones_are_mixed() -> Iterator[pa.RecordBatch]:
        for rows in batches:
            yield _keyed_by_value(key, rows.column("value"), zones)
            if zones.are_mixed:
                return

    make_directories(scratch, levels=2)
    with TemporaryDirectory(dir=scratch, ignore_cleanup_errors=True) as directory:
        merged = _sort_externally(until_zones_are_mixed(), limits, Path(directory, "first"))
        # Mixed time zones are ordered by instant, not by wall-clock time, so sort again.
        if zones.are_mixed:
            keyed = (_keyed_by_value(key, rows.column("value"), zones) for rows in chain(merged, batches))
            merged = _sort_externally(keyed, limits, Path(directory, "second"))
        for rows in merged:
            yield values_list(rows.column("value"))


def _sort_externally(
    batches: Iterator[pa.RecordBatch], limits: ShufflePlan, directory: Path
) -> Iterator[pa.RecordBatch]:
    """Write all batches to a new directory as sorted runs, and return their lazy merge."""
    directory.mkdir()
    runs: list[SortedRun] = []
    while run_batches := _take_bytes(batches, limits.buffer_bytes // 4):
        rows = concat_rows(run_batches)
        run = RowsRun(rows, sort_order(rows.column("key")), limits)
        runs.append(_write_run(directory / f"{len(runs)}.run", [run], limits, None))
    return merge_all(runs, limits, directory)


def _take_bytes(batches: Iterator[pa.RecordBatch], bytes_max: int) -> list[pa.RecordBatch]:
    taken = []
    size = 0
    for rows in batches:
        taken.append(rows)
        size += rows_bytes(rows)
        if size >= bytes_max:
            break
    return taken


def _keyed_by_value(key: object, values: pa.Array, zones: Zones) -> pa.RecordBatch:
    """Return rows whose keys are the canonical encodings of their values. Adds their time zones to `zones`."""
    if values.type == ENCODED:
        # These values are already encoded like keys.
        return make_rows(values, values)
    if pa.types.is_int64(values.type):
        return make_rows(encode_ints(numbers_of(values)), values)
    return make_rows(value_sort_keys(key, values_list(values), zones), values)
