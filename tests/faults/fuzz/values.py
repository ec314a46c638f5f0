"""Generation of extreme values from type annotations, so that new messages and fields are fuzzed automatically.

A field whose type or name refers to something in the state, such as a Token, often gets a live value. Otherwise most
messages would not get past the first lookup.
"""

import enum
import math
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from random import Random
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NewType, Union, get_args, get_origin, get_type_hints

import msgspec

EDGES = (1 << bits for bits in (8, 16, 31, 32, 53, 63))
INTEGERS = (0, 1, 2, 3, -1, -2, 1000, 10**6, 10**15, 2**64 - 1, 2**64 - 2, -(2**63), -(2**31) - 1,
            *(edge + step for edge in EDGES for step in (-1, 0)))  # fmt: skip
FLOATS = (0.0, -0.0, -1.0, 0.5, 5e-324, 1.7e308, math.inf, -math.inf, math.nan)
SCHEMAS = (
    '{"a":"int8"}', '{"b":["list"],"a":"str"}', '{"b":["tuple","int","int"]}', '{"a":{"b":1}}', '{"\\ud800":"int"}',
    "{",
    '["int","str"]', '["float","str"]', '["null","null"]', '["int"]', "[]", "{}", "null", "[[],[]]", '[["list"],1]',
    '[["list"],"str"]', '[["list","int"],"str"]', '["decimal x","str"]', '["decimal 2","str"]', "[NaN,1e999]",
    '["null","\\ud800"]', '[{"\\ud800":"int"},"str"]', '[{"a":"int"},"str"]', "[" * 5000 + "]" * 5000,
    "[" + '["list",' * 400 + '"int"' + "]" * 400 + ',"str"]', "[" + '["list",' * 400 + '"str"' + "]" * 400 + ',"str"]',
    *(f'[{{"{letter * 400_000}":"int"}},"str"]' for letter in "abc"),
)  # fmt: skip
TEXTS = (
    "", " ", "a", "0", "-1", "²", "9" * 5000, "\0", "\n", "/", "..", "a/b", "map/-1", "map/" + "9" * 5000, "%s{0}%(",
    "[", "*" * 50 + "x", "[z-a]", '"\\', "\ud800", "\udcff", "\U0010ffff" * 300, "é" * 1_024,
    "x" * 70_000, "x" * 700_000,
    "setup", "publish", "cleanup", "done", "refused", "withdrawn", "published",
    "jobrunner.omitted", "input.records", "input.bad_records",
    "output:/out", "j-", "j-" + "z" * 26, "0" * 32, "[::1", "host:99999", "127.0.0.1:1",
    "etcd://127.0.0.1:1/x", "s3://", "http://[",
)  # fmt: skip
BYTES = (b"", b"\0", b"\xff" * 100, b"x" * 70_000, zlib.compress(b"\x91" * 100_000))
_LENGTHS = (0, 1, 1, 1, 2, 2, 3, 17)

# Length of a long list. It repeats one value, which is cheap to generate.
_LONG = 3_000

Live = Mapping[object, Sequence[Any]]  # Values by type, or by the name of a field.


def variants(union: Any) -> list[Any]:
    """Return the classes of a union."""
    return list(get_args(union))


@cache
def _fields(kind: type) -> dict[str, Any]:
    hints = get_type_hints(kind, include_extras=True)
    return {name: hints[name] for name in kind.__struct_fields__}  # type: ignore[attr-defined]


def _is_struct(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


class ExtremeValues:
    """A generator of extreme values. `live` returns the values currently in the state."""

    def __init__(self, rng: Random, live: Callable[[], Live] = dict) -> None:
        self._rng, self._find_live = rng, live
        self._live: Live = {}

    def draw(self, kind: Any) -> Any:
        """Return a random value of a type."""
        self._live = self._find_live()
        return self._draw(kind)

    def mutate(self, message: msgspec.Struct) -> Any:
        """Return a copy of a valid message with one to three parts regenerated."""
        self._live = self._find_live()
        for _ in range(self._rng.choice((1, 1, 2, 3))):
            message = self._mutate(message, type(message))
        return message

    def _draw(self, kind: Any, name: str = "") -> Any:
        rng, origin, arguments = self._rng, get_origin(kind), get_args(kind)
        live = self._live.get(kind) or self._live.get((name, kind))
        if live and rng.random() < 0.8:
            return rng.choice(live)

        if isinstance(kind, NewType):
            return self._draw(kind.__supertype__, name)
        if origin is Annotated:
            value = self._draw(arguments[0], name)
            lowest = getattr(arguments[1], "ge", None)
            return value if lowest is None else max(value, lowest)
        if origin in (Union, UnionType):
            return self._draw(rng.choice(arguments), name)
        if origin is Literal:
            return rng.choice(arguments)
        if origin in (list, tuple, frozenset, dict):
            return self._collection(origin, arguments, name)
        if _is_struct(kind):
            required = {field.name for field in msgspec.structs.fields(kind) if field.required}
            fields = {field: of for field, of in _fields(kind).items() if field in required or rng.random() < 0.5}
            return kind(**{field: self._draw(of, field) for field, of in fields.items()})
        if isinstance(kind, type) and issubclass(kind, enum.Enum):
            return rng.choice(list(kind))

        texts = SCHEMAS if name == "schema" else TEXTS
        scalars = {int: INTEGERS, float: FLOATS, str: texts, bytes: BYTES, bool: (False, True), NoneType: (None,)}
        if kind is msgspec.UnsetType:
            return msgspec.UNSET
        # A KeyError means that a message has a new kind of field: add it above.
        return rng.choice(scalars[kind])

    def _collection(self, origin: Any, arguments: tuple[Any, ...], name: str) -> Any:
        rng = self._rng
        if origin is tuple and arguments[-1] is not ...:
            return tuple(self._draw(of) for of in arguments)
        is_long = rng.random() < 0.03
        if origin is not dict:
            items = [self._draw(arguments[0], name) for _ in range(rng.choice(_LENGTHS))]
            return origin(items[:1] * _LONG if is_long and _is_small(items[:1]) else items)
        drawn = {self._draw(arguments[0], name): self._draw(arguments[1]) for _ in range(rng.choice(_LENGTHS))}
        if is_long and arguments == (str, int):
            prefix = rng.randbytes(50).hex()
            drawn |= {f"{prefix}{number}": 1 for number in range(_LONG)}
        return drawn

    def _mutate(self, value: Any, kind: Any, name: str = "") -> Any:
        rng = self._rng
        if isinstance(value, msgspec.Struct) and value.__struct_fields__ and (not name or rng.random() < 0.9):
            fields = _fields(type(value))
            # Weight fields by their number of parts, so that nested fields are mutated too.
            field = rng.choices(list(fields), [_parts(getattr(value, field)) for field in fields])[0]
            changed = self._mutate(getattr(value, field), fields[field], field)
            return msgspec.structs.replace(value, **{field: changed})
        if get_origin(kind) in (list, tuple) and value and rng.random() < 0.85:
            items, position = list(value), rng.randrange(len(value))
            items[position] = self._mutate(items[position], get_args(kind)[0], name)
            return type(value)(items)
        if get_origin(kind) is dict and value and rng.random() < 0.5:
            return value | {rng.choice(list(value)): self._draw(get_args(kind)[1])}
        return self._draw(kind, name)


def _parts(value: Any) -> int:
    if isinstance(value, msgspec.Struct):
        return 1 + sum(map(_parts, msgspec.structs.astuple(value)))
    return 1 + sum(map(_parts, value[:2])) if isinstance(value, list | tuple) else 1


def _is_small(value: object) -> bool:
    return len(repr(value)) < 300
