"""Temporary signal handlers, and signal names."""

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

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


@contextmanager
def signals_as_interrupts() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that the job stops with the command.

    Signals that are already ignored, for example under `nohup`, stay ignored.
    """

    def interrupt(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt(f"interrupted by {signal.Signals(number).name}")

    handled = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is not signal.SIG_IGN]
    try:
        with signal_handler(interrupt, *handled):
            yield
    finally:
        sys.stdout.flush()
