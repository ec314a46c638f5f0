"""The reducers of `aggregate`, as folds of Python values.

`fold_of` substitutes another implementation if a reducer relies on special support in the shuffle, or if its result
would differ from the result for Arrow columns. Map tasks call only `_gather`, which turns values into a partial result.
A reduce task merges those results one at a time, so `_merge` may spill its state to disk.
"""

from __future__ import annotations

import math
import os
import tempfile
from array import array
from collections.abc import Iterable, Iterator
from decimal import Decimal
from numbers import Real
from typing import IO, TYPE_CHECKING, Any

import msgspec

from jobrunner.data.columns.fields import as_row
from jobrunner.data.formats.lazy_imports import arrow, np
from jobrunner.dataset.keys import are_canonical, as_shuffle_key, with_fixed_offsets, with_original_zones
from jobrunner.engine.functions import reducers
from jobrunner.engine.functions.context import task
from jobrunner.support.errors import Fatal
from jobrunner.support.system.imports import LazyModule

if TYPE_CHECKING:
    import sqlite3

    from jobrunner.engine.functions import keys as key_encoding
else:
    key_encoding = LazyModule("jobrunner.engine.functions.keys")  # It imports pyarrow.


_SET_VALUES_MAX = 200_000  # Distinct values of one group that are held in memory.
_BUFFERED_NUMBERS_MAX = 250_000  # Numbers of one group that a quantile holds in memory.


# Below this, partial results take longer to shuffle than the rows.
ROWS_PER_GROUP_MIN = 4


class Partials(list[tuple[object, ...]]):
    """The partial results of a group, one for each reducer. Each is a tuple of one item, or () if there is none."""


class AggregateField(msgspec.Struct, frozen=True):
    """One reducer of an aggregation."""

    name: str
    kind: str  # The name of the reducer's class, such as "Sum".
    field: str  # The `repr` of the field that it reads, or "" if it takes whole records.
    fold: reducers.BuiltinReducer
    column: int  # The index of its input among the fields that the map side emits for each record.
    keeps_none: bool  # Whether the reducer receives None values, which are otherwise skipped.

    def value_error(self, key: object, value: object, error: TypeError) -> Fatal:
        fix = ""
        is_name = self.field.startswith(("'", '"'))
        if self.kind in ("Sum", "Mean", "Quantile") and isinstance(value, str) and is_name:
            fix = f'; to read a CSV column as numbers, pass types={{"{self.field[1:-1]}": "int64"}} or "float64"'
        elif not self.field and (row := as_row(value)) is not None:
            example = next(iter(row), "x")
            fix = f'; name a field, as in {self.kind}(field="{example}")'
        shown = f"{value!r:.200} of type {type(value).__name__}, in the group {with_original_zones(key)!r:.200}"
        return Fatal(f"aggregate: {self.name}={self.kind}({self.field}) cannot take {shown}: {error}{fix}")


def fold_of(reducer: reducers.Reducer) -> reducers.BuiltinReducer:
    """Return the fold for a reducer. It omits the reducer's `field`, because that may contain a user's function."""
    if isinstance(reducer, reducers.Collect):
        return _CollectFold()
    if isinstance(reducer, reducers.Distinct):
        return _DistinctSet()
    if isinstance(reducer, reducers.Mean):
        return _FloatMean()
    if isinstance(reducer, reducers.Quantile):
        return _QuantileFold(float(reducer.q))
    if isinstance(reducer, reducers.TopK):
        return _CompareAsInstants(reducers.TopK(reducer.count))
    if isinstance(reducer, reducers.Min | reducers.Max):
        return _CompareAsInstants(type(reducer)())
    return type(reducer)()


def empty_result(fold: reducers.BuiltinReducer) -> object:
    if isinstance(fold, _CompareAsInstants):
        fold = fold.inner
    if isinstance(fold, reducers.Count | _DistinctSet):
        return 0
    if isinstance(fold, reducers.TopK | _CollectFold):
        return []
    return None


class _CollectFold(reducers.BuiltinReducer, frozen=True):
    def _gather(self, values: list[object]) -> list[object]:
        return list(values)

    def _merge(self, left: list[object], right: list[object]) -> list[object]:
        left += right
        return left


class _FloatMean(reducers.Mean, frozen=True):
    def _finish(self, partial: Any) -> Any:
        total, count = partial
        if type(total) is int or type(total) is Decimal:
            return float(total) / count
        return super()._finish(partial)


class _CompareAsInstants(reducers.BuiltinReducer, frozen=True):
    """A wrapper that makes Min, Max or TopK compare times with a zone as instants."""

    inner: reducers.BuiltinReducer

    def _gather(self, values: list[object]) -> object:
        if not are_canonical(values):
            # Python compares by wall clock, which repeats after DST.
            values = list(map(with_fixed_offsets, values))
        return self.inner._gather(values)

    def _merge(self, left: object, right: object) -> object:
        return self.inner._merge(left, right)

    def _finish(self, partial: Any) -> object:
        if isinstance(self.inner, reducers.TopK):
            return list(map(with_original_zones, partial))
        return with_original_zones(partial)


# --- Quantile --------------------------------------------------------------------------------------------------------


class _QuantileFold(reducers.BuiltinReducer, frozen=True):
    """Quantile(). A partial result holds all values except NaN, as the bytes of a float64 array."""

    q: float

    def _gather(self, values: list[Any]) -> bytes:
        for value_type in set(map(type, values)):
            if value_type is bool or not issubclass(value_type, Real | Decimal) or value_type.__name__ == "timedelta64":
                raise TypeError("a quantile needs numbers")
        # The sum turns -0.0 into 0.0.
        numbers = [number + 0.0 for number in map(float, values) if number == number]
        return array("d", numbers).tobytes()

    def _merge(self, left: bytes | _SpillingNumbers, right: bytes) -> _SpillingNumbers:
        if isinstance(left, bytes):
            left = _SpillingNumbers(left)
        left.add(right)
        return left

    def _finish(self, partial: bytes | _SpillingNumbers) -> float:
        if isinstance(partial, bytes):
            partial = _SpillingNumbers(partial)
        if not partial.count:
            return math.nan
        position = self.q * (partial.count - 1)
        rank = math.floor(position)
        fraction = position - rank
        low, high = partial.select([rank, math.ceil(position)])
        if fraction == 0 or low == high:
            return low
        return low + (high - low) * fraction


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


# --- Distinct --------------------------------------------------------------------------------------------------------


class _DistinctSet(reducers.BuiltinReducer, frozen=True):
    """Distinct(). A partial result is a list of encoded values, because a pickled set differs between processes."""

    def _gather(self, values: list[object]) -> list[bytes]:
        keys = dict.fromkeys(values) if {str, int}.issuperset(map(type, values)) else map(as_shuffle_key, values)
        try:
            return list(dict.fromkeys(map(key_encoding.encode_key, keys)))
        except key_encoding.UnsupportedKey as error:
            raise TypeError(str(error)) from error

    def _merge(self, left: list[bytes] | _SpillingSet, right: list[bytes]) -> _SpillingSet:
        if not isinstance(left, _SpillingSet):
            left = _SpillingSet(left)
        left.update(right)
        return left

    def _finish(self, partial: list[bytes] | _SpillingSet) -> int:
        if isinstance(partial, _SpillingSet):
            return partial.count()
        return len(partial)


class _SpillingSet:
    """A set of bytes that moves to a temporary SQLite table whenever it grows large."""

    def __init__(self, values: Iterable[bytes]) -> None:
        self._values = set(values)
        self._database: sqlite3.Connection | None = None
        self._path = ""

    def update(self, values: Iterable[bytes]) -> None:
        self._values.update(values)
        if len(self._values) > _SET_VALUES_MAX:
            self._spill()

    def count(self) -> int:
        """Return the number of values, and release the table."""
        if self._database is None:
            return len(self._values)
        self._spill()
        (total,) = self._database.execute("SELECT count(*) FROM seen").fetchone()
        self._database.close()
        os.unlink(self._path)
        return int(total)

    def _spill(self) -> None:
        import sqlite3

        if self._database is None:
            descriptor, self._path = tempfile.mkstemp(dir=task().scratch_directory)
            os.close(descriptor)
            self._database = sqlite3.connect(self._path)
            self._database.executescript(
                "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; CREATE TABLE seen (v PRIMARY KEY) WITHOUT ROWID"
            )
        self._database.executemany("INSERT OR IGNORE INTO seen VALUES (?)", zip(sorted(self._values)))
        self._values.clear()
        task().progress()
