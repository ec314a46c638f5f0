"""The outputs below a cluster's `output.temporary_url`, through which clients collect results.

    TEMPORARY_URL/jobrunner-result-CLUSTER-TIME-RANDOM/out

Each output has its own parent directory, which also contains its staging files. Only such directories are deleted.
A client that still needs an output keeps rewriting a lease file. That lies beside the directory, which belongs to the
workers' user.
"""

import logging
import re
import secrets
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from pathlib import Path

from jobrunner.data.storage.urls import RESULT_PREFIX, is_local, shown_url

logger = logging.getLogger(__name__)

_OUTPUT_SUFFIX = re.compile(rf"/{RESULT_PREFIX}(?P<cluster>\w+)-(?P<time_ms>\d+)-[0-9a-f]{{16}}/out\Z")
_CLUSTER_CHARS = 12
_RENEWALS_PER_TTL = 6


def new_temporary_url(root: str, cluster_id: str, now_ms: int) -> str:
    return f"{root.rstrip('/')}/{RESULT_PREFIX}{cluster_id[:_CLUSTER_CHARS]}-{now_ms}-{secrets.token_hex(8)}/out"


def temporary_name(url: str) -> str:
    """Return the part of a temporary output's URL that is the same on every host, or "" for another URL."""
    match = _OUTPUT_SUFFIX.search(url)
    return match[0] if match else ""


def is_temporary_directory(path: str) -> bool:
    """Return whether a path is the parent directory of a temporary output."""
    return bool(temporary_name(f"{path}/out"))


def list_temporary_urls(root: str, cluster_id: str, *, before_ms: int) -> list[str]:
    """Return the cluster's temporary outputs whose names have a time before `before_ms`. Raises OSError."""
    from jobrunner.data.storage.listing import list_names

    urls = []
    for name in list_names(root):
        url = f"{root.rstrip('/')}/{name}/out"
        match = _OUTPUT_SUFFIX.search(url)
        if match and match["cluster"] == cluster_id[:_CLUSTER_CHARS] and int(match["time_ms"]) < before_ms:
            urls.append(url)
    return urls


@contextmanager
def leased(url: str, *, ttl_ms: int) -> Iterator[None]:
    """Keep the workers from deleting a temporary output during the block, and delete it afterwards."""
    has_ended = threading.Event()

    def keep_renewing() -> None:
        while not has_ended.wait(ttl_ms / _RENEWALS_PER_TTL / 1000):
            _renew_lease(url)

    # The context has the storage options.
    thread = threading.Thread(target=copy_context().run, args=[keep_renewing], name="result-lease", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        delete_temporary(url)


def _lease_url(url: str) -> str:
    return f"{url.removesuffix('/out')}.lease"


def _renew_lease(url: str) -> None:
    from jobrunner.data.storage.capabilities import open_store
    from jobrunner.data.storage.filesystem import exists

    try:
        # Workers find a lease only through the job's directory, so an earlier one could be left behind.
        if not exists(url.removesuffix("/out")):
            return
        if is_local(url):
            Path(_lease_url(url)).touch()
        else:
            store, path = open_store(_lease_url(url))
            store.put(path, b"")
    except OSError as error:
        logger.warning("cannot renew the lease of %s: %s", shown_url(url), shown_url(str(error)))


def is_leased(url: str, *, since_ms: int) -> bool:
    """Return whether the client of a temporary output has renewed its lease since then. Raises OSError."""
    from jobrunner.data.storage.filesystem import stat_input

    try:
        return stat_input(_lease_url(url)).mtime_ns // 1_000_000 >= since_ms
    except FileNotFoundError:
        return False


def delete_temporary(url: str) -> None:
    """Delete a temporary output, if it exists. Errors are only logged, as the workers' periodic cleanup retries."""
    from jobrunner.data.storage.capabilities import open_store

    assert temporary_name(url), url
    parent = url.removesuffix("/out")
    try:
        if is_local(url):
            # In a sticky directory, only the client may delete its lease.
            with suppress(PermissionError):
                Path(_lease_url(url)).unlink(missing_ok=True)
            shutil.rmtree(parent)
        else:
            store, path = open_store(parent)
            store.delete_many([_lease_url(path), *store.list_files(path)])
    except FileNotFoundError:
        pass
    except OSError as error:
        logger.info("cannot delete %s: %s", shown_url(parent), shown_url(str(error)))
