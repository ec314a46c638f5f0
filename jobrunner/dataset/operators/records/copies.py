"""Buffering the results of a function, which may change and yield the same object again."""

from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from jobrunner.data.formats.lazy_imports import object_reuse
from jobrunner.dataset.operators.origins import yield_buffered
from jobrunner.engine.functions.context import task

if TYPE_CHECKING:
    from jobrunner.data.columns.object_reuse import CopiedRecords

BATCH_RECORDS = 4_096  # The default size of a batch that is made from records.
_BATCH_BYTES = 8 << 20  # A batch of large records ends at about this size.
_MODEL_BATCH_BYTES = 3 << 29  # 1.5 GiB, which Arrow's offsets of 32 bits still reach.

# The size is estimated from one record in this many. It is odd, in case large and small records alternate.
_SIZE_SAMPLE_INTERVAL = 31


class RecordBuffer(Protocol):
    """The methods of `CopiedRecords` with which it is filled."""

    def extend(self, records: Iterable[Any]) -> None: ...

    def __len__(self) -> int: ...

    def last_bytes(self) -> int: ...


_Buffer = TypeVar("_Buffer", bound=RecordBuffer)


def sized_batch_bytes() -> int:
    """Return the size at which a batch ends before it has the rows that were asked for. A GPU needs full batches."""
    context = task()
    has_gpu = context.plan.stage(context.stage).resources.milli_gpus
    return _MODEL_BATCH_BYTES if has_gpu else 2 * context.buffer_bytes


def copied_lists(
    records: Iterator[object],
    size: int | None = None,
    *,
    first_size: int = BATCH_RECORDS,
    used: Container[object] | None = None,
    as_dicts: bool = True,
) -> Iterator["CopiedRecords"]:
    """Yield `CopiedRecords` of `size` records, or fewer if those are large. By default, the size doubles each time."""
    return filled_buffers(records, partial(object_reuse.CopiedRecords, used, as_dicts=as_dicts), size, first_size)


def filled_buffers(
    records: Iterator[object],
    new_buffer: Callable[[], _Buffer],
    size: int | None = None,
    first_size: int = BATCH_RECORDS,
) -> Iterator[_Buffer]:
    """Like `copied_lists`, for any kind of buffer."""
    bytes_max = sized_batch_bytes() if size else _BATCH_BYTES
    length = size or first_size
    while True:
        copies = new_buffer()
        count = buffered_bytes = 0
        while count < length and buffered_bytes < bytes_max:
            copies.extend(islice(records, min(length - count, _SIZE_SAMPLE_INTERVAL, count + 1)))
            if not (added := len(copies) - count):
                break
            count += added
            buffered_bytes += copies.last_bytes() * added

        if not count:
            return
        # A single record is not buffered, so errors can keep their exact positions.
        yield from [copies] if size == 1 else yield_buffered(copies)
        length = size or min(2 * length, BATCH_RECORDS)
