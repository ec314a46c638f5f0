"""The choice of slices: how many tasks a stage gets, and that they read every block once."""

from collections import Counter
from itertools import product
from random import Random

import pytest

from jobrunner.protocol.balancing import PartitionSizes, Slice, choose_slices, shares_of, tasks_reading
from jobrunner.protocol.values import BalancingRule, PartitionShare, Weights, heaviest_partitions
from tests.support.masters.stage_graphs import SHUFFLE, stage

BY_SIZE = BalancingRule(task_bytes_min=100, task_bytes_max=1_000, slots=4)
FOR_USER = BalancingRule(task_bytes_min=1, task_bytes_max=1_000, slots=4)
JOIN = BalancingRule(sides=((0,), (1,)))


def summed(sizes: list[int], maps: int = 1, index_bytes: int = 0) -> PartitionSizes:
    """Return the sums for maps that each write partitions of these sizes."""
    sums = PartitionSizes()
    for _ in range(maps):
        sums.add(Weights(heaviest_partitions(sizes, sizes)), file_bytes=sum(sizes) + index_bytes, file_rows=sum(sizes))
    return sums


@pytest.mark.parametrize(
    ("rule", "sizes", "bounds"),
    [
        (BY_SIZE, [10] * 8, [(0, 8)]),
        (BY_SIZE, [0] * 8, [(0, 8)]),
        (BY_SIZE, [25] * 8, [(0, 4), (4, 8)]),
        (BY_SIZE, [400] * 8, [(0, 2), (2, 4), (4, 6), (6, 8)]),  # One task for each slot.
        (BY_SIZE, [1_000] * 8, []),
        (BY_SIZE, [10, 10, 10, 200, 10, 10, 10, 10], [(0, 3), (3, 4), (4, 8)]),
        (FOR_USER, [1] * 4, []),
        # Only empty partitions are saved.
        (FOR_USER, [0, 1, 0, 90], [(0, 3), (3, 4)]),
        (FOR_USER, [1] * 8, [(0, 2), (2, 4), (4, 6), (6, 8)]),
        (BalancingRule(), [1, 0, 0, 0], []),
    ],
)
def test_small_partitions_are_coalesced(rule: BalancingRule, sizes: list[int], bounds: list[tuple[int, int]]) -> None:
    assert choose_slices(rule, len(sizes), [summed(sizes)], [1]) == [Slice(*one) for one in bounds]


def test_indexes_of_many_empty_partitions_are_not_data() -> None:
    sums = summed([1] + [0] * 4_999, maps=50, index_bytes=100_000)
    assert choose_slices(BY_SIZE, 5_000, [sums], [50]) == [Slice(0, 5_000)]


def test_unreported_partitions_count() -> None:
    """A map reports only its 32 largest."""
    slices = choose_slices(BY_SIZE, 1_000, [summed([10] * 1_000)], [1])
    assert len(slices) in (10, 11) and max(one.end - one.first for one in slices) < 120


@pytest.mark.parametrize("partitions", [32, 200])
@pytest.mark.parametrize("side", [0, 1])
def test_hot_side_is_divided_and_number_of_tasks_stays(partitions: int, side: int) -> None:
    hot = [100] * partitions
    hot[7] += 100 * partitions
    sizes = [[1] * partitions, [1] * partitions]
    sizes[side] = hot
    slices = choose_slices(JOIN, partitions, [summed(one, maps=200) for one in sizes], [200, 200])
    assert len(slices) == partitions
    assert {slices[task].edges for task in tasks_reading(slices, 7)} == {(side,)}
    read = [sum(hot[one.first : one.end]) / one.pieces for one in slices]
    assert max(read) <= 2 * sum(read) / partitions


@pytest.mark.parametrize("partitions", [32, 200])
def test_hot_key_is_divided_although_its_rows_compress_to_nothing(partitions: int) -> None:
    rows = [10] * partitions
    rows[-1] += 10 * partitions
    weights = Weights(heaviest_partitions([100] * partitions, rows))
    sums = PartitionSizes()
    for _ in range(200):
        sums.add(weights, file_bytes=100 * partitions, file_rows=sum(rows))
    slices = choose_slices(JOIN, partitions, [sums, PartitionSizes()], [200, 1])
    read = [sum(rows[one.first : one.end]) / one.pieces for one in slices]
    assert len(read) == partitions and max(read) <= 2 * sum(rows) / partitions


def test_replicated_side_is_not_divided() -> None:
    sizes = [summed([1] * 4, maps=8), summed([900, 1, 1, 1], maps=8)]
    assert choose_slices(BalancingRule(sides=((0,),)), 4, sizes, [8, 8]) == []


def test_blocks_with_the_same_keys_meet_exactly_once() -> None:
    """The left side has two edges."""
    for seed in range(200):
        chance = Random(seed)
        partitions = chance.choice([2, 3, 8, 40])
        maps = {name: chance.randint(1, 5) for name in ("left", "more", "right")}
        rule = BalancingRule(chance.choice([0, 1, 500]), 5_000, chance.randint(0, 9), sides=((0, 1), (2,)))
        sizes = [
            summed(chance.choices([0, 5, 50, 4_000], [9, 9, 9, 1], k=partitions), count) for count in maps.values()
        ]

        slices = choose_slices(rule, partitions, sizes, list(maps.values()))
        assert len(slices) in (0, partitions) or (rule.coalesces and len(slices) < partitions), seed

        spec = stage("join", partitions, *((name, SHUFFLE) for name in maps))
        met = Counter[tuple[int, str, int, int]]()
        for task in range(len(slices) or partitions):
            shares = {
                str(edge.source): share or PartitionShare(task, 0, maps[edge.source])
                for edge, share in shares_of(spec, slices, task, maps.__getitem__)
            }
            right = shares.pop("right")
            read = range(right.reducer, right.reducer + right.partitions)
            for name, left in shares.items():
                assert (left.reducer, left.partitions) == (right.reducer, right.partitions), seed
                met.update(product(read, [name], range(left.first, left.last), range(right.first, right.last)))

        pairs = [product(range(partitions), [name], range(maps[name]), range(maps["right"])) for name in shares]
        assert met == Counter(pair for some in pairs for pair in some), seed
