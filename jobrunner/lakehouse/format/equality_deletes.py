"""Matching the rows of a data file with Iceberg's equality deletes, which name deleted rows by their keys.

A null key matches a null. Arrow's join never matches one, so both sides are first given integer codes, in which null
is a value like any other.
"""

from collections.abc import Iterable, Iterator

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from jobrunner.data.columns.arrow import number_column
from jobrunner.support.system.imports import pc

# More deleted keys than this are matched in several passes over the keys of the data files.
_KEY_BYTES_MAX = 64 << 20

_POSITION = "position"


def in_tables(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
    """Combine keys into as few tables as fit in memory."""
    buffered = []
    buffered_bytes = 0
    for batch in filter(len, batches):
        buffered.append(batch)
        buffered_bytes += batch.nbytes
        if buffered_bytes >= _KEY_BYTES_MAX:
            yield pa.Table.from_batches(buffered)
            buffered = []
            buffered_bytes = 0
    if buffered:
        yield pa.Table.from_batches(buffered)


def matching_positions(
    deleted_keys: pa.Table, batches: Iterable[tuple[int, pa.RecordBatch]]
) -> Iterator[npt.NDArray[np.int64]]:
    """Yield the positions of the rows that have one of the keys. Each batch comes with that of its first row."""
    deleted_columns = [_comparable(column.combine_chunks()) for column in deleted_keys.columns]
    numbered = (
        batch.append_column(_POSITION, number_column(np.arange(first_row, first_row + len(batch))))
        for first_row, batch in batches
    )
    # Arrow hashes the deleted keys again in every call, so each call must get as many rows as possible.
    for rows in in_tables(numbered):
        *columns, positions = (column.combine_chunks() for column in rows.columns)
        yield _matching(positions, list(map(_comparable, columns)), deleted_columns).to_numpy()


def _matching(positions: pa.Array, columns: list[pa.Array], deleted_columns: list[pa.Array]) -> pa.Array:
    if len(columns) == 1:
        return positions.filter(pc.is_in(columns[0], deleted_columns[0], skip_nulls=False))
    codes = _codes(columns, deleted_columns).append_column(_POSITION, positions)
    deleted_codes = _codes(deleted_columns, deleted_columns)
    return codes.join(deleted_codes, deleted_codes.column_names, join_type="left semi", use_threads=False)[_POSITION]


def _comparable(column: pa.Array) -> pa.Array:
    return column.storage if isinstance(column, pa.ExtensionArray) else column


def _codes(columns: Iterable[pa.Array], values: list[pa.Array]) -> pa.Table:
    """Replace each value by its first index among the deleted values of its column, or by null if there is none."""
    codes = [pc.index_in(column, known, skip_nulls=False) for column, known in zip(columns, values, strict=True)]
    return pa.Table.from_arrays(codes, names=[f"key {number}" for number in range(len(codes))])
