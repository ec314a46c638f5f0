"""Grouping a mapper's pairs loses none, and keeps the order and the types of each key's values."""

import random
from collections import defaultdict
from typing import Any

import pytest

from jobrunner.compat.mrjob_groups import Grouper

KEYS = ["", "a", "a\0", "\x06", "b\nc", "naïve", "\udcff", "😀", "twelve bytes", "x" * 40, *map(str, range(3_000))]


def by_key(pairs: Any) -> dict[Any, list[str]]:
    groups = defaultdict(list)
    for key, value in pairs:
        groups[key].append(repr(value))
    return groups


@pytest.mark.parametrize("bytes_max", [1 << 17, 1 << 27])
@pytest.mark.parametrize("odd", [None, ("a", 2), ("a", True), ("a", 1.0), (1, 1)])
@pytest.mark.parametrize(("ones", "keys"), [(0, KEYS), (1_024, KEYS), (20_000, KEYS), (80_000, KEYS[10:])])
@pytest.mark.ci_cases("0-*", "1024-*", "*-None-*", "*-odd1-131072")
def test_groups_have_the_pairs(ones: int, keys: list[str], odd: Any, bytes_max: int) -> None:
    rng = random.Random(0)
    pairs = [(key, 1) for key in rng.choices(keys * 2 + [key * 5 for key in keys[:900]], k=ones)]
    pairs += [odd, *((key, rng.randrange(3)) for key in rng.choices(keys, k=3_000))] if odd else []
    grouper, rounds = Grouper(iter(pairs), bytes_max, ()), []
    while not grouper.is_done:
        rounds.append(list(grouper.take() or ()))
    grouped = [(key, value) for groups in rounds for key, values in groups for value in values]
    assert by_key([*grouped, *grouper.rest]) == by_key(pairs)
    assert all([key for key, _ in groups] == sorted(dict(groups)) for groups in rounds)
    if bytes_max > 1 << 20:
        assert sum(map(bool, rounds)) <= 1, "a combiner would run more than once in a small task"
    else:
        assert max(sum(len(values) for _, values in groups) for groups in rounds) <= bytes_max // 8
