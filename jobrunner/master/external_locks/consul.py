"""A Consul session that follows the `consul lock` recipe.

    PREFIX/.lock     a key acquired by the session, with flags that mark it as a lock

`consul lock -n` uses the same key as a semaphore. A semaphore allows several holders, so a job waits instead of joining
it.
"""

import contextlib
from collections.abc import Iterator

from consul.exceptions import ACLDisabled, ACLPermissionDenied, NotFound
from consul.std import Consul

from jobrunner.master.external_locks.address import ExternalLockAddress
from jobrunner.master.external_locks.session import CALL_S, TTL_S, ExternalLockError, ExternalSessionEnded, read_secret
from jobrunner.support.ids import JobId

_LOCK_FLAGS = 0x2DDCCBC058A50C18  # The value by which Consul's own client recognizes a lock.


class ConsulSession:
    def __init__(self, address: ExternalLockAddress, id: str) -> None:
        host, port = address.hosts[0]
        options = address.options
        cert = None
        if "cert" in options:
            cert = (options["cert"], options["key"])
        self._client = Consul(
            host,
            port,
            read_secret(address) or None,
            scheme="https" if "ca" in options else "http",
            verify=options.get("ca"),
            cert=cert,
            connections_timeout=CALL_S,
        )
        with _translate_errors():
            self.id = id or self._client.session.create("jobrunner", ttl=TTL_S)

    def renew(self) -> None:
        with _translate_errors():
            try:
                self._client.session.renew(self.id)
            except NotFound:
                raise ExternalSessionEnded from None

    def take(self, lock: str, job: JobId) -> str | None:
        """Try to acquire the lock. Return None if this session holds it, or else a description of the holder."""
        key = f"{lock}/.lock"
        with _translate_errors():
            _, entry = self._client.kv.get(key, consistency="consistent")
            if entry is not None and entry["Flags"] != _LOCK_FLAGS:
                return "`consul lock -n`, which uses it as a semaphore"

            holder = None
            if entry:
                holder = entry.get("Session")
            if holder == self.id:
                return None
            if holder is None:
                owner = f"jobrunner job {job}"
                if self._client.kv.put(key, owner, acquire=self.id, flags=_LOCK_FLAGS):
                    return None
                return "Consul's lock delay, after the previous holder was lost"
            _, session = self._client.session.info(holder)

        if entry["Value"]:
            return str(entry["Value"].decode(errors="replace"))
        if session:
            return f"{session['Name']} at {session['Node']}"
        return f"session {holder[:8]}"

    def release(self, lock: str, job: JobId) -> None:
        """Release the lock, and delete its key unless another session has acquired it."""
        key = f"{lock}/.lock"
        with _translate_errors():
            _, entry = self._client.kv.get(key, consistency="consistent")
            if entry is None or entry.get("Session") != self.id:
                return
            self._client.kv.put(key, "", release=self.id, flags=_LOCK_FLAGS)
            _, entry = self._client.kv.get(key, consistency="consistent")
            if entry is not None and entry.get("Session") is None:
                self._client.kv.delete(key, cas=entry["ModifyIndex"])

    def end(self) -> None:
        with _translate_errors():
            self._client.session.destroy(self.id)

    def disconnect(self) -> None:
        pass


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except ACLDisabled, ACLPermissionDenied:
        raise ExternalLockError("Consul denied permission; check the auth option", is_final=True) from None
