"""The settings as a flat list of keys, derived from `settings.py`, and helpers for validating them."""

import difflib
import functools
import re
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from jobrunner.errors import SpecError
from jobrunner.spec.settings import SettingInfo, Settings

if TYPE_CHECKING:
    from pydantic import ValidationError

NAMED_TABLES = ("queues", "notify")  # Their keys have three parts. See named_sections.py.


class Key(msgspec.Struct, frozen=True):
    """One setting. `kind` is its type: int, str or a Literal."""

    section: str
    name: str
    kind: Any
    default: int | str
    about: SettingInfo

    @property
    def path(self) -> str:
        return f"{self.section}.{self.name}"

    @property
    def variable(self) -> str:
        """Name of the environment variable."""
        return f"JOBRUNNER_{self.section}__{self.name}".upper()

    @property
    def choices(self) -> tuple[str, ...]:
        """The allowed values of a Literal setting, otherwise empty."""
        if typing.get_origin(self.kind) is Literal:
            return typing.get_args(self.kind)
        return ()

    @property
    def allowed(self) -> str:
        """Description of the allowed values: `an integer from 1 to 7 (ms)`."""
        if self.choices:
            return "one of " + ", ".join(self.choices)
        if self.kind is str:
            return "text"
        bounds = {
            (False, False): "an integer",
            (True, False): f"an integer, at least {self.about.ge}",
            (False, True): f"an integer, at most {self.about.le}",
            (True, True): f"an integer from {self.about.ge} to {self.about.le}",
        }[self.about.ge is not None, self.about.le is not None]
        if self.about.unit:
            return f"{bounds} ({self.about.unit})"
        return bounds

    def allows(self, value: int | str) -> bool:
        """Return True if a value of the right type is within the bounds."""
        if self.choices:
            return value in self.choices
        if isinstance(value, str):
            return True
        low = self.about.ge
        high = self.about.le
        return (low is None or value >= low) and (high is None or value <= high)


@functools.cache
def sections() -> dict[str, tuple[Key, ...]]:
    """Return the keys of every section, in the order of `settings.py`, without those of NAMED_TABLES."""
    defaults = Settings()
    result = {}
    for section, kind in typing.get_type_hints(Settings).items():
        if section in NAMED_TABLES:
            continue
        values = getattr(defaults, section)
        hints = typing.get_type_hints(kind, include_extras=True)
        result[section] = tuple(_key(section, name, hint, getattr(values, name)) for name, hint in hints.items())
    return result


def keys() -> dict[str, Key]:
    """Return every key by its path, `section.name`."""
    return {key.path: key for section in sections().values() for key in section}


def _key(section: str, name: str, hint: Any, default: int | str) -> Key:
    assert typing.get_origin(hint) is Annotated, f"{section}.{name} has no about(...)"
    kind, about = typing.get_args(hint)
    assert isinstance(about, SettingInfo)
    return Key(section=section, name=name, kind=kind, default=default, about=about)


def nearest(path: str, right: Iterable[str]) -> str:
    """Return `; did you mean x?` for a similar key of the same section, or else the list of allowed keys."""
    section, dot, name = path.rpartition(".")
    siblings = [key[len(section) + len(dot) :] for key in right if key.startswith(section + dot)]
    close = difflib.get_close_matches(name, siblings, n=1, cutoff=0.6)
    if close:
        return f"; did you mean {section}{dot}{close[0]}?"
    names = sorted({key.partition(".")[0] for key in siblings})
    if not names:
        return ""
    return f", allowed: {', '.join(names)}"


def describe_wrong_key(
    error: "ValidationError", *, known: dict[str, str], origin: Callable[[str], str] = lambda _: ""
) -> str:
    """Describe all validation errors in one line: the key, its value and the allowed values.

    `known` maps each valid key to its allowed values. `origin` returns the source of a key.
    """
    lines = []
    for detail in error.errors(include_url=False):
        path = ".".join(str(part) for part in detail["loc"])
        if detail["type"] == "extra_forbidden":
            lines.append(f"{path}{origin(path)}: no such key{nearest(path, known)}")
        elif detail["type"] == "missing":
            lines.append(f"{path}: not given, allowed: {known.get(path, 'a value')}")
        elif detail["type"] == "value_error":
            prefix = f"{path}{origin(path)}: " if path else ""
            lines.append(f"{prefix}{detail['ctx']['error']}")
        else:
            if path in known:
                key = path
            else:
                key = next((key for key in known if path.startswith(key + ".")), "")
            allowed = known.get(key) or detail["msg"]
            lines.append(f"{path}{origin(path)}: found {shown_value(detail['input'])}, allowed: {allowed}")
    return "; ".join(lines)


def shown_value(value: object) -> str:
    text = repr(value)
    if len(text) <= 80:
        return text
    return text[:77] + "..."


_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")


def merge_tables(
    section: str,
    layers: Sequence[Mapping[str, Any]],
    origin: Callable[[str], str],
    read: Callable[[str, str, object], object],
) -> dict[str, dict[str, Any]]:
    """Merge a section's tables across settings layers. The first layer that sets a key wins.

    A layer is either {"etl": {"share": 0.5}} or {"etl.share": "0.5"}. `origin` returns the source of a key. `read`
    converts a value, given its path (for errors), key and raw value. Raises SpecError.
    """
    merged: dict[str, dict[str, Any]] = {}
    for layer in layers:
        if not isinstance(layer, Mapping):
            raise SpecError(f"{section}{origin(section)}: found {shown_value(layer)}, allowed: tables [{section}.NAME]")
        for path, value in layer.items():
            name, _, key = path.rpartition(".")
            values = {key: value} if name else value
            if not isinstance(values, Mapping):
                found = shown_value(value)
                raise SpecError(f"{section}.{path}{origin(f'{section}.{path}')}: found {found}, allowed: a table")
            table = merged.setdefault(name or path, {})
            for one, content in values.items():
                where = f"{section}.{name or path}.{one}"
                table.setdefault(one, read(f"{where}{origin(where)}", one, content))
    return merged


def check_name(section: str, name: str, prefix: str = "") -> None:
    """Validate a table name. Raises SpecError."""
    if not _NAME.fullmatch(name):
        raise SpecError(f"{prefix}{section}: found the name {name!r}, allowed: up to 64 letters, digits, _ and -")
