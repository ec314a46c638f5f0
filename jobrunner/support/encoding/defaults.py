"""The fields of a struct that differ from their defaults. They stay the same when a later release adds a field."""

from typing import Any

import msgspec


def changed_fields(struct: msgspec.Struct) -> dict[str, Any]:
    """Return the fields that have no default, or another value."""
    # `msgspec.structs.fields` would evaluate the annotations, which may name classes that only type checkers import.
    names = struct.__struct_fields__
    last_defaults: tuple[Any, ...] = struct.__struct_defaults__
    defaults = dict(zip(reversed(names), reversed(last_defaults), strict=False))

    fields = msgspec.structs.asdict(struct)
    for name, default in defaults.items():
        is_factory = type(default).__name__ == "Factory"
        if _is_same(fields[name], default.factory() if is_factory else default):
            del fields[name]
    return fields


def without_defaults(value: Any) -> Any:
    """Replace each struct in a value, at any depth, by its tag and its `changed_fields`."""
    if isinstance(value, msgspec.Struct):
        return [value.__struct_config__.tag, without_defaults(changed_fields(value))]
    if isinstance(value, dict):
        return {key: without_defaults(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(without_defaults, value))
    return value


def _is_same(value: object, default: object) -> bool:
    # Without the types, 0 would be the same as False, and `==` on an array or an expression would give no bool.
    return type(value) is type(default) and value == default
