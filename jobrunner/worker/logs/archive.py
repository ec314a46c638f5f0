"""Copies of the attempts' logs in `worker.logs_url`, where they outlive the worker's disk.

    URL/JOB/STAGE/PARTITION/ATTEMPT/{stdout,stderr,traceback}

Every worker can read all logs in the store, so masters and clients can query any worker and need no access of their
own. The store is reached with the worker's storage options, never with a job's. Nothing is deleted from it; a bucket
lifecycle rule can do that.
"""

import logging
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from jobrunner.data.storage.filesystem import open_filesystem
from jobrunner.data.storage.object_store import retry_call
from jobrunner.data.storage.options import StorageOptions
from jobrunner.data.storage.urls import is_local, local_path, refuse_password, scheme_of, shown_url
from jobrunner.protocol.values import LogChunk
from jobrunner.protocol.worker import AttemptFailure, CommitTaskResult, Ended
from jobrunner.support.ids import AttemptId
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.files import clamp_offset, write_atomically
from jobrunner.worker.logs.capture import STREAMS, log_directory

logger = logging.getLogger(__name__)

_THREADS = 2

# Further logs are skipped.
_PENDING_UPLOADS_MAX = 1_000

_RETRY_DELAYS_S = (0.2, 1.0)

# Other stores need no parent directories to be created.
_SCHEMES_WITH_DIRECTORIES = ("hdfs", "webhdfs", "sftp")


class LogArchive:
    """The logs under `worker.logs_url`. All methods are no-ops if that is unset. Only `keep` is non-blocking."""

    def __init__(self, settings: Settings, cluster_dir: str) -> None:
        """Raises SpecError if the URL contains a password."""
        self._url = settings.worker.logs_url.rstrip("/")
        self._keeps_all = settings.worker.logs_kept == "all"
        self._storage_settings = settings.storage
        self._cluster_dir = cluster_dir
        self._threads: ThreadPoolExecutor | None = None
        self._pending_uploads = 0
        self._skipped = 0
        self._lock = threading.Lock()
        self._is_closed = threading.Event()

        if self._url:
            refuse_password(self._url, "worker.logs_url")

    def keep(self, ended: Ended) -> None:
        """Upload the logs of a finished attempt in the background."""
        should_upload = isinstance(ended, AttemptFailure) or (
            self._keeps_all and not isinstance(ended, CommitTaskResult)
        )
        if not self._url or not should_upload:
            return

        with self._lock:
            if self._pending_uploads >= _PENDING_UPLOADS_MAX:
                self._skipped += 1
                return
            self._pending_uploads += 1
        self._threads = self._threads or ThreadPoolExecutor(_THREADS, "log-store")
        self._threads.submit(self._copy, ended.attempt)

    def _copy(self, attempt: AttemptId) -> None:
        for delay_s in (*_RETRY_DELAYS_S, None):
            try:
                for stream in STREAMS:
                    self._copy_stream(attempt, stream)
                break
            except Exception as error:
                # Each storage library raises its own exception types.
                if delay_s is None or self._is_closed.wait(delay_s):
                    logger.warning("%s: cannot upload its logs to %s: %s", attempt, shown_url(self._url), error)
                    break

        with self._lock:
            self._pending_uploads -= 1
            skipped = self._skipped
            self._skipped = 0
        if skipped:
            logger.warning("skipped the logs of %d attempts: %s is too slow", skipped, shown_url(self._url))

    def _copy_stream(self, attempt: AttemptId, stream: str) -> None:
        try:
            data = Path(log_directory(self._cluster_dir, attempt), stream).read_bytes()
        except FileNotFoundError:
            # The attempt wrote nothing to this stream.
            return

        url = f"{self._url}/{attempt}/{stream}"
        if is_local(url):
            path = local_path(url)
            os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
            write_atomically(path, data, sync_file=False, sync_name=False)
            return

        with StorageOptions(self._storage_settings).applied():
            filesystem, path = open_filesystem(url)
        if scheme_of(url) in _SCHEMES_WITH_DIRECTORIES:
            retry_call(filesystem, path, lambda: filesystem.makedirs(os.path.dirname(path), exist_ok=True))
        retry_call(filesystem, path, lambda: filesystem.pipe_file(path, data))

    def read(self, attempt: AttemptId, *, stream: str, offset: int, bytes_max: int) -> LogChunk | None:
        """Like `read_log`, but read from the store. Return None if the log is not there. Raises OSError."""
        if not self._url:
            return None

        url = f"{self._url}/{attempt}/{stream}"
        try:
            if is_local(url):
                data = Path(local_path(url)).read_bytes()
            else:
                with StorageOptions(self._storage_settings).applied():
                    filesystem, path = open_filesystem(url)
                data = bytes(retry_call(filesystem, path, lambda: filesystem.cat_file(path)))
        except FileNotFoundError:
            return None

        start = clamp_offset(offset, len(data))
        return LogChunk(data[start : start + bytes_max], start, len(data), "store")

    def close(self) -> None:
        """Cancel pending uploads. Uploads in progress continue, but are not retried."""
        self._is_closed.set()
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
