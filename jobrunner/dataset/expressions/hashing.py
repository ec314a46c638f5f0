"""The implementation of `Expression.hash`. The hashes must never change, because users split their data by them."""

from hashlib import blake2b
from itertools import islice
from math import isfinite

import numpy as np
import pyarrow as pa

from jobrunner.data.columns.arrow import array_of, python_values, stored, validity
from jobrunner.data.columns.types import NUMBERS, TEMPORAL, Family, family
from jobrunner.dataset.expressions.arrays import to_plain
from jobrunner.dataset.expressions.errors import Mismatch

_NANOSECONDS = {"day": 86_400 * 10**9, "s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}


def stable_hash(array: pa.Array, *, seed: int) -> pa.Array:
    prefix = b"%d:" % seed
    digests = b"".join(blake2b(prefix + (value or b""), digest_size=8).digest() for value in _canonical_bytes(array))
    return array_of(np.frombuffer(digests, "<u8") >> np.uint64(1), pa.int64(), validity(array))


def _canonical_bytes(array: pa.Array) -> list[bytes | None]:
    """Return bytes that are equal for equal values, whatever the width, unit or encoding of their type."""
    array = to_plain(array)
    if array.null_count:
        non_null = iter(_canonical_bytes(array.drop_null()))
        return [next(non_null) if is_valid else None for is_valid in array.is_valid().to_pylist()]

    type_family = family(array.type)
    if type_family in (Family.TEXT, Family.BYTES, Family.NULL):
        return python_values(array.cast(pa.large_binary()))
    if type_family in NUMBERS or type_family is Family.BOOL:
        numbers = python_values(array)
        return [b"%d/%d" % number.as_integer_ratio() if isfinite(number) else b"%a" % number for number in numbers]
    if type_family in TEMPORAL:
        factor = _NANOSECONDS[getattr(array.type, "unit", "day")]
        return [b"%dns" % (ticks * factor) for ticks in stored(array, f"i{array.type.byte_width}").tolist()]
    if type_family is Family.LIST:
        items = iter(_canonical_bytes(array.flatten()))
        return [b"%a" % list(islice(items, length)) for length in python_values(array.value_lengths())]

    if type_family is not Family.STRUCT:
        raise Mismatch("values of this type have no stable hash; convert them with jr.apply() first")
    fields = sorted((field.name, _canonical_bytes(array.field(field.name))) for field in array.type)
    # Skip null fields, because a dict gets a null for each field that only other dicts of its batch have.
    return [b"%a" % {name: cells[row] for name, cells in fields if cells[row] is not None} for row in range(len(array))]
