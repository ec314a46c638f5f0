"""The one audit hook of a process that runs user code. It passes each event to the listeners for that event.

Python calls a hook for frequent events too, such as each `id()`, and cannot remove it. Only one hook is therefore
installed, and it does as little as possible for an event without a listener.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any

Listener = Callable[[str, tuple[Any, ...]], None]  # Takes the name of an event and its arguments.

_listeners: dict[str, list[Listener]] = {}


def listen(events: Iterable[str], listener: Listener) -> None:
    """Call `listener` before each of these events from now on. It may raise to abort the audited operation."""
    if not _listeners:
        sys.addaudithook(_hook)
    for event in events:
        _listeners.setdefault(event, []).append(listener)


def _hook(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _listeners:
        for listener in _listeners[event]:
            listener(event, arguments)
