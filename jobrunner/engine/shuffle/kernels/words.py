"""Vectorized word splitting and counting: `count_words()` and `split_words()`.

    job = Job(map=count_words(), reduce=Sum())

    @batch
    def words(lines: pa.RecordBatch) -> pa.RecordBatch:
        return pa.record_batch({"key": split_words(lines["line"])})

    job = Job(map=words, reduce=Count())

Words are separated by Unicode whitespace, as in `str.split()`. `count_words()` processes whole blocks of text without
splitting them into lines:

    block ─► word boundaries ─┬─► up to 8 bytes: one integer each ─┬─► counts ─► table
                              └─► longer: slices ──────────────────┘

shuffle/kernels/key_counts.py explains why words are packed into integers. numpy and pyarrow are imported lazily,
because clients also import this module.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from jobrunner.engine.functions.decorators import blocks

if TYPE_CHECKING:
    import numpy as np
    import pyarrow as pa

    from jobrunner.engine.shuffle.kernels.key_counts import TextCounter
    from jobrunner.support.encoding.arrow import Bytes, Integers

_BLANK = ord(" ")
_NEWLINE = ord("\n")
_RARE_SPACES = b"\t\v\f\r\x1c\x1d\x1e\x1f"
_SPACES = bytes.maketrans(b"\n" + _RARE_SPACES, b" " * (1 + len(_RARE_SPACES)))
_UNICODE_SPACES = [
    chr(code).encode() for code in (0x85, 0xA0, 0x1680, *range(0x2000, 0x200B), 0x2028, 0x2029, 0x202F, 0x205F, 0x3000)
]

_SHORT_MAX = 1 << 21  # Number of short words to buffer before counting.
_CHUNK_BYTES = 1 << 17  # Small enough that a chunk and its derived arrays fit in the CPU cache.


def count_words() -> "WordCounter":
    """Return a map function from text to (word, count) pairs, for reduce=Sum()."""
    return WordCounter()


def split_words(texts: "pa.Array | pa.ChunkedArray") -> "pa.StringArray":
    """Split each string of a column like `str.split()`, and return all words as one flat array. Nulls are skipped."""
    import numpy as np
    import pyarrow as pa
    import pyarrow.compute as pc

    from jobrunner.support.encoding.arrow import cast_bytes

    if isinstance(texts, pa.ChunkedArray):
        return pa.concat_arrays([pa.array([], pa.string()), *map(split_words, texts.chunks)])
    texts = cast_bytes(texts, pa.string()).drop_null()
    all_of_them = pa.ListArray.from_arrays(pa.array([0, len(texts)], pa.int32()), texts)
    joined = pc.binary_join(all_of_them, "\n")[0].as_buffer()
    codes = np.frombuffer(joined, np.uint8)
    if not len(codes):
        return pa.array([], pa.string())
    if codes.max() < 128 and _has_only_simple_whitespace(codes):
        return _words(joined.to_pybytes(), np.less_equal)
    return _words(_replace_unicode_spaces(joined.to_pybytes()).translate(_SPACES), np.equal)


def _words(text: bytes, is_space: "np.ufunc") -> "pa.StringArray":
    """Split text whose only whitespace is spaces and newlines, which `is_space(codes, _BLANK)` must identify."""
    import numpy as np
    import pyarrow as pa

    codes = np.frombuffer(text, np.uint8)
    ends = []
    gone = 0  # The spaces so far, which the result does not contain.
    for start in range(0, len(codes), _CHUNK_BYTES):
        cuts = np.flatnonzero(is_space(codes[start : start + _CHUNK_BYTES], _BLANK))
        cuts += np.arange(start - gone, start - gone - len(cuts), -1)  # Their positions among the letters.
        ends.append(cuts)
        gone += len(cuts)
    bounds = np.concatenate([[0], *ends, [len(codes) - gone]], dtype=np.int32, casting="same_kind")
    is_word = bounds[1:] != bounds[:-1]
    if not is_word.all():
        bounds = bounds[np.concatenate(([True], is_word))]
    letters = text.translate(None, b" \n")
    return pa.Array.from_buffers(pa.string(), len(bounds) - 1, [None, pa.py_buffer(bounds), pa.py_buffer(letters)])


def _replace_unicode_spaces(block: bytes) -> bytes:
    """Replace all non-ASCII whitespace with spaces."""
    if not block.isascii():
        for space in _UNICODE_SPACES:
            if space in block:
                block = block.replace(space, b" ")
    return block


def _has_only_simple_whitespace(codes: "Bytes") -> bool:
    """Return whether spaces and newlines are the only whitespace or control characters in the text."""
    import numpy as np

    return int(np.count_nonzero(codes < _BLANK)) == int(np.count_nonzero(codes == _NEWLINE))


@blocks
class WordCounter:
    """A map function that takes complete lines of valid UTF-8 as bytes, and returns tables of keys and values.

    It returns a table whenever its buffer is full, and a final one at the end of the split.
    """

    def __init__(self) -> None:
        self._counter: TextCounter | None = None

    def __call__(self, block: bytes) -> "pa.Table | None":
        import numpy as np
        import pyarrow as pa

        from jobrunner.engine.shuffle.kernels.key_counts import TextCounter, load_doubles, load_short

        if self._counter is None:
            self._counter = TextCounter(_SHORT_MAX)
        text = _Text(block)
        if text.has_zeros:
            self._counter.add(_words(text.bytes, np.equal).view(pa.binary()))
        else:
            starts = []
            ends = []
            for before, after in text.bounds():
                first = before + 1
                long = load_short(text.eight_bytes, first, after - first, self._counter.reserve(len(first)))
                starts.append(first[long])
                ends.append(after[long])
            first = np.concatenate(starts)
            after = np.concatenate(ends)
            doubles, long = load_doubles(text.eight_bytes, first, after - first)
            self._counter.add_doubles(doubles)
            self._counter.add_long(text.slices(first[long], after[long]))
        if not self._counter.full():
            return None
        return self._take_counts()

    def close(self) -> "pa.Table | None":
        """Return the remaining counts."""
        if self._counter is None:
            return None
        return self._take_counts()

    def _take_counts(self) -> "pa.Table":
        import pyarrow as pa

        assert self._counter is not None
        rows = self._counter.take()
        return pa.table({"key": rows["key"].view(pa.string()), "value": rows["value"]})


class _Text:
    """A block of text padded with spaces, and the positions of its words."""

    def __init__(self, block: bytes) -> None:
        import numpy as np

        from jobrunner.engine.shuffle.kernels.key_counts import SHORT, every_eight_bytes

        # The trailing padding keeps 8-byte loads in bounds.
        self.bytes = b" " + _replace_unicode_spaces(block) + b" " * SHORT
        self.codes = np.frombuffer(self.bytes, np.uint8)
        self._only_spaces = _has_only_simple_whitespace(self.codes)
        self.has_zeros = not self._only_spaces and b"\x00" in block
        if not self._only_spaces:
            self.bytes = self.bytes.translate(_SPACES)
            self.codes = np.frombuffer(self.bytes, np.uint8)
        self.eight_bytes = every_eight_bytes(self.codes)

    def bounds(self) -> Iterator[tuple["Integers", "Integers"]]:
        """Yield the positions of the spaces before and after each word. Adjacent spaces delimit an empty word."""
        import numpy as np

        is_space = np.less_equal if self._only_spaces else np.equal
        last = 0
        stop = len(self.eight_bytes)
        for start in range(1, stop, _CHUNK_BYTES):
            spaces = is_space(self.codes[start : min(start + _CHUNK_BYTES, stop)], _BLANK).nonzero()[0]
            if len(spaces):
                bounds = np.concatenate(([last - start], spaces))
                bounds += start
                yield bounds[:-1], bounds[1:]
                last = int(bounds[-1])

    def slices(self, starts: "Integers", ends: "Integers") -> "pa.BinaryArray":
        """Return the words at these positions."""
        import numpy as np
        import pyarrow as pa

        from jobrunner.support.encoding.arrow import number_column

        count = len(starts)
        cuts = np.empty(2 * count + 1, np.int32)  # Alternating word and gap offsets.
        cuts[0:-1:2] = starts
        cuts[1::2] = ends
        cuts[-1] = len(self.bytes)
        both = pa.Array.from_buffers(pa.binary(), 2 * count, [None, pa.py_buffer(cuts), pa.py_buffer(self.bytes)])
        return both.take(number_column(np.arange(0, 2 * count, 2)))
