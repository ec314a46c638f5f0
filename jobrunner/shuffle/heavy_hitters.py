"""Finds the keys with the most rows, from a sample.

`status` names them if one reducer has much more to do than the others.

A sample takes up to some thousand rows of each full buffer. The rows are spread evenly, but not in equal steps, because
the data may repeat in such steps. The sample depends only on the data, so a map that runs again finds the same keys.
"""

import zlib
from collections.abc import Callable
from heapq import nsmallest
from typing import Any

import numpy as np
import pyarrow as pa

from jobrunner.arrow import number_column, numbers_of
from jobrunner.protocol.values import KEYS_MAX, KeyWeight
from jobrunner.shuffle.keys import decode_key

_WHOLE_ROWS, _SAMPLE_MAX = 512, 4096
_KEPT_MAX = 1024
_HELD_ROWS, _HELD_BYTES = 32_768, 1 << 20  # Samples are counted together once there are so many.
_SHARE_MIN = 1_000  # Keys with less than a thousandth of the rows are too rare to tell from a sample.
_SHOWN_CHARS = 64


class HeavyHitters:
    """Estimates the number of rows of the most frequent keys of one map attempt."""

    def __init__(self) -> None:
        self._rows = 0
        self._sampled = 0
        self._keys: list[Any] = []  # Encoded keys: the most frequent ones so far, then samples.
        self._weights: list[Any] = []  # For each key, the number of rows that it stands for.
        self._held_rows = self._held_bytes = 0

    def add(self, keys: Any, encode: Callable[[Any], Any] = lambda column: column) -> None:
        """Sample a column of keys. `encode` encodes the sample."""
        rows = len(keys)
        if not rows:
            return
        size = rows if rows <= _WHOLE_ROWS else min(_SAMPLE_MAX, max(_WHOLE_ROWS, rows // 32))
        some = keys.take(number_column(_sample_rows(rows, size)))  # A slice would keep all of `keys` in memory.
        sample = encode(some)
        self._rows += rows
        self._sampled += size
        self._hold(sample, np.full(size, rows / size))
        if self._held_rows >= _HELD_ROWS or self._held_bytes >= _HELD_BYTES:
            self._count()

    def heaviest(self) -> tuple[KeyWeight, ...]:
        """Return at most KEYS_MAX keys, the most frequent first. Leaves out keys too rare to tell from a sample."""
        self._count()
        least = 0 if self._sampled == self._rows else self._rows / _SHARE_MIN
        kept = zip(self._keys[0].to_pylist(), self._weights[0].tolist(), strict=True) if self._keys else ()
        heaviest = nsmallest(KEYS_MAX, ((-rows, key) for key, rows in kept if rows > least))
        return tuple(KeyWeight(_shown(decode_key(key)), round(-rows)) for rows, key in heaviest)

    def _hold(self, keys: Any, weights: Any) -> None:
        self._keys.append(keys)
        self._weights.append(weights)
        self._held_rows += len(keys)
        self._held_bytes += keys.nbytes

    def _count(self) -> None:
        """Join equal keys, and keep only the most frequent ones."""
        if not self._keys:
            return
        held = pa.concat_arrays(self._keys).dictionary_encode()
        weights = np.bincount(numbers_of(held.indices), np.concatenate(self._weights))
        heaviest = np.argsort(-weights, kind="stable")[:_KEPT_MAX]
        keys = held.dictionary.take(number_column(heaviest))
        self._keys, self._weights, self._held_rows, self._held_bytes = [], [], 0, 0
        self._hold(keys, weights[heaviest])
        self._held_rows = self._held_bytes = 0  # These are already counted.


def _sample_rows(rows: int, size: int) -> Any:
    """Choose `size` of `rows` rows: one in each of `size` equal steps, at a varying position in the step."""
    steps = np.arange(size, dtype=np.int64)
    return steps * rows // size + (steps * 2_654_435_761 >> 7) % (rows // size)


def _shown(key: Any) -> str:
    text = repr(key)
    return text if len(text) <= _SHOWN_CHARS else f"{text[:_SHOWN_CHARS]}... #{zlib.crc32(text.encode()):08x}"
