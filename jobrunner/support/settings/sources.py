"""The sources of settings: flags, environment variables and files. Their values have not been validated yet.

A list of sources is in order of precedence, so the first source that sets a key wins.
"""

import tomllib
from collections.abc import Mapping, Sequence

import msgspec

from jobrunner.support.errors import SpecError

_PREFIX = "JOBRUNNER_"
Overrides = Sequence[str] | Mapping[str, object]  # The values of --set, or the dict of `settings=`.


class SettingsSource(msgspec.Struct, frozen=True):
    """The settings of one flag, variable or file."""

    name: str  # For error messages, such as "--set raft.election_ms".
    tables: dict[str, object]  # Nested as in TOML: {"raft": {"election_ms": "300"}}.


def single_value(name: str, path: Sequence[str], value: object) -> SettingsSource:
    """Return a source that sets only the key at `path`, such as ["queues", "etl", "share"]."""
    *sections, key = path
    tables = {key: value}
    for section in reversed(sections):
        tables = {section: tables}
    return SettingsSource(name, tables)


def from_flags(sets: Overrides) -> list[SettingsSource]:
    """Parse each `section.key=value`. A later one overrides an earlier one. Raises SpecError."""
    if isinstance(sets, Mapping):
        as_flags = from_flags([f"{key}={value}" for key, value in sets.items()])
        return [SettingsSource("settings=", source.tables) for source in as_flags]
    sources = []
    for text in reversed(sets):
        key, equals, value = text.partition("=")
        path = key.strip().split(".")
        if not equals or len(path) < 2 or not all(path):
            raise SpecError(f"a setting has the form section.key=value, as in input.split_bytes=1000000, not {text!r}")
        sources.append(single_value(f"--set {key.strip()}", path, value.strip()))
    return sources


def from_environment(environ: Mapping[str, str]) -> list[SettingsSource]:
    """Return the variables named JOBRUNNER_SECTION__KEY. Others, such as JOBRUNNER_CLUSTER, are not settings."""
    sources = []
    for variable in environ:
        if variable.startswith(_PREFIX) and "__" in variable:
            path = variable.removeprefix(_PREFIX).lower().split("__")
            sources.append(single_value(f"environment {variable}", path, environ[variable]))
    return sources


def from_toml(text: str, name: str) -> SettingsSource:
    """Parse the text of a settings file. Raises SpecError."""
    try:
        return SettingsSource(name, tomllib.loads(text))
    except tomllib.TOMLDecodeError as error:
        raise SpecError(f"{name}: not TOML: {error}") from error


def merge(sources: Sequence[SettingsSource]) -> dict[str, object]:
    """Combine the values of all sources. Earlier sources take precedence."""
    merged: dict[str, object] = {}
    for source in reversed(sources):
        merged = _overridden(merged, source.tables)
    return merged


def _overridden(table: dict[str, object], changes: dict[str, object]) -> dict[str, object]:
    result = dict(table)
    for key, new in changes.items():
        old = table.get(key)
        if isinstance(old, dict) and isinstance(new, dict):
            result[key] = _overridden(old, new)
        else:
            result[key] = new
    return result


def origin_of(path: Sequence[str], sources: Sequence[SettingsSource]) -> str:
    """Return the name of the source that sets the key at `path`, or else its closest enclosing table."""
    return max(sources, key=lambda source: _matching_depth(path, source.tables)).name


def _matching_depth(path: Sequence[str], table: object) -> int:
    """Return how many of the leading parts of `path` exist in `table`."""
    if not path or not isinstance(table, dict) or path[0] not in table:
        return 0
    return 1 + _matching_depth(path[1:], table[path[0]])
