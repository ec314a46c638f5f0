"""Combiners, which aggregate the rows of a map attempt before they are written.

    combine=              class              rows after combine()
    None                  NoCombiner         all rows
    a function            FunctionCombiner   the pairs that the function yields
    Count()               CountCombiner      (key, count)
    Sum()                 SumCombiner        (key, sum)
    TopK(n)               TopCombiner        (key, its largest values)
    Min(), Mean() ...     FoldCombiner       (key, partial result)

`combiner_for` selects the class. Separate calls to combine() may emit the same key; built-in reducers fold such rows
again when they are spilled or merged.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from jobrunner.arrow import number_column
from jobrunner.errors import TaskError
from jobrunner.formats.values.object_reuse import copy_pair_if_mutable
from jobrunner.functions.keys import UnsupportedKey, encode_keys
from jobrunner.functions.reducers import BadValue, BuiltinReducer, Count, Sum, TopK
from jobrunner.functions.user_function import BadPair, items_of, ready_function
from jobrunner.shuffle.kernels.columns import compose, encode_values, make_rows, split_composite, value_column
from jobrunner.shuffle.kernels.fold import constant, fold_rows, gather_rows
from jobrunner.shuffle.kernels.groups import grouped
from jobrunner.shuffle.kernels.key_counts import count_rows
from jobrunner.shuffle.kernels.sorting import sort_rows
from jobrunner.shuffle.map_side.batch_rows import CountedKeys, bare_rows, rows_of
from jobrunner.shuffle.map_side.buffer import ROWS_MAX, chunks, unzip

Combine = BuiltinReducer | Callable[[Any, Iterator[Any]], Any]

_TRIAL_ROWS = 100_000  # A combine function is bypassed unless it has removed a quarter of the rows after this many.


def combiner_for(combine: Combine | None, *, composite: str, count_bytes: int) -> "NoCombiner":
    """Return the combiner for a job's `combine`. `composite` is the option that needs composite keys, or "".

    Counting combiners may hold back rows until `count_bytes` of short keys are pending.
    """
    match combine:
        case None:
            return NoCombiner(composite)
        case Count():
            return CountCombiner(combine, count_bytes)
        case Sum():
            return SumCombiner(combine, count_bytes)
        case TopK():
            return TopCombiner(combine)
        case BuiltinReducer():
            return FoldCombiner(combine, composite)
    return FunctionCombiner(combine, composite)


class NoCombiner:
    """A pass-through combiner, and the base class of all others."""

    # Folds rows with equal keys in later passes; None if they must not be folded.
    reducer: BuiltinReducer | None = None

    def __init__(self, composite: str = "") -> None:
        self._composite = composite

    def opening(self) -> Iterable[Any]:
        """Call the combine function's setup() and yield the rows that it emits."""
        return ()

    def combine(self, keys: Any, values: Any) -> Iterable[Any]:
        """Return the combined rows of a buffer, in any order. Raises BadValue, TaskError."""
        return [make_rows(keys, values)]

    def combine_table(self, keys: Any, values: Any) -> Iterable[Any]:
        """Return the combined rows of two unencoded table columns. Raises UnsupportedKey, BadValue."""
        bare = None if self._composite else bare_rows(keys, values)
        return [bare or rows_of(keys, values, None, composite=self._composite)]

    @property
    def has_delayed_rows(self) -> bool:
        return False

    def take_delayed_rows(self) -> Iterable[Any]:
        """Return rows that combine() has held back."""
        return ()

    def closing(self) -> Iterable[Any]:
        """Call the combine function's close() and yield the rows that it emits."""
        return ()


class FoldCombiner(NoCombiner):
    """A combiner that folds rows into one per key with a built-in reducer."""

    reducer: BuiltinReducer

    def __init__(self, reducer: BuiltinReducer, composite: str = "") -> None:
        super().__init__(composite)
        self.reducer = reducer

    def combine(self, keys: Any, values: Any) -> Iterable[Any]:
        return [fold_rows(make_rows(keys, values), self.reducer)]

    def combine_table(self, keys: Any, values: Any) -> Iterable[Any]:
        return [rows_of(keys, values, self.reducer, composite=self._composite)]


class TopCombiner(FoldCombiner):
    """A combiner that keeps the largest values of each key."""

    reducer: TopK

    def combine(self, keys: Any, values: Any) -> Iterable[Any]:
        return [gather_rows(make_rows(keys, values), self.reducer)]


class CountCombiner(FoldCombiner):
    """A combiner that counts keys. While keys are highly repetitive, it accumulates counts across buffers."""

    def __init__(self, reducer: BuiltinReducer, count_bytes: int) -> None:
        super().__init__(reducer)
        self._count_bytes = count_bytes
        self._counted: CountedKeys | None = None
        self._keys_repeat = False

    def combine(self, keys: Any, values: Any) -> Iterable[Any]:
        return self._count(keys)

    def combine_table(self, keys: Any, values: Any) -> Iterable[Any]:
        self._counted = self._counted or CountedKeys(self._count_bytes)
        return self._counted.add(keys)

    def _count(self, keys: Any) -> Iterable[Any]:
        if self._counted is None and not self._keys_repeat:
            rows = count_rows(keys)
            self._keys_repeat = len(keys) >= ROWS_MAX and len(rows) * 4 < len(keys)
            return [rows]
        self._counted = self._counted or CountedKeys(self._count_bytes)
        rows_given = list(self._counted.add_encoded(keys))
        if rows_given:  # The counter was full or the keys are not strings, so start over.
            rows_given += self._counted.take()
            self._counted, self._keys_repeat = None, False
        return rows_given

    @property
    def has_delayed_rows(self) -> bool:
        return self._counted is not None

    def take_delayed_rows(self) -> Iterable[Any]:
        return self._counted.take() if self._counted is not None else ()


class SumCombiner(CountCombiner):
    """A combiner that sums values. In the common case that all values are 1, it counts keys instead."""

    def combine(self, keys: Any, values: Any) -> Iterable[Any]:
        return self._count(keys) if constant(values) == 1 else [fold_rows(make_rows(keys, values), self.reducer)]

    def combine_table(self, keys: Any, values: Any) -> Iterable[Any]:
        return [rows_of(keys, values, self.reducer)]


class FunctionCombiner(NoCombiner):
    """A combiner that calls the user's combine function, unless that proves to remove too few rows.

    Rows from the function's setup() and close() are not combined again.
    """

    def __init__(self, function: Any, composite: str) -> None:
        super().__init__(composite)
        self._function = ready_function(function)
        self._rows_in = self._rows_out = 0

    @property
    def _pays(self) -> bool:
        return self._rows_in < _TRIAL_ROWS or self._rows_out * 4 <= self._rows_in * 3

    def opening(self) -> Iterable[Any]:
        return self._rows_from(self._function.opening)

    def combine(self, keys: Any, values: Any) -> Iterable[Any]:
        return [self._combine_rows(make_rows(keys, values))]

    def combine_table(self, keys: Any, values: Any) -> Iterable[Any]:
        return [self._combine_rows(rows_of(keys, values, None, composite=self._composite))]

    def closing(self) -> Iterable[Any]:
        return self._rows_from(self._function.closing)

    def _combine_rows(self, rows: Any) -> Any:
        if not self._pays:
            return rows
        with self._naming_function():
            rows = sort_rows(rows)
            plain_rows = make_rows(*split_composite(rows.column("key"))) if self._composite else rows
            pairs: list[Any] = []
            for key, values in grouped([plain_rows] if len(rows) else []):
                result = self._function.call(key, values)
                if result is not None:
                    pairs.extend(map(copy_pair_if_mutable, items_of(result)))
            self._rows_in += len(rows)
            self._rows_out += len(pairs)
            return self._encode(pairs) if pairs else rows.slice(0, 0)

    def _rows_from(self, function: Callable[[], Iterable[Any]]) -> Iterator[Any]:
        with self._naming_function():
            yield from map(self._encode, chunks(map(copy_pair_if_mutable, function())))

    def _encode(self, pairs: list[Any]) -> Any:
        keys, values = unzip(pairs)
        if not self._composite:
            return make_rows(encode_keys(keys), value_column(values))
        composite = compose(encode_keys(keys), encode_values(keys, values, why=self._composite))
        return make_rows(composite, number_column(np.zeros(len(keys), np.int64)))

    @contextmanager
    def _naming_function(self) -> Iterator[None]:
        """Attribute errors to the combine function rather than to the map function that is running at the time."""
        try:
            yield
        except (BadPair, BadValue, UnsupportedKey) as error:
            raise TaskError(f"combine function {self._function.name}: {error}") from error
