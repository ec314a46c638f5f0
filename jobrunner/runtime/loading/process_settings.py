"""Ships process-wide settings that the submitter has changed, such as the decimal context or an environment variable.

A worker repeats what a module does at import, but not what a script does under its main guard or in a notebook cell.
"""

import importlib
import os
import pickle
import sys
import time
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from jobrunner import system


class _Setting(NamedTuple):
    """`read` and `write` take the imported module."""

    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]
    default: Any


_DECIMAL = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")
_LOCALE = ("LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME")


def _read_decimal(decimal: Any) -> tuple[Any, ...]:
    context = decimal.getcontext()
    traps = sorted(signal.__name__ for signal, is_trapped in context.traps.items() if is_trapped)
    return *(getattr(context, name) for name in _DECIMAL), traps


def _write_decimal(decimal: Any, value: tuple[Any, ...]) -> None:
    traps = [getattr(decimal, name) for name in value[-1]]
    decimal.setcontext(decimal.Context(**dict(zip(_DECIMAL, value, strict=False)), traps=traps))


_SETTINGS = {  # By module.
    "decimal": _Setting(
        _read_decimal,
        _write_decimal,
        (28, "ROUND_HALF_EVEN", -999_999, 999_999, 1, 0, ["DivisionByZero", "InvalidOperation", "Overflow"]),
    ),
    "locale": _Setting(
        lambda locale: {name: value for name in _LOCALE if (value := locale.setlocale(getattr(locale, name))) != "C"},
        lambda locale, values: [locale.setlocale(getattr(locale, name), value) for name, value in values.items()],
        {},
    ),
    "numpy": _Setting(
        lambda numpy: numpy.geterr(),
        lambda numpy, value: numpy.seterr(**value),
        {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"},
    ),
    "sys": _Setting(
        lambda sys: (sys.getrecursionlimit(), sys.get_int_max_str_digits()),
        lambda sys, limits: (sys.setrecursionlimit(limits[0]), sys.set_int_max_str_digits(limits[1])),
        (1000, 4300),
    ),
}


def read_settings(variables: Collection[str]) -> bytes:
    """Return the encoded settings that differ from their defaults, or b"" if there are none.

    Of the environment, only TZ and `variables` count, and only if this process has changed them. Inherited variables,
    which often hold credentials, stay on their host.
    """
    values = {name: setting.read(sys.modules[name]) for name, setting in _SETTINGS.items() if name in sys.modules}
    changed = {name: value for name, value in values.items() if value != _SETTINGS[name].default}
    environment = {}
    if variables or "TZ" in os.environ:
        inherited = system.initial_environment()
        names = {*variables, "TZ"} & {*inherited, *os.environ}
        environment = {name: os.getenv(name) for name in sorted(names) if os.getenv(name) != inherited.get(name)}
    return pickle.dumps((changed, environment)) if changed or environment else b""


def apply_settings(encoded: bytes) -> None:
    """Apply the result of `read_settings` to this process. Raises locale.Error if this host lacks the locale."""
    changed, environment = pickle.loads(encoded)
    for name, value in environment.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    if "TZ" in environment:
        time.tzset()
    for name, value in changed.items():
        _SETTINGS[name].write(importlib.import_module(name), value)
