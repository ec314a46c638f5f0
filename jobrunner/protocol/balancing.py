"""The input of each reduce task, chosen by the sizes of the partitions once all maps are done.

Maps write as many partitions as the plan has reduce tasks. Each task then gets a *slice*: a range of partitions from a
range of maps.

    partition   0     1     2 (a hot key)   3     4
    map 0..3  ┌───────────┬───────────────┬───────────┐
              │  task 0   │    task 1     │  task 3   │
    map 4..7  │           ├───────────────┤           │
              │           │    task 2     │           │
              └───────────┴───────────────┴───────────┘

The rows of one key are split across tasks only if the reduce function allows it. In a join, one side is split, and
every task reads the whole other side.

The job's output does not depend on the slices, so the sizes may be estimates. These functions are used both by the
masters and by inline runs, which have no cluster.

Source: the adaptive query execution of Apache Spark 3 (coalesced partitions and skew joins).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from heapq import nsmallest
from itertools import accumulate, pairwise
from operator import attrgetter

import msgspec

from jobrunner.protocol.client import Edge, EdgeKind, StageSpec
from jobrunner.protocol.values import (
    PARTITIONS_MAX,
    ROW_COST_BYTES,
    SHOWN_MAX,
    BalancingRule,
    PartitionShare,
    Value,
    Weights,
)
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.ids import StageName

# Limits per stage. At twice these counts, `add` drops the smallest entries. Until then, report order has no effect.
_TRACKED_PARTITIONS_MAX = 16_384
_TRACKED_KEYS_MAX = 64

# Kept after the slices are chosen, so that the largest tasks can start first.
_PARTITIONS_KEPT = 256


class Slice(Value, frozen=True, array_like=True):
    """The input of one reduce task: the partitions `first` to `end - 1`.

    `edges` holds indexes into the stage's edges. The maps of those edges are divided into `pieces` ranges, and the
    slice reads only range number `piece`. It reads all maps of the other edges.
    """

    first: int
    end: int
    edges: tuple[int, ...] = ()
    piece: int = 0
    pieces: int = 1


class PartitionSizes(msgspec.Struct, forbid_unknown_fields=True):
    """Sizes of partitions and keys, summed over the map tasks of a stage. Each task counts once.

    Maps report only their largest partitions and keys, so the sums are lower bounds.
    """

    bytes: dict[int, int] = msgspec.field(default_factory=dict)
    rows: dict[int, int] = msgspec.field(default_factory=dict)
    keys: dict[str, int] = msgspec.field(default_factory=dict)  # Row count per key.
    total_bytes: int = 0
    total_rows: int = 0
    median_bytes: int | None = None  # The median size of a partition, saved before the small sizes are discarded.

    def add(self, weights: Weights, *, file_bytes: int, file_rows: int) -> None:
        sizes = self.bytes
        rows = self.rows
        listed_bytes = 0
        for weight in weights.partitions:
            sizes[weight.partition] = sizes.get(weight.partition, 0) + weight.bytes
            rows[weight.partition] = rows.get(weight.partition, 0) + weight.rows
            listed_bytes += weight.bytes

        if len(weights.partitions) < PARTITIONS_MAX:
            # The list is complete, so any other bytes are the file's index.
            self.total_bytes += listed_bytes
            self.total_rows += sum(weight.rows for weight in weights.partitions)
        else:
            self.total_bytes += file_bytes
            self.total_rows += file_rows
        for key in weights.keys:
            self.keys[key.key] = self.keys.get(key.key, 0) + key.rows

        if len(sizes) > 2 * _TRACKED_PARTITIONS_MAX:
            self._prune(_TRACKED_PARTITIONS_MAX)
        if len(self.keys) > 2 * _TRACKED_KEYS_MAX:
            self.keys = dict(self.largest_keys(_TRACKED_KEYS_MAX))

    @classmethod
    def combine(cls, parents: Sequence["PartitionSizes"]) -> "PartitionSizes":
        """Return the sums over the stages that shuffle into one reduce stage."""
        total = cls()
        for parent in parents:
            total.total_bytes += parent.total_bytes
            total.total_rows += parent.total_rows
            for partition, size in parent.bytes.items():
                total.bytes[partition] = total.bytes.get(partition, 0) + size
                total.rows[partition] = total.rows.get(partition, 0) + parent.rows[partition]
            for key, rows in parent.keys.items():
                total.keys[key] = total.keys.get(key, 0) + rows
        medians = [parent.median_bytes for parent in parents if parent.median_bytes is not None]
        if medians:
            total.median_bytes = sum(medians)
        return total

    def as_work(self) -> "PartitionSizes":
        """Return the sizes as a measure of work, which adds a fixed cost for each row."""
        work = {partition: size + ROW_COST_BYTES * self.rows[partition] for partition, size in self.bytes.items()}
        total = self.total_bytes + ROW_COST_BYTES * self.total_rows
        return PartitionSizes(bytes=work, rows=self.rows, total_bytes=total, total_rows=self.total_rows)

    def _prune(self, count: int) -> None:
        self.bytes = {partition: self.bytes[partition] for partition in self.largest(count)}
        self.rows = {partition: self.rows[partition] for partition in self.bytes}

    def keep_largest(self, partitions: int) -> None:
        """Discard the small sizes, once all readers have their slices. `partitions` is the number of partitions."""
        self.median_bytes = self.median_partition_bytes(partitions)
        self._prune(_PARTITIONS_KEPT)

    def trim_for_status(self, partitions: int) -> None:
        """Discard everything that `status` does not show, once the job has ended."""
        self.median_bytes = self.median_partition_bytes(partitions)
        self._prune(SHOWN_MAX)
        self.keys = dict(self.largest_keys(SHOWN_MAX))

    def median_partition_bytes(self, partitions: int) -> int:
        """Estimate the size of the median partition. Bytes that no map attributed to a partition are spread evenly."""
        if self.median_bytes is not None:
            return self.median_bytes
        known_sizes = sorted(self.bytes.values())
        unknown_count = max(0, partitions - len(known_sizes))
        unreported_share = max(0, self.total_bytes - sum(known_sizes)) // partitions
        # Unknown partitions count as empty.
        median_index = (len(known_sizes) + unknown_count - 1) // 2 - unknown_count
        if median_index < 0:
            return unreported_share
        return known_sizes[median_index] + unreported_share

    def largest(self, count: int = _PARTITIONS_KEPT) -> list[int]:
        """Return up to `count` of the known partitions, largest first."""
        return sorted(sorted(self.bytes), key=self.bytes.__getitem__, reverse=True)[:count]

    def largest_keys(self, count: int) -> list[tuple[str, int]]:
        """Return up to `count` keys with their numbers of rows, largest first."""
        return nsmallest(count, self.keys.items(), key=lambda item: (-item[1], item[0]))


# --- choosing slices --------------------------------------------------------------------------------------------------


def choose_slices(
    rule: BalancingRule, partitions: int, sizes: Sequence[PartitionSizes], maps: Sequence[int]
) -> list[Slice]:
    """Return each task's slice in partition order, or an empty list if task N simply reads partition N.

    For each edge, `sizes` has the partition sizes and `maps` the number of parent tasks. There are never more slices
    than partitions.
    """
    tasks = _task_count(rule, partitions, sum(_estimate_sizes(sizes, partitions)))
    work = [edge_sizes.as_work() for edge_sizes in sizes]
    estimates = _estimate_sizes(work, partitions)
    mean_bytes = max(1, divide_up(sum(estimates), tasks))
    hot = _hot_partitions(rule, partitions, work, maps, mean_bytes=mean_bytes)
    range_count = max(1, tasks - sum(piece.pieces - 1 for piece in hot))

    non_empty = [partition for partition, size in enumerate(estimates) if size]
    if rule.coalesces:
        # The stage may have fewer tasks than partitions.
        range_count = max(1, min(range_count, len(non_empty)))
    if range_count == partitions:
        return []
    if len(non_empty) < range_count:
        non_empty = list(range(partitions))
    # Cap each size at the mean, because even a very large partition occupies only one range.
    starts = _even_starts([min(estimates[partition], mean_bytes) for partition in non_empty], range_count)
    bounds = [0, *(non_empty[start] for start in starts), partitions]

    slices = []
    remaining_hot = hot[::-1]
    for first, end in pairwise(bounds):
        hot_in_range = []
        while remaining_hot and remaining_hot[-1].first < end:
            hot_in_range.append(remaining_hot.pop())
        if hot_in_range:
            pieces = 1 + sum(piece.pieces - 1 for piece in hot_in_range)
            edges = max(hot_in_range, key=attrgetter("pieces")).edges
            slices += [Slice(first, end, edges, piece, pieces) for piece in range(pieces)]
        else:
            slices.append(Slice(first, end))
    return slices


def _estimate_sizes(sizes: Sequence[PartitionSizes], partitions: int) -> list[int]:
    """Estimate the size of each partition. Bytes that no map attributed to a partition are spread evenly."""
    estimates = [0] * partitions
    for edge_sizes in sizes:
        for partition, size in edge_sizes.bytes.items():
            if 0 <= partition < partitions and size > 0:
                estimates[partition] += size
    unreported_bytes = sum(edge_sizes.total_bytes for edge_sizes in sizes) - sum(estimates)
    if partitions <= PARTITIONS_MAX or unreported_bytes <= 0:
        return estimates
    unreported_share = divide_up(unreported_bytes, partitions)
    return [size + unreported_share for size in estimates]


def _task_count(rule: BalancingRule, partitions: int, total_bytes: int) -> int:
    if not rule.coalesces:
        return partitions
    tasks_for_slots = divide_up(total_bytes, rule.task_bytes_min)
    if rule.slots:
        tasks_for_slots = min(tasks_for_slots, rule.slots)
    tasks_for_size = divide_up(total_bytes, rule.task_bytes_max)
    return min(partitions, max(1, tasks_for_slots, tasks_for_size))


def _hot_partitions(
    rule: BalancingRule, partitions: int, sizes: Sequence[PartitionSizes], maps: Sequence[int], *, mean_bytes: int
) -> list[Slice]:
    """Return the first slice of each hot partition, in which one join side has enough bytes for two tasks or more."""
    hot = dict[int, Slice]()
    # Each join side that may be split, as indexes into the stage's edges.
    for edges in rule.sides:
        side = PartitionSizes.combine([sizes[edge] for edge in edges])
        pieces_max = sum(maps[edge] for edge in edges)
        for partition, size in side.bytes.items():
            pieces = min(size // mean_bytes, pieces_max)
            if pieces < 2 or not 0 <= partition < partitions:
                continue
            if partition not in hot or pieces > hot[partition].pieces:
                hot[partition] = Slice(partition, partition + 1, edges, pieces=pieces)
    return [hot[partition] for partition in sorted(hot)]


def _even_starts(sizes: Sequence[int], ranges: int) -> list[int]:
    """Divide items into `ranges` non-empty ranges of similar size. Return the start of each range but the first."""
    prefix_sums = [0, *accumulate(sizes)]
    starts = []
    start = 0
    for remaining in range(ranges, 1, -1):
        target_sum = prefix_sums[start] + (prefix_sums[-1] - prefix_sums[start]) // remaining
        end = bisect_left(prefix_sums, target_sum, start + 1)
        if end > start + 1 and target_sum - prefix_sums[end - 1] < prefix_sums[end] - target_sum:
            end -= 1
        start = min(end, len(sizes) - (remaining - 1))
        starts.append(start)
    return starts


# --- reading slices ---------------------------------------------------------------------------------------------------


def tasks_reading(slices: Sequence[Slice], partition: int) -> range:
    """Return the tasks that read a partition. Without slices, task N reads partition N."""
    if not slices:
        return range(partition, partition + 1)
    first = bisect_right(slices, partition, key=attrgetter("end"))
    end = bisect_right(slices, partition, key=attrgetter("first"))
    return range(first, end)


def shares_of(
    stage: StageSpec, slices: Sequence[Slice], task: int, tasks_of: Callable[[StageName], int]
) -> list[tuple[Edge, PartitionShare | None]]:
    """Return the edges and shares that a task reads, in order. None means the task's partition of every output.

    `tasks_of` returns the number of tasks of a parent. Each edge has one share: a range of partitions and of maps.
    """
    shares = list[tuple[Edge, PartitionShare | None]]()
    for position, edge in enumerate(stage.edges):
        maps = tasks_of(edge.source)
        if edge.kind == EdgeKind.ONE_TO_ONE:
            shares.append((edge, PartitionShare(0, task, task + 1)))
        elif edge.kind == EdgeKind.BROADCAST:
            shares.append((edge, PartitionShare(0, 0, maps)))
        elif not slices:
            shares.append((edge, None))
        elif position not in slices[task].edges:
            shares.append((edge, _share(slices[task], 0, maps)))
        else:
            counts = {other: tasks_of(stage.edges[other].source) for other in slices[task].edges}
            shares.append((edge, _share_of_divided_edge(slices[task], position, counts)))
    return shares


def _share(task_slice: Slice, first: int, last: int) -> PartitionShare:
    return PartitionShare(task_slice.first, first, last, partitions=task_slice.end - task_slice.first)


def _share_of_divided_edge(task_slice: Slice, position: int, maps: Mapping[int, int]) -> PartitionShare:
    """Return the share of the edge at `position` that a slice reads. `maps` counts the maps of each divided edge."""
    total = sum(maps.values())
    maps_before = sum(count for other, count in maps.items() if other < position)
    first = total * task_slice.piece // task_slice.pieces - maps_before
    last = total * (task_slice.piece + 1) // task_slice.pieces - maps_before
    return _share(task_slice, min(max(first, 0), maps[position]), min(max(last, 0), maps[position]))
