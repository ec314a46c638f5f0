"""Finding keys that cannot match or be sorted together, such as text and numbers, among records without a schema."""

from collections import defaultdict
from collections.abc import Iterator, Sequence, Set
from datetime import time, timedelta
from decimal import Decimal
from functools import lru_cache, reduce
from itertools import count, zip_longest
from numbers import Number, Rational, Real
from operator import attrgetter, or_
from types import NoneType
from typing import Any

from jobrunner.dataset.plan.graph import JoinSpec, Key, float_key_message
from jobrunner.support.dates import Standard
from jobrunner.support.errors import NonRetryableError

# The position in a tuple key (-1 for a scalar key), and the `_family_of` the value there.
KeyFamily = tuple[int, str]

_NAIVE = "a datetime without a time zone"
_AWARE = "a datetime with a time zone"
_FAMILY_NAMES: dict[type, str] = {
    str: "text", bytes: "bytes", Number: "a number", Standard.datetime: _NAIVE, Standard.date: "a date",
    time: "a time of day", timedelta: "a duration", tuple: "a tuple",
}  # fmt: skip
_FAMILY_BY_CLASS_NAME = {"datetime64": _NAIVE, "timedelta64": _FAMILY_NAMES[timedelta], "UUID": "a UUID"}
_OTHER = "other"

_TEXT_AND_NUMBERS = frozenset({_FAMILY_NAMES[str], _FAMILY_NAMES[Number]})

# Python's parsers return mixtures of these, so a mixture is no choice of the user's.
_TIMES = frozenset({_NAIVE, _AWARE, _FAMILY_NAMES[Standard.date]})

# These numbers also have the family "a number". They sort together, but the float 19.99 equals no decimal 19.99.
_FLOAT = "a float"
_DECIMAL = "a decimal with places"
_SUBFAMILIES = frozenset({_FLOAT, _DECIMAL})

# The order of the bits in `family_bits`. Map output has them, so a new family comes last.
_BIT_FAMILIES = (_AWARE, "a UUID", *_FAMILY_NAMES.values())
_BITS_PER_PART = 12


def families_of(keys: Sequence[Any], position: int = -1) -> set[KeyFamily]:
    """Return the families among `canonical` keys, or among their values at one position."""
    families = set[KeyFamily]()
    classes = set(map(type, keys))
    for kind in classes - {NoneType}:
        values: Sequence[Any] = keys if len(classes) == 1 else [key for key in keys if type(key) is kind]
        if issubclass(kind, tuple) and position < 0:
            families.update(*(families_of(field, index) for index, field in enumerate(zip_longest(*values))))
        else:
            families.update((position, family) for family in _families_of_class(kind, values))
    return families


def _families_of_class(kind: type, values: Sequence[Any]) -> Iterator[str]:
    zone_classes = set(map(type, map(attrgetter("tzinfo"), values))) if hasattr(kind, "tzinfo") else {NoneType}
    for zone_class in zone_classes:
        yield _family_of(kind, has_zone=zone_class is not NoneType)

    if issubclass(kind, Real) and not issubclass(kind, Rational):
        yield _FLOAT
    if issubclass(kind, Decimal) and any(value.is_finite() and value.as_tuple().exponent < 0 for value in values):
        yield _DECIMAL


def _family_of(kind: type, *, has_zone: bool) -> str:
    """Return a type family, such as "a number". Only values of the same family can be equal, or be ordered."""
    if kind.__name__ in _FAMILY_BY_CLASS_NAME:
        return _FAMILY_BY_CLASS_NAME[kind.__name__]
    for base, name in _FAMILY_NAMES.items():
        if issubclass(kind, base):
            return _AWARE if has_zone and name == _NAIVE else name
    return _OTHER


def family_bits(key: object) -> int:
    """Return the families of a key as one bit for each of its parts, which is cheap to send with every record."""
    if not isinstance(key, tuple):
        return _bit_of(key, -1)
    return sum(map(_bit_of, key, count()))


def _bit_of(value: object, position: int) -> int:
    kind: type = type(value)
    return _bit_of_class(kind, position, getattr(value, "tzinfo", None) is not None)


@lru_cache(maxsize=256)
def _bit_of_class(kind: type, position: int, has_zone: bool) -> int:
    family = _family_of(kind, has_zone=has_zone)
    if family == _OTHER:
        return 0
    # The lowest bits stay clear, because they have another meaning in the map output of release 0.1.0.
    first_bit = (position + 2) * _BITS_PER_PART
    return 1 << (first_bit + _BIT_FAMILIES.index(family))


def families_in(all_bits: set[int]) -> set[KeyFamily]:
    """Return the families in results of `family_bits`."""
    bits = reduce(or_, all_bits)
    places = (divmod(bit, _BITS_PER_PART) for bit in range(_BITS_PER_PART, bits.bit_length()) if bits >> bit & 1)
    return {(part - 2, _BIT_FAMILIES[family]) for part, family in places}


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
            yield f"family {index}", _family_mismatch_message(spec, index, on_right - _SUBFAMILIES), may_match
        for floats, decimals, key in ((on_left, on_right, spec.left), (on_right, on_left, spec.right)):
            if _FLOAT in floats and _DECIMAL in decimals:
                yield "floats", f"{spec.name}: {float_key_message(_field_at(key, index))}", False

    # A task of a broadcast join may see only one family on the left, so both sides are checked together.
    for index, families in _mixtures(left | right):
        fields = (_field_at(key, index) for key in (spec.left, spec.right))
        field = next((field for field in fields if field is not None), None)
        if field is not None and families >= _TEXT_AND_NUMBERS:
            yield "mixed", _mixture_message(spec.name, field, _TEXT_AND_NUMBERS), False
        elif len(families & _TIMES) > 1 and {(index, family) for family in families} & left & right:
            yield "mixed", _mixture_message(spec.name, field, families & _TIMES), False
        elif len(families & _TIMES) > 1:
            # Unlike the mismatch above, this one stands even if other tasks find matches.
            on_right = {family for position, family in right if position == index}
            yield "mixed", _family_mismatch_message(spec, index, on_right), False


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


def _field_at(key: Key, index: int) -> object:
    """Return the field or expression that gives a key's value at a position, or None if a function does."""
    if key.fields and key.is_tuple == (index >= 0):
        return key.fields[index]
    return None


def _mixtures(families: set[KeyFamily]) -> list[tuple[int, set[str]]]:
    """Return each position of a key that has several known families."""
    by_position = defaultdict[int, set[str]](set)
    for index, family in families:
        if family != _OTHER and family not in _SUBFAMILIES:
            by_position[index].add(family)
    return [(index, names) for index, names in sorted(by_position.items()) if len(names) > 1]


def _mixture_message(method: str, field: object, families: Set[str]) -> str:
    name = "the key" if field is None else f"the key {field!r}"
    fix = "convert it with map()" if field is None or families <= _TIMES else "convert it with cast()"
    if families == _TEXT_AND_NUMBERS:
        return f"{method}: {name} has both text and numbers; {fix}"
    return f"{method}: {name} is sometimes {' and sometimes '.join(sorted(families))}; {fix}"


def check_families(method: str, key: Key, families: set[KeyFamily]) -> None:
    """Raise NonRetryableError if Python could not order the values of a sort key."""
    scalars = {family for index, family in families if index < 0} - _SUBFAMILIES
    if scalars and any(index >= 0 for index, _ in families):
        raise NonRetryableError(_mixture_message(method, _field_at(key, -1), {*scalars, _FAMILY_NAMES[tuple]}))

    for index, mixture in _mixtures(families):
        field = _field_at(key, index)
        # In a function's (0, 5) and (1, "five"), the first part decides, so Python never compares the second.
        may_be_tagged = field is None and index > 0 and not mixture <= _TIMES
        if not may_be_tagged:
            raise NonRetryableError(_mixture_message(method, field, mixture))
