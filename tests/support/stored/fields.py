"""Lists the fields of all stored structs and of all messages. To record them: python -m tests.support.stored.fields"""

import ast
import enum
import importlib
import pkgutil

import msgspec
from msgspec import inspect as types

from jobrunner.data.formats.registry import BUILT_IN
from tests.support.stored.releases import ROOT

RECORDED = ROOT / "tests/stored/fields.txt"

# What these modules decode never outlives the processes of one release, or is in another program's format.
_NOT_STORED = (
    "jobrunner.connectors.delta",
    "jobrunner.engine.runtime.ipc",
    "jobrunner.worker.process",
    "jobrunner.cluster.web",
)

# The types that no call of msgspec names itself.
_OTHER_TYPES = [
    "jobrunner.lakehouse.commit.protocol:TableManifest",
    "jobrunner.lakehouse.commit.protocol:TableRecord",
    "jobrunner.connectors.database.output:DatabaseOutput",
    "jobrunner.lakehouse.format.output:LakehouseOutput",
    "jobrunner.master.group.bootstrap:BootstrapRecord",
    "jobrunner.protocol.rpc.tokens:Grant",
    "jobrunner.support.settings.structs:Settings",
    *BUILT_IN.values(),
]

_NUMBERS = [
    "jobrunner.consensus.core.snapshot:VERSION",
    "jobrunner.consensus.storage.segment:VERSION",
    "jobrunner.engine.shuffle.files.blocks:ROWS_VERSION",
    "jobrunner.master.group.backup:VERSION",
    "jobrunner.master.state.commands:LEVEL",
    "jobrunner.master.state.snapshot:VERSION",
    "jobrunner.protocol.rpc.channel:PROTOCOL",
]


def decoded_types():
    """Yield each type that the package passes to a decoder of msgspec, so that a new format is found by itself."""
    for path in sorted((ROOT / "jobrunner").rglob("*.py")):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        source = path.read_text()
        if module.startswith(_NOT_STORED) or not ("ecoder(" in source or "type=" in source) or "msgspec" not in source:
            continue
        for expression in _type_arguments(ast.parse(source)):
            namespace = vars(importlib.import_module(module))
            try:
                yield eval(ast.unparse(expression), namespace)
            except NameError, TypeError:
                # A variable. Its values are among _OTHER_TYPES, or come from the user.
                continue


def _type_arguments(tree):
    for call in ast.walk(tree):
        if isinstance(call, ast.Call) and ast.unparse(call.func).startswith("msgspec."):
            if call.func.attr == "Decoder":
                yield from call.args
            elif call.func.attr == "decode":
                yield from (keyword.value for keyword in call.keywords if keyword.arg == "type")


def reachable(roots):
    """Return the structs and enums in these types, at any depth."""
    found = {}
    unread = list(types.multi_type_info(roots))
    for info in unread:
        if isinstance(info, types.StructType | types.EnumType):
            if info.cls in found:
                continue
            found[info.cls] = info
        unread += _parts_of(info)
    return list(found.values())


def _parts_of(info):
    if isinstance(info, types.StructType):
        return [field.type for field in info.fields]
    values = msgspec.structs.astuple(info)
    parts = [part for value in values for part in (value if isinstance(value, tuple) else [value])]
    return [part for part in parts if isinstance(part, types.Type)]


def _type_name(info):
    if isinstance(info, types.StructType | types.EnumType):
        return info.cls.__name__
    if isinstance(info, types.LiteralType):
        return " | ".join(map(repr, info.values))
    parts = [_type_name(part) for part in _parts_of(info)]
    if isinstance(info, types.UnionType | types.Metadata):
        return " | ".join(sorted(parts))
    name = type(info).__name__.removesuffix("Type").lower()
    return f"{name}[{', '.join(parts)}]" if parts else name


def _default_of(field):
    if field.required:
        return ""
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    if isinstance(default, msgspec.Struct):
        return f" = {type(default).__name__}()"
    return f" = {default.value if isinstance(default, enum.Enum) else default!r}"


def _describe(info):
    name = info.cls.__name__
    if isinstance(info, types.EnumType):
        return f"enum {name}: {', '.join(f'{member.name}={member.value}' for member in info.cls)}"
    traits = {
        f"tag {info.tag_field}={info.tag}": info.tag is not None,
        "by position": info.array_like,
        "omits defaults": info.cls.__struct_config__.omit_defaults,
        "ignores unknown fields": not info.forbid_unknown_fields,
    }
    heading = ", ".join([f"struct {name}", *(trait for trait, applies in traits.items() if applies)])
    fields = [f"    {field.encode_name}: {_type_name(field.type)}{_default_of(field)}" for field in info.fields]
    return "\n".join([heading, *fields])


def listing():
    roots = [*decoded_types(), *map(pkgutil.resolve_name, _OTHER_TYPES)]
    numbers = [f"number {name} = {pkgutil.resolve_name(name)}" for name in _NUMBERS]
    return "\n".join([*numbers, *sorted(map(_describe, reachable(roots)))]) + "\n"


if __name__ == "__main__":
    RECORDED.write_text(listing())
