"""The lifetime of the temporary files of `materialize`.

a dataset's plan, a job, or a submitted run that is not known to have ended ─► Provenance ─► StoredResult
"""

import os
import threading
import weakref
from contextlib import ExitStack
from contextvars import Context, copy_context
from typing import Self

from jobrunner.data.storage.temporary import temporary_name


class StoredResult:
    """Runs `cleanup` for the output `url` when nothing refers to this object any more, or when the program ends."""

    def __init__(self, url: str, cleanup: ExitStack) -> None:
        # The context has the storage options.
        weakref.finalize(self, _delete, cleanup, copy_context(), os.getpid(), is_leased=bool(temporary_name(url)))

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        # A copy of a job reads the same files.
        return self


def _delete(cleanup: ExitStack, context: Context, owner: int, *, is_leased: bool) -> None:
    # A forked child leaves the files alone.
    if os.getpid() != owner:
        return

    # The garbage collector may have interrupted the thread of the lease, or one that holds the store client's lock.
    if is_leased and threading.main_thread().is_alive():
        threading.Thread(target=context.run, args=[cleanup.close], name="result-deletion", daemon=False).start()
    else:
        context.run(cleanup.close)
