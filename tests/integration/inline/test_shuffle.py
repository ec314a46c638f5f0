"""Writer, block file, merge and reduce end to end, compared with a plain Python model."""

import itertools
import math
import pickle
import re
import zlib
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta, tzinfo
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner import Job, task
from jobrunner.data.columns.object_reuse import RefilledList
from jobrunner.engine.functions.keys import UnsupportedKey, encode_keys
from jobrunner.engine.functions.reducers import (
    BadValue,
    BuiltinReducer,
    Collect,
    Count,
    CountDistinct,
    First,
    Identity,
    Max,
    Mean,
    Min,
    Sum,
)
from jobrunner.engine.shuffle.files.runs import BytesRun
from jobrunner.engine.shuffle.kernels.partition import hash_column, partition_of
from jobrunner.engine.shuffle.map_side.buffer import BadPair, GroupBuffer, PairBuffer
from jobrunner.engine.shuffle.map_side.writer import BlockSummary
from jobrunner.protocol.values import KeyWeight, Weights, heaviest_partitions
from jobrunner.support.errors import TaskError
from jobrunner.testing import run_inline
from tests.support.inline.block_files import read_index, read_partition_bytes
from tests.support.inline.shuffle_pipeline import (
    EQUAL_KEYS,
    Pairs,
    Point,
    assert_output,
    collect,
    keys,
    model,
    run,
    small,
    write,
)


class Unpicklable:
    def __reduce__(self) -> str:
        raise TypeError("no way")


ints = st.integers(-5, 5) | st.integers() | st.booleans() | st.sampled_from([(1 << 63) - 1, -(1 << 63), 1 << 62])
ones = st.tuples(st.lists(keys, max_size=40), ints).map(lambda both: [(key, both[1]) for key in both[0]])
some_ints = st.lists(st.lists(st.tuples(keys, ints), max_size=40) | ones, max_size=4)
anything = keys | st.lists(keys, max_size=2) | st.tuples(ints, st.sets(ints, max_size=1)) | st.binary(max_size=2)


@settings(max_examples=30)
@given(
    maps=st.lists(st.lists(st.tuples(keys, anything), max_size=40), max_size=4) | some_ints, reducers=st.integers(1, 5)
)
def check_collect(maps: list[Pairs], reducers: int) -> None:
    outputs, _ = run(maps, reducers, collect)
    assert_output(outputs, model(maps))
    for reducer, pairs in enumerate(outputs):
        hashes = hash_column(encode_keys([key for key, _ in pairs]))
        assert set(partition_of(hashes, reducers).tolist()) <= {reducer}


@small
def test_values_reach_reducer_in_emission_order() -> None:
    """Detects lost, duplicated or reordered rows, including across several spills and merge passes."""
    check_collect()


@settings(max_examples=30)
@given(maps=some_ints, reducers=st.integers(1, 5), reducer=st.sampled_from([Sum(), Min(), Max(), Count()]))
def check_ready(maps: list[Pairs], reducers: int, reducer: BuiltinReducer) -> None:
    outputs, _ = run(maps, reducers, reducer, reducer)
    plain: dict[type, Callable[[list[Any]], Any]] = {Sum: sum, Min: min, Max: max, Count: len}
    assert_output(outputs, {key: plain[type(reducer)](values) for key, values in model(maps).items()})


@small
def test_folding_before_sorting_matches_merge() -> None:
    """Otherwise the low bits of a sum would depend on whether the rows fit in memory."""
    maps = [[(f"k{number % 7}", number / 3 + 1e16 * (number % 3)) for number in range(start, start + 90)]
            for start in (0, 50, 400)]  # fmt: skip
    for reducer in (Sum(), Mean(), First(), Max(), Min()):
        fitting, _ = run(maps, 2, reducer, reducer)
        with patch("jobrunner.engine.shuffle.reduce_side.reduce._rows_that_fit", return_value=None):
            assert run(maps, 2, reducer, reducer)[0] == fitting


@small
def test_builtin_reducers_match_python() -> None:
    """An overflowing int64 sum, or Min turning True into 1, would be silently wrong."""
    check_ready()


@settings(max_examples=20)
@given(maps=some_ints, reducers=st.integers(1, 3))
def check_user_combine(maps: list[Pairs], reducers: int) -> None:
    def total(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
        yield key, sum(values)

    outputs, _ = run(maps, reducers, total, total)
    assert_output(outputs, {key: sum(values) for key, values in model(maps).items()})


@settings(max_examples=30)
@given(
    maps=st.lists(st.lists(st.tuples(keys, anything), max_size=40), max_size=3), words=st.text("ab\x06", max_size=60)
)
def check_identity_combine(maps: list[Pairs], words: str) -> None:
    maps = [[*((word, 1) for word in words), *pairs] for pairs in maps]
    outputs, _ = run(maps, 2, collect, Identity())
    assert_output(outputs, model(maps))


@small
def test_combiner_does_not_change_result() -> None:
    """Covers values of any type, and a combiner that is bypassed partway through a map."""
    for trial_rows in (5, 1_000):
        with patch("jobrunner.engine.shuffle.map_side.combiner._EVALUATION_ROWS", trial_rows):
            check_user_combine()
            check_identity_combine()


@pytest.mark.parametrize("wrap", [lambda nan: nan, lambda nan: ("a", (nan,))])
def test_combiner_receives_values_of_all_nan_keys_in_order(wrap: Callable[[Any], Any]) -> None:
    """A dict finds a NaN only by identity, so it would keep a list for each object."""
    nans = [math.nan, np.float32("nan"), math.nan, 1.0, float("nan")]
    pairs = [(wrap(nans[number % 5]), [[number]] if number % 3 else number) for number in range(2_000)]
    assert_output(run([pairs], 1, collect, Identity())[0], model([pairs]))


def test_combiner_keeps_key_that_a_dict_cannot_compare() -> None:
    """-1 and -2 have the same hash, and comparing a Decimal with a numpy int raises TypeError."""
    pairs = [(Decimal(-1), "a"), (np.int64(-2), "b"), (np.int64(-1), "c"), (-2, "d")]
    expected = [(np.int64(-2), ["b", "d"]), (Decimal(-1), ["a", "c"])]
    assert repr(run([pairs], 1, collect, Identity())[0]) == repr([expected])


def test_int_with_too_many_digits_to_print_is_a_key() -> None:
    assert run([[(10**5_000, 1), (Fraction(10**5_000), 2)]], 1, Sum(), Sum())[0] == [[(10**5_000, 3)]]


@pytest.mark.parametrize("reducer", [Count(), CountDistinct()])
def test_list_refilled_as_pair_is_captured_or_rejected(reducer: BuiltinReducer) -> None:
    def refilled(*before: Any) -> Iterator[Any]:
        yield from before
        pair = ["", 1]
        for key in "abc":
            pair[0] = key
            yield pair
        yield "d", 1

    is_bare = isinstance(reducer, Count)
    assert run([refilled()], 1, reducer, reducer, bare=is_bare)[0] == [[(key, 1) for key in "abcd"]]
    with pytest.raises(RefilledList):
        run([refilled(("x", 1), ("y", 1))], 1, reducer, reducer, bare=is_bare)


class Reading(float):
    number = 0


def test_attributes_of_a_number_are_kept_as_yielded() -> None:
    def readings() -> Iterator[tuple[str, Reading]]:
        reading = Reading(1.5)
        for number in range(20):
            reading.number = number
            yield "k", reading

    [[(_, values)]], _ = run([readings()], 1, collect)
    assert [value.number for value in values] == list(range(20))


@settings(max_examples=20)
@given(maps=st.lists(st.lists(keys.filter(lambda key: not isinstance(key, tuple)), max_size=40), max_size=3))
def check_bare(maps: list[list[Any]]) -> None:
    outputs, _ = run(maps, 2, Count(), Count(), bare=True)
    groups = model([[(key, 1) for key in some] for some in maps])
    assert_output(outputs, {key: len(ones) for key, ones in groups.items()})


@small
def test_bare_keys_are_counted() -> None:
    check_bare()


@small
def test_rerun_map_writes_same_file() -> None:
    """A rerun must reproduce the recorded digest, or the job fails as nondeterministic."""
    pairs = [(f"k{i % 37}", i * 0.1 if i % 5 else i) for i in range(400)]
    for combine in (None, Sum()):
        with TemporaryDirectory() as one, TemporaryDirectory() as two:
            (first, summary), (second, again) = (
                write(Path(one), pairs, combine=combine),
                write(Path(two), iter(pairs), combine=combine),
            )
            assert summary == again
            assert summary.spills > 2
            assert first.read_bytes() == second.read_bytes()


def test_summary_matches_block_file(tmp_path: Path) -> None:
    path, summary = write(tmp_path, [("a", 1), ("b", 2), ("a", 3)], reducers=3)
    index = read_index(path)
    rows = [sum(map(len, BytesRun(read_partition_bytes(path, number), "").batches())) for number in range(3)]
    weights = Weights(heaviest_partitions(index.lengths, rows), (KeyWeight("'a'", 2), KeyWeight("'b'", 1)))
    assert summary == BlockSummary(index.digest, 3, path.stat().st_size, 0, weights)
    assert sum(rows) == 3


def test_empty_map_output_has_no_rows(tmp_path: Path) -> None:
    path, summary = write(tmp_path, [], reducers=3)
    assert (summary.rows, summary.digest) == (0, 0)
    assert read_index(path).lengths == [0, 0, 0]


def test_sums_stay_exact_beyond_64_bits_and_keep_their_type() -> None:
    maps: list[Pairs] = [[("a", 1 << 62), ("b", 1), ("c", 0.5), ("d", Fraction(1, 3))]] * 4
    (pairs,), _ = run(maps, 1, Sum(), Sum())
    assert pairs == [("a", 1 << 64), ("b", 4), ("c", 2.0), ("d", Fraction(4, 3))]
    assert list(map(type, dict(pairs).values())) == [int, int, float, Fraction]


@pytest.mark.parametrize("beside", [0.5, 1, "x"])
@pytest.mark.parametrize("tables", [False, True])
def test_sum_of_negative_zero_is_zero(beside: Any, tables: bool) -> None:
    """The sign must not depend on the types of neighboring values."""
    pairs: Any = [("a", -0.0), *([("b", beside)] if beside != "x" else [])]
    given = [pa.table({"key": [key], "value": [value]}) for key, value in pairs] if tables else pairs
    for reducer in (Sum(), Mean()):
        (found,), _ = run([given], 1, reducer, reducer, tables=tables)
        assert repr(found[0]) == "('a', 0.0)"


@pytest.mark.parametrize("beside", [1, 0.5, 1 << 63])
def test_sums_of_numpy_ints_do_not_overflow(beside: Any) -> None:
    """With numpy's int32 arithmetic, adding 2^31 - 1 to itself yields -2."""
    values = [np.int32((1 << 31) - 1), np.int64((1 << 63) - 1), np.uint8(200), np.uint64((1 << 64) - 1)]
    maps: list[Pairs] = [[("b", beside), *(("a", value) for value in values * 2)]] * 2
    want = 4 * sum(map(int, values))
    for reducer, result in ((Sum(), want), (Mean(), want / 16)):
        (pairs,), _ = run(maps, 1, reducer, reducer)
        assert pairs[0] == ("a", result) and type(pairs[0][1]) is type(result)


def test_min_is_nan_only_if_all_values_are_nan() -> None:
    nan = math.nan
    (pairs,), _ = run([[("a", nan), ("a", 2.0), ("b", nan)], [("a", 1.0), ("b", nan)]], 1, Min(), Min())
    assert pairs[0] == ("a", 1.0)
    assert math.isnan(pairs[1][1])


@pytest.mark.parametrize("value", ["x", None, [1]])
def test_unsummable_value_error_names_key(value: Any) -> None:
    with pytest.raises(BadValue, match=r"Sum\(\) cannot take value .* of key 'k'"):
        run([[("a", 1), ("k", value)]], 1, Sum(), Sum())


@pytest.mark.parametrize("pairs", [["ab"], [("a", 1), ("a",)], [("a", 1, 2)], [1], [None]])
def test_non_pair_is_rejected(pairs: list[Any]) -> None:
    """A two-letter string would otherwise unpack as a key and a value."""
    for combine in (None, Sum(), Identity()):
        with pytest.raises(BadPair, match="pairs, got"):
            run([pairs], 1, collect, combine)


@pytest.mark.parametrize("pairs", [[("a", "x"), ("k", Unpicklable())], [("a", [1]), ("k", [Unpicklable()])]])
def test_error_names_unpicklable_value(pairs: Pairs) -> None:
    """Python's own message does not mention that it was the value of a pair."""
    with pytest.raises(BadValue, match=r"value .*Unpicklable.* cannot be pickled: no way"):
        run([pairs], 1, collect)


def test_non_iterable_reducer_or_combiner_result_is_rejected() -> None:
    for reduce, combine, error in ((collect, lambda key, values: 5, TaskError), (lambda key, values: 5, None, BadPair)):
        with pytest.raises(error, match=r"expected an iterable of .* got 5 of type int"):
            run([[("a", 1), ("a", 2)]], 1, reduce, combine)


def test_bad_key_is_rejected_on_every_path() -> None:
    for combine, key in itertools.product((None, Sum(), Count(), Identity()), ([1], ("a", frozenset()))):
        with pytest.raises(UnsupportedKey, match=r"list|frozenset"):
            run([[("a", 1), (key, 1)]], 1, collect, combine)


@pytest.mark.parametrize("combine", [None, Identity()], ids=repr)
@pytest.mark.parametrize("wrap", [lambda held: held, lambda held: (1, held), lambda held: {"a": [held]}])
def test_value_mutated_after_yield_is_kept_as_yielded(combine: Any, wrap: Callable[[Any], Any]) -> None:
    """Otherwise a generator that reuses one list would produce its final state everywhere."""

    def again() -> Iterator[tuple[str, Any]]:
        held: list[int] = []
        for i in range(3_000):
            held[:] = [i]
            yield "k", wrap(held)

    (pairs,), _ = run([again()], 1, collect, combine)
    assert pairs == [("k", [wrap([i]) for i in range(3_000)])]


@pytest.mark.parametrize("steady", [1, 700, 5_000])
def test_mutated_value_among_immutable_ones_is_kept_as_yielded(steady: int) -> None:
    """A reused row after or between plain numbers must not take on its final state within the chunk."""

    def rows() -> Iterator[tuple[str, Any]]:
        held: list[int] = []
        for i in range(steady):
            yield "n", i
        for i in range(3_000):
            held[:] = [i]
            yield "k", held
            yield "n", 1

    (pairs,), _ = run([rows()], 1, collect)
    assert dict(pairs)["k"] == [[i] for i in range(3_000)]


def test_sums_use_values_as_yielded() -> None:
    """Vectors can be summed too, and a map may reuse one."""

    def vectors() -> Iterator[tuple[str, Any]]:
        held = np.zeros(2, np.int64)
        for i in range(100):
            held[:] = (i, 1)
            yield "k", held

    (pairs,), _ = run([vectors()], 1, Sum(), Sum())
    assert pairs[0][1].tolist() == [4_950, 100]


@pytest.mark.parametrize("value", [b"x" * 10_000, [b"x" * 10_000], (1, b"x" * 10_000)], ids=type)
def test_buffer_holds_few_large_values(value: Any) -> None:
    """A chunk of 2,000 one-megabyte values would exhaust memory regardless of the buffer limit."""
    for buffer in (PairBuffer(32_768), GroupBuffer(32_768)):
        pairs = zip(range(200), itertools.repeat(value))
        while not buffer.is_full:
            buffer.fill(pairs)
        assert buffer.rows <= 4


@pytest.mark.parametrize("pair", [("k", (1, "x" * 100_000)), ((1, "x" * 100_000), 1)], ids=["value", "key"])
def test_chunk_ends_early_when_tuples_become_large(pair: Any) -> None:
    """After many small pairs, a chunk would otherwise hold thousands of large ones."""
    buffer, small_pairs = PairBuffer(1 << 24), itertools.repeat(("k", (1, "x")))
    while buffer.fill(small_pairs) < 2_000:
        pass
    assert buffer.fill(itertools.repeat(pair)) <= 101


def test_references_within_value_are_preserved() -> None:
    shared, cyclic = [1], list[Any]()
    cyclic.append(cyclic)
    (pairs,), _ = run([[("k", (shared, shared)), ("k", cyclic), ("k", (shared, shared))]], 1, collect)
    first, second, third = pairs[0][1]
    assert first[0] is first[1] and second[0] is second and third[0] is not first[0]


class Hashtag(str):
    def __new__(cls, word: str) -> "Hashtag":
        return super().__new__(cls, "#" + word)


class Price(float):
    currency: str

    def __new__(cls, amount: float, currency: str) -> "Price":
        price = super().__new__(cls, amount)
        price.currency = currency
        return price


class Offset(tzinfo):
    def __init__(self, hours: int) -> None:
        self.hours = hours

    def utcoffset(self, when: datetime | None) -> timedelta:
        return timedelta(hours=self.hours)

    dst = tzname = lambda self, when: None


def test_constructor_of_key_subclass_is_not_called_again() -> None:
    """Pickle would pass it the finished value, which here adds a second "#" or lacks an argument."""

    def emit(word: str) -> Iterator[tuple[Any, Any]]:
        key = Hashtag(word), Price(1.5, "EUR"), datetime(2026, 1, 1, tzinfo=Offset(2))
        yield key, key

    def show(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
        for tag, price, when in (key, *values):
            yield f"{type(tag).__name__} {tag}", f"{price} {price.currency} {when:%z}"

    assert run_inline(Job(map=emit, reduce=show, sort_values=True), ["a"]) == [("Hashtag #a", "1.5 EUR +0200")] * 2


@pytest.mark.parametrize("count", [6, 3_000], ids=["one batch", "several spills"])
def test_digest_covers_the_reducer_of_each_row(tmp_path: Path, count: int) -> None:
    """Reducers that read two attempts which placed the same keys differently would lose some and double others."""
    pairs: Pairs = [(number, "a value") for number in range(count)]
    placements = [
        lambda key, reducers: key % reducers,
        lambda key, reducers: (key + 1) % reducers,
        lambda key, reducers: {0: 1, 1: 0}.get(key, key % reducers),
        lambda key, reducers: key % reducers,
    ]
    digests = [
        write(tmp_path, pairs, number=number, reducers=3, partition=placement)[1].digest
        for number, placement in enumerate(placements)
    ]
    assert len(set(digests)) == 3
    assert digests[0] == digests[-1]


def test_digest_is_independent_of_emission_order_and_identity(tmp_path: Path) -> None:
    """A map that collects results from threads, or caches strings, must not be reported as nondeterministic."""
    pairs: Pairs = [((n % 7, "k"), [n] if n % 50 == 0 else (str(n % 3 + 10), None, "ten")) for n in range(300)]
    again = pickle.loads(pickle.dumps(pairs))[::-1]
    assert write(tmp_path, pairs)[1].digest == write(tmp_path, again, number=1)[1].digest


@pytest.mark.parametrize("equal", EQUAL_KEYS, ids=repr)
@pytest.mark.parametrize("reducer", [Collect(), CountDistinct()], ids=repr)
def test_partition_function_cannot_separate_equal_keys(equal: list[Any], reducer: Any) -> None:
    def by_text(key: Any, reducers: int) -> int:
        return zlib.crc32(repr(key).encode()) % reducers

    combine = reducer if isinstance(reducer, CountDistinct) else None
    outputs, _ = run([[(key, 7)] for key in equal[::-1]], 11, reducer, combine, partition=by_text)
    assert_output(outputs, {equal[-1]: 1 if combine else [7] * len(equal)})


def test_partition_function_may_use_fields_of_named_tuple() -> None:
    outputs, _ = run([[(Point(n, "y"), n) for n in range(2)]], 2, collect, partition=lambda key, reducers: key.x)
    assert outputs == [[(Point(0, "y"), [0])], [(Point(1, "y"), [1])]]


def test_key_spanning_many_batches_keeps_map_order() -> None:
    """Otherwise float sums and value order would vary between runs."""
    maps = [[("a", (number, i)) for i in range(100)] + [("b", number)] for number in range(5)]
    (pairs,), _ = run(maps, 1, collect)
    assert pairs == [("a", [(number, i) for number in range(5) for i in range(100)]), ("b", [0, 1, 2, 3, 4])]


def test_unread_values_are_skipped() -> None:
    """Otherwise the next group would start with the rest of this one."""

    def first(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
        yield key, next(values)

    maps = [[(i // 50, number * 1000 + i) for i in range(200)] for number in range(3)]
    (pairs,), _ = run(maps, 1, first)
    assert pairs == [(0, 0), (1, 50), (2, 100), (3, 150)]
    (nothing,), _ = run(maps, 1, lambda key, values: None)
    assert nothing == []


def test_custom_partitioner_assigns_reducers() -> None:
    pairs = [(i, 1) for i in range(50)]
    outputs, _ = run([pairs], 3, Sum(), Sum(), partition=lambda key, reducers: key % reducers)
    assert [[key % 3 for key, _ in out] for out in outputs] == [[n] * len(out) for n, out in enumerate(outputs)]
    with pytest.raises(TaskError, match="partition"):
        run([pairs], 3, Sum(), Sum(), partition=lambda key, reducers: key)


@small
def test_large_values_are_split_into_small_batches() -> None:
    big = [(i % 3, b"x" * 40_000) for i in range(12)]
    (pairs,), spills = run([big, big], 1, collect)
    assert [(key, len(values)) for key, values in pairs] == [(0, 8), (1, 8), (2, 8)]
    assert spills


def test_builtin_reducers_are_callable_as_functions() -> None:
    assert list(Sum()("k", iter([1, True, 2.5]))) == [("k", 4.5)]
    assert list(Count()("k", iter("abc"))) == [("k", 3)]
    assert list(Max()("k", iter([1, 3, 2]))) == [("k", 3)]
    assert list(Min()("k", iter([]))) == []
    assert pickle.loads(pickle.dumps(Sum())) == Sum()


def test_combiner_may_reuse_its_accumulator() -> None:
    """Otherwise every key in a buffer would get the last key's total."""
    total = [0]

    def add(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, Any]]:
        total[0] = sum(value[0] for value in values)
        yield key, total

    (pairs,), _ = run([[(i % 3, [i]) for i in range(30)]], 1, collect, add)
    assert [(key, sum(value[0] for value in values)) for key, values in pairs] == [(0, 135), (1, 145), (2, 155)]


@pytest.mark.parametrize("pairs", [[1], [({}, 1)]])
def test_invalid_combiner_output_is_attributed_to_combiner(tmp_path: Path, pairs: list[Any]) -> None:
    """Blaming the map function would send the user to the wrong code."""

    def half(key: Any, values: Any) -> Any:
        return pairs

    with pytest.raises(TaskError, match=r"combine function .*half \(test_shuffle.py:\d+\): "):
        write(tmp_path, [("a", 1)], combine=half)


def test_error_in_combiner_names_it_and_its_key() -> None:
    job = Job(map=lambda n: [("k", n)], combine=lambda key, values: [(key, 1 / sum(values))], reduce=collect)
    with pytest.raises(ZeroDivisionError) as caught:
        run_inline(job, [0])
    assert re.fullmatch(r"\(in combine function .*test_shuffle.py:\d+\), at key 'k'\)", *caught.value.__notes__)


def test_combiner_reports_progress_between_keys() -> None:
    """A slow function on a full buffer would otherwise be mistaken for a hang."""

    def reports_so_far(key: Any, values: Any) -> Iterator[tuple[Any, int]]:
        yield key, task().counter_values()["reports"]

    job = Job(map=lambda count: [(n, 1) for n in range(count)], combine=reports_so_far, reduce=collect)
    with patch("jobrunner.engine.functions.context.Task.progress", lambda self: self.counter("reports").add()):
        pairs = run_inline(job, [20])
    assert pairs[0][1] < pairs[-1][1]
