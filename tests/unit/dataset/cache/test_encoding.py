"""The encoding of keys and answers, which is a stored format."""

import hashlib
import random
from collections import Counter, namedtuple
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from jobrunner.data.columns.arrow import Float32List
from jobrunner.data.columns.fields import Float32, MapDict, MarkedArray
from jobrunner.data.formats.binary.whole_files import new_file
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.dataset.cache.encoding import decode_answer, encode_answer, key_of, keys_of
from jobrunner.support.errors import NonRetryableError

BERLIN = ZoneInfo("Europe/Berlin")
NIGHT = datetime(2026, 10, 25, 2, 30)  # In Berlin, it occurs twice.

# Never change these bytes. Users' caches have them, and have keys that were computed from them.
VECTORS = [
    (None, b"\xc0"),
    (True, b"\xc3"),
    (1, b"\x01"),
    (-200, b"\xd1\xff\x38"),
    (2**64 - 1, b"\xcf" + b"\xff" * 8),
    (2**64, b"\xc7\x14\x02\xb30x10000000000000000"),
    (1.0, b"\xcb\x3f\xf0\0\0\0\0\0\0"),
    ("é", b"\xa2\xc3\xa9"),
    ("\udc80", b"\xc7\x05\x03\xc4\x03\xed\xb2\x80"),
    (b"a", b"\xc4\x01a"),
    ([1, "a"], b"\x92\x01\xa1a"),
    ((1, "a"), b"\xd6\x01\x92\x01\xa1a"),
    ({"b": 1, "a": 2}, b"\x82\xa1b\x01\xa1a\x02"),
    ({1: 2}, b"\xd6\x04\x91\x92\x01\x02"),
    (Decimal("1.50"), b"\xc7\x05\x05\xa41.50"),
    (UUID(int=1), b"\xc7\x12\x06\xc4\x10" + bytes(15) + b"\x01"),
    (date(2026, 10, 25), b"\xc7\x0b\x07\xaa2026-10-25"),
    (time(2, 30), b"\xc7\x0c\x08\x93\xa802:30:00\x00\xc0"),
    (NIGHT.replace(tzinfo=UTC), b"\xc7\x1c\x09\x93\xb32026-10-25T02:30:00\x00\x92\x00\xa3UTC"),
    (NIGHT.replace(tzinfo=BERLIN, fold=1), b"\xc7\x24\x09\x93\xb32026-10-25T02:30:00\x01\xadEurope/Berlin"),
    (timedelta(1, 2, 3), b"\xd6\x0a\x93\x01\x02\x03"),
    (np.array([[1, 2]], "<i2"), b"\xc7\x0e\x0b\x93\xa3<i2\x92\x01\x02\xc4\x04\x01\x00\x02\x00"),
    (np.uint8(7), b"\xc7\x09\x0c\x93\xa3|u1\x90\xc4\x01\x07"),
]

# A function can tell any two of these apart.
SCALARS = [
    None, False, True, 0, 1, -(2**63), -(2**63) - 1, 2**64, 0.0, -0.0, 1.0, float("nan"), float("inf"),
    "", "1", "é", "e\u0301", "\udc80", b"", b"1", Decimal(1), Decimal("1.0"), UUID(int=1), str(UUID(int=1)),
    NIGHT.date(), datetime(2026, 10, 25), NIGHT, NIGHT.isoformat(), NIGHT.replace(fold=1), NIGHT.replace(microsecond=1),
    NIGHT.replace(tzinfo=UTC), NIGHT.replace(tzinfo=ZoneInfo("UTC")), NIGHT.replace(tzinfo=BERLIN),
    NIGHT.replace(tzinfo=BERLIN, fold=1), NIGHT.replace(tzinfo=BERLIN).astimezone(UTC),
    NIGHT.replace(tzinfo=timezone(timedelta(hours=2))), NIGHT.replace(tzinfo=timezone(timedelta(hours=2), "CEST")),
    datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN), time(2, 30), time(2, 30, tzinfo=UTC), timedelta(-1, 0, 1),
]  # fmt: skip
ARRAYS = [np.array(1), np.array([1]), np.array([[1]]), np.array([1.0]), np.array([1j]), np.zeros((0, 3), "f2")]
ARRAYS += [np.int32(1), np.int64(1), np.float64(1), np.True_]
CONTAINERS = [[], (), {}, [1], (1,), [[1]], {1: 1}, {True: 1}, {"1": 1}, {"a": 1, "b": 2}, {"b": 2, "a": 1}]


def restored(answer, *, is_typed=False):
    return decode_answer(encode_answer(answer, is_typed=is_typed))


def test_stored_bytes_never_change():
    for value, data in VECTORS:
        assert encode_answer(value, is_typed=False) == data
        assert repr(decode_answer(data)) == repr(value)
        assert key_of((value,)) == hashlib.sha256(b"\x91" + data).digest()[:16]
    assert key_of(("a", 1)) == hashlib.sha256(b"\x92\xa1a\x01").digest()[:16]
    assert encode_answer(Float32List([None]), is_typed=False) == b"\xd5\x0e\x91\xc0"
    assert encode_answer(MapDict({}, b"t"), is_typed=False) == b"\xc7\x05\x0f\x92\x80\xc4\x01t"


def test_different_arguments_have_different_keys():
    calls = [(value,) for value in (*SCALARS, *ARRAYS, *CONTAINERS)] + [("ab", "c"), ("a", "bc"), (1, None), ()]
    assert len(set(map(key_of, calls))) == len(calls)


def test_the_key_of_a_call_does_not_depend_on_the_other_calls_of_its_batch():
    for value in (*SCALARS, *ARRAYS, *CONTAINERS):
        calls = [("a", 1), (value,), (None, value)]
        assert list(keys_of(calls)) == list(map(key_of, calls))


def random_value(choices, depth):
    kind = choices.choice(["leaf", list, tuple, dict]) if depth else "leaf"
    if kind == "leaf":
        return choices.choice(SCALARS + ARRAYS)
    items = [random_value(choices, depth - 1) for _ in range(choices.randrange(4))]
    if kind is dict:
        return {choices.choice([*SCALARS, (1, "a"), *"abcdefghij"]): item for item in items}
    return kind(items)


def test_random_values_return_as_they_were():
    choices = random.Random(0)
    texts_by_key = {}
    for _ in range(2_000):
        value = random_value(choices, depth=3)
        assert repr(restored(value)) == repr(value)
        assert key_of((restored(value),)) == key_of((value,))
        assert texts_by_key.setdefault(key_of((value,)), repr(value)) == repr(value)


def test_marks_of_a_source_do_not_count_in_keys():
    vector = MarkedArray(np.float32([0.5]).tobytes(), "<f4", (1,), True)
    marked = (Float32(0.5), vector, Float32List([0.5]), MapDict({1: 2}, b"type"))
    assert key_of(marked) == key_of((0.5, [0.5], [0.5], {1: 2}))


def test_answers_keep_the_types_of_their_columns():
    vector, pairs = restored([Float32List([0.5]), MapDict({1: 2}, b"type")])
    assert (type(vector), vector) == (Float32List, [0.5])
    assert (pairs, pairs.encoded_type) == ({1: 2}, b"type")


def test_array_is_writable_and_independent_of_its_layout():
    matrix = np.arange(6).reshape(2, 3).T
    assert key_of((matrix,)) == key_of((matrix.copy(order="C"),))
    assert restored(matrix).flags.writeable and np.array_equal(restored(matrix), matrix)


def test_file_counts_by_path_and_content(tmp_path):
    def key(name, content):
        (tmp_path / name).write_bytes(content)
        return key_of((new_file(stat_input(str(tmp_path / name))),))

    assert key("a", b"1") == key("a", b"1")
    assert len({key("a", b"1"), key("a", b"2"), key("b", b"1")}) == 3

    path = str(tmp_path / "a").encode()
    content = b"\x92\xd9" + bytes([len(path)]) + path + b"\xc4\x20" + hashlib.sha256(b"1").digest()
    assert key("a", b"1") == hashlib.sha256(b"\x91\xc7" + bytes([len(content)]) + b"\x0d" + content).digest()[:16]


class Kind(Enum):
    BUG = "bug"


@dataclass
class Label:
    kind: Kind


Point = namedtuple("Point", "x y")


def test_declared_type_lets_objects_become_plain_values():
    from pydantic import BaseModel, RootModel

    class Review(BaseModel):
        kind: Kind
        at: datetime

    answers = [Label(Kind.BUG), Review(kind="bug", at="2026-10-25T02:30Z"), RootModel[list[int]]([1]), Point(1, 2)]
    expected = [{"kind": "bug"}, {"kind": "bug", "at": NIGHT.replace(tzinfo=UTC)}, [1], {"x": 1, "y": 2}]
    assert restored(answers, is_typed=True) == expected
    for answer in answers:
        with pytest.raises(NonRetryableError, match="needs type= or schema="):
            restored(answer)


class MovingZone(tzinfo):
    def utcoffset(self, moment):
        return moment and timedelta(hours=moment.month % 2)


def test_other_objects_are_refused():
    endless = []
    endless.append(endless)
    for value in (object(), {1}, range(2), np.array([object()]), NIGHT.replace(tzinfo=MovingZone()), endless):
        with pytest.raises(NonRetryableError, match="cache: "):
            key_of(({"field": value},))
        with pytest.raises(NonRetryableError, match="cache: "):
            restored([value], is_typed=True)
    for value in (Counter(), Point(1, 2), Label(Kind.BUG), np.ma.array([1])):
        with pytest.raises(NonRetryableError, match=type(value).__name__):
            key_of((value,))
