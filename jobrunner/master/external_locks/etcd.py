"""An etcd session that follows the recipe of `etcdctl lock` and the Go client's `concurrency` package.

Each contender creates a key such as NAME/326963a02758b407, with its lease id in hex. The oldest key holds the lock.
"""

import contextlib
import json
from collections.abc import Iterator

import requests
from etcd3gw.client import Etcd3Client
from etcd3gw.exceptions import Etcd3Exception
from etcd3gw.lease import Lease

from jobrunner.master.external_locks.address import ExternalLockAddress
from jobrunner.master.external_locks.session import CALL_S, TTL_S, ExternalLockError, ExternalSessionEnded, read_secret
from jobrunner.support.ids import JobId

_AUTH_ERRORS = ("permission denied", "authentication failed", "user name is empty", "authentication is not enabled")


class EtcdSession:
    def __init__(self, address: ExternalLockAddress, id: str) -> None:
        host, port = address.hosts[0]
        options = address.options
        self._http = http = requests.Session()
        http.verify = options.get("ca", True)
        if "cert" in options:
            http.cert = (options["cert"], options["key"])
        protocol = "https" if "ca" in options else "http"
        self._client = Etcd3Client(host, port, protocol, timeout=CALL_S, session=http)
        with _translate_errors():
            if secret := read_secret(address):
                user, _, password = secret.partition(":")
                credentials = {"name": user, "password": password}
                response = self._client.post(self._client.get_url("/auth/authenticate"), json=credentials)
                http.headers["Authorization"] = response["token"]
            if id:
                # Resume an existing session.
                self._lease = Lease(int(id), self._client)
            else:
                self._lease = self._client.lease(TTL_S)
        self.id = str(self._lease.id)

    def renew(self) -> None:
        with _translate_errors():
            if self._lease.refresh() <= 0:
                raise ExternalSessionEnded

    def take(self, lock: str, job: JobId) -> str | None:
        """Acquire the lock or join its queue. Return None if this session holds it, or else describe the holder."""
        own_key = self._key(lock)
        with _translate_errors():
            queue = self._queue(lock)
            if own_key not in queue:
                self._client.create(own_key, f"jobrunner job {job}", self._lease)
                queue = self._queue(lock)
        holder = next(iter(queue), "")
        if holder == own_key:
            return None
        return queue.get(holder) or f"lease {holder.rpartition('/')[2]}"

    def _queue(self, lock: str) -> dict[str, str]:
        """Return the keys of the holder and the waiters in queue order, mapped to their owners' descriptions."""
        entries = self._client.get_prefix(f"{lock}/", sort_order="ascend", sort_target="create")
        return {meta["key"].decode(errors="replace"): value.decode(errors="replace").strip() for value, meta in entries}

    def _key(self, lock: str) -> str:
        return f"{lock}/{self._lease.id:x}"

    def release(self, lock: str, job: JobId) -> None:
        with _translate_errors():
            self._client.delete(self._key(lock))

    def end(self) -> None:
        with contextlib.suppress(ExternalSessionEnded), _translate_errors():
            self._lease.revoke()
        self.disconnect()

    def disconnect(self) -> None:
        self._http.close()


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    """Classify errors as transient or permanent. etcd3gw uses one exception class for most of them."""
    try:
        yield
    except Etcd3Exception as error:
        try:
            text = json.loads(error.detail_text or "")["message"]
        except ValueError, KeyError, TypeError:  # No response, or not one from etcd.
            raise error from None
        if "lease not found" in text:
            raise ExternalSessionEnded from None
        raise ExternalLockError(text, is_final=any(reason in text for reason in _AUTH_ERRORS)) from None
