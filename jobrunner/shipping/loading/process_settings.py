"""Ships the submitter's process-wide settings, such as the decimal context and environment variables that it has set.

A worker reruns a module's top-level code, but not code under a script's main guard or in a notebook cell.
"""

import dis
import importlib
import logging
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FunctionType
from typing import Any

from jobrunner.shipping.loading.fingerprint import nested_code
from jobrunner.shipping.loading.importing import warn
from jobrunner.system import portable

logger = logging.getLogger(__name__)

_DECIMAL = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")
_LOCALE = ("LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME")
LOOKUPS = frozenset({"environ", "getenv", "expandvars"})


def _read_decimal(decimal: Any) -> tuple[Any, ...]:
    context = decimal.getcontext()
    traps = sorted(signal.__name__ for signal, is_trapped in context.traps.items() if is_trapped)
    return *(getattr(context, name) for name in _DECIMAL), traps


def _write_decimal(decimal: Any, value: tuple[Any, ...]) -> None:
    context = decimal.getcontext()
    for name, part in zip(_DECIMAL, value, strict=False):
        setattr(context, name, part)
    for signal in list(context.traps):
        context.traps[signal] = signal.__name__ in value[-1]


def _write_locale(locale: Any, values: dict[str, str]) -> None:
    for category, name in values.items():
        try:
            locale.setlocale(getattr(locale, category), name)
        except locale.Error:
            warn(f"the submitter's locale {name} is not installed on this worker, so tasks do not use it")


_SETTINGS: dict[str, tuple[Callable[[Any], Any], Callable[[Any, Any], object]]] = {  # A reader and a writer by module.
    "decimal": (_read_decimal, _write_decimal),
    "locale": (lambda locale: {name: locale.setlocale(getattr(locale, name)) for name in _LOCALE}, _write_locale),
    "numpy": (  # The modes "call" and "log" would need the submitter's callback.
        lambda numpy: {error: mode for error, mode in numpy.geterr().items() if mode not in ("call", "log")},
        lambda numpy, modes: numpy.seterr(**modes),
    ),
    "sys": (
        lambda sys: (sys.getrecursionlimit(), sys.get_int_max_str_digits()),
        lambda sys, limits: (sys.setrecursionlimit(limits[0]), sys.set_int_max_str_digits(limits[1])),
    ),
}


def read_settings() -> dict[str, Any]:
    """Return the settings of the modules that this process has imported, as plain values."""
    return {name: read(sys.modules[name]) for name, (read, _) in _SETTINGS.items() if name in sys.modules}


def apply_settings(settings: Mapping[str, Any]) -> None:
    """Apply the result of `read_settings` to this process."""
    for name, value in settings.items():
        _SETTINGS[name][1](importlib.import_module(name), value)


def read_variables(functions: Iterable[FunctionType]) -> dict[bytes, bytes]:
    """Return the environment variables that this program has set and that the functions read by name, including TZ.

    Inherited variables, which often hold credentials, are never returned.
    """
    lookups = {name for function in functions for name in looked_up(function)}
    if not lookups and "TZ" not in os.environ:
        return {}
    inherited = portable.initial_environment()
    changed = {name: value for name, value in os.environ.items() if inherited.get(name) != value}
    is_reliable = 2 * len(inherited.keys() & os.environ.keys()) > len(inherited)  # setproctitle erases it.
    sent = {name: changed[name] for name in sorted(changed) if is_reliable and name in {*lookups, "TZ"}}
    if unsent := [name for name in sorted(changed) if name not in sent and (name in lookups or None in lookups)]:
        advice = "if tasks need one, copy its value to a global"
        logger.warning("environment variables that are not sent to workers: %.200s; %s", ", ".join(unsent), advice)
    return {os.fsencode(name): os.fsencode(value) for name, value in sent.items()}


def apply_variables(variables: Mapping[bytes, bytes]) -> None:
    """Set the result of `read_variables`, except for variables that this worker was started with."""
    if variables:
        inherited = portable.initial_environment()
    else:
        inherited = {}
    for name, value in (map(os.fsdecode, pair) for pair in variables.items()):
        if name not in inherited:
            os.environ[name] = value
        elif os.environ.get(name) != value:
            warn(f"tasks use this worker's environment variable {name}, not the value that the submitter has set")
    if b"TZ" in variables:
        time.tzset()


def looked_up(function: FunctionType) -> Iterator[str | None]:
    """Yield the name in each lookup such as `os.getenv("NAME")`, or None if the name is computed."""
    for code in nested_code(function.__code__):
        if LOOKUPS.isdisjoint(code.co_names):
            continue
        loads = [one for one in dis.get_instructions(code) if one.opname.startswith("LOAD_") and one.argval != "get"]
        for load, argument in zip(loads, [*loads[1:], None], strict=True):
            if load.opcode in dis.hasname and load.argval in LOOKUPS:
                name = None
                if argument is not None and argument.opname == "LOAD_CONST":
                    name = argument.argval
                elif argument is not None and argument.opname == "LOAD_GLOBAL":
                    name = function.__globals__.get(argument.argval)
                yield name if isinstance(name, str) and load.argval != "expandvars" else None
