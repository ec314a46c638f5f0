"""Detection of coroutines that a user's function creates, but that nothing awaits."""

import contextlib
import gc
import re
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from jobrunner.engine.functions.user_function import AWAIT_HINT
from jobrunner.support.errors import NonRetryableError

if TYPE_CHECKING:
    pass

_UNAWAITED = re.compile("coroutine .* was never awaited")
_UNAWAITED_FILTER = ("error", _UNAWAITED, RuntimeWarning, None, 0)


@contextmanager
def detecting_unawaited_coroutines() -> Iterator[None]:
    """Raise NonRetryableError after the block if synchronous code in it has dropped a coroutine without running it.

    This finds coroutines anywhere in a record, at no cost per record: Python warns when it deletes one. Async code is
    exempt, because libraries drop coroutines harmlessly when a call is cancelled. So is a coroutine that the garbage
    collector finds, unless the block has created it.
    """
    thread = threading.get_ident()
    dropped: list[str] = []
    previous_hook = sys.unraisablehook
    previous_depth = sys.get_coroutine_origin_tracking_depth()
    is_collecting = False

    def on_collection(phase: str, details: object) -> None:
        nonlocal is_collecting
        is_collecting = phase == "start"

    def on_unraisable(unraisable: "sys.UnraisableHookArgs") -> None:
        # Newer versions of Python do not pass the coroutine, so only the text of the warning describes it.
        # That text includes an origin if the coroutine was created while the block tracked origins.
        message, _, origin = str(unraisable.exc_value).partition("\n")
        is_unawaited = unraisable.exc_type is RuntimeWarning and _UNAWAITED.match(message)
        is_ours = threading.get_ident() == thread and (origin or not is_collecting)
        if not is_unawaited or not is_ours or _is_in_event_loop():
            previous_hook(unraisable)
        elif not dropped:
            dropped.append(message)

    warnings.filters.insert(0, _UNAWAITED_FILTER)  # type: ignore[attr-defined]
    sys.unraisablehook = on_unraisable
    sys.set_coroutine_origin_tracking_depth(1)
    gc.callbacks.append(on_collection)
    try:
        yield
    finally:
        gc.callbacks.remove(on_collection)
        sys.set_coroutine_origin_tracking_depth(previous_depth)
        sys.unraisablehook = previous_hook
        # User code has reset the filters.
        with contextlib.suppress(ValueError):
            warnings.filters.remove(_UNAWAITED_FILTER)  # type: ignore[attr-defined]
    if dropped:
        raise NonRetryableError(f"{dropped[0]}, so it never ran: {AWAIT_HINT}")


def _is_in_event_loop() -> bool:
    asyncio = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None
