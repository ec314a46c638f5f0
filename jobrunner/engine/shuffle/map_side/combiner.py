"""Combiners, which aggregate the rows of a map attempt before they are written.

    combine=              class              rows after combine()
    None                  NullCombiner       all rows
    a function            FunctionCombiner   the pairs that the function yields
    Count()               CountCombiner      (key, count)
    CountDistinct()            DistinctCombiner   one for each key and distinct value
    Sum(), Mean() ...     FoldCombiner       (key, state), from a kernel
    any other aggregate   PythonCombiner     (key, serialized state)

`combiner_for` selects the class. Separate calls to combine() may emit the same key; aggregates fold such rows
again when they are spilled or merged.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain, compress
from operator import itemgetter, not_
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import binary_scalar, number_column
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.engine.functions.keys import UnsupportedKey
from jobrunner.engine.functions.reducers import BadValue, Count, CountDistinct
from jobrunner.engine.functions.user_function import BadPair, UserFunction, prepare_function
from jobrunner.engine.shuffle.kernels.columns import KeyColumns, compose, concat_rows, key_columns, keys_of, make_rows
from jobrunner.engine.shuffle.kernels.fold import fold_rows, kernel_for, with_first_originals
from jobrunner.engine.shuffle.kernels.groups import NO_KEY, GroupIterator, sorted_values
from jobrunner.engine.shuffle.kernels.key_counts import count_rows
from jobrunner.engine.shuffle.kernels.partition import HeavyHitters
from jobrunner.engine.shuffle.kernels.sorting import sort_order, sorted_chunks
from jobrunner.engine.shuffle.map_side.batch_rows import CountedKeys, column_keys, distinct_values, rows_of
from jobrunner.engine.shuffle.map_side.buffer import DistinctBuffer, GroupBuffer, KeyOnlyBuffer, PairBuffer
from jobrunner.engine.shuffle.timing import phase
from jobrunner.support.errors import TaskError

Combine = Aggregate | Callable[[Any, Iterator[Any]], Any]

# After this many rows, a combine function is bypassed unless it has halved their number.
_EVALUATION_ROWS = 100_000

# If more keys than this have only one value, those keys bypass the combine function.
_SINGLE_VALUE_KEYS_MAX = 10_000


def combiner_for(
    combine: Combine | None, bytes_max: int, groups: GroupIterator, *, merges_keys: bool, sorts_values: bool
) -> "NullCombiner":
    """Return the combiner for a job's `combine`, with a buffer of `bytes_max`.

    `groups` is the iterator that calls a combine function, or an aggregate without a kernel, for each key.
    With `merges_keys`, an earlier key may replace an equal one, such as 1 for 1.0.
    """
    match combine:
        case None:
            return NullCombiner(PairBuffer(bytes_max, merges_keys=merges_keys))
        case Count():
            return CountCombiner(KeyOnlyBuffer(bytes_max), combine, bytes_max // 16)
        case CountDistinct():
            return DistinctCombiner(DistinctBuffer(bytes_max), combine)
        case Aggregate() if kernel_for(combine):
            return FoldCombiner(PairBuffer(bytes_max, combine), combine)
        case Aggregate(combines_in_jobs=True):
            return PythonCombiner(combine, bytes_max, groups)
    return FunctionCombiner(PairBuffer(bytes_max), combine, bytes_max, groups, sorts_values=sorts_values)


class NullCombiner:
    """A pass-through combiner, and the base class of all others."""

    # Folds rows with equal keys in later passes; None if they must not be folded.
    reducer: Aggregate | None = None

    def __init__(self, buffer: PairBuffer) -> None:
        self._buffer = buffer

    @property
    def buffer(self) -> PairBuffer | GroupBuffer:
        """The buffer for the next pairs."""
        return self._buffer

    def flush(self, heavy_hitters: HeavyHitters) -> Iterable[pa.RecordBatch]:
        """Empty the buffer, count its keys, and return its combined rows. Raises BadValue, TaskError."""
        keys, values = self._buffer.take()
        heavy_hitters.add(keys)
        return self.combine(keys, values)

    def run_setup(self) -> Iterable[pa.RecordBatch]:
        """Call the combine function's setup() and yield the rows that it emits."""
        return ()

    def combine(self, keys: KeyColumns, values: pa.Array) -> Iterable[pa.RecordBatch]:
        """Return the combined rows of a buffer, in any order. Raises BadValue, TaskError."""
        return [keys.with_values(values)]

    def combine_table(self, keys: pa.Array, values: pa.Array) -> Iterable[pa.RecordBatch]:
        """Return the combined rows of two unencoded table columns. Raises UnsupportedKey, BadValue."""
        return [rows_of(keys, values, None)]

    def run_close(self) -> Iterable[pa.RecordBatch]:
        """Return the last rows: accumulated counts, or those that the combine function's close() emits."""
        return ()


class FoldCombiner(NullCombiner):
    """A combiner that folds rows into one per key with an aggregate's kernel."""

    reducer: Aggregate

    def __init__(self, buffer: PairBuffer, reducer: Aggregate) -> None:
        super().__init__(buffer)
        self.reducer = reducer

    def combine(self, keys: KeyColumns, values: pa.Array) -> Iterable[pa.RecordBatch]:
        return [fold_rows(keys.with_values(values), self.reducer)]

    def combine_table(self, keys: pa.Array, values: pa.Array) -> Iterable[pa.RecordBatch]:
        return [rows_of(keys, values, self.reducer)]


class DistinctCombiner(FoldCombiner):
    """Drops repeated values. It emits a row (key + value, 1) for each distinct pair, and (key, 0) for each key."""

    def combine(self, keys: KeyColumns, values: pa.Array) -> Iterable[pa.RecordBatch]:
        zeros = number_column(np.zeros(len(keys), np.int64))
        unique = keys_of(fold_rows(keys.with_values(zeros), self.reducer))
        key_rows = make_rows(compose(unique.encoded, binary_scalar(b"")), zeros[: len(unique)], unique.originals)
        distinct = compose(keys.encoded, values).unique()
        ones = number_column(np.ones(len(distinct), np.int64))
        return [concat_rows([key_rows, make_rows(distinct, ones)])]

    def combine_table(self, keys: pa.Array, values: pa.Array) -> Iterable[pa.RecordBatch]:
        return self.combine(column_keys(keys), distinct_values(keys, values))


class PythonCombiner(FoldCombiner):
    """Buffers values, and folds those of each key with the aggregate's own methods.

    States may be far larger than values, so only one exists at a time, and their rows are produced lazily.
    """

    def __init__(self, reducer: Aggregate, bytes_max: int, groups: GroupIterator) -> None:
        super().__init__(PairBuffer(bytes_max), reducer)
        # The keys arrive in their final form. A cache of keys might replace 1 with True.
        self._states = PairBuffer(bytes_max, merges_keys=False)
        self._groups = groups

    def combine(self, keys: KeyColumns, values: pa.Array) -> Iterable[pa.RecordBatch]:
        batches = sorted_chunks(keys.with_values(values), sort_order(keys.encoded))
        function = UserFunction(repr(self.reducer), self._fold_group, is_plain_generator=True)
        return _encoded_rows(self._groups.apply(function, batches), self._states)

    def combine_table(self, keys: pa.Array, values: pa.Array) -> Iterable[pa.RecordBatch]:
        rows = rows_of(keys, values, None)
        return self.combine(keys_of(rows), rows.column("value"))

    def _fold_group(self, key: object, values: Iterable[object]) -> Iterator[tuple[object, object]]:
        try:
            data = self.reducer.serialize(self.reducer.fold_group(key, values))
        except Exception as error:
            error.add_note(f"(in {self.reducer}, at key {key!r:.200})")
            raise
        yield key, data


def _encoded_rows(pairs: Iterator[object], buffer: PairBuffer) -> Iterator[pa.RecordBatch]:
    """Pass pairs through an empty buffer, and yield its rows whenever it is full."""
    assert not buffer.rows
    while (count := buffer.fill(pairs)) or buffer.rows:
        if buffer.is_full or not count:
            keys, values = buffer.take()
            yield keys.with_values(values)


class CountCombiner(FoldCombiner):
    """Counts keys. For Arrow tables, it buffers up to `short_keys_max` keys of at most 8 bytes across calls."""

    def __init__(self, buffer: PairBuffer, reducer: Aggregate, short_keys_max: int) -> None:
        super().__init__(buffer, reducer)
        self._key_counter = CountedKeys(short_keys_max)

    def combine(self, keys: KeyColumns, values: pa.Array) -> Iterable[pa.RecordBatch]:
        # The accumulated counts come first, so that the earliest of several equal keys represents them.
        return [*self._key_counter.take(), with_first_originals(count_rows(keys.encoded), keys)]

    def combine_table(self, keys: pa.Array, values: pa.Array) -> Iterable[pa.RecordBatch]:
        return self._key_counter.add(keys)

    def run_close(self) -> Iterable[pa.RecordBatch]:
        with phase("combine"):
            return list(self._key_counter.take())


class FunctionCombiner(NullCombiner):
    """A combiner that calls the user's combine function, and bypasses it if it removes too few rows.

    Rows from the function's setup() and close() are not combined again.
    """

    def __init__(
        self, buffer: PairBuffer, function: object, bytes_max: int, caller: GroupIterator, *, sorts_values: bool
    ) -> None:
        # For the function's output, and for all pairs once the function is bypassed.
        super().__init__(buffer)
        self._groups = GroupBuffer(bytes_max * 3 // 2)  # Use some of the memory meant for combined rows, which are few.
        self._group_iterator = caller  # Calls the function for each key, and tracks the current key for errors.
        self._function = prepare_function(function, "combine")
        self._sorts_values = sorts_values
        self._rows_in = 0
        self._rows_out = 0

    @property
    def buffer(self) -> PairBuffer | GroupBuffer:
        # Count rows instead of timing the function. A rerun on a slower host must stop combining at the same pair, or
        # its output would differ from the one that some reducers have already read.
        is_effective = self._rows_in < _EVALUATION_ROWS or self._rows_out * 2 <= self._rows_in
        if is_effective:
            return self._groups
        return self._buffer

    def run_setup(self) -> Iterable[pa.RecordBatch]:
        return self._rows_from(self._function.run_setup)

    def flush(self, heavy_hitters: HeavyHitters) -> Iterable[pa.RecordBatch]:
        if not self._groups.rows:
            yield from super().flush(heavy_hitters)
            return

        self._rows_in += self._groups.rows
        for rows in self._rows_from(lambda: self._combine_groups(heavy_hitters)):
            self._rows_out += len(rows)
            heavy_hitters.add(keys_of(rows))
            yield rows

    def _combine_groups(self, heavy_hitters: HeavyHitters) -> Iterator[object]:
        keys, lists = self._groups.take()

        # The largest group may become a single row that is just as large, as with Collect().
        sizes = list(map(len, lists))
        with suppress(UnsupportedKey):
            heavy_hitters.add_repeats(key_columns([keys[sizes.index(max(sizes))]]), max(sizes) - 1)

        uncombined_pairs: Iterable[tuple[object, object]] = ()
        is_single = [size == 1 for size in sizes]
        if is_single.count(True) > _SINGLE_VALUE_KEYS_MAX:
            single_values = map(itemgetter(0), compress(lists, is_single))
            uncombined_pairs = zip(compress(keys, is_single), single_values, strict=True)
            keys = list(compress(keys, map(not_, is_single)))
            lists = list(compress(lists, map(not_, is_single)))
        if self._sorts_values:
            lists = list(map(sorted_values, keys, lists))
        return chain(uncombined_pairs, self._group_iterator.apply_to_lists(self._function, keys, lists))

    def run_close(self) -> Iterable[pa.RecordBatch]:
        return self._rows_from(self._function.run_close)

    def _rows_from(self, emit: Callable[[], Iterable[object]]) -> Iterator[pa.RecordBatch]:
        with self._attributing_errors():
            yield from _encoded_rows(iter(emit()), self._buffer)

    @contextmanager
    def _attributing_errors(self) -> Iterator[None]:
        """Attribute errors to the combine function rather than to the map function that is running at the time."""
        self._group_iterator.key = NO_KEY
        try:
            yield
        except (BadPair, BadValue, UnsupportedKey) as error:
            raise TaskError(f"combine function {self._function.name}: {error}") from error
        except Exception as error:
            if self._group_iterator.key is not NO_KEY:
                error.add_note(f"(in combine function {self._function.name}, at key {self._group_iterator.key!r:.200})")
            raise
