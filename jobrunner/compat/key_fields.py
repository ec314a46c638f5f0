"""Hadoop's HashPartitioner, KeyFieldBasedPartitioner and KeyFieldBasedComparator, for columns of keys.

The shuffle sorts by bytes, so a comparator becomes an encoding whose bytes sort in the comparator's order:

    shuffle key = each compared part of the key │ the whole key, which breaks ties │ the partitioner's hash

Without a comparator, the shuffle key is the key itself.
"""

from __future__ import annotations

import logging
import re
from typing import TYPE_CHECKING

import msgspec

from jobrunner.compat.lines import find_separator, joined, numbers_as_bytes, trailing_uint32
from jobrunner.data.formats.lazy_imports import arrow, np, pa, pc
from jobrunner.engine.functions.traits import stage_function
from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    from jobrunner.data.columns.arrow import Bytes, Integers

logger = logging.getLogger(__name__)

_POSITION = r"(0*[1-9]\d{0,8})"
_KEY_OPTION = re.compile(rf"{_POSITION}(?:\.{_POSITION})?([nr]*)(?:,(\d{{1,9}})(?:\.(\d{{1,9}}))?([nr]*))?", re.ASCII)
_NUMBER = r"^[ \t]*(?P<sign>-?)0*(?P<whole>[0-9]*)(?:\.(?P<fraction>[0-9]*[1-9]))?"


class KeyPart(msgspec.Struct, frozen=True):
    """A -k option. Fields and bytes are numbered from 1, and 0 means the last field or byte."""

    first_field: int = 1
    first_byte: int = 1
    last_field: int = 0
    last_byte: int = 0
    flags: str = ""  # "n" compares numbers, and "r" reverses the order.

    def locate(self, data: Bytes, offsets: Integers, separator: bytes) -> tuple[Integers, Integers, np.ndarray]:
        """Return the start and end of this part in each key, and whether the key has it."""
        starts = offsets[:-1].astype(np.int64)
        ends = offsets[1:]

        def field_start(number: int) -> Integers:
            if number == 1:
                return starts
            before = find_separator(data, separator, starts, ends, number - 1)
            return before + len(separator)

        first = np.minimum(field_start(self.first_field) + self.first_byte - 1, ends)
        if not self.last_field:
            last = ends
        elif self.last_byte:
            last = field_start(self.last_field) + self.last_byte
        else:
            last = find_separator(data, separator, starts, ends, self.last_field)
        return first, np.clip(last, first, ends), first < ends


def parse_key_parts(name: str, options: str) -> tuple[KeyPart, ...]:
    """Parse options in the style of sort(1), such as "-k1,1 -k2,2nr". `name` is for messages. Raises SpecError."""
    parts = []
    flags = ""
    words = iter(options.split())
    for word in words:
        if word in ("-n", "-r", "-nr"):
            flags += word[1:]
        elif not word.startswith("-k"):
            logger.warning("%s: %s is ignored, as in Hadoop, which knows only -k, -n, -r and -nr", name, word)
        elif match := _KEY_OPTION.fullmatch(word[2:] or next(words, "")):
            field, byte, start_flags, last_field, last_byte, end_flags = match.groups("")
            parts.append(
                KeyPart(
                    first_field=int(field),
                    first_byte=int(byte or 1),
                    last_field=int(last_field or 0),
                    last_byte=int(last_byte or 0),
                    flags=start_flags + end_flags,
                )
            )
        else:
            raise SpecError(f"{name} must consist of options -kFIELD[.BYTE][nr][,FIELD[.BYTE][nr]], not {options!r}")

    if options and not parts:
        parts.append(KeyPart())
    return tuple(part if part.flags else msgspec.structs.replace(part, flags=flags) for part in parts)


# It partitions whole columns of keys at once.
@stage_function(takes="batches", gives="records")
class KeyPartitioner(msgspec.Struct, frozen=True):
    """The order of keys and their assignment to reducers. An instance is the partition function of its step.

    separator:    Separates the fields of a key.
    compared:     The comparator's options. Empty: keys sort by their bytes.
    hashed:       The options of KeyFieldBasedPartitioner, or None for HashPartitioner.
    """

    separator: bytes = b"\t"
    compared: tuple[KeyPart, ...] = ()
    hashed: tuple[KeyPart, ...] | None = None

    def __call__(self, shuffle_keys: pa.Array, reducers: int) -> np.ndarray:
        """Return the reducer of each shuffle key."""
        if self.compared:
            hashes = trailing_uint32(shuffle_keys)
        else:
            hashes = self._hashes(shuffle_keys)
        numbers: np.ndarray = hashes % reducers
        return numbers

    def shuffle_keys(self, keys: pa.Array) -> pa.Array:
        """Encode a non-empty column of keys for the shuffle."""
        if not self.compared:
            return keys
        data, offsets = arrow.binary_contents(keys)
        encoded = []
        for part in self.compared:
            starts, ends, is_present = part.locate(data, offsets, self.separator)
            if "n" in part.flags:
                encode = _encode_numbers
            else:
                encode = _encode_strings
            column = joined(
                numbers_as_bytes(is_present.astype(np.uint8)), encode(arrow.binary_spans(data, starts, ends))
            )
            if "r" in part.flags:
                column = _inverted(column, np.ones(len(keys), bool))
            encoded.append(column)
        return joined(*encoded, _encode_strings(keys), numbers_as_bytes(self._hashes(keys).astype(">u4")))

    def _hashes(self, keys: pa.Array) -> np.ndarray:
        """Return Java's hash of each key without the sign bit."""
        if self.hashed is None:  # Text.hashCode()
            data, offsets = arrow.binary_contents(keys)
            hashes = _extend_hashes(np.ones(len(keys), np.uint32), data.view(np.int8), offsets[:-1], offsets[1:])
        elif not self.hashed:  # String.hashCode(), which hashes UTF-16.
            data, offsets = arrow.binary_contents(keys)
            if (data > 127).any():
                data, offsets = arrow.binary_contents(_recoded(keys, "utf-16-le"))
                data = data.view("<u2")
                offsets = offsets // 2
            hashes = _extend_hashes(np.zeros(len(keys), np.uint32), data, offsets[:-1], offsets[1:])
        else:
            if not _is_utf8(keys):
                keys = _recoded(keys, "utf-8")
            data, offsets = arrow.binary_contents(keys)
            hashes = np.zeros(len(keys), np.uint32)
            for part in self.hashed:
                starts, ends, _ = part.locate(data, offsets, self.separator)
                hashes = _extend_hashes(hashes, data.view(np.int8), starts, ends)

        hashes &= np.uint32(0x7FFFFFFF)
        return hashes


def _extend_hashes(hashes: np.ndarray, units: np.ndarray, starts: Integers, ends: Integers) -> np.ndarray:
    """Apply `hash = 31 * hash + unit` modulo 2**32 for each unit of each span.

    31 has an inverse modulo 2**32, so a span's contribution is a difference of two prefix sums, scaled by a power.
    """

    def powers(base: int) -> np.ndarray:
        factors = np.full(len(units) + 1, base, np.uint32)
        factors[0] = 1
        return np.cumprod(factors, out=factors)

    sums = powers(pow(31, -1, 1 << 32))
    sums[1:] *= units.astype(np.uint32)
    np.cumsum(sums, out=sums)
    scales = powers(31)
    contributions = (sums[ends] - sums[starts]) * scales[ends]
    extended: np.ndarray = hashes * scales[ends - starts] + contributions
    return extended


def _is_utf8(keys: pa.Array) -> bool:
    try:
        keys.cast(pa.string())
    except pa.ArrowInvalid:
        return False
    return True


def _recoded(keys: pa.Array, encoding: str) -> pa.Array:
    """Convert keys as Java's Text.toString() does, which replaces undecodable bytes."""
    return arrow.binary_column([key.decode("utf-8", "replace").encode(encoding) for key in keys.to_pylist()])


def _inverted(column: pa.Array, rows: np.ndarray) -> pa.Array:
    """Invert the bits of the selected rows, which reverses their order if none is a prefix of another."""
    data, offsets = arrow.binary_contents(column)
    masks = rows.astype(np.uint8) * np.uint8(255)
    return arrow.wrap_binary(data ^ np.repeat(masks, np.diff(offsets)), offsets)


def _encode_strings(strings: pa.Array) -> pa.Array:
    """Terminate each row so that the order is preserved and no row is a prefix of another."""
    return joined(pc.replace_substring(strings, b"\0", b"\0\xff"), b"\0\0")


def _encode_numbers(strings: pa.Array) -> pa.Array:
    """Encode the decimal number at the start of each row in numeric order. Other rows are treated as 0."""
    sign, whole, fraction = pc.extract_regex(strings, _NUMBER).flatten()
    digits = _lengths(whole)
    # Minus zero is zero.
    is_negative = (_lengths(sign) > 0) & (digits + _lengths(fraction) > 0)
    magnitudes = joined(b"\xff", numbers_as_bytes(digits.astype(">u4")), whole, fraction, b"\0")
    return _inverted(magnitudes, is_negative)


def _lengths(column: pa.Array) -> Integers:
    _, offsets = arrow.binary_contents(column)
    return np.diff(offsets)
