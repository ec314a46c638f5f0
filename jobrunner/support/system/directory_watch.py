"""Detection of a daemon's directory being deleted, moved or replaced while it is in use."""

import asyncio
import os
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from jobrunner.support.errors import CorruptData

_CHECK_INTERVAL_S = 1.0


def check_own_directory(file: str, uuid: str) -> None:
    """Raise CorruptData if the identity file `file` is missing or does not contain `uuid`.

    Otherwise the daemon would keep running where no command can find it, and its data would be lost. Other disk errors
    are ignored here, because the next read or write will report them.
    """
    try:
        if uuid.encode() in Path(file).read_bytes():
            return
    except FileNotFoundError, NotADirectoryError:
        pass
    except OSError:
        return
    directory, name = os.path.split(file)
    raise CorruptData(f"{directory} was deleted, moved or replaced while it was in use: its {name} is gone", path=file)


async def run_in_own_directory(daemon: Coroutine[Any, Any, int], file: Path, uuid: str) -> int:
    """Run a daemon to completion and return its result. Raises CorruptData soon after its directory disappears."""
    daemon_task = asyncio.create_task(daemon)
    while True:
        done, _ = await asyncio.wait({daemon_task}, timeout=_CHECK_INTERVAL_S)
        if done:
            return daemon_task.result()

        # Check in a thread, because the disk may be slow.
        await asyncio.to_thread(check_own_directory, str(file), uuid)
