"""Settings as TOML: `cluster.toml`, which daemons read, and the commented files in `conf/`.

Daemons read settings with tomllib and msgspec, because pydantic would slow down their start.

    python -m jobrunner.spec.settings_file conf        writes conf/*.toml again
"""

import json
import sys
import tomllib
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

import msgspec

from jobrunner.errors import SpecError
from jobrunner.spec.named_sections import (
    CONF_EXAMPLE,
    SINKS_EXAMPLE,
    check_queues,
    check_sinks,
    queues_toml,
    sinks_toml,
)
from jobrunner.spec.setting_keys import Key, keys, sections
from jobrunner.spec.settings import Settings

CONF_INTROS = {
    "local.toml": "Settings for a cluster on this machine: `jobrunner run --config FILE`, `cluster up --config FILE`.",
    "cluster.toml": "Settings for daemons on several machines: `jobrunner cluster init DIR --config FILE`\n"
    "puts them into DIR/cluster.toml, which every machine gets a copy of.",
    "ray.toml": "Settings for daemons that Ray places: `jobrunner cluster up --ray --config FILE`; see [ray] below.",
}
_ALL_CONF = """Every key is here, commented out, with its default, unit and reason. Precedence: flag
(--set section.key=value), environment (JOBRUNNER_SECTION__KEY), this file, default.
Made by `python -m jobrunner.spec.settings_file conf`."""


def dump_toml(settings: Settings) -> str:
    """Return a TOML text with every resolved value.

    So a running cluster keeps its values when a new version has other defaults.
    """
    intro = "Resolved settings of this cluster; its daemons read them at start."
    text = _render(intro, lambda key: _line(key, getattr(getattr(settings, key.section), key.name)))
    return text + queues_toml(settings.queues) + sinks_toml(settings.notify)


def conf_text(name: str) -> str:
    """Return the text of `conf/<name>`: every key with its default, commented out."""
    text = _render(f"{CONF_INTROS[name]}\n{_ALL_CONF}", lambda key: "# " + _line(key, key.default))
    return f"{text}\n{CONF_EXAMPLE}\n{SINKS_EXAMPLE}"


def read_settings(path: Path) -> Settings:
    """Read settings from a file. Missing keys have their defaults. Raises SpecError naming file and key."""
    try:
        return parse_settings(path.read_text("utf-8"), str(path))
    except OSError as error:
        raise SpecError(f"{path}: cannot be read: {error.strerror or error}") from error
    except UnicodeDecodeError as error:
        raise SpecError(f"{path}: not TOML: {error}") from error


@lru_cache(maxsize=1)  # The processes of an embedded cluster inherit the result.
def parse_settings(text: str, source: str) -> Settings:
    """Read settings from a TOML text. `source` names the text in errors. Raises SpecError."""
    try:
        settings = msgspec.convert(tomllib.loads(text), Settings)
    except tomllib.TOMLDecodeError as error:
        raise SpecError(f"{source}: not TOML: {error}") from error
    except msgspec.ValidationError as error:
        raise SpecError(f"{source}: {str(error).replace('$.', '')}") from error
    for key in keys().values():
        value = getattr(getattr(settings, key.section), key.name)
        if not key.allows(value):
            raise SpecError(f"{source}: {key.path}: found {value!r}, allowed: {key.allowed}")
    check_queues(settings.queues, source)
    check_sinks(settings.notify, source)
    return settings


def _render(intro: str, line: Callable[[Key], str]) -> str:
    parts = ["\n".join(f"# {text}" for text in intro.splitlines())]
    for section, members in sections().items():
        rows = [f"[{section}]"]
        for key in members:
            rows += [f"# {key.about.reason}: {key.allowed}", line(key)]
        parts.append("\n".join(rows))
    return "\n\n".join(parts) + "\n"


def _line(key: Key, value: int | str) -> str:
    # A JSON string is also a TOML string, except that TOML wants DEL escaped.
    return f"{key.name} = {json.dumps(value)}".replace("\x7f", "\\u007f")


if __name__ == "__main__":
    for name in CONF_INTROS:
        Path(sys.argv[1], name).write_text(conf_text(name), "utf-8")
