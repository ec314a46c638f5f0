"""The map output writer, which turns an attempt's pairs or tables into one block file.

pairs ─► PairBuffer ─► combiner ─┬─► pending rows ─► sorted spills ─► merge ─► block file
tables ──────────────► combiner ─┘   (half of the memory)

Rows are pairs encoded as Arrow columns. To fold them is to combine the rows of each key with an aggregate.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

import msgspec
import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers, number_column, offsets_of, pieces
from jobrunner.engine.functions.reducers import CountDistinct
from jobrunner.engine.functions.user_function import BadPair
from jobrunner.engine.shuffle.files.blocks import PartitionFile
from jobrunner.engine.shuffle.files.merge import merge_all
from jobrunner.engine.shuffle.files.runs import (
    FileRun,
    RowsRun,
    join_small_runs,
    read_rows,
    write_partition,
    write_span,
)
from jobrunner.engine.shuffle.kernels.columns import (
    KeyColumns,
    concat_rows,
    encode_values,
    key_columns,
    key_prefixes,
    keys_of,
    row_sizes,
    rows_bytes,
    value_column,
    values_list,
)
from jobrunner.engine.shuffle.kernels.fold import fold_rows, fold_sorted, group_starts
from jobrunner.engine.shuffle.kernels.groups import GroupIterator
from jobrunner.engine.shuffle.kernels.partition import (
    HeavyHitters,
    OutputDigest,
    PartitionFunction,
    ReducerNumbers,
    hash_column,
    partition_of,
    row_hashes,
)
from jobrunner.engine.shuffle.kernels.sorting import (
    bound_positions,
    has_repeated_keys,
    sort_groups,
    sort_order,
    sorted_chunks,
)
from jobrunner.engine.shuffle.map_side.batch_rows import column_keys, table_chunks, table_pairs
from jobrunner.engine.shuffle.map_side.buffer import GroupBuffer, KeyOnlyBuffer, PairBuffer, chunks
from jobrunner.engine.shuffle.map_side.combiner import Combine, combiner_for
from jobrunner.engine.shuffle.timing import phase, phased
from jobrunner.protocol.values import KeyWeight, Weights, heaviest_partitions
from jobrunner.support.ids import AttemptId, Token
from jobrunner.support.spec.notes import TallyFunction, empty_tally
from jobrunner.support.spec.plan_values import ShufflePlan
from jobrunner.support.system.files import make_directories


class BlockSummary(msgspec.Struct, frozen=True):
    """A summary of a finished block file, as reported in `protocol.worker.MapResult`."""

    digest: int
    rows: int
    bytes: int
    spills: int
    weights: Weights  # The sizes of the largest partitions and keys.


# Represents empty map output, which has no file.
NO_ROWS = BlockSummary(digest=0, rows=0, bytes=0, spills=0, weights=Weights())


class PartitionSpan(msgspec.Struct, frozen=True):
    """Consecutive partitions that are written together: their sorted rows in order, and each partition's row count."""

    batches: Iterable[pa.RecordBatch]
    counts: list[int]


class _PartitionedRows(msgspec.Struct, frozen=True):
    """Rows in memory, ordered by reducer and then by key. `order` holds the row indices in that order."""

    rows: pa.RecordBatch
    order: Integers
    key_order: Integers | None  # `order` with each row replaced by the first row of its key. Speeds up key reads.
    bounds: Integers  # The position in `order` at which each reducer starts, and the end.

    def run(self, reducers: range, plan: ShufflePlan) -> RowsRun:
        part = slice(self.bounds[reducers.start], self.bounds[reducers.stop])
        if self.key_order is None:
            return RowsRun(self.rows, self.order[part], plan)
        return RowsRun(self.rows, self.order[part], plan, self.key_order[part])

    def span(self, reducers: range, plan: ShufflePlan) -> PartitionSpan:
        counts = np.diff(self.bounds[reducers.start : reducers.stop + 1])
        return PartitionSpan(self.run(reducers, plan).chunks(), counts.tolist())


class _Spill(msgspec.Struct, frozen=True):
    """A file with one sorted run for each reducer."""

    path: Path
    bounds: Integers  # The offset of each run, and the end.
    counts: Integers  # The number of rows in each run.
    sizes: Integers  # The uncompressed size of each run.

    def run(self, reducers: range) -> FileRun:
        start = int(self.bounds[reducers.start])
        return FileRun(self.path, start, int(self.bounds[reducers.stop]) - start)


class MapOutputWriter:
    """The writer of one map attempt's block file. Not thread-safe.

    Call `add`, `add_table` or `add_rows` any number of times, then `finish` once. These methods raise
    UnsupportedKey, BadPair or BadValue for invalid output from user code.
    """

    def __init__(
        self,
        scratch_dir: str | Path,
        path: str | Path,
        attempt: AttemptId,
        token: Token,
        reducers: int,
        plan: ShufflePlan,
        combine: Combine | None = None,
        partition_fn: Callable[..., object] | None = None,
        *,
        is_reduced: bool = True,
        range_bounds: Sequence[bytes] | None = None,
        groups: GroupIterator | None = None,
    ) -> None:
        """Prepare to write to `path`. Spills go to `scratch_dir`, which is created on demand.

        Pass the job's reducer as `combine` if it is a fold. `combine` and `partition_fn` are the user's objects; the
        writer calls their setup() and close(). Keys are partitioned by `range_bounds` (the encoded first key of each
        later reducer) if given, otherwise by `partition_fn`, otherwise by hash. If `is_reduced` is false, readers do
        not group the pairs, so equal keys such as 1 and 1.0 keep their own forms. `groups` feeds each key's values
        to a combine function.
        """
        assert range_bounds is None or len(range_bounds) == reducers - 1
        self._scratch = Path(scratch_dir)
        self._path = Path(path)
        self._attempt = attempt
        self._token = token
        self._reducers = reducers
        self._plan = plan
        self._partition_fn = partition_fn
        self._range_bounds = range_bounds
        self._partitioner: PartitionFunction | None = None  # Created lazily from `partition_fn`.

        self._half_buffer = plan.buffer_bytes // 2  # One half is for the pair buffer, and the other for pending rows.
        self._pending_bytes_max = self._half_buffer

        self._is_composite = isinstance(combine, CountDistinct)  # Each key includes its value. See kernels/columns.py.
        self._sorts_values = plan.sort_values and is_reduced
        groups = groups or GroupIterator()
        self._combiner = combiner_for(
            combine, self._half_buffer, groups, merges_keys=is_reduced, sorts_values=self._sorts_values
        )
        self._flush_phase = "map" if combine is None else "combine"  # Only jobs that combine report that phase.

        self._is_ended = False
        self._pending: list[pa.RecordBatch] = []  # Combined but unsorted.
        self._pending_bytes = 0
        self._spills: list[_Spill] = []
        self._heavy_hitters = HeavyHitters()

        self._accumulate(self._combiner.run_setup())

    def add(self, pairs: Iterable[object], progress: Callable[[], None] = lambda: None) -> int:
        """Add (key, value) pairs, as tuples or lists, and return their count. Calls `progress` after every chunk.

        For Count(), the items are bare keys and (key, 1) pairs.
        """
        total = 0
        for rows in self._fill(iter(pairs)):
            if self._buffer.is_full:
                self._flush()
            total += rows
            progress()
        return total

    def _fill(self, source: Iterator[object]) -> Iterator[int]:
        """Move the items to the buffer a chunk at a time, and yield the size of each chunk."""
        if isinstance(self._buffer, KeyOnlyBuffer):
            for chunk in chunks(source):
                yield self._buffer.add_counted(chunk)
        else:
            # The combiner may switch to another buffer at any flush.
            while rows := self._buffer.fill(source):
                yield rows

    def add_table(self, table: pa.RecordBatch | pa.Table) -> int:
        """Add a pa.RecordBatch or pa.Table with the columns `key` and `value`, and return its row count.

        Count() needs no `value` column. The output is the same as from `add` with these rows as pairs, but rows are
        combined in larger chunks. Raises BadPair for other columns.
        """
        if isinstance(self._buffer, GroupBuffer):
            return self.add(table_pairs(table))
        if self._combiner.reducer is None:
            # Tables leave the pair buffer's memory free.
            self._pending_bytes_max = self._half_buffer * 3 // 2
        keys_only = isinstance(self._buffer, KeyOnlyBuffer)
        for keys, values in table_chunks(table, bytes_max=self._half_buffer // 2, keys_only=keys_only):
            # Pairs that were added earlier go first, so that the values of a key stay in the order of their emission.
            self._flush()
            self._heavy_hitters.add(keys, column_keys)
            self._accumulate(self._combiner.combine_table(keys, values))
        return len(table)

    def add_rows(self, rows: pa.RecordBatch) -> int:
        """Add a batch of shuffle rows that another task has already combined, and return its row count."""
        if not self._is_composite:
            self._heavy_hitters.add(keys_of(rows))
        self._accumulate([rows])
        return len(rows)

    def _flush(self) -> None:
        if not self._buffer.rows:
            return
        with phase(self._flush_phase):
            combined = self._combiner.flush(self._heavy_hitters)
        self._accumulate(phased(self._flush_phase, combined))

    def _accumulate(self, batches: Iterable[pa.RecordBatch]) -> None:
        """Add combined rows to the pending ones, and fold or spill these when they exceed their memory budget."""
        for rows in batches:
            self._add_pending(rows)
            # When to fold or spill depends only on the rows, never on the clock or free memory. A rerun would otherwise
            # group its float additions differently, get a different digest, and appear nondeterministic.
            if self._pending_bytes < self._pending_bytes_max:
                continue
            reducer = self._combiner.reducer
            if reducer is not None and len(self._pending) > 1:
                folded = fold_rows(concat_rows(self._pending), reducer)
                self._pending = []
                self._pending_bytes = 0
                self._add_pending(folded)
            if self._pending_bytes >= self._half_buffer // 2:
                # Folding did not help enough.
                self._spill()

    def _add_pending(self, rows: pa.RecordBatch) -> None:
        size = rows_bytes(rows)
        if size > self._plan.record_bytes_max:
            self._check_row_sizes(rows)

        # Fail early if reducers cannot sort this value.
        if self._sorts_values and not self._pending:
            first = rows.slice(0, 1)
            encode_values(keys_of(first).to_list(), values_list(first.column("value")), required_by="sort_values")
        self._pending.append(rows)
        self._pending_bytes += size

    def _check_row_sizes(self, rows: pa.RecordBatch) -> None:
        """Raise BadPair if any row is larger than the plan's `record_bytes_max`."""
        sizes = row_sizes(rows)
        row = int(sizes.argmax())
        size = sizes[row]
        if size > self._plan.record_bytes_max:
            keys = keys_of(rows)

            # Only the first row of each key stores the key's original form.
            if self._is_composite:
                keys = KeyColumns(key_prefixes(keys.encoded), keys.originals)
                row = keys.encoded.index(keys.encoded[row]).as_py()
            (key,) = keys.take(number_column(np.array([row]))).to_list()
            raise BadPair(
                f"the pair with key {key!r:.200} is {size} bytes, more than the limit of "
                f"{self._plan.record_bytes_max} bytes"
            )

    @property
    def _buffer(self) -> PairBuffer | GroupBuffer:
        return self._combiner.buffer

    @property
    def empty(self) -> bool:
        """True if there are no rows, and hence no file to write. Valid after `end`."""
        return not (self._pending or self._spills)

    def _spill(self) -> None:
        """Spill the pending rows to the scratch directory, as one sorted run per reducer."""
        # The path ends in <job>/<slot>, or in a subdirectory of that.
        make_directories(self._scratch, levels=3)
        path = self._scratch / f"spill-{len(self._spills)}.run"
        with phase("write"), PartitionFile(path) as file:
            pending = concat_rows(self._pending)
            self._pending = []
            self._pending_bytes = 0
            span = self._partitioned(pending).span(range(self._reducers), self._plan)
            sizes = write_span(file, span.batches, span.counts, self._plan)
            file.finish()
        bounds = np.array([*file.offsets, file.position])
        self._spills.append(_Spill(path=path, bounds=bounds, counts=np.array(span.counts), sizes=np.array(sizes)))

    def _partitioned(self, rows: pa.RecordBatch) -> _PartitionedRows:
        """Order the rows by reducer, and then stably by key."""
        with phase("sort"):
            keys = rows.column("key")
            if self._is_composite:
                keys = key_prefixes(keys)
            is_hashed = self._range_bounds is None and self._reducers > 1 and len(rows) > 0
            if is_hashed and (self._partition_fn is not None or has_repeated_keys(keys)):
                return self._partitioned_by_group(rows, keys)
            order = sort_order(rows.column("key"))
            bounds: Integers = np.full(self._reducers + 1, len(order))
            bounds[0] = 0
            if self._range_bounds is not None:
                bounds[1:-1] = bound_positions(
                    rows.column("key"), order, self._range_bounds, composite=self._is_composite
                )
            elif is_hashed:
                numbers = partition_of(hash_column(keys), self._reducers)[order]
                by_reducer, bounds = self._by_reducer(numbers)
                order = order[by_reducer]
            return _PartitionedRows(rows=rows, order=order, key_order=None, bounds=bounds)

    def _partitioned_by_group(self, rows: pa.RecordBatch, keys: pa.Array) -> _PartitionedRows:
        """Like `_partitioned`, choosing the reducer once for each distinct key."""
        if self._is_composite:
            order = sort_order(rows.column("key"))
            sizes = np.diff(group_starts(keys.take(number_column(order))), append=len(order))
        else:
            order, sizes = sort_groups(keys)
        starts = np.cumsum(sizes) - sizes
        first_rows = order[starts]
        distinct = KeyColumns(keys, keys_of(rows).originals).take(number_column(first_rows))
        groups, group_bounds = self._by_reducer(self._partition_keys(distinct))
        counts = sizes[groups]
        new_starts = offsets_of(counts)
        positions = np.repeat(starts[groups] - new_starts[:-1], counts)
        positions += np.arange(len(positions))
        order = order[positions]
        del positions
        key_order = None
        if not self._is_composite:
            key_order = np.repeat(first_rows[groups], counts)
        return _PartitionedRows(rows=rows, order=order, key_order=key_order, bounds=new_starts[group_bounds])

    def _by_reducer(self, numbers: np.ndarray) -> tuple[Integers, Integers]:
        """Return the indices that stably sort reducer numbers, and the bounds of each reducer's range."""
        if self._reducers <= 65_536:
            # numpy uses radix sort for 16-bit integers.
            numbers = numbers.astype(np.uint16)
        order = np.argsort(numbers, kind="stable")
        return order, offsets_of(np.bincount(numbers, minlength=self._reducers))

    def _partition_keys(self, keys: KeyColumns) -> ReducerNumbers:
        if self._partition_fn is None:
            return partition_of(hash_column(keys.encoded), self._reducers)
        if self._partitioner is None:
            self._partitioner = PartitionFunction(self._partition_fn, self._reducers)
        return self._partitioner.numbers(keys)

    def end(self) -> None:
        """Combine the remaining pairs and call the combine function's close(). Idempotent."""
        if self._is_ended:
            return
        self._flush()
        self._is_ended = True
        self._accumulate(self._combiner.run_close())

    def finish(
        self,
        tally: TallyFunction = empty_tally,
        input_digest: int = 0,
        side_partitions: Sequence[Iterable[pa.RecordBatch]] = (),
    ) -> BlockSummary:
        """Merge all rows into the block file and rename it into place. The file is not synced.

        The file also stores `input_digest` and the counters and notes from `tally`, called after all user code has run.
        `side_partitions` (the rows of named outputs) come last. They and the header partitions are not in the digest.
        """
        self.end()
        reducer = self._combiner.reducer
        if reducer is not None and len(self._pending) > 1:
            with phase("combine"):
                self._pending = [fold_rows(concat_rows(self._pending), reducer)]
        with phase("write"):
            return self._write(tally, input_digest, side_partitions)

    def _write(
        self, tally: TallyFunction, input_digest: int, side_partitions: Sequence[Iterable[pa.RecordBatch]]
    ) -> BlockSummary:
        if self._pending:
            pending = concat_rows(self._pending)
        else:
            pending = key_columns([]).with_values(value_column([]))
        self._pending = []
        partitioned = self._partitioned(pending)

        # The user's close() must run before the file has its final name. A worker that restarts offers that file as the
        # task's result, which would lack the counters of close(), and hide its failure.
        if self._partitioner is not None:
            self._partitioner.close()

        summary = write_partitions(
            self._path,
            self._final_partitions(partitioned),
            self._plan,
            attempt=self._attempt,
            token=self._token,
            input_digest=input_digest,
            tally=tally,
            side_partitions=side_partitions,
            keys=self._heavy_hitters.heaviest(),
        )

        for spill in self._spills:
            spill.path.unlink(missing_ok=True)
        return msgspec.structs.replace(summary, spills=len(self._spills))

    def _final_partitions(self, pending: _PartitionedRows) -> Iterator[PartitionSpan | Iterable[pa.RecordBatch]]:
        """Yield the sorted batches of each reducer, or a PartitionSpan for several consecutive reducers."""
        if not self._spills:
            yield pending.span(range(self._reducers), self._plan)
            return
        for reducers in self._merged_ranges(pending):
            if len(reducers) > 1:
                with phase("merge"):
                    span = self._merged_span(pending, reducers)
                yield span
                continue
            newest = pending.run(reducers, self._plan)
            batches = newest.chunks()
            if self._spills:
                runs = join_small_runs([spill.run(reducers) for spill in self._spills], self._plan)
                batches = phased("merge", merge_all([*runs, newest], self._plan, self._scratch, self._combiner.reducer))
            yield batches

    def _merged_ranges(self, pending: _PartitionedRows) -> Iterator[range]:
        """Divide the reducers into ranges of up to about one batch of rows. A larger reducer gets its own range."""
        row_bytes = rows_bytes(pending.rows) // max(len(pending.rows), 1)
        sizes = np.diff(pending.bounds) * row_bytes
        for spill in self._spills:
            sizes += spill.sizes
        for piece in pieces(sizes, self._plan.batch_bytes):
            yield range(piece.start, piece.stop)

    def _merged_span(self, pending: _PartitionedRows, reducers: range) -> PartitionSpan:
        """Merge the spilled and the pending rows of several reducers with one sort."""
        newest = pending.span(reducers, self._plan)
        parts = [read_rows([run]) for spill in self._spills if (run := spill.run(reducers)).length]
        parts += newest.batches
        if not parts:
            return PartitionSpan([], newest.counts)
        rows = concat_rows(parts)
        counts = [spill.counts[reducers.start : reducers.stop] for spill in self._spills]
        counts.append(np.array(newest.counts))
        numbers = np.concatenate([np.repeat(np.arange(len(reducers)), run_counts) for run_counts in counts])
        order = sort_order(rows.column("key"))
        numbers = numbers[order]
        if self._combiner.reducer is not None:
            rows = concat_rows(list(sorted_chunks(rows, order)))
            numbers = numbers[group_starts(rows.column("key"))]
            rows = fold_sorted(rows, self._combiner.reducer)
            assert len(rows) == len(numbers)
            order = np.arange(len(rows))
        order = order[np.argsort(numbers, kind="stable")]
        return PartitionSpan(sorted_chunks(rows, order), np.bincount(numbers, minlength=len(reducers)).tolist())


def write_partitions(
    path: Path,
    partitions: Iterable[PartitionSpan | Iterable[pa.RecordBatch]],
    plan: ShufflePlan,
    attempt: AttemptId,
    token: Token,
    input_digest: int,
    tally: TallyFunction,
    *,
    side_partitions: Iterable[Iterable[pa.RecordBatch]] = (),
    keys: tuple[KeyWeight, ...] = (),
) -> BlockSummary:
    """Write a block file, given the sorted batches of each partition. `tally` is called after the last batch.

    `side_partitions` come last, and are excluded from the digest and partition sizes. `keys` are the hot keys.
    """
    make_directories(path.parent, levels=3)  # blocks/<job>/<stage>
    digest = OutputDigest()
    with PartitionFile(path.with_suffix(".tmp")) as file:
        for part in partitions:
            first = len(file.lengths)
            if isinstance(part, PartitionSpan):
                write_span(file, _digested_span(part, first, digest), part.counts, plan)
            else:
                write_partition(file, _digested(part, first, digest), plan)

        weights = Weights(heaviest_partitions(file.lengths, file.rows), keys)
        for batches in side_partitions:
            write_partition(file, batches, plan)

        size = file.publish(
            path,
            attempt=attempt,
            token=token,
            digest=digest.value,
            weights=weights,
            tally=tally,
            input_digest=input_digest,
        )
    return BlockSummary(digest=digest.value, rows=sum(file.rows), bytes=size, spills=0, weights=weights)


def _digested(batches: Iterable[pa.RecordBatch], partition: int, digest: OutputDigest) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        digest.add(partition, row_hashes(batch.column("key"), batch.column("value")))
        yield batch


def _digested_span(span: PartitionSpan, first: int, digest: OutputDigest) -> Iterator[pa.RecordBatch]:
    """Yield the batches of a span that starts at partition `first`, and add each to the digest."""
    bounds = offsets_of(np.array(span.counts))
    position = 0
    for batch in span.batches:
        counts = np.diff(bounds.clip(position, position + len(batch)))
        digest.add_span(first, counts, row_hashes(batch.column("key"), batch.column("value")))
        position += len(batch)
        yield batch
