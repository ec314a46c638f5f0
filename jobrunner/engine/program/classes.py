"""The attributes of a user's class: those that ship like globals, and those that only define the class."""

from dataclasses import is_dataclass
from enum import EnumType
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Any

import cloudpickle
import msgspec

from jobrunner.engine.program.fingerprint import ATOMS, has_custom_metaclass
from jobrunner.support.annotations import annotations_of

_METHODS = (FunctionType, staticmethod, classmethod, property)


def is_ordinary_attribute(cls: type, name: str, value: object) -> bool:
    """Return False for class attributes that are internal to Python or to a metaclass."""
    if isinstance(value, _METHODS):
        return name not in ("__annotate__", "__annotate_func__", "__dict__", "_new_member_", "__new_member__")
    if is_dunder(name) or name == "_abc_impl" or isinstance(value, MemberDescriptorType | GetSetDescriptorType):
        return False
    if isinstance(cls, EnumType):
        return not name.startswith("_") and name not in cls.__members__
    is_plain = type(value) in ATOMS or type(value) in (tuple, list, dict, set, frozenset)
    return not has_custom_metaclass(cls) or (is_plain and not name.startswith("_"))


def internals_of(cls: type) -> dict[str, Any]:
    """Return the attributes that are needed only to rebuild the class."""
    _, _, (attributes, _), *_ = reduce_class(cls)
    internals = {
        name: value
        for name, value in attributes.items()
        if name not in ("_abc_impl", "__annotations_cache__") and not is_ordinary_attribute(cls, name, value)
    }

    # Python 3.15 generates a dataclass's docstring when it is first read, which must not count as a change.
    if is_dataclass(cls):
        internals["__doc__"] = cls.__doc__

    # Since Python 3.14, a function of the class computes its annotations, and cloudpickle drops that function.
    if annotations := annotations_of(cls):
        internals["__annotations__"] = annotations
    return internals | {"__qualname__": cls.__qualname__}


def reduce_class(cls: type) -> Any:
    return cloudpickle.cloudpickle._dynamic_class_reduce(cls)


def is_compiled_struct(cls: type) -> bool:
    """Return whether msgspec has fixed fields or options when it created the class, which a rebuilt one would lack."""
    if not issubclass(cls, msgspec.Struct):
        return False
    if annotations_of(cls) or "__post_init__" in vars(cls):
        return True
    base = next(base for base in cls.__bases__ if issubclass(base, msgspec.Struct))
    return struct_options(cls) != struct_options(base)


def struct_options(cls: type[msgspec.Struct]) -> dict[str, object]:
    """Return the options and fields of a Struct, which are not in its `__dict__`."""
    config = cls.__struct_config__
    options = {f"option {name}": getattr(config, name) for name in dir(config) if not name.startswith("_")}
    return options | {"fields": (cls.__struct_encode_fields__, cls.__struct_defaults__)}


def is_dunder(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")
