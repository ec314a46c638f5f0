"""Finding the keys with the most rows in a shuffle of batches, so that a job's status can name them."""

from collections.abc import Callable, Sequence

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import Integers
from jobrunner.data.formats.dict_rows import RowConversionError, rows_of
from jobrunner.dataset.operators.tables.batches import select_columns, take
from jobrunner.dataset.operators.tables.keys import row_hashes
from jobrunner.engine.functions.context import task
from jobrunner.engine.shuffle.kernels.partition import key_label, sample_rows

_SAMPLED_ROWS = 256
_REPEATS_MIN = 8  # A key that is rarer in the sample cannot be estimated.
_TRACKED_KEYS_MAX = 1_024

# Keys are examined only if a partition has this multiple of its share of a batch.
_UNEVEN_FACTOR = 1.3


def is_uneven(partitions: Integers) -> bool:
    """Return whether a batch may have a hot key, given the partition of each row. This is cheaper than finding it."""
    sample = partitions[_sample(len(partitions))]
    return bool(np.bincount(sample).max() >= max(_REPEATS_MIN, _UNEVEN_FACTOR * len(sample) / task().output_partitions))


def note_hot_key(batch: pa.RecordBatch, names: Sequence[str], key_of: Callable[[int], object] | None = None) -> None:
    """Add the most frequent key of a batch to the task's `hot_keys`. For encoded keys, `key_of` gives that of a row."""
    if len(batch) < _REPEATS_MIN:
        return

    rows = _sample(len(batch))
    sample = take(select_columns(batch, names), rows)
    _, firsts, counts = np.unique(row_hashes(sample, names), return_index=True, return_counts=True)
    if counts.max() < _REPEATS_MIN:
        return

    first = firsts[counts.argmax()]
    key = key_of(rows[first]) if key_of else _key_in(sample.slice(first, 1))
    if isinstance(key, tuple) and len(key) == 1:
        (key,) = key

    hot_keys = task().hot_keys
    label = key_label(key)
    hot_keys[label] = hot_keys.get(label, 0) + int(counts.max()) * len(batch) // len(rows)
    if len(hot_keys) > _TRACKED_KEYS_MAX:
        del hot_keys[min(hot_keys, key=hot_keys.__getitem__)]


def _sample(rows: int) -> Integers:
    return sample_rows(rows, min(rows, _SAMPLED_ROWS))


def _key_in(row: pa.RecordBatch) -> tuple[object, ...]:
    try:
        return tuple(rows_of(row)[0].values())
    except RowConversionError:
        return tuple(column.to_string(skip_new_lines=True).strip("[]") for column in row.columns)
