"""Temporary signal handlers, and signal names."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# Signals that indicate a kill by an operator or the out-of-memory killer, rather than a crash.
EXTERNAL_SIGNALS = frozenset({signal.SIGKILL, signal.SIGTERM})


@contextmanager
def signal_handler(handler: Callable[..., object] | signal.Handlers, *numbers: int) -> Iterator[None]:
    """Handle these signals until the block ends. Does nothing outside the main thread, where Python forbids it."""
    old_handlers = {}
    if threading.current_thread() is threading.main_thread():
        old_handlers = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, previous in old_handlers.items():
            # `previous` is None if native code had set the handler.
            signal.signal(number, previous or signal.SIG_DFL)


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
