"""Loading of user settings from flags, the environment, a file and defaults, in that order of precedence.

Errors name the key and its source. The pydantic models are built from `settings.py`. pydantic is imported only if a
setting is given, because the import would slow down tiny jobs.
"""

import contextlib
import functools
import os
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from jobrunner.errors import SpecError
from jobrunner.spec.named_sections import merge_queues, merge_sinks
from jobrunner.spec.setting_keys import (
    NAMED_TABLES,
    Key,
    describe_wrong_key,
    keys,
    nearest,
    sections,
)
from jobrunner.spec.settings import Settings

if TYPE_CHECKING:
    from pydantic import BaseModel

_Layer = dict[str, Any]
_PREFIX = "JOBRUNNER_"


def load_settings(
    file: Path | None = None, sets: Sequence[str] = (), environ: Mapping[str, str] | None = None
) -> Settings:
    """Load settings from `sets` (each `section.key=value`), `environ` and the TOML `file`, in that precedence.

    `environ` defaults to `os.environ`. Only variables named JOBRUNNER_SECTION__KEY are settings. Raises SpecError with
    the key, its value and the allowed values.
    """
    origins: dict[str, str] = {}
    layers = [
        _from_flags(sets, origins),
        _from_environment(os.environ if environ is None else environ, origins),
        _from_file(file, origins),
    ]
    named = {name: [layer.pop(name) for layer in layers if name in layer] for name in NAMED_TABLES}
    origin = lambda path: f" ({origins[path]})" if path in origins else ""  # noqa: E731
    queues = merge_queues(named["queues"], origin)
    notify = merge_sinks(named["notify"], origin)
    if any(layers):
        settings = _validate(layers, origins)
    else:
        settings = Settings()
    if queues or notify:
        return msgspec.structs.replace(settings, queues=queues, notify=notify)
    return settings


def resolve_settings(settings: Settings | Mapping[str, object] | None, file: Path | None = None) -> Settings:
    """Resolve `settings`. A dict {"section.key": value} overrides the environment and `file`. Raises SpecError."""
    if isinstance(settings, Settings):
        return settings
    return load_settings(file, [f"{key}={value}" for key, value in (settings or {}).items()])


def override_section(
    settings: Settings, section: str, options: Mapping[str, str | int | None], environ: Mapping[str, str]
) -> Settings:
    """Return `settings` with one section overridden by a daemon's `options`, then by `environ`. Raises SpecError.

    None and empty options are ignored. Values are validated here because daemons do not import pydantic.
    """
    origins: dict[str, str] = {}
    values = _from_environment(environ, origins).get(section, {})
    for name, value in options.items():
        if value not in (None, ""):
            values[name], origins[f"{section}.{name}"] = value, f"--{name}"
    for name, value in values.items():
        path = f"{section}.{name}"
        key = keys().get(path)
        if key is None:
            raise SpecError(f"{path} ({origins[path]}): no such key{nearest(path, keys())}")
        with contextlib.suppress(msgspec.ValidationError):
            values[name] = msgspec.convert(value, key.kind, strict=False)
            if key.allows(values[name]):
                continue
        raise SpecError(f"{path} ({origins[path]}): found {value!r}, allowed: {key.allowed}")
    changed = msgspec.structs.replace(getattr(settings, section), **values)
    return msgspec.structs.replace(settings, **{section: changed})


def _from_flags(sets: Sequence[str], origins: dict[str, str]) -> _Layer:
    layer: _Layer = {}
    for text in sets:
        path, equals, value = text.partition("=")
        section, dot, name = path.strip().partition(".")
        if not (equals and dot and section and name):
            raise SpecError(f"--set: found {text!r}, allowed: section.key=value, e.g. input.split_bytes=1000000")
        layer.setdefault(section, {})[name] = value.strip()
        _record_origin(origins, section, name, f"--set {path.strip()}")
    return layer


def _from_environment(environ: Mapping[str, str], origins: dict[str, str]) -> _Layer:
    # Variables without a double underscore, such as JOBRUNNER_CLUSTER, are not settings.
    layer: _Layer = {}
    for variable, value in environ.items():
        if not variable.startswith(_PREFIX) or "__" not in variable:
            continue
        section, _, name = variable[len(_PREFIX) :].lower().partition("__")
        if section in NAMED_TABLES:
            name = name.replace("__", ".")  # As in --set queues.etl.share=0.5
        layer.setdefault(section, {})[name] = value
        _record_origin(origins, section, name, f"environment {variable}")
    return layer


def _from_file(file: Path | None, origins: dict[str, str]) -> _Layer:
    if file is None:
        return {}
    try:
        layer = tomllib.loads(file.read_text("utf-8"))
    except OSError as error:
        raise SpecError(f"--config {file}: cannot be read: {error.strerror or error}") from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise SpecError(f"{file}: not TOML: {error}") from error
    for section, members in layer.items():
        origins.setdefault(section, str(file))
        for name in members if isinstance(members, dict) else ():
            _record_origin(origins, section, name, str(file))
    return layer


def _record_origin(origins: dict[str, str], section: str, name: str, origin: str) -> None:
    origins.setdefault(section, origin)
    origins.setdefault(f"{section}.{name}", origin)


def _validate(layers: list[_Layer], origins: dict[str, str]) -> Settings:
    from pydantic import ValidationError

    known = {key.path: key.allowed for key in keys().values()} | dict.fromkeys(sections(), "a table [section]")
    try:
        model = _loader()(_layers=layers)
    except ValidationError as error:
        line = describe_wrong_key(
            error, known=known, origin=lambda path: f" ({origins[path]})" if path in origins else ""
        )
        raise SpecError(line) from error
    return msgspec.convert(model.model_dump(), Settings)


@functools.cache
def _loader() -> Any:
    """Return a BaseSettings class that reads the layers passed to it, highest precedence first."""
    from pydantic import create_model
    from pydantic_settings import BaseSettings, InitSettingsSource, PydanticBaseSettingsSource

    class Layered(BaseSettings):
        @classmethod
        def settings_customise_sources(
            cls,
            settings_cls: type[BaseSettings],
            init_settings: PydanticBaseSettingsSource,
            env_settings: PydanticBaseSettingsSource,
            dotenv_settings: PydanticBaseSettingsSource,
            file_secret_settings: PydanticBaseSettingsSource,
        ) -> tuple[PydanticBaseSettingsSource, ...]:
            assert isinstance(init_settings, InitSettingsSource)
            layers = init_settings.init_kwargs["_layers"]
            return tuple(InitSettingsSource(settings_cls, layer) for layer in layers)

    fields: dict[str, Any] = {name: (_section_model(name), {}) for name in sections()}
    Layered.model_config["extra"] = "forbid"
    return create_model("SettingsModel", __base__=Layered, **fields)


def _section_model(name: str) -> "type[BaseModel]":
    from pydantic import ConfigDict, create_model

    fields: dict[str, Any] = {key.name: _field(key) for key in sections()[name]}
    return create_model(f"{name.title()}Model", __config__=ConfigDict(extra="forbid"), **fields)


def _field(key: Key) -> tuple[Any, Any]:
    from typing import Annotated

    from pydantic import BeforeValidator, Field

    bounded = Annotated[key.kind, Field(ge=key.about.ge, le=key.about.le)] if key.kind is int else key.kind
    return Annotated[bounded, BeforeValidator(_not_bool)], key.default


def _not_bool(value: object) -> object:
    # pydantic would accept true as 1, which for a non-boolean setting is a mistake.
    if value is True:
        return "true"
    if value is False:
        return "false"
    return value
