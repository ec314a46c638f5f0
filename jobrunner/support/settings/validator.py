"""The only validator of settings. It checks sources, such as a file or --set, and rephrases pydantic's errors.

When run as a script, it validates on behalf of a process that must not import pydantic. It reads the pickled sources
from standard input, and writes the pickled values or error message to standard output.
"""

import pickle
import re
import sys
from collections.abc import Sequence
from typing import Literal, get_args, get_origin

from pydantic import ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from jobrunner.support.error_text import nearest, shown_value
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.models import Section, Settings
from jobrunner.support.settings.sources import SettingsSource, merge, origin_of

_UNITS = {  # Keyed by a pattern that matches the name of the setting.
    r"(^|_)ms(_|$)": "ms",
    r"_s$": "s",
    r"(^|_)bytes(_|$)": "bytes",
    r"_percent$": "%",
}


def validate(sources: Sequence[SettingsSource]) -> dict[str, object]:
    """Return the values of all settings, using defaults for keys that no source sets.

    Raises SpecError with one line that lists each invalid key, its source, its value and the allowed values.
    """
    try:
        return Settings.model_validate(merge(sources)).model_dump()
    except ValidationError as error:
        problems = dict.fromkeys(_describe(detail, sources) for detail in error.errors())
        # pydantic's error would show secrets in URLs.
        raise SpecError("; ".join(problems)) from None


def allowed_values(name: str, field: FieldInfo) -> str:
    """Describe the values of a setting, such as `an integer, at least 5 (ms)`."""
    annotation = field.annotation
    if annotation is str:
        return "text"
    if annotation is bool:
        return "true or false"
    if get_origin(annotation) is Literal:
        return "one of " + ", ".join(get_args(annotation))
    if get_origin(annotation) is tuple:
        element, _ = get_args(annotation)
        return "a list of " + ", ".join(get_args(element))
    if get_origin(annotation) is dict:
        return f"tables [{name}.NAME]"
    if annotation is int:
        return f"an integer{_bounds(field)}{_unit(name)}"
    if annotation is float:
        return f"a number{_bounds(field)}{_unit(name)}"
    return f"a table [{name}]"


def _bounds(field: FieldInfo) -> str:
    bounds: dict[str, float] = {}
    for constraint in field.metadata:
        bounds |= {name: getattr(constraint, name) for name in ("gt", "ge", "le") if hasattr(constraint, name)}
    if bounds.keys() == {"ge", "le"}:
        return f" from {bounds['ge']} to {bounds['le']}"
    phrases = {"gt": " above", "ge": ", at least", "le": ", at most"}
    return "".join(f"{phrase} {bounds[name]}" for name, phrase in phrases.items() if name in bounds)


def _unit(name: str) -> str:
    for pattern, unit in _UNITS.items():
        if re.search(pattern, name):
            return f" ({unit})"
    return ""


def _describe(detail: ErrorDetails, sources: Sequence[SettingsSource]) -> str:
    path = [part for part in detail["loc"] if isinstance(part, str)]  # Drop list indexes.
    key = ".".join(path)
    where = f"{key} ({origin_of(path, sources)})"
    if detail["type"] == "value_error":  # From a model's own validator.
        return f"{where} {detail['ctx']['error']}"
    *tables, name = path
    fields = _fields_at(tables)
    if detail["type"] == "extra_forbidden":
        known = [".".join([*tables, field]) for field in fields]
        return f"{where}: no such key{nearest(key, known)}"
    allowed = allowed_values(name, fields[name]) if fields else "a table"
    return f"{where} must be {allowed}, not {shown_value(detail['input'])}"


def _fields_at(tables: Sequence[str]) -> dict[str, FieldInfo]:
    """Return the fields of a table such as [raft] or [queues.etl], or {} for [queues], whose keys users choose."""
    if not tables:
        return Settings.model_fields
    section, *names = tables
    annotation = Settings.model_fields[section].annotation
    if get_origin(annotation) is dict:
        if not names:
            return {}
        _, annotation = get_args(annotation)
    assert isinstance(annotation, type) and issubclass(annotation, Section)
    return annotation.model_fields


def _main() -> None:
    result: dict[str, object] | str
    try:
        result = validate(pickle.load(sys.stdin.buffer))
    except SpecError as error:
        result = str(error)
    pickle.dump(result, sys.stdout.buffer)


if __name__ == "__main__":
    _main()
