"""Built-in reducers and sorted values, run through the writer, spills and merges and compared with plain Python."""

import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import DEFAULT, patch
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import Collect, Count, CountDistinct, First, Identity, Job, Max, Mean, Min, Sum, TopK
from jobrunner.engine.functions.aggregate import is_fold
from jobrunner.engine.functions.keys import encode_keys
from jobrunner.engine.functions.reducers import BadValue, BuiltinReducer
from jobrunner.engine.shuffle.files.runs import BytesRun
from jobrunner.engine.shuffle.kernels.columns import compose, key_prefixes
from jobrunner.engine.shuffle.reduce_side.reduce import pairs_of, reduce_rows
from jobrunner.support.errors import SpecError
from jobrunner.testing import run_inline
from tests.support.inline.block_files import read_partition_bytes
from tests.support.inline.shuffle_pipeline import (
    PLAN,
    Pairs,
    assert_output,
    collect,
    key_order,
    keys,
    model,
    run,
    small,
    write,
)

numbers = st.integers(-5, 5) | st.integers() | st.booleans() | st.sampled_from([(1 << 63) - 1, -(1 << 63)])
halves = st.integers(-1000, 1000).map(lambda number: number / 2)
zeros = st.sampled_from(
    ["\x00", "a\x00", "a\x00\xff", "a", b"\x00\xff", b"\x00", 0, ("\x00", 0), -1, None, 0.0, 1 << 70]
)


def some(values: Any) -> Any:
    """Return a strategy for up to four maps of pairs."""
    return st.lists(st.lists(st.tuples(keys | zeros, values), max_size=40), max_size=4)


def mean(values: list[Any]) -> Any:
    return sum(values) / len(values)


def distinct(values: list[Any]) -> int:
    return len(set(map(key_order, values)))


def top(values: list[Any]) -> list[Any]:
    return sorted(values, reverse=True)[:3]


def check(maps: list[Pairs], reducers: int, reducer: Any, plain: Callable[[list[Any]], Any]) -> None:
    outputs, _ = run(maps, reducers, reducer, reducer if is_fold(reducer) else None)
    assert_output(outputs, {key: plain(values) for key, values in model(maps).items()})


@settings(max_examples=30)
@given(maps=some(numbers), reducers=st.integers(1, 4))
def check_means(maps: list[Pairs], reducers: int) -> None:
    check(maps, reducers, Mean(), mean)


@settings(max_examples=20)
@given(maps=some(halves | st.integers(-9, 9)))
def check_mixed_means(maps: list[Pairs]) -> None:
    check(maps, 2, Mean(), mean)


@small
def test_mean_uses_exact_sum() -> None:
    """A sum that overflowed 64 bits or was rounded to a float would be silently wrong."""
    check_means()
    check_mixed_means()


@settings(max_examples=30)
@given(maps=some(zeros | numbers | keys), reducers=st.integers(1, 4))
def check_distinct(maps: list[Pairs], reducers: int) -> None:
    check(maps, reducers, CountDistinct(), distinct)


@small
def test_distinct_compares_values_like_keys() -> None:
    """True, 1 and 1.0 count as one value, within one map output and across several."""
    check_distinct()


@settings(max_examples=30)
@given(maps=some(numbers | halves), reducers=st.integers(1, 4))
def check_top(maps: list[Pairs], reducers: int) -> None:
    check(maps, reducers, TopK(3), top)


@small
def test_top_k_matches_stable_sort() -> None:
    """Among 1, True and 1.0, earlier values come first regardless of how the data is split."""
    check_top()


@settings(max_examples=20)
@given(maps=some(zeros | numbers | st.lists(st.integers(), max_size=2)), reducers=st.integers(1, 4))
def check_first(maps: list[Pairs], reducers: int) -> None:
    check(maps, reducers, First(), lambda values: values[0])
    check(maps, reducers, Collect(), list)


@small
def test_first_returns_value_from_first_map() -> None:
    """Map order decides, not completion order."""
    check_first()


def check_again(reducer: BuiltinReducer) -> None:
    pairs = [(f"k{i % 17}", i * 0.1 if i % 5 else i) for i in range(400)]
    with TemporaryDirectory() as one, TemporaryDirectory() as two:
        (first, summary) = write(Path(one), pairs, combine=reducer, reducers=2)
        (second, again) = write(Path(two), iter(pairs), combine=reducer, reducers=2)
        assert summary == again
        assert summary.spills
        assert first.read_bytes() == second.read_bytes()


@small
def test_rerun_writes_same_rows() -> None:
    """A rerun must reproduce the recorded digest, or the job fails as nondeterministic."""
    for reducer in (Mean(), CountDistinct(), TopK(2), First()):
        check_again(reducer)


@pytest.mark.parametrize("reducer", [Sum(), Count(), Min(), Max(), Mean(), CountDistinct(), TopK(3), First()])
def test_reducer_called_as_function_returns_same_result(reducer: BuiltinReducer) -> None:
    """Built-in reducers are also ordinary reduce functions, usable in users' tests and other frameworks."""
    values = [3, 1, 4, 1, 5, 9, 2, 6, 5]
    (pairs,), _ = run(
        [[("k", value) for value in values[:4]], [("k", value) for value in values[4:]]], 1, reducer, reducer
    )
    assert list(reducer("k", values)) == pairs
    assert list(reducer("k", [])) == []


def test_mean_preserves_decimal_and_fraction_types() -> None:
    (pairs,), _ = run(
        [[("d", Decimal(1)), ("f", Fraction(1))], [("d", Decimal(2)), ("f", Fraction(2))]], 1, Mean(), Mean()
    )
    assert pairs == [("d", Decimal("1.5")), ("f", Fraction(3, 2))]
    assert type(pairs[0][1]) is Decimal and type(pairs[1][1]) is Fraction


@dataclass(order=True)
class Score:
    points: Any


scores = st.sampled_from([math.nan, Decimal("NaN"), 1, 1.0, 2.5, Decimal(3)])


@settings(max_examples=40)
@given(maps=some(scores), wrap=st.sampled_from([lambda n: n, lambda n: (n, "a"), lambda n: ("a", [n]), Score]))
def check_nans(maps: list[Pairs], wrap: Callable[[Any], Any]) -> None:
    def skipping(choose: Callable[[list[Any]], Any], otherwise: Callable[[list[Any]], Any]) -> Any:
        def plain(values: list[Any]) -> Any:
            others = [value for value in values if "nan" not in repr(value).lower()]
            return choose(others) if others else otherwise(values)

        return plain

    maps = [[(key_order(key)[0], wrap(value)) for key, value in pairs] for pairs in maps]
    check(maps, 2, Min(), skipping(min, itemgetter(0)))
    check(maps, 2, Max(), skipping(max, itemgetter(0)))
    check(maps, 2, TopK(3), skipping(top, itemgetter(slice(3))))


@small
def test_values_containing_nan_are_skipped_unless_all_do() -> None:
    """A NaN compares false with everything, so one at the start of a split would hide the rest of that split."""
    check_nans()


class Rating(msgspec.Struct, order=True):
    stars: float


@pytest.mark.parametrize(
    "values",
    [
        list(np.array([1, 2, "NaT", 9], "M8[s]")),
        [Rating(stars) for stars in (1, 2, math.nan, 9)],
        [deque([number]) for number in (1, 2, math.nan, 9)],
        # numpy takes the last two for equal.
        [1, 2**53, np.float64(2**53), 2**53 + 1],
        [(1, 0), (0.1, 0), (np.float32(2**24), 1), (2**24 + 1, 0)],
    ],
)
def test_largest_value_is_independent_of_splits(values: list[Any]) -> None:
    pairs = [("k", value) for value in values]
    for cut in range(len(pairs)):
        for reducer, expected in ((Max(), values[-1]), (TopK(1), values[-1:])):
            assert repr(run([pairs[:cut], pairs[cut:]], 1, reducer, reducer)[0]) == repr([[("k", expected)]])


def test_nat_of_pandas_is_skipped() -> None:
    times = list(pytest.importorskip("pandas").to_datetime([None, 9, 1], unit="s"))
    assert (Min().merge_states(times), Max().merge_states(times)) == (times[2], times[1])


@dataclass
class Node:
    links: list["Node"]
    unset: int = field(init=False)


def test_search_for_nans_handles_cycles_and_unset_fields() -> None:
    """There are 9 ** 7 paths to the end of the search, but only one node."""
    node = Node([])
    node.links += [node] * 9
    with patch("jobrunner.engine.functions.reducers.getattr", wraps=getattr, create=True) as reads:
        # Any further call fails.
        reads.side_effect = [DEFAULT] * 100
        assert Max().merge_states([(1, node), (2, node)])[0] == 2


@pytest.mark.parametrize(
    ("reducer", "value"),
    [(Mean(), "x"), (CountDistinct(), [1]), (TopK(2), None), (Mean(), None), (CountDistinct(), {})],
)
def test_unsupported_value_error_names_key(reducer: BuiltinReducer, value: Any) -> None:
    with pytest.raises(BadValue, match=r"cannot take value .* of key 'k'"):
        run([[("a", 1), ("k", 1), ("k", value)]], 1, reducer, reducer)


@pytest.mark.parametrize("count", [0, -1, 1.5, True, "3"])
def test_top_k_rejects_invalid_count(count: Any) -> None:
    with pytest.raises(SpecError, match="needs an integer count of at least 1"):
        TopK(count)


one_key = st.lists(st.lists(st.tuples(st.just("k"), keys), min_size=20, max_size=60), max_size=3)


@settings(max_examples=40)
@given(pairs=st.lists(st.tuples(zeros | keys, zeros | keys), min_size=1, max_size=30), start=st.integers(0, 5))
def test_composite_key_sorts_by_key_then_value_and_round_trips(pairs: Pairs, start: int) -> None:
    """Mistaking a zero byte in a key for the terminator would produce keys that were never emitted."""
    first, second = encode_keys([key for key, _ in pairs]), encode_keys([value for _, value in pairs])
    column = compose(first, second)
    both = list(zip(first.to_pylist(), second.to_pylist(), strict=True))
    assert [both[i] for i in sorted(range(len(both)), key=lambda i: column[i].as_py())] == sorted(both)
    assert key_prefixes(column.slice(start)).to_pylist() == first.to_pylist()[start:]


@settings(max_examples=30)
@given(
    maps=some(zeros | keys) | some(numbers) | some(st.tuples(scores, halves)) | one_key,
    reducers=st.integers(1, 4),
    combined=st.booleans(),
)
def check_sorted(maps: list[Pairs], reducers: int, combined: bool) -> None:
    def same(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
        for value in values:
            yield key, value

    outputs, _ = run(maps, reducers, collect, same if combined else None, sort_values=True)
    assert_output(outputs, {key: sorted(values, key=key_order) for key, values in model(maps).items()})


@small
def test_values_arrive_sorted_and_unmodified() -> None:
    """Equal values keep their input order, type and zone, in groups that are sorted in memory and externally."""
    check_sorted()


@pytest.mark.parametrize("night", [datetime(2026, 3, 29, tzinfo=UTC), datetime(2026, 10, 25, tzinfo=UTC)])
@pytest.mark.parametrize("count", [12, 1_200])
@pytest.mark.ci_cases("12-*", "1200-night0")
def test_times_at_clock_change_sort_by_instant_if_zones_are_mixed(night: datetime, count: int) -> None:
    """Python's own order has cycles there. The larger group is sorted externally, and meets its second zone late."""
    instants = [night + timedelta(seconds=number * 1_777 % 7_200) for number in range(count)]
    local = [(time.astimezone(ZoneInfo("Europe/Berlin")), "a") for time in instants]
    mixed = local[: count // 2] + [(time, "a") for time in instants[count // 2 :]]
    for values, expected in ((local, sorted(local)), (mixed, sorted(mixed, key=lambda value: value[0].timestamp()))):
        pairs = [(key, value) for value in values for key in "kl"]
        assert repr(run([pairs], 1, collect, sort_values=True)[0]) == repr([[("k", expected), ("l", expected)]])


@settings(max_examples=30)
@given(maps=some(numbers))
def check_each(maps: list[Pairs]) -> None:
    with TemporaryDirectory() as name:
        paths = [write(Path(name), pairs, number=number)[0] for number, pairs in enumerate(maps)]
        runs = [BytesRun(read_partition_bytes(path, 0), "") for path in paths]
        found = [pair for rows in reduce_rows(runs, Identity(), PLAN, Path(name)) for pair in pairs_of(rows)]
    groups = sorted(model(maps).items(), key=lambda group: key_order(group[0]))
    assert repr(found) == repr([(key, value) for key, values in groups for value in values])


@small
def test_each_reducer_matches_equivalent_reduce_function() -> None:
    """Its rows bypass the grouping code, and must still give the output of an equivalent reduce function."""
    check_each()


def test_combiner_receives_sorted_values() -> None:
    def least(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
        yield key, next(values)

    (pairs,), _ = run([[("a", 3), ("a", 1)], [("a", 2)]], 1, collect, least, sort_values=True)
    assert pairs == [("a", [1, 2])]


def test_unorderable_value_error_names_key() -> None:
    with pytest.raises(BadValue, match=r"sort_values cannot take value \[1\] of type list of key 'k'"):
        run([[("a", 1), ("k", [1])]], 1, collect, sort_values=True)


def last(key: str, values: Iterator[int]) -> Iterator[tuple[str, list[int]]]:
    yield key, list(values)


def length_first(line: str) -> list[tuple[str, Any]]:
    return [(line[:1], (len(line), line))]


@pytest.mark.parametrize("reduce", [None, Identity(), lambda key, values: ((key, value) for value in values)])
def test_inline_jobs_copy_reused_values(reduce: Any) -> None:
    """Otherwise a user's test of a function that reuses one row would fail although the job is correct."""

    def rows(line: str) -> Iterator[tuple[str, list[str]]]:
        row = [""]
        for letter in line:
            row[0] = letter
            yield "k", row

    assert run_inline(Job(map=rows, reduce=reduce), ["abc"]) == [("k", ["a"]), ("k", ["b"]), ("k", ["c"])]


def test_inline_jobs_sort_values() -> None:
    """Inline runs must behave like the cluster."""
    lines = ["bb", "aaa", "a", "b", "aa"]
    got = run_inline(Job(map=length_first, reduce=last, sort_values=True), lines)
    assert got == [("a", [(1, "a"), (2, "aa"), (3, "aaa")]), ("b", [(1, "b"), (2, "bb")])]
    assert run_inline(Job(map=length_first, reduce=Collect(), sort_values=True), lines) == got
    assert run_inline(Job(map=length_first, reduce=TopK(1)), lines) == [("a", [(3, "aaa")]), ("b", [(2, "bb")])]
    assert run_inline(Job(map=length_first, reduce=CountDistinct()), lines) == [("a", 3), ("b", 2)]


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ({"reduce": Sum(), "sort_values": True}, "sort_values=True cannot be used with Sum()"),
        ({"reduce": last, "combine": Mean()}, "Max() or First(), not Mean()"),
        ({"reduce": last, "combine": Sum(), "sort_values": True}, "combine= must be a function, not Sum()"),
    ],
)
def test_incompatible_options_are_rejected(words: dict[str, Any], line: str) -> None:
    """For example, a reduce function would receive Mean()'s (total, count) pairs as values."""
    with pytest.raises(SpecError) as caught:
        Job(map=length_first, **words)
    assert line in str(caught.value)


@pytest.mark.parametrize("reducer", [Sum(), Mean()])
def test_decimals_keep_full_precision(reducer: BuiltinReducer) -> None:
    """Python's default context rounds to 28 digits, which would change even the sum of a single value."""
    long = Decimal("12345678901.123456789012345678")
    assert list(reducer("k", iter([long]))) == [("k", long)]
    assert list(Sum()("k", iter([long, Decimal("1E-30"), long.copy_negate()]))) == [("k", Decimal("1E-30"))]
    assert list(Mean()("k", iter([Decimal(1), Decimal(0), Decimal(0)]))) == [("k", Decimal(1) / 3)]
