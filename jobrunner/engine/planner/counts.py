"""The split size and the number of reducers that follow from the size of a job's input.

    input     split     maps      reducers (at least)
    100 GB    32 MiB    2,981     94
    1 TB      256 MiB   3,726     466
    10 TB     512 MiB   18,627    2,329
    100 TB    512 MiB   186,265   23,284

A shuffle has one block for each map and reducer, so both map and reduce tasks get larger as the input grows. Otherwise
the number of blocks would grow quadratically. The size alone gives a plan that works on any cluster, even one without
workers yet. A cluster with many slots may get more tasks, but never fewer.
"""

from collections.abc import Callable

from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.settings.structs import InputSection

# Splits grow only while each slot gets this many, so that the last task is short.
SPLITS_PER_SLOT = 4

# Beyond this many tasks in a stage, larger tasks are preferred to more of them.
STAGE_TASKS = 4_096

_SPLIT_BYTES = InputSection().split_bytes

# A larger split would make a task too expensive to lose.
_LARGE_SPLIT_BYTES = 512 << 20

# Python takes about a second to shuffle such a split, far longer than to start a task.
_SMALL_SPLIT_BYTES = 4 << 20

_SMALL_INPUT_SPLITS = 4

# Plan for 1/4 of limits.tasks_max, because the remainders of files add more splits.
TASKS_MAX_DIVISOR = 4

_REDUCER_BYTES_MIN = 1 << 30
_SPLITS_PER_REDUCER = 8


def split_bytes_for(input_bytes: int, *, slots: Callable[[], int], tasks_max: int) -> int:
    """Return the default split size for an input. `slots` is called only for a large one."""
    size = _SPLIT_BYTES
    while size < _LARGE_SPLIT_BYTES and divide_up(input_bytes, size) > STAGE_TASKS:
        if divide_up(input_bytes, 2 * size) < SPLITS_PER_SLOT * slots():
            break
        size *= 2
    while divide_up(input_bytes, size) > max(1, tasks_max // TASKS_MAX_DIVISOR):
        size *= 2
    return size


def small_split_bytes(input_bytes: int) -> int:
    """Return the split size for maps without a combiner. They are slow, so even a small input gets several splits.

    The size does not depend on the slots, so that a resumed run has the same splits on any cluster.
    """
    size = _SPLIT_BYTES
    if input_bytes < 2 * _SMALL_SPLIT_BYTES:
        return size
    while size > _SMALL_SPLIT_BYTES and divide_up(input_bytes, size) < _SMALL_INPUT_SPLITS:
        size //= 2
    return size


def default_reducers(input_bytes: int, *, slots: int, tasks_max: int, earlier: int = 0) -> int:
    """Return the default number of reducers: the smallest multiple of `slots` that is enough for the input.

    `earlier` is the number of reducers of the run that is being resumed, or 0. It is kept unless the input needs more
    than twice as many, because any other number would discard all map output.
    """
    split_bytes = split_bytes_for(input_bytes, slots=lambda: 0, tasks_max=tasks_max)
    reducer_bytes = max(_REDUCER_BYTES_MIN, _SPLITS_PER_REDUCER * split_bytes)
    reducers_min = max(1, divide_up(input_bytes, reducer_bytes))
    if 2 * earlier >= reducers_min:
        return min(earlier, tasks_max)
    wave = max(1, slots)
    return min(divide_up(reducers_min, wave) * wave, tasks_max)
