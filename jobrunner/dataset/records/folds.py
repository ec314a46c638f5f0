"""The reducers of `aggregate`, as folds of Python values.

An aggregate is its own fold. A few built-in ones have a variant here, which spills a large group, or agrees with the
result for Arrow columns. Only reduce tasks merge the built-in states that grow, so these may spill to disk.
"""

from __future__ import annotations

import tempfile
from array import array
from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import IO, TYPE_CHECKING, Any

import msgspec

from jobrunner.data.columns.fields import as_row
from jobrunner.data.formats.lazy_imports import arrow, np
from jobrunner.dataset.keys import are_canonical, as_shuffle_key, with_fixed_offsets, with_original_zones
from jobrunner.engine.functions import reducers
from jobrunner.engine.functions.aggregate import Aggregate
from jobrunner.engine.functions.context import task
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.system.imports import LazyModule

if TYPE_CHECKING:
    from jobrunner.dataset.tables.batches import SpilledBatches
    from jobrunner.engine.functions import keys as key_encoding
else:
    key_encoding = LazyModule("jobrunner.engine.functions.keys")  # It imports pyarrow.


_ENCODED_TOGETHER_MIN = 256  # Fewer values are faster to encode one at a time.
_SET_VALUES_MAX = 200_000  # Distinct values of one group that are held in memory.
_BUFFERED_NUMBERS_MAX = 250_000  # Numbers of one group that a quantile holds in memory.


# Below this, partial results take longer to shuffle than the rows.
ROWS_PER_GROUP_MIN = 4


class Partials(list[tuple[object, ...]]):
    """The partial results of a group, one for each reducer. Each is a tuple of one item, or () if there is none."""


class AggregateField(msgspec.Struct, frozen=True):
    """One reducer of an aggregation."""

    name: str
    reducer: Aggregate
    field: str  # The `repr` of the field that it reads, or "" if it takes whole records.
    fold: Aggregate  # The reducer itself, or its variant.
    column: int  # The index of its input among the fields that the map side emits for each record.
    keeps_none: bool  # Whether the reducer receives None values, which are otherwise skipped.

    def merged(self, key: object, left: tuple[object, ...], right: tuple[object, ...]) -> tuple[object, ...]:
        """Merge this reducer's items of two `Partials`. Raises NonRetryableError."""
        if not left or not right:
            return left or right
        try:
            return (self.fold.merge(left[0], right[0]),)
        except self.fold.value_errors as error:
            raise self.value_error(key, right[0], error) from None

    def value_error(self, key: object, value: object, error: Exception) -> NonRetryableError:
        kind = type(self.reducer).__name__
        fix = ""
        is_name = self.field.startswith(("'", '"'))
        if isinstance(value, str) and is_name and not _takes_text(self.reducer):
            fix = f'; to read a CSV column as numbers, pass types={{"{self.field[1:-1]}": "int64"}} or "float64"'
        elif not self.field and (row := as_row(value)) is not None:
            example = next(iter(row), "x")
            fix = f'; name a field, as in {kind}(field="{example}")'
        shown = f"{value!r:.200} of type {type(value).__name__}, in the group {with_original_zones(key)!r:.200}"
        return NonRetryableError(f"aggregate: {self.name}={kind}({self.field}) cannot take {shown}: {error}{fix}")


def _takes_text(reducer: Aggregate) -> bool:
    try:
        reducer.start("")
    except reducer.value_errors:
        return False
    return True


def fold_of(reducer: Aggregate) -> Aggregate:
    """Return the variant of an aggregate that datasets use, which for most is the aggregate itself."""
    variants: dict[type[Aggregate], type[Aggregate]] = {
        reducers.Mean: _FloatMean,
        reducers.Min: _InstantMin,
        reducers.Max: _InstantMax,
        reducers.TopK: _InstantTopK,
        reducers.Quantile: _SpillingQuantile,
        reducers.CountDistinct: _SpillingDistinct,
    }
    variant = variants.get(type(reducer))
    return reducer if variant is None else variant(**vars(reducer))


class _FloatMean(reducers.Mean):
    def finish(self, state: Any) -> Any:
        total, count = state
        if type(total) is int or type(total) is Decimal:
            return float(total) / count
        return super().finish(state)


class _CompareAsInstants(Aggregate):
    """A mixin that compares times with a zone as instants."""

    def fold_values(self, values: list[object]) -> Any:
        if not are_canonical(values):
            # Python compares by wall clock, which repeats after DST.
            values = list(map(with_fixed_offsets, values))
        return super().fold_values(values)

    def finish(self, state: Any) -> object:
        return with_original_zones(state)


class _InstantMin(_CompareAsInstants, reducers.Min):
    pass


class _InstantMax(_CompareAsInstants, reducers.Max):
    pass


class _InstantTopK(_CompareAsInstants, reducers.TopK):
    def finish(self, state: list[object]) -> list[object]:
        return list(map(with_original_zones, state))


# --- Quantile --------------------------------------------------------------------------------------------------------


class _SpillingQuantile(reducers.Quantile):
    def merge(self, left: bytes | _SpillingNumbers, right: bytes) -> _SpillingNumbers:
        if isinstance(left, bytes):
            left = _SpillingNumbers(left)
        left.add(right)
        return left

    def finish(self, state: bytes | _SpillingNumbers) -> float:
        if isinstance(state, bytes):
            return super().finish(state)
        return self._interpolate(state.count, state.select)


class _SpillingNumbers:
    """A collection of floats that spills to a temporary file when it grows large."""

    def __init__(self, data: bytes) -> None:
        self.count = 0
        self._buffer = array("d")
        self._file: IO[bytes] | None = None
        self.add(data)

    def add(self, data: bytes) -> None:
        self._buffer.frombytes(data)
        self.count += len(data) // self._buffer.itemsize
        if len(self._buffer) > _BUFFERED_NUMBERS_MAX:
            self._spill()

    def select(self, ranks: list[int]) -> list[float]:
        """Return the numbers with the given ranks in sorted order, and close the file."""
        if self._file is None:
            ordered = sorted(self._buffer)
            return [ordered[rank] for rank in ranks]
        with self._spill() as file:
            return list(_select_in_file(file, ranks))

    def _spill(self) -> IO[bytes]:
        if self._file is None:
            self._file = tempfile.TemporaryFile(dir=task().scratch_directory)  # noqa: SIM115 - see select()
        self._file.write(self._buffer)
        self._buffer = array("d")
        return self._file


def _select_in_file(file: IO[bytes], ranks: list[int]) -> Iterator[float]:
    """Sort the floats of a file in bounded memory, and yield those at the ascending positions `ranks`."""
    from jobrunner.dataset.tables.keys import SortKey  # Lazy, because they import pyarrow.
    from jobrunner.dataset.tables.sorting import sorted_batches

    file.seek(0)
    chunks = map(np.frombuffer, iter(lambda: file.read(8 * _BUFFERED_NUMBERS_MAX), b""))
    batches = (arrow.batch_of({"number": arrow.number_column(chunk)}, len(chunk)) for chunk in chunks)
    start = 0
    for batch in sorted_batches(batches, [SortKey("number")]):
        yield from (batch["number"][rank - start].as_py() for rank in ranks if start <= rank < start + len(batch))
        start += len(batch)


# --- CountDistinct ----------------------------------------------------------------------------------------------------


class _SpillingDistinct(reducers.CountDistinct):
    """A state is a list of encoded values, because a pickled set differs between processes."""

    def fold_values(self, values: list[object]) -> list[bytes]:
        keys = dict.fromkeys(values) if {str, int}.issuperset(map(type, values)) else map(as_shuffle_key, values)
        try:
            if len(values) >= _ENCODED_TOGETHER_MIN:
                return list(key_encoding.encode_keys(list(keys)).unique().to_pylist())
            return list(dict.fromkeys(map(key_encoding.encode_key, keys)))
        except key_encoding.UnsupportedKey as error:
            raise TypeError(str(error)) from error

    def merge(self, left: list[bytes] | _SpillingSet, right: list[bytes]) -> _SpillingSet:
        if not isinstance(left, _SpillingSet):
            left = _SpillingSet(left)
        left.update(right)
        return left

    def finish(self, state: list[bytes] | _SpillingSet) -> int:
        if isinstance(state, _SpillingSet):
            return state.count()
        return len(state)


class _SpillingSet:
    """A set of bytes that moves to a temporary file whenever it grows large."""

    def __init__(self, values: Iterable[bytes]) -> None:
        self._values = set(values)
        self._spilled: SpilledBatches | None = None

    def update(self, values: Iterable[bytes]) -> None:
        self._values.update(values)
        if len(self._values) > _SET_VALUES_MAX:
            self._spill()

    def count(self) -> int:
        if self._spilled is None:
            return len(self._values)
        from jobrunner.dataset.tables.aggregation import GroupingSpec, MergeGroups  # Lazy, because it imports pyarrow.

        self._spill()
        distinct = MergeGroups(GroupingSpec(("value",))).run(iter([self._spilled]))
        return sum(map(len, distinct))

    def _spill(self) -> None:
        from jobrunner.dataset.tables.batches import SpilledBatches, open_spool

        self._spilled = self._spilled or SpilledBatches(open_spool())
        self._spilled.append(arrow.batch_of({"value": arrow.binary_column(list(self._values))}, len(self._values)))
        self._values.clear()
        task().progress()
