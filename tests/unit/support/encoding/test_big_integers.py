"""Integers beyond 64 bits round-trip through msgpack exactly."""

import msgspec
from hypothesis import example, given
from hypothesis import strategies as st

from jobrunner.support.encoding.big_integers import BigIntegerEncoder, encode


class Sums(msgspec.Struct, frozen=True, omit_defaults=True):
    by_name: dict[str, int]
    pair: tuple[int, int] | None = None
    text: str = ""


@given(st.integers(-(10**40), 10**40))
@example(2**64)
@example(-(2**63) - 1)
@example(19982116384115206685)
def test_any_integer_round_trips(number: int) -> None:
    sums = Sums({"n": number}, (1, number), str(number))
    assert msgspec.msgpack.decode(encode([sums]), type=list[Sums], strict=False) == [sums]
    assert sums.by_name == {"n": number}


def test_64_bit_integers_keep_native_encoding() -> None:
    sums = Sums({"high": 2**64 - 1, "low": -(2**63)})
    assert encode([sums, 2**64]) == msgspec.msgpack.encode([sums, str(2**64)])


def test_encode_into_preserves_existing_buffer_contents() -> None:
    buffer = bytearray(b"head")
    BigIntegerEncoder().encode_into(["x" * 100, 2**70], buffer, len(buffer))
    assert buffer == b"head" + encode(["x" * 100, 2**70])
