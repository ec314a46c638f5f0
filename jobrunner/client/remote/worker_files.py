"""Reading the files that workers serve over HTTP: the logs of attempts, and the code of failed jobs."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

from jobrunner.protocol.client import AttemptInfo
from jobrunner.protocol.rpc import http_client
from jobrunner.protocol.rpc.tls import client_certificates
from jobrunner.support.settings.structs import Settings
from jobrunner.worker.logs.capture import log_directory

# The number of other workers to ask for the log of an unreachable worker.
_FALLBACKS_MAX = 2


class WorkerFiles(msgspec.Struct, frozen=True):
    token: str
    settings: Settings
    cluster_directory: Path | None = None
    fallback_workers: Sequence[str] = ()  # Addresses of workers that can read the log store (`worker.logs_url`).

    def open(self, address: str, path: str) -> BinaryIO:
        """Request `path` from the worker at `address`, and return the body as a stream. Raises OSError."""
        if not address:
            raise OSError("no worker")
        certificates = client_certificates(self.settings.cluster)
        # The worker may have to ask a master in turn.
        timeout_s = 2 * self.settings.probe_timeout_s
        return http_client.request(address, path, token=self.token, certificates=certificates, timeout_s=timeout_s)

    def read(self, address: str, path: str) -> bytes:
        with self.open(address, path) as response:
            return response.read()

    def read_log(self, info: AttemptInfo, stream: str, offset: int) -> Iterator[bytes]:
        """Yield a log from `offset` on, from the attempt's worker, or else the log store or the cluster directory."""
        for worker in (info.worker, *self.fallback_workers[:_FALLBACKS_MAX]):
            with suppress(OSError):
                while data := self.read(worker, f"/logs/{info.attempt}?stream={stream}&offset={offset}"):
                    yield data
                    offset += len(data)
                return
        if self.cluster_directory is not None:
            path = Path(log_directory(str(self.cluster_directory), info.attempt), stream)
            with suppress(OSError), path.open("rb") as file:
                file.seek(offset)
                if data := file.read():
                    yield data
