"""The default options that `configure` has set, for a program or for one `with` block."""

import itertools
import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import cast

from jobrunner.protocol.run_options import (
    EXCLUDED_OPTIONS,
    DefaultOptions,
    Group,
    check_names,
    select_options,
)

_ENTER_TIMEOUT_S = 1.0
_call_numbers = itertools.count()


class _Layer:
    """The options of one `configure` call. They apply to the whole program, unless the call starts a `with` block."""

    def __init__(self, options: Mapping[str, object]) -> None:
        self.options = options
        self.number = next(_call_numbers)
        self.thread = threading.get_ident()
        self.scope_known = threading.Event()  # Set once it is known whether the call starts a `with` block.
        self.is_block = False
        self.is_final = False  # True once `configure`'s result is garbage collected: `is_block` can no longer change.


_program_layers: set[_Layer] = set()
_block_layers: ContextVar[frozenset[_Layer]] = ContextVar("block_layers", default=frozenset())


class _ConfigureBlock(AbstractContextManager[None]):
    def __init__(self, layer: _Layer) -> None:
        self._layer = layer

    def __enter__(self) -> None:
        self._layer.is_block = True
        _program_layers.discard(self._layer)
        _block_layers.set(_block_layers.get() | {self._layer})
        self._layer.scope_known.set()

    def __exit__(self, *exception: object) -> None:
        _block_layers.set(_block_layers.get() - {self._layer})

    def __del__(self) -> None:
        self._layer.is_final = True
        self._layer.scope_known.set()

    def __repr__(self) -> str:
        return f"<configured: {', '.join(self._layer.options)}>"


def set_defaults(options: Mapping[str, object]) -> AbstractContextManager[None]:
    """Add valid options to the defaults. Entering the result limits them to that block."""
    for later, earlier in itertools.permutations(_program_layers.copy(), 2):
        is_permanent_override = later.is_final and not later.is_block and later.number > earlier.number
        if is_permanent_override and _affected_names(later.options) >= _affected_names(earlier.options):
            # The later call overrides all of its options permanently.
            _program_layers.discard(earlier)

    layer = _Layer(options)
    _program_layers.add(layer)
    return _ConfigureBlock(layer)


def configured_options() -> DefaultOptions:
    """Return the defaults that apply to the current thread or task."""
    layers = _program_layers.copy()
    for layer in layers:
        # Another thread may be between its call of `configure` and the `with` statement that makes the layer local.
        if layer.thread != threading.get_ident():
            layer.scope_known.wait(_ENTER_TIMEOUT_S)  # Set by `__enter__` or `__del__`.
            # After a timeout, later calls must not wait again.
            layer.scope_known.set()
    visible = {layer for layer in layers if not layer.is_block} | _block_layers.get()
    defaults: dict[str, object] = {}
    for layer in sorted(visible, key=lambda layer: layer.number):
        defaults = _override(defaults, layer.options)
    options = {name: value for name, value in defaults.items() if value is not None}
    # Maps `cluster`, `ray` and `inline` to the options that each rules out.
    for location in EXCLUDED_OPTIONS:
        if options.get(location) is False:
            del options[location]
    return cast(DefaultOptions, options)


def with_defaults(group: type[Group], options: Mapping[str, object]) -> Group:
    """Return the options of a call, with defaults from `configure`. Raises TypeError for an unknown name."""
    check_names(group, options)
    return select_options(group, _override(configured_options(), options))


def _excluded_names(options: Mapping[str, object]) -> set[str]:
    return {name for location, excluded in EXCLUDED_OPTIONS.items() if options.get(location) for name in excluded}


def _affected_names(options: Mapping[str, object]) -> set[str]:
    names = options.keys() | _excluded_names(options)
    if isinstance(settings := options.get("settings"), Mapping):
        return (names - {"settings"}) | {f"settings.{key}" for key in settings}
    return names


def _override(defaults: Mapping[str, object], overrides: Mapping[str, object]) -> dict[str, object]:
    excluded = _excluded_names(overrides)
    options = {name: value for name, value in defaults.items() if name not in excluded}
    options.update(overrides)
    default_settings = defaults.get("settings")
    given_settings = overrides.get("settings")
    if isinstance(default_settings, Mapping) and isinstance(given_settings, Mapping):
        options["settings"] = {**default_settings, **given_settings}
    return options
