"""Partitions and orders, as observed with Hadoop 3.5.0's classes, and the kernels against plain Python."""

from decimal import Decimal
from functools import reduce

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.compat.key_fields import KeyPartitioner, parse_key_parts
from jobrunner.compat.lines import FieldSplit, resize_blocks, split_lines, whole_lines

FEW = settings(max_examples=40)
LINES = st.lists(st.lists(st.sampled_from([b"a", b":", b"\0", b"\xff"]), max_size=7).map(b"".join), min_size=1)
NUMBERS = st.tuples(
    st.sampled_from(["", "-", "00", "-0"]),
    st.integers(0, 10**25).map(str),
    st.sampled_from(["", ".", ".0", ".05", ".50"]),
).map("".join)


def ordered(options: str, keys: list[str]) -> list[str]:
    encoded = KeyPartitioner(b"\t", parse_key_parts("options", options)).shuffle_keys(pa.array(keys, pa.binary()))
    return [key for _, key in sorted(zip(encoded.to_pylist(), keys, strict=True))]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        *((options, "2 9 10 100") for options in ("-n", "-k1n,1", "-k1,1 -n")),
        *((options, "100 10 9 2") for options in ("-nr", "-r -n", "-k 1,1rn")),
        *((options, "9 2 100 10") for options in ("-r", "-n -k1,1r")),
        *((options, "10 100 2 9") for options in ("-rn", "-nk1")),
    ],
)
def test_comparator_options(options: str, expected: str) -> None:
    assert ordered(options, ["9", "100", "2", "10"]) == expected.split()


def test_missing_field_is_first_or_reversed_last() -> None:
    keys = ["a\t-1", "b", "c\t0"]
    assert ordered("-k2,2n", keys) == ["b", "a\t-1", "c\t0"] == ordered("-k2,2nr", keys)[::-1]


@FEW
@given(st.lists(NUMBERS, min_size=1))
def test_numbers_sort_by_value(keys: list[str]) -> None:
    assert list(map(Decimal, ordered("-n", keys))) == sorted(map(Decimal, keys))


@pytest.mark.parametrize("compared", ["", "-r"])
@pytest.mark.parametrize(
    ("options", "key", "reducer"),
    [("-k1,1", "a", 7), ("-k1,1", "hello", 2), ("-k1,1", "é", 0), ("-k1,2", "a\tb\tc", 4),
     ("-k1,1 -k2,2", "a\tb\tc", 5), (None, "a", 8), (None, "hello", 3), ("", "é", 3)],
)  # fmt: skip
def test_partition_of_ten(options: str | None, key: str, reducer: int, compared: str) -> None:
    hashed = None if options is None else parse_key_parts("options", options)
    shuffling = KeyPartitioner(b"\t", parse_key_parts("options", compared), hashed)
    assert shuffling(shuffling.shuffle_keys(pa.array(["", key], pa.binary())), 10)[1] == reducer


@FEW
@given(st.lists(st.binary(max_size=40), min_size=1))
def test_hash_is_that_of_hadoops_text(keys: list[bytes]) -> None:
    hashes = [reduce(lambda hash, byte: 31 * hash + (byte ^ 128) - 128, key, 1) % 2**31 for key in keys]
    assert KeyPartitioner()(pa.array(keys, pa.binary()), 1_000_003).tolist() == [hash % 1_000_003 for hash in hashes]


@FEW
@given(LINES, st.sampled_from([b":", b"::", b"a:a"]), st.integers(1, 3))
def test_fields_split_like_bytes(lines: list[bytes], separator: bytes, count: int) -> None:
    keys, values = FieldSplit(separator, count).split(split_lines(b"".join(line + b"\n" for line in lines)))
    fields = [line.split(separator) for line in lines]
    assert keys.to_pylist() == [separator.join(some[:count]) for some in fields]
    assert values.to_pylist() == [separator.join(some[count:]) for some in fields]


@FEW
@given(LINES, st.integers(1, 9), st.integers(1, 9))
def test_blocks_do_not_depend_on_how_a_pipe_delivers_them(lines: list[bytes], step: int, size: int) -> None:
    data = b"\n".join([*lines, b"unterminated"])
    blocks = list(resize_blocks(whole_lines((data[at : at + step] for at in range(0, len(data), step)), 100), size))
    assert blocks == list(resize_blocks([data + b"\n"], size))
    assert b"".join(blocks) == data + b"\n"
