"""Memory-hungry jobs for memory.py. Each input line is a numeric seed."""

from collections.abc import Iterator
from itertools import repeat

import pyarrow as pa

from jobrunner import Collect, Count, Job, Sum, batch, param

_ROWS = 500_000  # Pairs per line, for the jobs that emit many.


def one_key(line: str) -> Iterator[tuple[str, int]]:
    """Emit the same key `_ROWS` times, with unordered values."""
    first = int(line) * _ROWS
    return zip(repeat("heavy"), ((first + i) * 7919 % 1_000_003 for i in range(_ROWS)), strict=False)


def add_up(key: str, values: Iterator[int]) -> Iterator[tuple[str, int]]:
    """Sum values without a built-in reducer."""
    yield key, sum(values)


def check_order(key: str, values: Iterator[int]) -> Iterator[tuple[str, int]]:
    """Count the values, checking that they are sorted."""
    last = count = 0
    for value in values:
        assert value >= last, f"{value} after {last}"
        last, count = value, count + 1
    yield key, count


def many_keys(line: str) -> Iterator[tuple[str, int]]:
    """Emit `_ROWS` keys that are unique to this line."""
    first = int(line) * _ROWS
    return zip(map("key {}".format, range(first, first + _ROWS)), repeat(1), strict=False)


def length(line: str) -> Iterator[tuple[str, int]]:
    """Emit one small pair per line, regardless of its length."""
    yield "bytes", len(line)


def amplify(line: str) -> Iterator[tuple[str, str]]:
    """Emit the line a hundred times over."""
    return zip(map("{:02}".format, range(100)), repeat(line), strict=False)


def lengths(key: str, values: Iterator[str]) -> Iterator[tuple[str, int]]:
    """Emit the total size of a key's values."""
    yield key, sum(map(len, values))


def huge(line: str) -> Iterator[tuple[str, bytes]]:
    """Emit a few small values, followed by an unexpected one of `mib` MiB."""
    for number in range(3_000):
        yield f"small {number}", b"x"
    yield "huge", bytes(param("mib", default=32) << 20)


@batch
def huge_batch(lines: pa.RecordBatch) -> pa.Table:
    """Return `rows` rows at once, each of at least 100 bytes."""
    rows = param("rows", default=4_000_000)
    return pa.table({"key": pa.array(range(rows)), "value": pa.array(["v" * 100] * rows)})


one_key_generator = Job(map=one_key, reduce=add_up)
one_key_sum = Job(map=one_key, reduce=Sum())
one_key_collect = Job(map=one_key, reduce=Collect())
one_key_sorted = Job(map=one_key, reduce=check_order, sort_values=True)
many_keys_count = Job(map=many_keys, reduce=Count())
many_keys_generator = Job(map=many_keys, reduce=add_up)
long_line = Job(map=length, reduce=Sum())
small_files = Job(map=length, reduce=Sum())
amplified = Job(map=amplify, reduce=lengths)
huge_values = Job(map=huge, reduce=lengths)
huge_batches = Job(map=huge_batch, reduce=lengths)
