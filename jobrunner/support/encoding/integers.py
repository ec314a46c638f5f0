"""Division that rounds up, and arrays of integers as little-endian bytes."""

import sys
from array import array


def divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def little_endian_view(numbers: "array[int]") -> memoryview:
    """Return the bytes of an array, if possible without a copy. The array cannot grow while the view exists."""
    if sys.byteorder == "big":
        numbers = numbers[:]
        numbers.byteswap()
    return memoryview(numbers).cast("B")


def little_endian(numbers: "array[int]") -> bytes:
    return bytes(little_endian_view(numbers))


def from_little_endian(typecode: str, data: bytes | bytearray | memoryview) -> "array[int]":
    """Decode an array from little-endian bytes. Raises ValueError if the last item is incomplete."""
    numbers: array[int] = array(typecode)
    numbers.frombytes(data)
    if sys.byteorder == "big":
        numbers.byteswap()
    return numbers
