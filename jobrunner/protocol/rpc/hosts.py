"""TCP connections to hosts that are known by name.

`asyncio.open_connection` has two drawbacks. Its lookup cannot be cancelled, so during an outage of the name server,
every retry would block another of the threads that also do disk I/O. It also tries addresses one after another, so an
address that drops packets would use up the caller's timeout.
"""

import asyncio
import os
import socket as sockets
import threading
import time
from concurrent.futures import Future
from ssl import SSLContext

from jobrunner.protocol.rpc.address import ip_of

# How long a DNS result is cached, so that a retry can use a result that arrived after the timeout.
_CACHE_S = 10.0

_NEXT_ADDRESS_S = 0.25  # Delay before trying the next address, as in RFC 8305.

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]

# What masters have reported, by host name. In another namespace of Kubernetes, the leader's name may not resolve.
fallback_ips: dict[str, str] = {}


class _Lookup:
    """The resolution of one name, in a thread of its own."""

    def __init__(self, host: str) -> None:
        self.addresses: Future[list[str]] = Future()
        # Keeps one caller's timeout from cancelling the shared lookup.
        self.addresses.set_running_or_notify_cancel()
        self.expires_at = float("inf")
        threading.Thread(target=self._resolve, args=(host,), name="lookup", daemon=True).start()

    def _resolve(self, host: str) -> None:
        try:
            entries = sockets.getaddrinfo(host, None, type=sockets.SOCK_STREAM)
            addresses = [sockets.getnameinfo(entry[4], sockets.NI_NUMERICHOST)[0] for entry in entries]
        except Exception as error:
            self.expires_at = 0.0
            if host in fallback_ips:
                self.addresses.set_result([fallback_ips[host]])
            else:
                self.addresses.set_exception(error)
        else:
            self.expires_at = time.monotonic() + _CACHE_S
            self.addresses.set_result(list(dict.fromkeys(addresses)))


# Keyed by host name. Adding a lookup removes the expired lookups.
_lookups: dict[str, _Lookup] = {}

_lock = threading.Lock()


def _reset_after_fork() -> None:
    global _lock
    _lock = threading.Lock()
    # The lookups' threads do not exist in the child.
    _lookups.clear()


os.register_at_fork(after_in_child=_reset_after_fork)


def _lookup_of(host: str) -> _Lookup:
    with _lock:
        now = time.monotonic()
        if host not in _lookups or _lookups[host].expires_at <= now:
            for name in [name for name, lookup in _lookups.items() if lookup.expires_at <= now]:
                del _lookups[name]
            _lookups[host] = _Lookup(host)
        return _lookups[host]


async def open_stream(host: str, port: int, context: SSLContext | None) -> Stream:
    """Connect to the first address of `host` that answers. There is no timeout.

    Raises OSError, or ValueError or OverflowError for an invalid name or port.
    """
    if ip_of(host):
        return await asyncio.open_connection(host, port, ssl=context)

    server_name = None
    if context is not None:
        server_name = host.rstrip(".")

    lookup = _lookup_of(host)
    untried = list(await asyncio.wrap_future(lookup.addresses))
    attempts: set[asyncio.Task[Stream]] = set()
    try:
        while True:
            if untried:
                connecting = asyncio.open_connection(untried.pop(0), port, ssl=context, server_hostname=server_name)
                attempts.add(asyncio.create_task(connecting))

            done, _ = await asyncio.wait(attempts, timeout=_NEXT_ADDRESS_S, return_when=asyncio.FIRST_COMPLETED)
            for attempt in done:
                attempts.remove(attempt)
                is_last = not attempts and not untried
                if attempt.exception() is None or is_last:
                    return attempt.result()
    except OSError:
        # The host may have moved, as a restarted pod does.
        lookup.expires_at = 0.0
        raise
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_unused)


def _close_unused(attempt: asyncio.Task[Stream]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        _, writer = attempt.result()
        writer.transport.abort()
