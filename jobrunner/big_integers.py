"""Encodes integers of any size in msgpack, whose own integers have 64 bits.

A sum of numbers that each fit, such as a counter of a job, may not fit. Such an integer is written as decimal text,
which a msgspec decoder with `strict=False` reads back into a field of type int. All other values get the same bytes as
from msgspec's own encoder.
"""

from collections.abc import Callable
from copy import copy
from typing import Any

import msgspec

MSGPACK_INTEGERS = range(-(1 << 63), 1 << 64)


class BigIntegerEncoder:
    """A msgpack encoder that accepts big integers. A value without any costs no extra time."""

    def __init__(self, enc_hook: Callable[[Any], Any] | None = None) -> None:
        self._hook = enc_hook
        self._encoder = msgspec.msgpack.Encoder(enc_hook=enc_hook)

    def encode(self, value: object) -> bytes:
        try:
            return self._encoder.encode(value)
        except OverflowError:
            return self._encoder.encode(self._with_text(value))

    def append(self, value: object, buffer: bytearray) -> None:
        """Encode `value` at the end of `buffer`."""
        offset = len(buffer)
        try:
            self._encoder.encode_into(value, buffer, offset)
        except OverflowError:
            self._encoder.encode_into(self._with_text(value), buffer, offset)

    def _with_text(self, value: Any) -> Any:
        """Return `value` with its big integers as text. Only the containers that have one are copied."""
        try:
            self._encoder.encode(value)
        except OverflowError:
            pass
        else:
            return value
        if isinstance(value, int):
            return str(value)
        if isinstance(value, list | tuple):
            return [self._with_text(item) for item in value]
        if isinstance(value, dict):
            return {key: self._with_text(item) for key, item in value.items()}
        if isinstance(value, msgspec.Struct):
            value = copy(value)
            for name in value.__struct_fields__:
                msgspec.structs.force_setattr(value, name, self._with_text(getattr(value, name)))
            return value
        assert self._hook is not None, type(value)
        return self._with_text(self._hook(value))


encode = BigIntegerEncoder().encode
