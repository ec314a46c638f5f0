"""The reducers of `aggregate`, as folds of Python values.

An aggregate is its own fold. A few built-in ones have a variant here, which spills a large group, or agrees with the
result for Arrow columns. Only reduce tasks merge the built-in states that grow, so these may spill to disk.
"""

from __future__ import annotations

import tempfile
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from functools import reduce
from typing import IO, Any

import msgspec

from jobrunner.data.columns.fields import as_row
from jobrunner.data.formats.lazy_imports import arrow, np
from jobrunner.dataset.operators.keys import are_canonical, with_fixed_offsets, with_original_zones
from jobrunner.dataset.plan.graph import Field, Key, parse_field
from jobrunner.engine.functions import reducers
from jobrunner.engine.functions.aggregate import Aggregate, without_field
from jobrunner.engine.functions.context import task
from jobrunner.engine.runtime.user_code import raised_by_user
from jobrunner.support.errors import NonRetryableError

_BUFFERED_NUMBERS_MAX = 250_000  # Numbers of one group that a quantile holds in memory.

_CHUNK_VALUES = 2_048  # Values that are folded between two reports of progress.

# A smaller group is shuffled as its values, because its state may be far larger.
_FOLDED_VALUES_MIN = 4

# Some values of a group, or else a tuple of serialized states.
PartialResult = list[Any] | tuple[Any, ...]


class AggregateField(msgspec.Struct, frozen=True):
    """One reducer of an aggregation."""

    name: str
    reducer: Aggregate
    field: str  # The `repr` of the field that it reads, or "" if it takes whole records.
    fold: Aggregate  # The reducer itself, or its variant.
    column: int | None  # The index of its input among the fields that the reducers read. Count() has none.
    keeps_none: bool  # Whether the reducer receives None values, which are otherwise skipped.

    @property
    def is_custom(self) -> bool:
        return not reducers.is_built_in_reducer(self.reducer)

    def state_of(self, key: object, values: list[Any]) -> object:
        """Fold one or more values of a group. Raises NonRetryableError."""
        try:
            return self.fold.fold_values(values)
        except self.fold.value_errors as error:
            raise self.value_error(key, reducers.first_rejected_value(values, self.fold.fold_values), error) from None

    def partial_result(self, key: object, values: list[Any]) -> PartialResult:
        """Return what a map task sends for these values of a group. Raises NonRetryableError."""
        if len(values) < _FOLDED_VALUES_MIN:
            return values

        states = self._states(key, values)
        # A built-in state may spill when it is merged, and could then not be shuffled.
        return (self.fold.serialize(reduce(self.fold.merge, states)),) if self.is_custom else tuple(states)

    def _states(self, key: object, values: list[Any]) -> Iterator[object]:
        for start in range(0, len(values), _CHUNK_VALUES):
            task().progress()
            yield self.state_of(key, values[start : start + _CHUNK_VALUES])

    def value_error(self, key: object, value: object, error: Exception) -> NonRetryableError:
        kind = type(self.reducer).__name__
        fix = ""
        is_name = self.field.startswith(("'", '"'))
        if isinstance(value, str) and is_name and not _takes_text(self.reducer):
            name = self.field[1:-1]
            fix = (
                f'; to read a CSV column as numbers, pass types={{"{name}": "int64"}} or "float64"'
                f'; for other text, use jr.col("{name}").cast("float64")'
            )
        elif isinstance(value, list) and self.reducer.adds_values:
            fix = "; to add vectors, declare a pyarrow.fixed_shape_tensor in schema=, or return NumPy arrays from map()"
        elif not self.field and (row := as_row(value)) is not None:
            example = next(iter(row), "x")
            fix = f'; name a field, as in {kind}(field="{example}")'
        shown = f"{value!r:.200} of type {type(value).__name__}, in the group {with_original_zones(key)!r:.200}"
        return NonRetryableError(f"aggregate: {self.name}={kind}({self.field}) cannot take {shown}: {error}{fix}")


class GroupMerger:
    """Merges the partial results of one reducer, one group after the other. Its methods raise NonRetryableError."""

    def __init__(self, result: AggregateField) -> None:
        self._result = result
        self._state: list[object] = []  # The state of the open group, if it has one yet.
        self._values: list[object] = []  # The values that follow that state.

    def results(
        self, keys: Sequence[object], groups: Iterable[int], partials: Iterable[PartialResult | None]
    ) -> Iterator[object]:
        """Yield the result of each group but the last. `groups` are ascending indices of `keys`, and 0 is open."""
        open_group = 0
        for group, partial in zip(groups, partials, strict=True):
            if group != open_group:
                yield self.finish(keys[open_group])
                open_group = group

            try:
                self._add(keys[group], partial or [])
            except Exception as error:
                note_key(error, keys[group])
                raise

    def finish(self, key: object) -> object:
        """Return the result of the open group, and start the next group."""
        fold = self._result.fold
        try:
            self._fold_values(key)
            return fold.finish(self._state.pop()) if self._state else fold.empty_result()
        except Exception as error:
            note_key(error, key)
            raise

    def _add(self, key: object, partial: PartialResult) -> None:
        if isinstance(partial, tuple):
            self._fold_values(key)
            for data in partial:
                self._merge(key, self._result.fold.deserialize(data))
            return

        self._values += partial
        if len(self._values) >= _CHUNK_VALUES:
            self._fold_values(key)

    def _fold_values(self, key: object) -> None:
        if self._values:
            self._merge(key, self._result.state_of(key, self._values))
            self._values = []

    def _merge(self, key: object, state: object) -> None:
        fold = self._result.fold
        try:
            self._state = [fold.merge(self._state[0], state) if self._state else state]
        except fold.value_errors as error:
            raise self._result.value_error(key, state, error) from None
        task().progress()


def note_key(error: Exception, key: object) -> None:
    """Add the key to an error from a user's code or a lack of memory, as a shuffle of pairs does."""
    if isinstance(error, MemoryError):
        error.args = (f"{error}; at key {key!r:.200}",)
    elif raised_by_user(error):
        error.add_note(f"(at key {key!r:.200})")


def aggregate_fields(named_reducers: Mapping[str, Aggregate]) -> tuple[Key, list[AggregateField]]:
    """Return the fields that the reducers read, and the description of each reducer."""
    fields: list[Field] = []
    results = []
    for name, reducer in named_reducers.items():
        field = parse_field(reducer.field)
        # The field may contain a user's function, which only the map side needs.
        shipped = without_field(reducer) if reducers.is_built_in_reducer(reducer) else reducer
        result = AggregateField(
            name=name,
            reducer=shipped,
            field="" if field is None else repr(field),
            fold=fold_of(shipped),
            column=_column_for(field, fields) if reducer.reads_values else None,
            keeps_none=not reducer.skips_none,
        )
        results.append(result)
    return Key("aggregate", tuple(fields), is_tuple=len(fields) > 1), results


def _column_for(field: Field, fields: list[Field]) -> int:
    for position, other in enumerate(fields):
        if other is field or (isinstance(field, str) and isinstance(other, str) and field == other):
            return position
    fields.append(field)
    return len(fields) - 1


def unchanged(result: object) -> object:
    """Return an aggregate's result, so that `apply` converts it to the declared type."""
    return result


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
    from jobrunner.dataset.operators.tables.keys import SortKey  # Lazy, because they import pyarrow.
    from jobrunner.dataset.operators.tables.sorting import sorted_batches

    file.seek(0)
    chunks = map(np.frombuffer, iter(lambda: file.read(8 * _BUFFERED_NUMBERS_MAX), b""))
    batches = (arrow.batch_of({"number": arrow.number_column(chunk)}, len(chunk)) for chunk in chunks)
    start = 0
    for batch in sorted_batches(batches, [SortKey("number")]):
        yield from (batch["number"][rank - start].as_py() for rank in ranks if start <= rank < start + len(batch))
        start += len(batch)
