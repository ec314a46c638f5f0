"""`@batch` and `@whole_split` mark map functions that are not called for each record.

    @batch
    def words(lines: pa.RecordBatch) -> pa.RecordBatch | pa.Table: ...

The function is called with some megabytes of lines, in a column `line` (string). It returns a table with columns `key`
and `value`, of any Arrow type that converts to keys and values, or None for nothing. With reduce=Count(), `value` is
optional. How lines are cut into batches depends only on the input.

    @whole_split
    def totals(lines: Iterator[str]) -> Iterator[tuple[str, int]]: ...

The function is called once for each task, with all records of the split, and gives pairs at any time. This saves a call
for each record. What the function keeps between records must fit into the memory of the attempt.

Users' modules import this module, so it must not import anything heavy.
"""

from typing import Any, TypeVar

_MARK = "__jobrunner_batch__"
_BLOCKS_MARK = "__jobrunner_blocks__"
_SPLIT_MARK = "__jobrunner_whole_split__"

Function = TypeVar("Function")


def batch(function: Function) -> Function:
    """Mark a map function, or a class with `__call__`, as a function of record batches."""
    setattr(function, _MARK, True)
    return function


def is_batch(function: Any) -> bool:
    return getattr(function, _MARK, False) is True


def whole_split(function: Function) -> Function:
    """Mark a map function, or a class with `__call__`, as a function of all records of a split."""
    setattr(function, _SPLIT_MARK, True)
    return function


def takes_split(function: Any) -> bool:
    return getattr(function, _SPLIT_MARK, False) is True


def blocks(function: Function) -> Function:
    """Like `batch`, but the function gets the bytes of whole lines: valid UTF-8 as in the file, never empty."""
    setattr(function, _BLOCKS_MARK, True)
    return batch(function)


def takes_blocks(function: Any) -> bool:
    return getattr(function, _BLOCKS_MARK, False) is True
