"""Counts how often each key occurs.

Short texts are counted as integers, because sorting integers is faster than grouping texts.

    texts ─┬─► up to 8 bytes: one integer ───► sort, count runs of equal ones ─┬─► rows (key, count)
           ├─► up to 16 bytes: two integers ─► group ──────────────────────────┤
           └─► longer: as they are ──────────► group ──────────────────────────┘

The integer of a text is its bytes, padded with zeros. This is exact only for texts without zero bytes, so others are
counted as they are. The integer 0 stands for texts that are empty or too long.

`TextCounter` counts more texts than fit into memory, and gives rows now and then. When it does depends only on the
texts.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from jobrunner.arrow import aggregate, binary_column, binary_scalar, number_column, numbers_of
from jobrunner.shuffle.kernels.columns import concat_rows, make_rows

SHORT = 8  # Longest text, in bytes, that fits into one integer.
DOUBLE = 16  # Longest text that fits into two.

_CHUNK_ROWS = 1 << 14  # Texts are converted in pieces that stay in the processor's cache.
_ONES = np.uint64(0x0101010101010101)
_ODD = np.uint64(0x9E3779B97F4A7C15)
_ODD_INVERSE = np.uint64(pow(0x9E3779B97F4A7C15, -1, 1 << 64))
_HALF = np.uint64(32)


def group_keys(keys: Any) -> Any:
    """Return rows (key, count) of a column of any type, an array or a chunked one, in any order."""
    grouped = aggregate(pa.table({"key": keys}), [("", "count_all")])
    return make_rows(as_array(grouped.column("key")), as_array(grouped.column("count_all")))


def common_first_byte(column: Any) -> bytes:
    """Return the first byte that all texts of a pa.BinaryArray have in common, or b"" if there is none.

    Needs at least one text.
    """
    raw, offsets = text_bytes(column)
    return bytes(raw[:1]) if np.diff(offsets).all() and (raw[offsets[:-1]] == raw[0]).all() else b""


def text_bytes(column: Any) -> tuple[Any, Any]:
    """Return the bytes of a pa.BinaryArray that is not empty, and the offsets of its texts in them."""
    offsets = np.frombuffer(column.buffers()[1], np.int32)[column.offset : column.offset + len(column) + 1]
    start, end = int(offsets[0]), int(offsets[-1])
    raw = np.frombuffer(column.buffers()[2], np.uint8)[start:end] if end > start else np.zeros(0, np.uint8)
    return raw, offsets - start if start else offsets


def load_strings(raw: Any, offsets: Any, out: Any, skip: int) -> tuple[Any, Any]:
    """Read texts without zero bytes as integers, without their first `skip` bytes.

    Writes short texts to `out`, and 0 for the others. Returns texts of two integers, as `load_doubles` does, and the
    indexes of longer ones.
    """
    loads = every_eight_bytes(np.concatenate((raw, np.zeros(SHORT, np.uint8))))
    pieces = []
    for first in range(0, len(out), _CHUNK_ROWS):
        cuts = offsets[first : first + _CHUNK_ROWS + 1].astype(np.int64)
        starts = cuts[:-1] + skip
        pieces.append(first + load_short(loads, starts, cuts[1:] - starts, out[first : first + _CHUNK_ROWS]))
    longer = np.concatenate(pieces)
    starts = offsets[longer].astype(np.int64) + skip
    doubles, long = load_doubles(loads, starts, offsets[longer + 1] - starts)
    return doubles, longer[long]


def every_eight_bytes(codes: Any) -> Any:
    """Return a view of an array of bytes with one integer for each position: the eight bytes that begin there."""
    return np.lib.stride_tricks.as_strided(codes[:SHORT].view("<u8"), shape=(len(codes) - SHORT + 1,), strides=(1,))


def load_short(loads: Any, starts: Any, lengths: Any, out: Any) -> Any:
    """Write texts at these positions to `out` as integers, 0 if they are too long. Return the indexes of those."""
    unused = SHORT - lengths
    unused *= 8  # Bits of the loaded eight bytes that are behind the end of the text.
    np.left_shift(loads[starts], unused.view(np.uint64), out=out)  # numpy gives 0 for shifts by 64 or more.
    return np.flatnonzero(unused < 0)


def load_doubles(loads: Any, starts: Any, lengths: Any) -> tuple[Any, Any]:
    """Read texts longer than `SHORT` at these positions as two integers each.

    Returns a table with columns first, last and count (all 1), and the indexes of texts that are longer than `DOUBLE`.
    """
    unused = 8 * (DOUBLE - lengths)
    long = np.flatnonzero(unused < 0)
    if len(long):
        starts, unused = np.delete(starts, long), np.delete(unused, long)
    words = loads[starts], loads[starts + SHORT] << unused.view(np.uint64)
    columns = dict(zip(("first", "last"), map(_scramble, words), strict=True), count=np.ones(len(starts), np.int64))
    return pa.table({name: number_column(column) for name, column in columns.items()}), long


def _scramble(words: Any) -> Any:
    """Map integers to others, one to one.

    Arrow's hash table becomes very slow for texts that count up, such as "key 1000017", because it puts their integers
    into few places.
    """
    words = words * _ODD
    words ^= words >> _HALF
    return words


def _unscramble(scrambled: Any) -> Any:
    """Undo `_scramble`."""
    return (scrambled ^ (scrambled >> _HALF)) * _ODD_INVERSE


def sum_doubles(doubles: Sequence[Any]) -> Any:
    """Join tables with columns first, last and count to one in which each text occurs once."""
    grouped = aggregate(pa.concat_tables(doubles), [("count", "sum")], ["first", "last"])
    return grouped.rename_columns(["first", "last", "count"])


def double_rows(doubles: Any, head: bytes) -> Any:
    """Turn such a table into rows (text, count), with `head` before each text."""
    words = [_unscramble(numbers_of(as_array(doubles.column(name)))) for name in ("first", "last")]
    return make_rows(decode_strings(words, head), as_array(doubles.column("count")))


def count_runs(words: Any) -> tuple[Any, Any]:
    """Return the distinct words except 0, sorted, and how often each occurs. Sorts `words` in place."""
    words.sort()
    starts = np.flatnonzero(words[1:] != words[:-1]) + 1
    starts = np.concatenate(([0], starts)) if words[0] else starts
    return words[starts], np.diff(starts, append=len(words))


def sum_runs(runs: Sequence[tuple[Any, Any]]) -> tuple[Any, Any]:
    """Join pairs (words, counts) to one pair with distinct, sorted words."""
    words = np.concatenate([pair[0] for pair in runs])
    counts = np.concatenate([pair[1] for pair in runs])
    if not len(words):
        return words, counts
    order = np.argsort(words)
    words = words[order]
    starts = np.concatenate(([0], np.flatnonzero(words[1:] != words[:-1]) + 1))
    return words[starts], np.add.reduceat(counts[order], starts)


def decode_strings(words: Sequence[Any], head: bytes) -> Any:
    """Turn integers back into texts, with `head` before each one (pa.binary()).

    `words` has one array for each integer of a text.
    """
    count = len(words[0])
    cells = np.empty((count, len(head) + SHORT * len(words)), np.uint8)
    cells[:, : len(head)] = np.frombuffer(head, np.uint8)
    cuts = np.zeros(count + 1, np.int32)
    for at, integers in enumerate(words):
        letters = integers.astype("<u8", copy=False).view(np.uint8)
        cells[:, len(head) + SHORT * at :][:, :SHORT] = letters.reshape(-1, SHORT)
        cuts[1:] += ((letters != 0).view(np.uint64) * _ONES >> np.uint64(56)).astype(np.int32)  # Adds up eight flags.
    cuts[1:] += len(head)
    np.cumsum(cuts, out=cuts)
    letters = cells.reshape(-1)
    return pa.Array.from_buffers(
        pa.binary(), count, [None, pa.py_buffer(cuts), pa.py_buffer(letters.compress(letters != 0))]
    )


def add_prefix(column: Any, head: bytes) -> Any:
    """Put `head` before each text of a pa.BinaryArray."""
    if not head:
        return column
    return pc.binary_join_element_wise(binary_scalar(head), column, binary_scalar(b""))


def remove_first_byte(column: Any) -> Any:
    """Remove the first byte of each text of a pa.BinaryArray. No text may be empty."""
    raw, offsets = text_bytes(column)
    kept = np.ones(len(raw), bool)
    kept[offsets[:-1]] = False
    cuts = offsets - np.arange(len(offsets), dtype=np.int32)
    return pa.Array.from_buffers(pa.binary(), len(column), [None, pa.py_buffer(cuts), pa.py_buffer(raw[kept])])


def as_array(column: Any) -> Any:
    """Return a column of a table as one array."""
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


_LONG_BYTES_MAX = 1 << 23  # Longer texts are grouped once there are so many bytes.
_FEW_ROWS = 8_000  # For fewer keys, Arrow's hash table is faster than integers.


def count_rows(keys: Any) -> Any:
    """Return rows (key, count) of an encoded key column, in any order."""
    if len(keys) <= _FEW_ROWS:
        return make_rows(*pc.value_counts(keys).flatten())
    counter, head = TextCounter(len(keys)), common_first_byte(keys)
    return counter.take(head) if counter.add_short(keys, len(head)) else group_keys(keys)


class TextCounter:
    """Counts texts in bounded memory: up to `short_max` short texts, and proportional numbers of others.

    Call `add` with columns of texts, and `take` once `full` returns True.
    """

    def __init__(self, short_max: int) -> None:
        self._short_max = short_max
        self._integers: Any = None  # Short texts, not yet counted; 0 for others.
        self._filled = 0  # Used part of this array.
        self._slices: list[Any] = []  # Longer texts, not yet counted.
        self._slices_bytes = 0
        self._pairs: list[Any] = []  # Texts of two integers, not yet counted.
        self._pairs_bytes = 0
        self._short: list[tuple[Any, Any]] = []  # Counted: distinct texts as integers, and counts.
        self._doubles: list[Any] = []  # Counted: tables from `sum_doubles`.
        self._long: list[Any] = []  # Counted: rows (text, count) of longer texts.
        self._are_disjoint = True  # No text is in two of these three lists.
        self._rows = 0  # Length of the three lists together.
        self._empty = 0

    def add(self, texts: Any) -> None:
        """Count a pa.BinaryArray without nulls that is not empty."""
        if not self.add_short(texts):
            self._are_disjoint = False
            self.add_long(texts)
            self._group()  # User code may own the memory of `texts` and write to it again.

    def add_short(self, texts: Any, skip: int = 0) -> bool:
        """Count texts if most of them fit into integers, without their first byte if `skip` is 1.

        Otherwise count none and return False.
        """
        raw, offsets = text_bytes(texts)
        sizes = np.diff(offsets)
        if np.count_nonzero(sizes > skip + DOUBLE) * 2 > len(sizes) or not raw.all():
            return False
        self._empty += int(np.count_nonzero(sizes == skip))
        doubles, long = load_strings(raw, offsets, self.room(len(sizes)), skip)
        self.add_doubles(doubles)
        if len(long):
            others = texts.take(number_column(long))
            self.add_long(remove_first_byte(others) if skip else others)
        return True

    def room(self, count: int) -> Any:
        """Return an array for `count` short texts as integers. The caller fills it; 0 is not counted."""
        if self._integers is None:
            self._integers = np.empty(self._short_max, np.uint64)
        if self._filled + count > len(self._integers):
            self._sort()
            if count > len(self._integers):
                self._integers = np.empty(count, np.uint64)
        self._filled += count
        return self._integers[self._filled - count : self._filled]

    def add_doubles(self, doubles: Any) -> None:
        """Count texts of two integers, as `load_doubles` returns them."""
        if len(doubles):
            self._pairs.append(doubles)
            self._pairs_bytes += doubles.nbytes
        if self._pairs_bytes >= 8 * self._short_max:
            self._group_doubles()

    def add_long(self, texts: Any) -> None:
        """Count a pa.BinaryArray of texts that do not fit into integers."""
        if len(texts):
            self._slices.append(texts)
            self._slices_bytes += texts.nbytes
        if self._slices_bytes >= _LONG_BYTES_MAX:
            self._group()

    def full(self) -> bool:
        """Return True if there are so many distinct texts that the caller should take them."""
        if self._rows < self._short_max // 2:
            return False
        self._fold()
        return self._rows > self._short_max // 4

    def take(self, head: bytes = b"") -> Any:
        """Return rows (text, count) of all texts since the last call, with `head` before each text.

        Each text occurs once. Rows are in any order.
        """
        self._sort()
        self._group_doubles()
        self._group()
        self._fold()
        rows = [make_rows(decode_strings([texts], head), number_column(counts)) for texts, counts in self._short]
        rows += [double_rows(texts, head) for texts in self._doubles]
        rows += [make_rows(add_prefix(each.column("key"), head), each.column("value")) for each in self._long]
        if self._empty:
            rows.append(make_rows(binary_column([head]), number_column(np.array([self._empty], np.int64))))
        are_disjoint, self._are_disjoint = self._are_disjoint, True
        self._short, self._doubles, self._long, self._rows, self._empty = [], [], [], 0, 0
        joined = concat_rows(rows or [make_rows(pa.nulls(0, pa.binary()), pa.nulls(0, pa.int64()))])
        return joined if are_disjoint else _summed([joined])

    def _sort(self) -> None:
        """Count the short texts that wait."""
        if self._filled:
            self._short.append(count_runs(self._integers[: self._filled]))
            self._rows += len(self._short[-1][0])
            self._filled = 0

    def _group_doubles(self) -> None:
        """Count the texts of two integers that wait."""
        if self._pairs:
            self._doubles.append(sum_doubles(self._pairs))
            self._rows += len(self._doubles[-1])
            self._pairs, self._pairs_bytes = [], 0

    def _group(self) -> None:
        """Count the longer texts that wait."""
        if self._slices:
            self._long.append(group_keys(pa.chunked_array(self._slices)))
            self._rows += len(self._long[-1])
            self._slices, self._slices_bytes = [], 0

    def _fold(self) -> None:
        if len(self._short) > 1:
            self._short = [sum_runs(self._short)]
        if len(self._doubles) > 1:
            self._doubles = [sum_doubles(self._doubles)]
        if len(self._long) > 1:
            self._long = [_summed(self._long)]
        self._rows = sum(len(texts) for texts, _ in self._short) + sum(map(len, self._doubles + self._long))


def _summed(rows: Sequence[Any]) -> Any:
    """Join rows of counts to one batch in which each text occurs once."""
    grouped = aggregate(pa.Table.from_batches(rows), [("value", "sum")])
    return make_rows(as_array(grouped.column("key")), as_array(grouped.column("value_sum")))
