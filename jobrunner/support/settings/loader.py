"""Loading of settings from flags, the environment, a file and defaults, in that order of precedence.

Importing the validator would slow down small jobs and add to every daemon's memory. It therefore runs only if a user
has given or edited a setting, and for a daemon it runs in a child process.
"""

import os
import pickle
import subprocess
import sys
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

import msgspec

from jobrunner.support.errors import ClusterUnavailable, SpecError
from jobrunner.support.settings.cluster_file import NamedSettings, unedited_settings
from jobrunner.support.settings.sources import (
    Overrides,
    SettingsSource,
    from_environment,
    from_flags,
    from_toml,
    merge,
    single_value,
)
from jobrunner.support.settings.structs import Settings

_CHILD_TIMEOUT_S = 120.0

# --- for commands and the Python API ---------------------------------------------------------------------------------


def load_settings(file: Path | None = None, sets: Overrides = (), environ: Mapping[str, str] | None = None) -> Settings:
    """Load settings from `sets` (each `section.key=value`), `environ` and the TOML `file`, in that precedence.

    `environ` defaults to `os.environ`. Raises SpecError with the key, its source, its value and the allowed values.
    """
    if file is None:
        return load_settings_text("", "", sets, environ)
    return load_settings_text(_read_text(file), str(file), sets, environ)


def load_settings_text(
    text: str, source: str, sets: Overrides = (), environ: Mapping[str, str] | None = None
) -> Settings:
    """Like `load_settings`, for the text of a file. `source` names the text in errors."""
    if environ is None:
        environ = os.environ
    overrides = from_flags(sets) + from_environment(environ)
    if not overrides:
        settings = unedited_settings(text) if text else Settings()  # None unless jobrunner wrote this exact text.
        if settings is not None:
            return settings
    from jobrunner.support.settings.validator import validate

    return msgspec.convert(validate([*overrides, from_toml(text, source)]), Settings)


def named_settings(file: Path | None, sets: Overrides) -> NamedSettings:
    """Return the settings that `load_settings` takes from its sources, even if they are set to their defaults."""
    text = "" if file is None else _read_text(file)
    return merge([*from_flags(sets), *from_environment(os.environ), from_toml(text, str(file))])


def checked_settings(settings: Settings | Mapping[str, object] | None, file: Path | None = None) -> Settings:
    """Return validated settings. A dict {"section.key": value} overrides the environment and `file`.

    A Settings object is validated too, because daemons will trust it. Raises SpecError.
    """
    if not isinstance(settings, Settings):
        return load_settings(file, settings or {})

    # The defaults are valid, and the validator is slow to import.
    if settings == Settings():
        return Settings()
    from jobrunner.support.settings.validator import validate

    return msgspec.convert(validate([SettingsSource("settings", msgspec.to_builtins(settings))]), Settings)


# --- for daemons, which never import the validator -------------------------------------------------------------------


def read_settings(path: Path) -> Settings:
    """Read a cluster's settings, ignoring the environment. Missing keys have their defaults. Raises SpecError."""
    return parse_settings(_read_text(path), str(path))


# Callers read the file repeatedly. Daemons forked from this process inherit the cache.
@lru_cache(maxsize=8)
def parse_settings(text: str, source: str) -> Settings:
    """Like `read_settings`, for the text of a file. `source` names the text in errors."""
    settings = unedited_settings(text)
    if settings is not None:
        return settings
    return _validate_in_child([from_toml(text, source)])


def override_worker(settings: Settings, options: Mapping[str, int | None], environ: Mapping[str, str]) -> Settings:
    """Override [worker] with the `options` of `jobrunner worker` that are not None, or else with `environ`.

    Raises SpecError.
    """
    given = {name: value for name, value in options.items() if value is not None}
    overrides = [single_value(f"--{name}", ["worker", name], value) for name, value in given.items()]
    overrides += [source for source in from_environment(environ) if "worker" in source.tables]
    if not overrides:
        return settings
    return _validate_in_child([*overrides, SettingsSource("the cluster's settings", msgspec.to_builtins(settings))])


def _validate_in_child(sources: list[SettingsSource]) -> Settings:
    # The child needs this process's sys.path, which may include the paths of Ray's runtime environment.
    search_path = os.pathsep.join(entry for entry in sys.path if entry)
    try:
        child = subprocess.run(
            [sys.executable, "-P", "-m", "jobrunner.support.settings.validator"],
            input=pickle.dumps(sources),
            env={**os.environ, "PYTHONPATH": search_path},
            capture_output=True,
            timeout=_CHILD_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ClusterUnavailable(f"cannot validate the settings: {error}") from error
    if child.returncode:
        last_line = child.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise ClusterUnavailable(f"cannot validate the settings: exit status {child.returncode}: {last_line}")
    result = pickle.loads(child.stdout)
    if isinstance(result, str):
        raise SpecError(result)
    return msgspec.convert(result, Settings)


def _read_text(file: Path) -> str:
    try:
        return file.read_text("utf-8-sig")
    except OSError as error:
        raise SpecError(f"{file}: cannot be read: {error.strerror or error}") from error
    except UnicodeDecodeError as error:
        raise SpecError(f"{file}: not TOML: {error}") from error
