"""The canonical key encoding, compared with Python's own equality and order."""

import math
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from itertools import combinations
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.engine.functions.keys import (
    UnsupportedKey,
    are_decodable,
    decode_keys,
    encode_key,
    encode_keys,
    has_native_order,
    normalize_key,
)
from tests.support.inline.shuffle_pipeline import EQUAL_KEYS, key_order

texts = st.text(st.characters(codec=None), max_size=8) | st.text("a\x00\x06", max_size=3)
integers = (
    st.integers() | st.integers(-(1 << 200), 1 << 200) | st.sampled_from([(1 << 63) - 1, 1 << 63, -(1 << 63) - 1])
)
floats = st.floats() | st.floats(-3, 3) | st.floats(-1e-3, 1e-3)
numbers = st.booleans() | integers | floats | st.decimals().filter(lambda key: not key.is_snan()) | st.fractions()
zones = st.sampled_from([UTC, timezone(timedelta(hours=2))])
KINDS = [
    st.none(), st.booleans(), integers, st.integers(-9, 9), floats, numbers, texts, st.binary(max_size=8), st.dates(),
    st.datetimes(), st.datetimes(timezones=zones), st.decimals().filter(lambda key: not key.is_snan()),
]  # fmt: skip
keys = st.recursive(st.one_of(KINDS), lambda inner: st.lists(inner, max_size=3).map(tuple), max_leaves=6)


def assert_same_order(some: list[Any]) -> None:
    for left, right in combinations(some, 2):
        assert (encode_key(left) < encode_key(right)) == (key_order(left) < key_order(right)), (left, right)
        assert (encode_key(left) == encode_key(right)) == (key_order(left) == key_order(right)), (left, right)


@given(st.lists(keys, max_size=5))
def test_byte_order_matches_key_order(some: list[Any]) -> None:
    """Merging compares bytes, so any deviation from the documented order would split groups."""
    assert_same_order(some)


@given(floats.filter(math.isfinite) | st.fractions(), st.integers(0, 90), keys)
def test_close_numbers_compare_exactly(number: Any, digits: int, after: Any) -> None:
    """Rounding either of two numbers to the other's type would merge distinct keys, or misorder them."""
    exact, step = Fraction(number), Fraction(1, 10**digits)
    close = [number, exact, exact + step, exact - step, exact + step / 3, Decimal(float(number)), math.floor(exact)]
    close += [Decimal(repr(float(number))), math.nextafter(number, 0)]
    assert_same_order(close + [(key, after) for key in close])


@pytest.mark.parametrize("equal", [*EQUAL_KEYS, [1.5, np.float32(1.5), np.float64(1.5)], [1, np.int8(1), np.True_]])
def test_equal_keys_share_encoding_and_normal_form(equal: list[Any]) -> None:
    assert len({encode_key(key) for key in equal} | {encode_key(normalize_key(equal[0]))}) == 1
    assert len({repr(normalize_key(key)) for key in equal}) == 1


def test_fraction_may_consist_of_numpy_ints() -> None:
    third: Any = Fraction(*np.array([1, 3]))
    assert encode_key(third) == encode_key(Fraction(1, 3)) and repr(normalize_key(third)) == "Fraction(1, 3)"


@pytest.mark.parametrize(("limit", "sign"), [(datetime.min, 1), (datetime.max, -1)])
def test_datetime_outside_utc_range_is_normalized(limit: datetime, sign: int) -> None:
    """Such times serve as sentinels, and `astimezone` raises OverflowError for them."""
    hour = timedelta(hours=sign)
    equal = [limit.replace(tzinfo=timezone(hour)), (limit + hour).replace(tzinfo=timezone(2 * hour))]
    assert normalize_key(equal[0]) == equal[0] and repr(normalize_key(equal[0])) == repr(normalize_key(equal[1]))


def test_times_around_dst_transitions_follow_python_equality() -> None:
    """Python treats a repeated or skipped local time as equal only to itself in the same zone, whatever its fold."""
    berlin, paris = ZoneInfo("Europe/Berlin"), ZoneInfo("Europe/Paris")
    times = [
        datetime(2026, month, day, hour, 30, fold=fold, tzinfo=zone)
        for month, day in ((3, 29), (10, 25))
        for hour in range(4)
        for fold in (0, 1)
        for zone in (berlin, paris, UTC)
    ]
    for left, right in combinations(times, 2):
        assert (encode_key(left) == encode_key(right)) == (len({left, right}) == 1), (left, right)


@pytest.mark.parametrize("day", [datetime(2026, 3, 29), datetime(2026, 10, 25)])
def test_times_of_one_zone_sort_as_in_python_around_clock_changes(day: datetime) -> None:
    """Small groups of values are sorted by Python, and large ones by their encodings."""
    start = day.replace(tzinfo=ZoneInfo("Europe/Berlin"))
    times = [start + timedelta(minutes=30 * step, microseconds=off) for step in range(9) for off in (-1, 0)]
    assert_same_order(times + [time.replace(fold=1) for time in times])


@given(st.lists(st.sampled_from(KINDS), min_size=1, max_size=3), st.booleans(), st.data())
def test_list_encoding_matches_single_key_encoding(kinds: list[Any], is_tuple: bool, data: Any) -> None:
    """The fast and slow paths must send a key to the same place."""
    some = data.draw(st.lists(st.tuples(*kinds) if is_tuple else kinds[0], min_size=1, max_size=4)) * 32
    assert encode_keys(some).to_pylist() == [encode_key(key) for key in some]


@given(st.sampled_from([texts, integers, st.binary(), st.none(), texts | integers | st.none()]), st.data())
def test_decodable_keys_round_trip(kind: Any, data: Any) -> None:
    some = data.draw(st.lists(kind, min_size=1, max_size=4)) * 33
    assert repr(decode_keys(encode_keys(some)[1:])) == repr(some[1:])


@given(st.lists(st.lists(st.text("a\x00\x06\x0b\udc80", max_size=2), max_size=3).map(tuple), min_size=1, max_size=3))
def test_tuples_of_strings_round_trip_if_decodable(some: list[tuple[str, ...]]) -> None:
    for keys in (some, some * 33):
        encoded = encode_keys(keys)
        assert are_decodable(keys, encoded) == all(key and "\x00" not in "".join(key) for key in keys)
        assert not are_decodable(keys, encoded) or decode_keys(encoded) == keys


@pytest.mark.parametrize("value", [math.nan, ("a", (Decimal("NaN"),)), {1}, ("a", [1]), np.float32(1)])
def test_values_that_python_cannot_sort_reliably_are_detected(value: Any) -> None:
    ordinary = [1, 2.5, ("a", Decimal(1), datetime(2026, 1, 1)), None, *EQUAL_KEYS[0]]
    assert has_native_order(ordinary) and not has_native_order([*ordinary, value])


class Caseless(str):
    def __eq__(self, other: object) -> bool:
        return self.lower() == str(other).lower()

    def __hash__(self) -> int:
        return hash(self.lower())


@pytest.mark.parametrize(
    "key",
    [[1], {1}, {}, 1j, np.ones(1), object(), (1, [2]), Decimal("sNaN"), Decimal("1E+10001"), bytearray(), Caseless()],
)
def test_error_names_unsupported_key_type(key: Any) -> None:
    """Such keys could not be ordered, or would be grouped differently than in a dict."""
    for some in (["a", key], [key] * 40):
        with pytest.raises(UnsupportedKey, match="of type"):
            encode_keys(some)


@pytest.mark.parametrize(
    "keys", [[Decimal("1." + "3" * 70), Decimal(1)], [datetime(2020, 1, 1), datetime(2020, 1, 1, tzinfo=UTC)]]
)
def test_list_that_its_fast_encoder_declines_is_encoded_key_by_key(keys: list[object]) -> None:
    assert encode_keys(keys * 20).to_pylist() == list(map(encode_key, keys * 20))
