"""Finding keys that cannot match or be sorted together, such as text and numbers, among records without a schema."""

from collections.abc import Iterator, Sequence
from datetime import datetime, time, timedelta
from functools import lru_cache
from itertools import product, zip_longest
from numbers import Number
from operator import attrgetter
from types import NoneType
from typing import Any

from jobrunner.dataset.plan.graph import JoinSpec, Key
from jobrunner.support.dates import Standard
from jobrunner.support.errors import NonRetryableError

# The position in a tuple key (-1 for a scalar key), and the `_family_of` the value there.
KeyFamily = tuple[int, str]

_NAIVE = "a datetime without a time zone"
_AWARE = "a datetime with a time zone"
_FAMILY_NAMES: dict[type, str] = {
    str: "text", bytes: "bytes", Number: "a number", Standard.date: "a date", time: "a time of day",
    timedelta: "a duration",
}  # fmt: skip
_FAMILY_BY_CLASS_NAME = {"datetime64": _NAIVE, "timedelta64": _FAMILY_NAMES[timedelta], "UUID": "a UUID"}
_OTHER = "other"


def families_of(keys: Sequence[Any], position: int = -1) -> set[KeyFamily]:
    """Return the families among `canonical` keys, or among their values at one position."""
    families = set[KeyFamily]()
    classes = set(map(type, keys))
    for kind in classes - {NoneType}:
        values: Sequence[Any] = keys if len(classes) == 1 else [key for key in keys if type(key) is kind]
        if issubclass(kind, tuple) and position < 0:
            families.update(*(families_of(field, index) for index, field in enumerate(zip_longest(*values))))
        elif issubclass(kind, datetime):
            zone_classes = set(map(type, map(attrgetter("tzinfo"), values)))
            families.update((position, _NAIVE if zone is NoneType else _AWARE) for zone in zone_classes)
        else:
            families.add((position, _family_of(values[0])))
    return families


def _family_of(value: object) -> str:
    """Return a value's type family, such as "a number". Only values of the same family can be equal."""
    if type(value).__name__ in _FAMILY_BY_CLASS_NAME:
        return _FAMILY_BY_CLASS_NAME[type(value).__name__]
    for base, name in _FAMILY_NAMES.items():
        if isinstance(value, base):
            return name
    return _OTHER


def family_bits(key: object) -> int:
    """Return two bits for each part of a key, which say whether it is text and whether it is a number."""
    parts = key if isinstance(key, tuple) else (key,)
    return _bits_of_classes(tuple(map(type, parts)))


@lru_cache(maxsize=256)
def _bits_of_classes(classes: tuple[type, ...]) -> int:
    return sum(issubclass(kind, base) << bit for bit, (kind, base) in enumerate(product(classes, (str, Number))))


def families_in(all_bits: set[int], key: Key) -> set[KeyFamily]:
    """Return the families in results of `family_bits`."""
    indexes = range(len(key.fields)) if key.is_tuple else [-1]
    families = product(indexes, (_FAMILY_NAMES[str], _FAMILY_NAMES[Number]))
    return {family for bit, family in enumerate(families) if any(bits >> bit & 1 for bits in all_bits)}


def type_errors(spec: JoinSpec, left: set[KeyFamily], right: set[KeyFamily]) -> Iterator[tuple[str, str, bool]]:
    """Yield a code and a message for each possible mismatch of key types, and whether these left keys rule it out.

    The codes do not depend on the left keys, of which each task of a broadcast join sees only some.
    """
    left_are_tuples = {index >= 0 for index, _ in left}
    right_are_tuples = {index >= 0 for index, _ in right}
    if left and len(right_are_tuples) == 1:
        sides = "on the right but not on the left" if True in right_are_tuples else "on the left but not on the right"
        message = f"{spec.name}: the key is a tuple {sides}, so nothing would match; a list of fields gives a tuple"
        yield "shape", message, right_are_tuples <= left_are_tuples
    for index in sorted({index for index, _ in right}):
        on_left = {family for position, family in left if position == index}
        on_right = {family for position, family in right if position == index}
        if on_left and _OTHER not in on_right:
            may_match = _OTHER in on_left or not on_left.isdisjoint(on_right)
            yield f"family {index}", _family_mismatch_message(spec, index, on_right), may_match
    # A key field must not mix strings and numbers. A task of a broadcast join may see only one of the two on the left,
    # so the types of both sides are checked together.
    for message in _mixed_key_errors(spec.name, (spec.left, left), (spec.right, right)):
        yield "mixed", message, False


def _family_mismatch_message(spec: JoinSpec, index: int, on_right: set[str]) -> str:
    key_to_convert = spec.right if _FAMILY_NAMES[str] in on_right else spec.left  # The side that may have text.
    field: object = "FIELD"
    name = "the key"
    if key_to_convert.fields and index < len(key_to_convert.fields):
        field = key_to_convert.fields[index]
        name = f"the key {field!r}"
    problem = f"{name} is {' or '.join(sorted(on_right))} on the right but not on the left, so nothing would match"
    fix = "convert one side with map()"
    if not isinstance(field, str):
        fix = "convert one side with cast()"
    elif on_right.isdisjoint({_NAIVE, _AWARE}):
        fix += f', or read a CSV column as numbers with types={{"{field}": "int64"}}'
    return f"{spec.name}: {problem}; {fix}"


def _mixed_key_errors(method: str, *sides: tuple[Key, set[KeyFamily]]) -> Iterator[str]:
    """Yield an error message for each field or expression of a key that has both text and numbers."""
    fields = {}
    for key, families in sides:
        for index, family in families:
            if key.fields and key.is_tuple == (index >= 0) and key.fields[index] is not None:
                fields[index, family] = key.fields[index]
    for index, family in sorted(fields):
        if family == _FAMILY_NAMES[str] and (index, _FAMILY_NAMES[Number]) in fields:
            yield f"{method}: the key {fields[index, family]!r} has both text and numbers; convert it with cast()"


def check_families(method: str, key: Key, families: set[KeyFamily]) -> None:
    for message in _mixed_key_errors(method, (key, families)):
        raise NonRetryableError(message)
