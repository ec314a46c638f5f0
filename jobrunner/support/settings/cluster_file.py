"""`cluster.toml`, through which the resolved settings of a cluster reach its daemons and clients.

Its first line has a checksum of the rest. If the checksum matches, nobody has edited the values since they were
validated, so a reader needs no validator and starts faster.
"""

import tomllib
import zlib

import msgspec
import tomli_w

import jobrunner
from jobrunner.support.settings.structs import Settings

_INTRO = "# Resolved settings of this cluster; its daemons read them at start. See docs/reference/settings.md."


def dump_toml(settings: Settings) -> str:
    """Format all values as TOML, so that a cluster keeps them when a new version changes the defaults.

    The values must be valid, because they are not validated again unless the file is edited.
    """
    tables = {name: table for name, table in msgspec.to_builtins(settings).items() if table}
    body = f"{_INTRO}\n\n{tomli_w.dumps(tables)}"
    return f"{_checksum_line(body)}\n{body}"


def unedited_settings(text: str) -> Settings | None:
    """Return the settings in `text` if this version's `dump_toml` wrote it. Any other text must be validated."""
    first_line, _, body = text.partition("\n")
    if first_line != _checksum_line(body):
        return None
    try:
        return msgspec.convert(tomllib.loads(body), Settings)
    except (tomllib.TOMLDecodeError, msgspec.ValidationError):
        return None


def _checksum_line(body: str) -> str:
    # Include the version, so that a different version, whose rules may differ, validates the file again.
    checksum = zlib.crc32(f"{jobrunner.__version__}\n{body}".encode())
    return (
        f"# Checksum {checksum:08x}. You may edit the settings below; they are then validated whenever they are read."
    )
