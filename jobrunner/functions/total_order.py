"""`TotalOrder()` gives each reducer a range of keys, so that all parts together are one sorted sequence.

    input ─► sample of records ─► map ─► encoded keys ─► cut_points ─► plan ─► every map attempt

The client takes the sample once, before it submits the job, and stores the cut points in the plan. So all attempts cut
at the same keys. Users' modules import this module, so it must not import numpy or pyarrow.

Source: O'Malley, TeraByte Sort on Apache Hadoop, 2008 (sampled cut points).
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

CUT_BYTES_MAX = 1_024  # Longer keys are shortened, which is just as good for a cut.


class TotalOrder(msgspec.Struct, frozen=True):
    """Partition by ranges of keys. All keys of a reducer come before those of the next one.

    The ranges come from a sample of about 20,000 keys, so parts differ a little in size. All rows of a key go to one
    reducer. If one key has more rows than a whole part, some of the next parts are empty.
    """


def cut_points(encoded: Iterable[bytes], reducers: int) -> list[bytes]:
    """Return the `reducers` - 1 keys at which reducers 1, 2 ... begin, from a sample of encoded keys."""
    ordered = sorted(encoded)
    if not ordered:
        return [b"\xff"] * (reducers - 1)
    return [ordered[number * len(ordered) // reducers][:CUT_BYTES_MAX] for number in range(1, reducers)]


def cut_order(keys: Any, order: Any, cuts: Sequence[bytes], *, composite: bool) -> list[int]:
    """Return for each cut how many rows come before it. `order` has the sorted row numbers of the column `keys`."""
    if composite:  # Cuts must be encoded like the keys inside composite keys.
        cuts = [cut.replace(b"\x00", b"\x00\xff") + b"\x00" for cut in cuts]
    view = _Ordered(keys, order)
    positions, start = [], 0
    for cut in cuts:
        start = bisect_left(view, cut, start)
        positions.append(start)
    return positions


class _Ordered:
    """A column in sorted order, as a sequence for bisect. Only rows that bisect looks at become Python objects."""

    def __init__(self, keys: Any, order: Any) -> None:
        self._keys = keys
        self._order = order

    def __len__(self) -> int:
        return len(self._order)

    def __getitem__(self, position: int) -> bytes:
        key: bytes = self._keys[int(self._order[position])].as_py()
        return key
