"""RPC client for the masters. It keeps a connection to each master and routes every call to the leader.

A call is retried until it gets a response or its deadline passes:

    not connected ──a master connects──► call a master ──response──► done
                                           │        ▲
        not the leader, unavailable,       │        │ immediately for the first attempts,
        unresponsive, or leader changed    ▼        │ then with exponential backoff
                                         choose the next master:
                                         the hinted one, else the known leader, else round robin

    deadline passed ──► ClusterUnavailable if nothing was sent, OutcomeUnknown if an attempt may have been executed

Every attempt sends the same message with the same ids, so the masters can detect duplicates.

Each master sends a beacon (a heartbeat) every `session.beacon_ms`. A master is unresponsive if no frame has arrived for
several such intervals. The client counts timer ticks, not seconds, so suspending its process counts as only one tick.
"""

import asyncio
import math
import random
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import BinaryIO, NamedTuple

import msgspec

from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.rpc.channel import Role
from jobrunner.protocol.rpc.connection import Connection
from jobrunner.protocol.rpc.dialer import ClusterSession, Decode, Dialer, OnPush, connect, fetch, jittered
from jobrunner.protocol.rpc.hosts import fallback_ips
from jobrunner.protocol.rpc.tls import client_certificates
from jobrunner.protocol.rpc.transfer import BlobId, BlobRequest, download, post
from jobrunner.support.backoff import Backoff
from jobrunner.support.errors import ClusterUnavailable, Denied, NotLeader, OutcomeUnknown, RequestRefused
from jobrunner.support.settings.structs import Settings

_MISSED_BEACONS_MAX = 3  # Intervals without a frame after which a master is unresponsive.

# No retry starts with less than this time left.
_RETRY_TIME_MIN_S = 0.25

# Attempts without backoff: enough to follow a hint, a newer hint and a wrong hint.
_QUICK_ATTEMPTS = 3

_RETRY = Backoff(first_s=0.005, max_s=0.2)
_REDIAL = Backoff(first_s=0.02, max_s=1.0)

# Limit on addresses learned only from hints, in which a master names the leader.
_HINTED_MAX = 16


class _AttemptAbandoned(Exception):
    """The client abandoned an attempt in order to retry."""


class _CallAttempt(NamedTuple):
    connection: Connection
    tick: int  # The timer tick at which the attempt began.


class _LeaderSearch:
    """The retry state of one call."""

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.hint = ""  # The leader's address according to the last response.
        self.last_address = ""  # The address of the master that was called last.
        self.attempts = 0
        self.sent = False  # An attempt was sent and not rejected, so it may have been executed.
        self.failure: Exception | None = None
        self.pauses = 0


class MasterClient:
    """Connections to all masters of a cluster. Must be created inside a running event loop.

    `on_push(connection, message)` receives every pushed message. It must forward leader announcements to `set_leader`
    and membership announcements to `set_masters`.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        cluster_id: str,
        cluster_token: str,
        role: Role,
        identity: str = "",
        name: str = "",
        number: int = 0,
        decode: Decode,
        on_push: OnPush | None = None,
        settings: Settings,
    ) -> None:
        self.addresses = tuple(addresses)
        self.leader_address = ""
        self.leader_epoch = 0
        self.session = ClusterSession(cluster_token, client_certificates(settings.cluster))

        self._connect = partial(
            connect,
            cluster_id=cluster_id,
            cluster_token=cluster_token,
            role=role,
            identity=identity,
            name=name,
            decode=decode,
            on_push=on_push,
            settings=settings,
            timeout_s=settings.limits.call_timeout_ms / 1000,
        )
        self._settings = settings
        self._number = number  # Of a worker.
        self._rng = random.Random()
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._changed: asyncio.Future[None] = self._loop.create_future()

        self._attempts: dict[asyncio.Future[msgspec.Struct], _CallAttempt] = {}
        self._tick = 0
        self._liveness: dict[str, object] = {}  # Of each connection at the last tick, by address.
        self._silent_ticks: dict[str, int] = {}  # Ticks since the last frame, by address.
        self._silent_ticks_max = _MISSED_BEACONS_MAX

        self._dialers: dict[str, Dialer] = {}
        self._dropping: set[asyncio.Task[None]] = set()  # Tasks that are closing connections to removed masters.
        self._masters_index = 0  # The log index of the latest known membership.

        for address in self.addresses:
            self._keep_connected(address)
        self._ticker = self._loop.create_task(self._detect_silent_masters())

    # --- calls ---

    async def call(
        self, message: msgspec.Struct, *, deadline_s: float | None = None, timeout_s: float | None = None
    ) -> msgspec.Struct:
        """Send `message` to the leader and return the reply.

        `timeout_s` limits each attempt (default: limits.call_timeout_ms) and `deadline_s` the whole call (default:
        limits.connect_timeout_ms). ClusterUnavailable and OutcomeUnknown are retried, so the request must be
        idempotent.

        Raises ClusterUnavailable, OutcomeUnknown, SpecError, Denied (by every master), or the error that the leader
        raised.
        """
        limits = self._settings.limits
        if deadline_s is None:
            deadline_s = limits.connect_timeout_ms / 1000
        if timeout_s is None:
            timeout_s = limits.call_timeout_ms / 1000

        search = _LeaderSearch(time.monotonic() + deadline_s)
        while (left_s := search.deadline - time.monotonic()) > 0:
            if self._closed:
                search.failure = ClusterUnavailable("the client was closed")
                break

            # A retry too close to the deadline would turn a definite failure into an unknown outcome.
            is_too_late = search.attempts > 0 and left_s < min(_RETRY_TIME_MIN_S, deadline_s / 4)
            connection = None
            if not is_too_late:
                connection = self._choose_master(search)
            if connection is None:
                self._raise_if_denied()
                await self._wait_for_change(left_s)
                continue

            epoch = self.leader_epoch
            try:
                return await self._attempt(connection, message, min(timeout_s, left_s), search)
            except NotLeader as error:
                search.failure = error
                leader = str(getattr(error, "leader", ""))
                if leader_ip := error.fields.get("leader_ip"):
                    fallback_ips[split_address(leader)[0]] = leader_ip
                search.hint = self._process_hint(connection, leader, epoch)
            except (ClusterUnavailable, _AttemptAbandoned) as error:
                search.failure = error
            await self._pause(search, connection)

        raise self._make_failure(search, deadline_s)

    async def _attempt(
        self, connection: Connection, message: msgspec.Struct, timeout_s: float, search: _LeaderSearch
    ) -> msgspec.Struct:
        call, future = connection.send_request(message, timeout_s=timeout_s)
        self._attempts[future] = _CallAttempt(connection, self._tick)
        try:
            return await future
        except OutcomeUnknown:
            search.sent = True
            raise
        finally:
            del self._attempts[future]
            # True if an attempt was abandoned after it was sent.
            search.sent |= connection.forget(call)

    def _choose_master(self, search: _LeaderSearch) -> Connection | None:
        """Return the hinted master, else the leader if it is responsive, else the next master in round-robin order."""
        connections = {address: dialer.connection for address, dialer in self._dialers.items() if dialer.connection}
        hinted = connections.get(search.hint)
        search.hint = ""
        if hinted is not None:
            return hinted
        leader = connections.get(self.leader_address)
        if leader is not None and not self._is_silent(leader):
            return leader
        other_addresses = [address for address in connections if connections[address] is not leader]
        if not other_addresses:
            return leader
        position = 0
        if search.last_address in other_addresses:
            position = other_addresses.index(search.last_address) + 1
        return connections[other_addresses[position % len(other_addresses)]]

    async def _pause(self, search: _LeaderSearch, tried: Connection) -> None:
        """Back off before the next attempt. The first few retries are immediate if they go to another master."""
        search.last_address = tried.address
        search.attempts += 1
        if search.attempts <= _QUICK_ATTEMPTS and (search.hint or self.leader_address != tried.address):
            return
        left_s = search.deadline - time.monotonic()
        pause_s = jittered(_RETRY.pause_s(search.pauses))
        search.pauses += 1
        await self._wait_for_change(min(pause_s, max(left_s, 0)))

    def _make_failure(self, search: _LeaderSearch, deadline_s: float) -> ClusterUnavailable:
        failures = [dialer.failure for dialer in self._dialers.values() if dialer.failure]
        reason = search.failure
        if search.last_address:
            expectation = "responded as leader"
        else:
            expectation = "could be reached"
            if failures:
                reason = failures[-1]
        text = f"no master of {', '.join(self._dialers)} {expectation} for {deadline_s:g} s"
        if reason:
            text += f" ({reason})"
        if search.sent:
            return OutcomeUnknown(f"{text}; the request may or may not have been executed")
        return ClusterUnavailable(text)

    def _raise_if_denied(self) -> None:
        failures = [dialer.failure for dialer in self._dialers.values()]
        if failures and all(isinstance(failure, Denied) for failure in failures):
            raise Denied("; ".join(str(failure) for failure in failures))

    # --- leader discovery ---

    def set_leader(self, epoch: int, address: str, beacon_ms: int = 0, *, source: Connection) -> None:
        """Record a master's announcement of the leader of `epoch` ("" if unknown). The highest epoch wins.

        A master that is cut off from the leader also announces "", so within an epoch only the leader itself can clear
        the address. `beacon_ms` is the interval of the leader's beacons, if it is longer than the setting.
        """
        if epoch < self.leader_epoch:
            return
        self._silent_ticks_max = _MISSED_BEACONS_MAX * max(1, math.ceil(beacon_ms / self._settings.session.beacon_ms))
        if not address and epoch == self.leader_epoch and source.address != self.leader_address:
            return
        self.leader_epoch = epoch
        if address == self.leader_address:
            return
        self.leader_address = address
        self._dial_hinted(address)
        if self.connection(address) is not None:
            self._abandon_attempts(lambda attempt: attempt.connection.address != address)
        self._signal_change()

    def set_masters(self, index: int, addresses: Sequence[str]) -> None:
        """Connect to added masters and disconnect from removed ones, given the membership at log `index`.

        The addresses given to the constructor stay connected because they may be aliases of current masters.
        """
        if index < self._masters_index or not addresses:
            return
        self._masters_index = index
        for address in addresses:
            if address not in self._dialers:
                self._keep_connected(address)
        known_addresses = {*addresses, *self.addresses}
        for address in [address for address in self._dialers if address not in known_addresses]:
            if address == self.leader_address:
                self.leader_address = ""
            task = self._loop.create_task(self._drop(self._dialers.pop(address)))
            self._dropping.add(task)
            task.add_done_callback(self._dropping.discard)

    async def _drop(self, dialer: Dialer) -> None:
        """Close the connection to a removed master. Its outstanding calls are retried on another master."""
        await dialer.stop()
        self._signal_change()

    def _process_hint(self, refused_by: Connection, hint: str, epoch: int) -> str:
        """Process the leader hint of a NotLeader error. Return the address to try next, or "".

        A hint carries no epoch, so it replaces the known leader only if there is none or if that leader rejected the
        call. `epoch` is the epoch known when the call was sent. A leader announced since then takes precedence.
        """
        if self.leader_address == refused_by.address:
            if self.leader_epoch > epoch:
                return refused_by.address
            self.leader_address = ""
        if hint in ("", refused_by.address):
            return ""
        self._dial_hinted(hint)
        if not self.leader_address:
            self.leader_address = hint
        return hint

    def _is_silent(self, connection: Connection) -> bool:
        return self._silent_ticks.get(connection.address, 0) >= self._silent_ticks_max

    async def _detect_silent_masters(self) -> None:
        while True:
            await asyncio.sleep(self._settings.session.beacon_ms / 1000)
            self._tick += 1
            for address, dialer in self._dialers.items():
                liveness = dialer.connection and dialer.connection.liveness
                if liveness != self._liveness.get(address):
                    self._silent_ticks[address] = 0
                else:
                    self._silent_ticks[address] = self._silent_ticks.get(address, 0) + 1
                self._liveness[address] = liveness
            if len(self.connected) > 1:
                self._abandon_attempts(
                    lambda attempt: (
                        self._is_silent(attempt.connection) and self._tick - attempt.tick >= _MISSED_BEACONS_MAX
                    )
                )

    def _abandon_attempts(self, condition: "Callable[[_CallAttempt], bool]") -> None:
        for future, attempt in list(self._attempts.items()):
            if condition(attempt) and not future.done():
                future.set_exception(
                    _AttemptAbandoned(f"{attempt.connection.peer} is no longer the leader or is unresponsive")
                )

    # --- connections ---

    @property
    def connected(self) -> list[str]:
        return [address for address, dialer in self._dialers.items() if dialer.connection]

    def connection(self, address: str) -> Connection | None:
        """Return the open connection to a master, for requests that do not need the leader."""
        dialer = self._dialers.get(address)
        if not dialer:
            return None
        return dialer.connection

    def any_follower(self) -> Connection | None:
        """Return the open connection to a random master other than the leader, if there is one."""
        followers = [address for address in self.connected if address != self.leader_address]
        if not followers:
            return None
        return self.connection(self._rng.choice(followers))

    async def wait_connected(self, timeout_s: float) -> bool:
        """Wait until a master is connected. Return False on timeout. Raises Denied if all masters deny access."""
        deadline = time.monotonic() + timeout_s
        while not self.connected and (left_s := deadline - time.monotonic()) > 0 and not self._closed:
            self._raise_if_denied()
            await self._wait_for_change(left_s)
        return bool(self.connected)

    async def fetch(
        self, path: str, *, bytes_max: int, timeout_s: float | None = None, leader_first: bool = True
    ) -> bytes:
        """Fetch the value at `path` from the first connected master that has it. `timeout_s` limits only a stall.

        Every master eventually stores every blob. Raises the last master's ClusterUnavailable, RequestRefused or Denied
        error.
        """
        if timeout_s is None:
            timeout_s = self._settings.limits.call_timeout_ms / 1000
        await self.wait_connected(timeout_s)
        failure: RequestRefused | ClusterUnavailable = ClusterUnavailable(
            f"no master of {', '.join(self._dialers)} is connected"
        )
        for address in self._by_preference(leader_first=leader_first):
            try:
                return await fetch(self.session, address, path, bytes_max=bytes_max, timeout_s=timeout_s)
            except (RequestRefused, ClusterUnavailable) as error:
                failure = error
        raise failure

    async def call_any(self, message: msgspec.Struct) -> msgspec.Struct:
        """Send a read that any master can answer. Followers are asked first, to reduce the leader's load.

        Raises the last master's ClusterUnavailable or RequestRefused error.
        """
        timeout_s = self._settings.limits.call_timeout_ms / 1000
        await self.wait_connected(timeout_s)
        failure: RequestRefused | ClusterUnavailable = ClusterUnavailable(
            f"no master of {', '.join(self._dialers)} is connected"
        )
        for address in self._by_preference(leader_first=False):
            connection = self.connection(address)
            if connection is None:
                continue
            try:
                return await connection.call(message, timeout_s)
            except (RequestRefused, ClusterUnavailable) as error:
                failure = error
        raise failure

    async def download_blob(self, blob: BlobId, path: str) -> None:
        """Download a large blob to `path`, preferably from a follower. See `transfer.download`."""
        await self.wait_connected(self._settings.limits.call_timeout_ms / 1000)
        addresses = self._by_preference(leader_first=False)
        bytes_max = self._settings.limits.job_data_bytes_max
        await download(self.session, addresses, blob, path, bytes_max=bytes_max, is_durable=False)

    async def upload_blob(self, blob: BlobId, file: BinaryIO, size: int) -> None:
        """Store a large blob on a commit quorum of the masters, through any one of them.

        Raises RequestRefused if all masters refuse the blob, or ClusterUnavailable if failures persist for
        limits.connect_timeout_ms.
        """
        timeout_s = self._settings.limits.connect_timeout_ms / 1000
        deadline = math.inf
        while await self.wait_connected(timeout_s):
            errors = []
            for address in self._by_preference(leader_first=True):
                try:
                    return await self._upload_to(address, blob, file, size)
                except (RequestRefused, ClusterUnavailable) as error:
                    errors.append(error)
            deadline = min(deadline, time.monotonic() + timeout_s)
            if time.monotonic() >= deadline or all(isinstance(error, RequestRefused) for error in errors):
                raise errors[0]
            await asyncio.sleep(_REDIAL.max_s)
        raise ClusterUnavailable(f"no master of {', '.join(self._dialers)} could be reached for {timeout_s:g} s")

    async def _upload_to(self, address: str, blob: BlobId, file: BinaryIO, size: int) -> None:
        try:
            status = await post(self.session, address, BlobRequest("replicate", blob))
        except RequestRefused as error:
            if error.fields.get("status") != HTTPStatus.NOT_FOUND:
                raise

            # This master lacks the blob, so upload it before asking again to replicate it.
            file.seek(0)
            await post(self.session, address, BlobRequest("put", blob, size), file)
            status = HTTPStatus.ACCEPTED

        # No deadline is needed, because a stalled transfer raises an error.
        while status == HTTPStatus.ACCEPTED:
            status = await post(self.session, address, BlobRequest("replicate", blob))

    def _by_preference(self, *, leader_first: bool) -> list[str]:
        """Return the connected masters, with the leader first or last and silent masters at the end.

        Workers with consecutive numbers begin with different followers, so that downloads share their links evenly.
        """
        leader = [address for address in self.connected if address == self.leader_address]
        followers = deque(sorted(set(self.connected) - set(leader)))
        followers.rotate(self._number)
        in_order = [*leader, *followers] if leader_first else [*followers, *leader]
        return sorted(in_order, key=lambda address: self._silent_ticks.get(address, 0) >= self._silent_ticks_max)

    async def close(self) -> None:
        """Close all connections and fail outstanding calls. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self._ticker.cancel()
        await asyncio.gather(*(dialer.stop() for dialer in self._dialers.values()), *self._dropping)
        self._signal_change()
        await self.session.close()

    def _dial_hinted(self, address: str) -> None:
        if address and address not in self._dialers and len(self._dialers) < len(self.addresses) + _HINTED_MAX:
            self._keep_connected(address)

    def _keep_connected(self, address: str) -> None:
        self._dialers[address] = Dialer(
            partial(self._connect, address),
            on_up=self._connection_opened,
            on_down=self._connection_lost,
            on_failure=self._signal_change,
            backoff=_REDIAL,
        )

    def _connection_opened(self, connection: Connection) -> None:
        self._silent_ticks[connection.address] = 0
        self._signal_change()

    def _connection_lost(self, connection: Connection) -> None:
        if self.leader_address == connection.address:
            # If it is still the leader, it will announce that on reconnect.
            self.leader_address = ""
        self._signal_change()

    def _signal_change(self) -> None:
        self._changed.set_result(None)
        self._changed = self._loop.create_future()

    async def _wait_for_change(self, timeout_s: float) -> None:
        await asyncio.wait((self._changed,), timeout=timeout_s)
