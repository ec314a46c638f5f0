"""Ships the submitter's process-wide settings, such as the decimal context and environment variables that it has set.

A worker reruns a module's top-level code, but not code under a script's main guard or in a notebook cell.
"""

import importlib
import logging
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FunctionType, ModuleType
from typing import Any

from jobrunner.engine.program.variables import environment_variables_of
from jobrunner.engine.shipping.variables import set_variables, unshared
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.system.portability import process_info

_DECIMAL_ATTRIBUTES = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")
_LOCALE_CATEGORIES = ("LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME")


def _read_decimal(decimal: ModuleType) -> tuple[object, ...]:
    context = decimal.getcontext()
    traps = sorted(signal.__name__ for signal, is_trapped in context.traps.items() if is_trapped)
    return *(getattr(context, name) for name in _DECIMAL_ATTRIBUTES), traps


def _write_decimal(decimal: ModuleType, value: Sequence[Any]) -> None:
    *parts, traps = value
    context = decimal.getcontext()
    for name, part in zip(_DECIMAL_ATTRIBUTES, parts, strict=True):
        setattr(context, name, part)
    for signal in list(context.traps):
        context.traps[signal] = signal.__name__ in traps


def _write_locale(locale: ModuleType, values: dict[str, str]) -> None:
    for category, name in values.items():
        try:
            locale.setlocale(getattr(locale, category), name)
        except locale.Error:
            raise NonRetryableError(
                f"the program has set the locale {name}, which is not installed on a worker; install it there, or "
                'call locale.setlocale(locale.LC_ALL, "C") before the job'
            ) from None


def _read_locale(locale: ModuleType) -> dict[str, str]:
    return {category: locale.setlocale(getattr(locale, category)) for category in _LOCALE_CATEGORIES}


def _read_numpy(numpy: ModuleType) -> dict[str, str]:
    # The modes "call" and "log" would need the submitter's callback.
    return {error: mode for error, mode in numpy.geterr().items() if mode not in ("call", "log")}


def _write_numpy(numpy: ModuleType, modes: dict[str, str]) -> None:
    numpy.seterr(**modes)


def _read_sys(sys: ModuleType) -> tuple[int, int]:
    return sys.getrecursionlimit(), sys.get_int_max_str_digits()


def _write_sys(sys: ModuleType, limits: Sequence[int]) -> None:
    recursion_limit, digits_max = limits
    sys.setrecursionlimit(recursion_limit)
    sys.set_int_max_str_digits(digits_max)


_SETTINGS: dict[str, tuple[Callable[[ModuleType], object], Callable[[ModuleType, Any], None]]] = {  # By module.
    "decimal": (_read_decimal, _write_decimal),
    "locale": (_read_locale, _write_locale),
    "numpy": (_read_numpy, _write_numpy),
    "sys": (_read_sys, _write_sys),
}


def read_settings() -> dict[str, Any]:
    """Return the settings of the modules that this process has imported, as plain values."""
    return {name: read(sys.modules[name]) for name, (read, _) in _SETTINGS.items() if name in sys.modules}


def apply_settings(settings: Mapping[str, object]) -> None:
    """Apply the result of `read_settings` to this process."""
    for name, value in settings.items():
        _, write = _SETTINGS[name]
        write(importlib.import_module(name), value)


def read_variables(functions: Iterable[FunctionType]) -> dict[bytes, bytes]:
    """Return TZ, and the environment variables that this program has set and that the functions read by name.

    Other inherited variables, which often hold credentials, are never returned.
    """
    names = {name for function in functions for name in environment_variables_of(function)}
    inherited = process_info.initial_environment() if names else {}
    # setproctitle overwrites the initial environment, so trust it only if most of its names still exist.
    is_reliable = 2 * len(inherited.keys() & os.environ.keys()) > len(inherited)
    return {
        os.fsencode(name): os.fsencode(value)
        for name, value in sorted(os.environ.items())
        if name == "TZ" or (is_reliable and name in names and inherited.get(name) != value)
    }


def apply_variables(variables: Mapping[bytes, bytes]) -> None:
    """Set the result of `read_variables`. Apart from TZ, the variables that this worker was started with stay."""
    if not variables:
        return
    inherited = process_info.initial_environment()
    for encoded_name, encoded_value in variables.items():
        name = os.fsdecode(encoded_name)
        value = os.fsdecode(encoded_value)
        if name not in inherited or name == "TZ":
            set_variables({name: value})
        elif os.environ.get(name) != value:
            unshared[name] = os.environ.get(name)


def read_log_levels(loggers: Iterable[logging.Logger]) -> dict[str, int]:
    """Return the levels, by logger name, that are in effect for these loggers and for all that reach a handler."""
    # A library with its own class of logger must be the first to create it, which may be after the levels are applied.
    existing = list(logging.root.manager.loggerDict.values())
    with_handler = [each for each in existing if type(each) is logging.Logger and each.hasHandlers()]
    sources = [each for each in with_handler if each.level != logging.NOTSET]
    sources += map(_source_of_level, (logging.root, *loggers))
    levels = {each.name: each.level for each in sources}

    # A task that configures logging itself keeps its own level, unless the program has chosen one.
    if logging.root.level == logging.WARNING:
        del levels[logging.root.name]
    return levels


def _source_of_level(child: logging.Logger) -> logging.Logger:
    """Return the logger or the ancestor whose level is in effect."""
    while child.level == logging.NOTSET and child.parent is not None:
        child = child.parent
    return child


def apply_log_levels(levels: Mapping[str, int]) -> None:
    """Set the result of `read_log_levels`, so that tasks log what the submitter would."""
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)

    # A library may lower its own level, and expect silence as long as the program adds no handler.
    def is_wanted(record: logging.LogRecord) -> bool:
        source = _source_of_level(logging.getLogger(record.name))
        return record.levelno >= logging.WARNING or source.name in levels or logging.root.name in levels

    # The submitter's handlers are not sent, and Python's fallback would drop everything below a warning.
    is_verbose = any(level < logging.WARNING for level in levels.values())
    if is_verbose and logging.lastResort is not None:
        logging.lastResort.setLevel(logging.NOTSET)
        logging.lastResort.filters = [is_wanted]
