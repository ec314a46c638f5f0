"""Range partitioning with `TotalOrder()`, which makes the concatenated output parts globally sorted.

    input ─► sample of records ─► map ─► encoded keys ─► choose_range_bounds ─► plan ─► every map attempt

The client samples the input once before submission and stores the bounds in the plan, so all attempts use the same
boundaries. User modules import this module, so it must not import numpy or pyarrow.

Source: O'Malley, TeraByte Sort on Apache Hadoop, 2008 (sampled range bounds).
"""

from collections.abc import Iterable

import msgspec

# Longer keys are truncated, since a prefix is an equally valid range bound.
BOUND_BYTES_MAX = 1_024

# With this sample size, the largest of thousands of parts is about 1.5 times the mean.
SAMPLE_KEYS_PER_PARTITION = 64

# Once a sample is sorted, this many evenly spaced keys per partition are enough.
SORTED_KEYS_PER_PARTITION = 4

_TASK_KEYS_MIN = 16
_TASK_KEYS_MAX = 65_536

# Odd, so that the multiples of consecutive numbers differ modulo any power of two.
_OFFSET_MULTIPLIER = 0x9E3779B1


class TotalOrder(msgspec.Struct, frozen=True):
    """A range partitioner: all keys of one reducer sort before those of the next.

    The ranges are derived from a sample that grows with the number of reducers, so part sizes vary slightly. All rows
    of a key go to the same reducer. If one key has more rows than a whole part, some of the following parts are empty.
    """


def task_sample_size(*, tasks: int, reducers: int, stage_keys: int, default_size: int) -> int:
    """Return how many keys a task samples. The total is at most `stage_keys`, unless that is too few per part."""
    size_for_stage = min(default_size, stage_keys // tasks)
    size_for_reducers = min(-(-SAMPLE_KEYS_PER_PARTITION * reducers // tasks), _TASK_KEYS_MAX)
    return max(size_for_stage, size_for_reducers, _TASK_KEYS_MIN)


class StrideSampler:
    """Samples every `stride`-th row of a stream of unknown length, keeping one to two times `target_size` rows.

    Each `task_number` starts at a different row. Otherwise tasks with sorted rows would sample the same few quantiles.
    """

    def __init__(self, target_size: int, task_number: int = 0) -> None:
        self.stride = 1
        self._target_size = target_size
        self._offset = task_number * _OFFSET_MULTIPLIER  # A row is chosen if its number equals this, modulo the stride.
        self._rows_seen = 0

    def advance(self, rows: int) -> tuple[slice, range]:
        """Advance by `rows`. Return the slice of the sample to keep, and the indices of the new rows to add to it."""
        old_stride = self.stride
        while (self._rows_seen + rows) // self.stride > 2 * self._target_size:
            self.stride *= 2
        retained = slice(self._offset % self.stride // old_stride, None, self.stride // old_stride)
        chosen = range((self._offset - self._rows_seen) % self.stride, rows, self.stride)
        self._rows_seen += rows
        return retained, chosen


def choose_range_bounds(encoded: Iterable[bytes], reducers: int) -> list[bytes]:
    """Return the `reducers` - 1 lower bounds of reducers 1, 2, ..., given a sample of encoded keys."""
    ordered = sorted(encoded)
    if not ordered:
        return [b"\xff"] * (reducers - 1)
    return [ordered[number * len(ordered) // reducers][:BOUND_BYTES_MAX] for number in range(1, reducers)]
