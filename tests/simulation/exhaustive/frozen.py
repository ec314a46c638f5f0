"""Engines as hashable values, without time.

Every attribute is kept, including any that an engine gains later, and engines are rebuilt from these values alone. Two
engines with the same value therefore behave alike. The exception is time: each attribute that ends in `_ms` becomes 0.
"""

from array import array
from collections import deque
from collections.abc import Callable, Hashable
from functools import cache
from typing import Any

import msgspec

from jobrunner.consensus.core.log import Log
from jobrunner.consensus.core.membership import Membership, Memberships
from jobrunner.consensus.core.state import MemberState

Frozen = Hashable

_PLAIN = {int, str, bool, type(None), tuple}  # Immutable types. `freeze` adds the others as it meets them.


class _Parts(tuple[Any, ...]):
    """A mutable value: a function that rebuilds it, followed by that function's arguments."""

    __slots__ = ()


def freeze(value: Any) -> Frozen:
    kind = type(value)
    if kind is list or kind is deque:
        return _Parts((kind, tuple(value)))
    if kind is array:
        return _Parts((array, value.typecode, tuple(value)))
    if kind is dict:
        return _Parts((_build_dict, tuple(value), *map(freeze, value.values())))
    if kind is Memberships:
        return _Parts((_build_memberships, *[(one.index, one.configuration) for one in value._known]))

    if isinstance(value, MemberState | Log):
        build, timed = _layout(kind, tuple(vars(value)))
        fields = list(vars(value).values())
    elif isinstance(value, msgspec.Struct) and not value.__struct_config__.frozen:
        build, timed = _layout(kind, value.__struct_fields__)
        fields = list(msgspec.structs.astuple(value))
    else:
        _PLAIN.add(kind)
        return value

    for position in timed:
        fields[position] = 0
    return _Parts((build, *[field if type(field) in _PLAIN else freeze(field) for field in fields]))


def thaw(frozen: Any) -> Any:
    return frozen[0](*[thaw(part) if type(part) is _Parts else part for part in frozen[1:]])


@cache
def _layout(kind: type, names: tuple[str, ...]) -> tuple[Callable[..., object], list[int]]:
    """Return a function that builds an object from its attributes, and the positions of the times among them."""

    def build(*fields: object) -> object:
        built = object.__new__(kind)
        built.__dict__ = dict(zip(names, fields, strict=True))
        return built

    timed = [position for position, name in enumerate(names) if name.endswith("_ms")]
    return kind if issubclass(kind, msgspec.Struct) else build, timed


def _build_dict(keys: tuple[object, ...], *values: object) -> dict[object, object]:
    return dict(zip(keys, values, strict=True))


_membership = cache(Membership.of)


def _build_memberships(*known: Any) -> Memberships:
    memberships = Memberships()
    memberships._replace([_membership(*one) for one in known])
    return memberships
