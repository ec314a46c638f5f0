"""The results of joins of Python records. The hash join of `tables/joins.py` finds the matches.

    shuffle     right ─► Pack ─┐                                   broadcast   right ─► Pack ─┐ (to every task)
                left ──► Pack ─┴─► ShuffleJoin ─► UnpackJoined                 left ───► ProbeChunks

Two rows are merged into one, and other records form a pair. Unmatched rows need the other side's field names, and the
check for keys that cannot match needs both sides' types. Both come from the `Summary` of each side.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import cast

import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from jobrunner.data.columns.arrow import batch_of, number_column, numbers_of
from jobrunner.data.columns.fields import Fields, as_row
from jobrunner.dataset.operators.chain import Operator, slices_of
from jobrunner.dataset.operators.fields import KnownFields, add_known_fields
from jobrunner.dataset.operators.records.chunks import Chunk, chunk_of_packed, fields_of_packed
from jobrunner.dataset.operators.records.key_columns import ChunkKeys, join_keys, key_families
from jobrunner.dataset.operators.records.key_families import KeyFamily, type_errors
from jobrunner.dataset.operators.records.mixed_columns import MixedColumn
from jobrunner.dataset.operators.records.summaries import Summary, summaries
from jobrunner.dataset.operators.records.transport import RECORD, RIGHT_RECORD, UNPACKED_ROWS_MAX
from jobrunner.dataset.operators.tables.exchange import KEY
from jobrunner.dataset.operators.tables.joins import BroadcastHashJoin, HashJoin
from jobrunner.dataset.operators.tables.packing import unpacked
from jobrunner.dataset.plan.graph import JoinSpec, describe_clashes
from jobrunner.engine.functions.context import dismiss, fail_provisionally, task
from jobrunner.support.errors import NonRetryableError


def packed_join(spec: JoinSpec, *, left_numbers: Sequence[str] = (), right_numbers: Sequence[str] = ()) -> HashJoin:
    """Return the join of batches from `Pack`, which may have further columns of integers."""
    # Only the missing side of an unmatched row gets these types, and the null type fits any packed column.
    left = {KEY: pa.binary(), RECORD: pa.null()} | dict.fromkeys(left_numbers, pa.int64())
    right = {} if spec.is_semi_or_anti else {RIGHT_RECORD: pa.null()} | dict.fromkeys(right_numbers, pa.int64())
    return HashJoin(spec.how, (KEY,), (KEY,), pa.schema(left), pa.schema(right))


class UnpackJoined(Operator, frozen=True):
    """Turn the matches of a shuffle join into its results."""

    spec: JoinSpec
    used_fields: tuple[str, ...] | None  # As in `Pack`.
    summary_edge: int

    takes = "batches"
    gives = "chunks"

    def run(self, items: Iterator[pa.RecordBatch]) -> Iterator[Chunk]:
        left, right = summaries(self.summary_edge)
        for _, message, is_disproved in type_errors(self.spec, left.key_families, right.key_families):
            if not is_disproved:
                raise NonRetryableError(message)

        merger = _Merger(self.spec, left, right, self.used_fields)
        add_known_fields(left.known, merger.added_known)
        # Later operators of this stage start from these field names.
        task().noted_fields[0] = left.known.copy
        return (merger.results(chunk_of_packed(batch[RECORD]), batch) for batch in slices_of(items, UNPACKED_ROWS_MAX))


class ProbeChunks(Operator, frozen=True):
    """Join each chunk with a broadcast right side. Its records stay where they are, and only their numbers join."""

    spec: JoinSpec
    used_fields: tuple[str, ...] | None  # As in `Pack`.
    summary_edge: int
    edges: tuple[int, ...]  # The positions of the broadcast edges with the right records.
    step: int  # The index of this join's `FieldStep` in its stage. The right side's field names are noted under it.

    takes = gives = "chunks"
    shares_values = True

    @property
    def functions(self) -> tuple[object, ...]:
        return self.spec.left.functions

    def run(self, items: Iterator[Chunk]) -> Iterator[Chunk]:
        left, right = summaries(self.summary_edge)
        merger = _Merger(self.spec, left, right, self.used_fields)
        task().noted_fields[self.step] = merger.added_known.copy

        join = BroadcastHashJoin(packed_join(self.spec), self.edges, bytes_max=None)
        reader = ChunkKeys(self.spec.left)
        for chunk in items:
            keys = reader.read(chunk)
            if not (families := key_families(keys)) <= left.key_families:
                left.key_families |= families
                _check_types(self.spec, left.key_families, right=right.key_families)

            probe = batch_of({KEY: join_keys(keys), RECORD: number_column(np.arange(len(chunk)))}, len(chunk))
            for batch in slices_of(join.run(iter([probe])), UNPACKED_ROWS_MAX):
                yield merger.results(chunk.take(numbers_of(batch[RECORD])), batch)


def _check_types(spec: JoinSpec, left: set[KeyFamily], *, right: set[KeyFamily]) -> None:
    """Report a mismatch of key types, which fails the job unless some task has left keys that rule it out."""
    for code, message, is_disproved in type_errors(spec, left, right):
        key = f"{spec.name} {code}"
        if is_disproved:
            dismiss(key)
        else:
            fail_provisionally(key, message)


class _Merger:
    """Builds the output records of a join from left and right records.

    Raises NonRetryableError if field names clash.
    """

    def __init__(self, spec: JoinSpec, left: Summary, right: Summary, used_fields: Sequence[str] | None) -> None:
        if spec.is_semi_or_anti:
            # The right side adds no fields.
            right = Summary()
            spec = replace(spec, right_fields=None)

        self._name = spec.name
        self._shared_keys = spec.shared_keys
        self._left = left
        self._right = right
        self._used_fields = used_fields
        self._unknown_sides: set[str] = set()  # The sides whose fields are unknown.
        for name, side, declared_names in (("left", left, spec.left_fields), ("right", right, spec.right_fields)):
            side.add_unseen_fields(declared_names)
            if side.is_empty and declared_names is None:
                self._unknown_sides.add(name)
        self._has_assumed_right_fields = not all(right.known.values())
        self._renames = _suffixed_names(spec, left, right)
        self._right_nulls = self.added_fields(right.fields)  # Added to unmatched left rows. All values are None.
        self.added_names = frozenset(self._right_nulls)
        self.added_known = cast(KnownFields, self.added_fields(dict(right.known)))

    def added_fields(self, row: Fields) -> Fields:
        """Return the fields that a right row adds to a left one."""
        if self._renames:
            added = self._renamed(row)
        else:
            added = row.copy()
        for name in self._shared_keys:
            added.pop(name, None)
        return added

    def results(self, left: Chunk, matches: pa.RecordBatch) -> Chunk:
        """Return the result for each row of the hash join, given its left record."""
        chunk = left
        if RIGHT_RECORD in matches.schema.names:
            chunk = self._merged_columns(left, matches[RIGHT_RECORD]) or self._merged_records(left, matches)

        # Restore the names of the unused fields, so that the error for a misspelled name can list them.
        null_row = self._left.fields | self._right_nulls
        if chunk.are_dicts and set(self._used_fields or ()).difference(null_row, chunk.computed, *chunk.records[:1]):
            return replace(chunk, records=[null_row | row for row in chunk.records])
        return chunk

    def _merged_columns(self, left: Chunk, right: pa.Array) -> Chunk | None:
        """Merge whole columns, or return None if some row needs more than that."""
        if not (left.are_dicts and pa.types.is_struct(right.type)):
            return None

        columns = fields_of_packed(right)
        all_names = [name for name in self._right.fields if self._used_fields is None or name in self._used_fields]
        lacks_nulls = right.null_count and list(columns) != all_names
        if lacks_nulls or not self.added_names.isdisjoint(chain(left.computed, *filter(None, left.records))):
            return None

        added = cast(dict[str, MixedColumn], self.added_fields(cast(Fields, columns)))
        return replace(left, computed=left.computed | added)

    def _merged_records(self, left: Chunk, matches: pa.RecordBatch) -> Chunk:
        have_left, have_right = (numbers_of(matches[name].is_valid()).tolist() for name in (RECORD, RIGHT_RECORD))
        records = map(self._result, left.rows(), unpacked(matches[RIGHT_RECORD]), have_left, have_right)
        return Chunk(list(records), left.numbers, left.mark)

    def _result(self, left: object, right: object, has_left: bool, has_right: bool) -> object:
        if not (has_left and has_right):
            return self.unmatched_left(left) if has_left else self.unmatched_right(right)

        left_row, right_row = as_row(left), as_row(right)
        if left_row is None or right_row is None:
            return left, right
        return self.merged(left_row, self.added_fields(right_row))

    def unmatched_left(self, left: object) -> object:
        row = as_row(left)
        if row is None or self._right.has_only_non_rows:
            return left, None
        if "right" in self._unknown_sides:
            self._warn_of_unknown_fields("right")

        # Assumed fields must neither fail the job nor replace a value.
        if self._has_assumed_right_fields:
            # The row's fields come first, and keep their values.
            return row | self._right_nulls | row
        return self.merged(row, self._right_nulls)

    def unmatched_right(self, right: object) -> object:
        row = as_row(right)
        if row is None or self._left.has_only_non_rows:
            return None, right
        if "left" in self._unknown_sides:
            self._warn_of_unknown_fields("left")
        return self._left.fields | self._renamed(row)

    def _warn_of_unknown_fields(self, side: str) -> None:
        self._unknown_sides.remove(side)
        problem = f"the {side} side has no records, so its fields are unknown and missing from the result"
        task().warnings.add(f"{self._name}: {problem}; list them in {side}_fields=")

    def _renamed(self, row: Fields) -> Fields:
        return {self._renames.get(name, name): value for name, value in row.items()}

    def merged(self, row: Fields, added: Fields) -> Fields:
        if not self.added_names.isdisjoint(row):
            clashes = [name for name in self._right_nulls if name in row]
            raise NonRetryableError(f"{self._name}: {describe_clashes(clashes)}")
        return row | added


def _suffixed_names(spec: JoinSpec, left: Summary, right: Summary) -> dict[object, str]:
    """Return the new names of the right fields that clash with left fields.

    Raises NonRetryableError if a clash remains.
    """
    shared_keys = spec.shared_keys
    clashes = [name for name in right.fields if name in left.fields and name not in shared_keys]
    certain_clashes = [name for name in clashes if left.known[name] and right.known[name]]
    if certain_clashes and spec.suffix is None:
        raise NonRetryableError(f"{spec.name}: {describe_clashes(certain_clashes)}")
    renames = {name: f"{name}{spec.suffix}" for name in clashes if spec.suffix}
    taken = [name for name in renames.values() if name in left.fields or name in right.fields]
    if taken:
        raise NonRetryableError(
            f"join: suffix={spec.suffix!r} makes the name {taken[0]!r}, which is taken; choose another"
        )
    return renames
