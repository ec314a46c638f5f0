"""Finds skewed partitions: those much larger than the median, which would be reduced last.

When all maps are done, a skewed partition of a built-in reducer is split. Each merge task folds the output of some maps
into one block. The reduce task reads these blocks instead of the map output:

    map 0..3 ─► merge 0 ─┐
    map 4..7 ─► merge 1 ─┴► reduce 5         all other reduces: map 0..7 ─► reduce

How a partition is split depends only on the reported sizes and on the job's SplitRule, so every master splits it alike.
"""

import msgspec

from jobrunner.ids import StageName
from jobrunner.protocol.values import SHOWN_MAX, JobSkew, KeyWeight, ShownPartition, SplitRule, Weights

SPLIT_MAX = 16  # Partitions of one stage that are split.
_PARTITIONS_KEPT, _KEYS_KEPT = 256, 64  # Per stage. There may be twice as many before `add` drops the smallest.
_MERGES = "-parts"


def merges_name(reduces: StageName) -> StageName:
    """Name the merge stage that belongs to a reduce stage."""
    return StageName(reduces + _MERGES)


def reduces_name(merges: StageName) -> StageName:
    """Name the reduce stage that reads the output of a merge stage."""
    return StageName(merges.removesuffix(_MERGES))


class PartitionSizes(msgspec.Struct):
    """Sizes of partitions and keys, summed over the map tasks of a stage. Each task counts once.

    Only the largest partitions and keys are kept, so memory does not grow with their number.
    """

    bytes: dict[int, int] = msgspec.field(default_factory=dict)
    rows: dict[int, int] = msgspec.field(default_factory=dict)
    keys: dict[str, int] = msgspec.field(default_factory=dict)  # Rows of each key.
    total_bytes: int = 0
    usual: int | None = None  # Result of `usual_bytes`, saved by `keep_shown`, which drops what it was computed from.

    def add(self, weights: Weights, total_bytes: int) -> None:
        """Add what one map task reported."""
        self.total_bytes += total_bytes
        for one in weights.partitions:
            self.bytes[one.partition] = self.bytes.get(one.partition, 0) + one.bytes
            self.rows[one.partition] = self.rows.get(one.partition, 0) + one.rows
        for key in weights.keys:
            self.keys[key.key] = self.keys.get(key.key, 0) + key.rows
        if len(self.bytes) > 2 * _PARTITIONS_KEPT or len(self.keys) > 2 * _KEYS_KEPT:
            self._keep_largest(_PARTITIONS_KEPT, _KEYS_KEPT)

    def _keep_largest(self, partitions: int, keys: int) -> None:
        self.bytes = {partition: self.bytes[partition] for partition in self.largest()[:partitions]}
        self.rows = {partition: self.rows[partition] for partition in self.bytes}
        self.keys = dict(self._largest_keys()[:keys])

    def keep_shown(self, partitions: int) -> None:
        """Drop all that `status` does not show. The job has ended."""
        self.usual = self.usual_bytes(partitions)
        self._keep_largest(SHOWN_MAX, SHOWN_MAX)

    def usual_bytes(self, partitions: int) -> int:
        """Return the size of the median partition.

        Maps report only their largest partitions. If the unreported bytes, spread over the unknown partitions, give
        more than the median, return that.
        """
        if self.usual is not None:
            return self.usual
        known = sorted(self.bytes.values())
        unknown = max(0, partitions - len(known))
        rest = max(0, self.total_bytes - sum(known)) // unknown if unknown else 0
        middle = (len(known) + unknown - 1) // 2 - unknown  # Unknown partitions count as empty.
        return max(known[middle] if middle >= 0 else 0, rest)

    def shown(self, partitions: int, splits: dict[int, tuple[int, int]]) -> JobSkew:
        """Return what `status` shows. `splits` is the result of the method `splits`."""
        largest = [
            ShownPartition(p, self.bytes[p], self.rows[p], splits.get(p, (0, 0))[1]) for p in self.largest()[:SHOWN_MAX]
        ]
        keys = [KeyWeight(*item) for item in self._largest_keys()[:SHOWN_MAX]]
        return JobSkew(self.usual_bytes(partitions), largest, keys)

    def splits(self, rule: SplitRule, *, partitions: int, maps: int) -> dict[int, tuple[int, int]]:
        """Return, for each partition to split, the number of its first merge task and how many it gets."""
        usual = self.usual_bytes(partitions)
        merge_bytes = max(1, usual, rule.bytes_min // rule.factor)
        splits: dict[int, tuple[int, int]] = {}
        first = 0
        for partition in self.largest()[:SPLIT_MAX]:
            if partition < 0:  # Older versions have logged any number.
                continue
            size = self.bytes[partition]
            merges = min(rule.parts_max, maps, -(-size // merge_bytes))
            if size < max(rule.bytes_min, rule.factor * usual) or merges < 2:
                break
            splits[partition] = (first, merges)
            first += merges
        return splits

    def largest(self) -> list[int]:
        """Return the known partitions, the largest first."""
        return sorted(self.bytes, key=lambda partition: (-self.bytes[partition], partition))

    def _largest_keys(self) -> list[tuple[str, int]]:
        return sorted(self.keys.items(), key=lambda item: (-item[1], item[0]))
