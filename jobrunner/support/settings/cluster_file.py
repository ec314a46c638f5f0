"""`cluster.toml`, through which the chosen settings of a cluster reach its daemons and clients.

Its first line has a checksum of the rest. If the checksum matches, nobody has edited the values since they were
validated, so a reader needs no validator and starts faster.
"""

import tomllib
import zlib
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import msgspec
import tomli_w

import jobrunner
from jobrunner.support.encoding.defaults import changed_fields
from jobrunner.support.settings.structs import Settings

_INTRO = "# The chosen settings of this cluster. All others have their defaults. See docs/reference/settings.md."

# The settings that a user has named, nested as in TOML. Only the names matter.
NamedSettings = Mapping[str, object]
NONE_NAMED: NamedSettings = MappingProxyType({})


def dump_toml(settings: Settings, named: NamedSettings = NONE_NAMED) -> str:
    """Format as TOML the values that are `named`, or that differ from their defaults.

    The others are omitted, so that a later release can rename them or improve their defaults.
    The values must be valid, because they are not validated again unless the file is edited.
    """
    tables = _chosen_values(settings, named)
    body = f"{_INTRO}\n\n{tomli_w.dumps(tables)}"
    return f"{_checksum_line(body)}\n{body}"


def _chosen_values(value: object, named: object) -> Any:
    names = named if isinstance(named, Mapping) else NONE_NAMED
    if isinstance(value, msgspec.Struct):
        chosen = {*changed_fields(value), *names}
        value = {name: item for name, item in msgspec.structs.asdict(value).items() if name in chosen}
    if isinstance(value, dict):
        return {name: _chosen_values(item, names.get(name)) for name, item in value.items()}
    return msgspec.to_builtins(value)


def unedited_settings(text: str) -> Settings | None:
    """Return the settings in `text` if this version's `dump_toml` wrote it. Any other text must be validated."""
    first_line, _, body = text.partition("\n")
    if first_line != _checksum_line(body):
        return None
    try:
        return msgspec.convert(tomllib.loads(body), Settings)
    except tomllib.TOMLDecodeError, msgspec.ValidationError:
        return None


def _checksum_line(body: str) -> str:
    # Include the version, so that a different version, whose rules may differ, validates the file again.
    checksum = zlib.crc32(f"{jobrunner.__version__}\n{body}".encode())
    return (
        f"# Checksum {checksum:08x}. You may edit the settings below; they are then validated whenever they are read."
    )
