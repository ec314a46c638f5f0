"""Range partitioning with `TotalOrder()`, which makes the concatenated output parts globally sorted.

    input ─► sample of records ─► map ─► encoded keys ─► cut_points ─► plan ─► every map attempt

The client samples the input once before submission and stores the cut points in the plan, so all attempts use the same
boundaries. User modules import this module, so it must not import numpy or pyarrow.

Source: O'Malley, TeraByte Sort on Apache Hadoop, 2008 (sampled cut points).
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    import pyarrow as pa

    from jobrunner.encoding.arrow import Integers

CUT_BYTES_MAX = 1_024  # Longer keys are truncated, since a prefix is an equally valid cut point.


class TotalOrder(msgspec.Struct, frozen=True):
    """A range partitioner: all keys of one reducer sort before those of the next.

    The ranges are derived from a sample of about 20,000 keys, so part sizes vary slightly. All rows of a key go to the
    same reducer. If one key has more rows than a whole part, some of the following parts are empty.
    """


def cut_points(encoded: Iterable[bytes], reducers: int) -> list[bytes]:
    """Return the `reducers` - 1 lower bounds of reducers 1, 2, ..., given a sample of encoded keys."""
    ordered = sorted(encoded)
    if not ordered:
        return [b"\xff"] * (reducers - 1)
    return [ordered[number * len(ordered) // reducers][:CUT_BYTES_MAX] for number in range(1, reducers)]


def cut_order(keys: "pa.Array", order: "Integers", cuts: Sequence[bytes], *, composite: bool) -> list[int]:
    """Return the number of rows before each cut. `order` holds the indices that sort the column `keys`."""
    if composite:  # Cuts must be escaped like the elements of composite keys.
        cuts = [cut.replace(b"\x00", b"\x00\xff") + b"\x00" for cut in cuts]
    view = _Ordered(keys, order)
    positions = []
    start = 0
    for cut in cuts:
        start = bisect_left(view, cut, start)
        positions.append(start)
    return positions


class _Ordered:
    """A sorted view of a column for bisect. Only the rows that bisect probes are converted to Python objects."""

    def __init__(self, keys: "pa.Array", order: "Integers") -> None:
        self._keys = keys
        self._order = order

    def __len__(self) -> int:
        return len(self._order)

    def __getitem__(self, position: int) -> bytes:
        key: bytes = self._keys[int(self._order[position])].as_py()
        return key
