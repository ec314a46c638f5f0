"""msgpack encoding of arbitrary-precision integers. Native msgpack integers are limited to 64 bits.

A sum of 64-bit values, such as a job counter, can overflow that range. Such integers are written as decimal strings,
which a msgspec decoder with `strict=False` converts back for int fields. All other values are encoded exactly as
msgspec encodes them.
"""

from collections.abc import Callable
from contextlib import suppress
from copy import copy
from typing import Any

import msgspec

MSGPACK_INTEGERS = range(-(1 << 63), 1 << 64)


class BigIntegerEncoder:
    """A msgpack encoder that supports big integers, with no overhead for values that contain none."""

    def __init__(self, enc_hook: Callable[[Any], object] | None = None) -> None:
        self._hook = enc_hook
        self._encoder = msgspec.msgpack.Encoder(enc_hook=enc_hook)

    def encode(self, value: object) -> bytes:
        try:
            return self._encoder.encode(value)
        except OverflowError:
            return self._encoder.encode(self._stringify_big_integers(value))

    def encode_into(self, value: object, buffer: bytearray, offset: int) -> None:
        """Replace the content of `buffer` from `offset` on with the encoding of `value`."""
        try:
            self._encoder.encode_into(value, buffer, offset)
        except OverflowError:
            self._encoder.encode_into(self._stringify_big_integers(value), buffer, offset)

    def _stringify_big_integers(self, value: object) -> object:
        """Return `value` with big integers replaced by strings. Containers without big integers are not copied."""
        with suppress(OverflowError):
            self._encoder.encode(value)
            return value
        if isinstance(value, int):
            return str(value)
        if isinstance(value, list | tuple):
            return [self._stringify_big_integers(item) for item in value]
        if isinstance(value, dict):
            return {key: self._stringify_big_integers(item) for key, item in value.items()}
        if isinstance(value, msgspec.Struct):
            value = copy(value)
            for name in value.__struct_fields__:
                msgspec.structs.force_setattr(value, name, self._stringify_big_integers(getattr(value, name)))
            return value
        assert self._hook is not None, type(value)
        return self._stringify_big_integers(self._hook(value))


encode = BigIntegerEncoder().encode
