"""One end of a connection: a wire (a stream of frames), its channel (the state of calls), and the I/O between them.

A reader task processes frames in order. Replies complete calls, pushes go to the handler, and each request runs in its
own task. Sending never blocks: a writer task absorbs backpressure from the peer.

When the queue is full, pushes are dropped and calls raise ClusterUnavailable. A peer that does not read its replies, or
reads nothing for session.ttl_ms, is disconnected.
"""

import asyncio
import contextlib
import logging
import socket as sockets
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Protocol

import msgspec

import jobrunner
from jobrunner.protocol.rpc.channel import (
    CALLS_MAX,
    FRAME_BYTES_MAX,
    QUEUE_BYTES_MAX,
    BadFrame,
    Channel,
    Envelope,
    Failure,
    Push,
    Reply,
    Request,
    remote_error,
)
from jobrunner.protocol.rpc.levels import MESSAGE_LEVEL, for_level
from jobrunner.protocol.rpc.tokens import Grant
from jobrunner.protocol.rpc.turns import TurnQuota
from jobrunner.protocol.rpc.wire import Wire
from jobrunner.support.errors import (
    ClusterUnavailable,
    Denied,
    JobrunnerError,
    OutcomeUnknown,
    RequestRefused,
    SpecError,
)
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.clock import Clock, SystemClock
from jobrunner.support.system.portability import files_and_sockets

logger = logging.getLogger(__name__)

# The answer to a request that cannot be decoded, by the caller's role. Denied stops a worker, which would otherwise
# send the same request forever.
_REFUSALS = {"client": RequestRefused, "worker": Denied}

# Limit for writes that bypass the writer task. They cannot fill the write buffer.
_DIRECT_WRITE_BYTES = 16_384

# Calls do not time out while a frame is arriving, unless it stalls for this long.
_FRAME_STALL_S = 5.0

# How long `close` waits for the queue to drain. A healthy peer needs a millisecond.
_FLUSH_S = 0.2

# The kernel drops the connection after this many session.ttl_ms periods without a TCP acknowledgement.
_UNACKNOWLEDGED_TTLS = 3


class Handler(Protocol):
    """Application callbacks for a connection. All methods except `on_request` must return immediately."""

    def decode(self, role: str, body: bytes) -> msgspec.Struct:
        """Decode a message from a peer with the given role. Any exception closes the connection."""

    async def on_request(self, peer: "Connection", message: msgspec.Struct) -> msgspec.Struct:
        """Return the reply, or raise a JobrunnerError for the caller. Cancelled at the caller's deadline."""

    def on_push(self, peer: "Connection", message: msgspec.Struct) -> None:
        """Handle a pushed message. Raise RequestRefused on a protocol violation to close the connection."""

    def on_open(self, peer: "Connection") -> None: ...

    def on_close(self, peer: "Connection") -> None:
        """Handle a closed connection. Called asynchronously, once for every `on_open`."""


class RejectingHandler:
    def decode(self, role: str, body: bytes) -> msgspec.Struct:
        raise RequestRefused("this peer does not accept requests")

    async def on_request(self, peer: "Connection", message: msgspec.Struct) -> msgspec.Struct:
        raise RequestRefused("this peer does not accept requests")

    def on_push(self, peer: "Connection", message: msgspec.Struct) -> None:
        pass

    def on_open(self, peer: "Connection") -> None:
        pass

    def on_close(self, peer: "Connection") -> None:
        pass


Respond = Callable[[msgspec.Struct | JobrunnerError], None]
FastPath = Callable[["Connection", msgspec.Struct, Respond], bool]


class Peer(msgspec.Struct, frozen=True):
    """The remote end, as identified by the handshake. `address` is the remote address of the connection."""

    role: str
    identity: str
    name: str
    address: str
    listen_address: str = ""  # A master's advertised listen address.
    grant: Grant | None = None  # The user, role and expiry in a client's personal token, if it has one.
    level: int = MESSAGE_LEVEL  # See levels.py.

    def __str__(self) -> str:
        return f"{self.name or self.role} at {self.address}"


class Outbox:
    """Connections with responses deferred to the end of the event loop iteration, to coalesce them into one frame.

    Call `flush` to send them earlier when no more responses are expected.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.waiting: dict[Connection, None] = {}

    def add(self, connection: "Connection") -> None:
        if not self.waiting:
            self._loop.call_soon(self.flush)
        self.waiting[connection] = None

    def flush(self) -> None:
        waiting = self.waiting
        self.waiting = {}
        for connection in waiting:
            connection.flush()


class Connection:
    """An open connection to `peer`. `closed` is set on disconnect."""

    def __init__(
        self,
        wire: Wire,
        peer: Peer,
        *,
        handler: Handler,
        settings: Settings,
        clock: Clock | None = None,
        fast_path: FastPath | None = None,
        outbox: Outbox | None = None,
        quota: TurnQuota | None = None,
    ) -> None:
        """Wrap a wire that has completed the handshake.

        `fast_path` is tried before `on_request` to avoid creating a task for frequent requests. It returns True to
        accept the request, and must then call its third argument once with the response, at any time. Responses are
        batched in `outbox`, by default one per connection. `quota` limits the incoming frames per loop iteration.
        """
        self.peer = peer
        self.role = peer.role
        self.address = peer.address
        self.closed = asyncio.Event()
        self._open = True
        self.frames_received = 0

        self._wire = wire
        self._transport = wire.transport
        self._has_written_in_iteration = False
        self._handler = handler
        self._fast_path = fast_path
        self._outbox = outbox or Outbox()
        self._quota = quota
        self._clock = clock or SystemClock()
        self._channel = Channel(frame_bytes_max=FRAME_BYTES_MAX, queue_bytes_max=QUEUE_BYTES_MAX, calls_max=CALLS_MAX)
        self._stall_s = settings.session.ttl_ms / 1000
        self._loop = asyncio.get_running_loop()

        self._futures: dict[int, asyncio.Future[msgspec.Struct]] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}  # By request id.

        self._runner: asyncio.Task[None] | None = None
        self._reader: asyncio.Task[None] | None = None
        self._writer: asyncio.Task[None] | None = None
        self._writer_wakeup: asyncio.Future[None] | None = None  # Awaited by the writer while it is idle.
        self._writing_since: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf  # The deadline that `_timer` is set for.
        self._liveness_at_deadline = (0, 0)

        _limit_unacknowledged(wire.transport, settings.session.ttl_ms * _UNACKNOWLEDGED_TTLS)

    # --- public interface ---

    @property
    def liveness(self) -> tuple[int, int]:
        """A value that changes whenever a frame, or a part of a long one, arrives."""
        return self.frames_received, self._wire.delivered_bytes if self._wire.is_in_frame else 0

    @property
    def remote_ip(self) -> str:
        return str((self._wire.transport.get_extra_info("peername") or [""])[0])

    def push(self, message: msgspec.Struct | bytes) -> bool:
        """Send a one-way message. Return False if it was dropped because the queue is full or the peer is gone.

        `bytes` must be a single msgpack value. Raises SpecError if the message does not fit in a frame.
        """
        if not self._open:
            return False
        if not self._channel.push(message):
            if self._writing_since is not None and self._clock.now() - self._writing_since > self._stall_s:
                self._end(f"nothing read for {self._stall_s:g} s, and the queue is full")
            return False
        self._flush()
        return True

    def send_request(
        self, message: msgspec.Struct | bytes, *, timeout_s: float
    ) -> "tuple[int, asyncio.Future[msgspec.Struct]]":
        """Send a request. Return its id (for `forget`) and a future for the reply. Raises the same errors as `call`."""
        if not self._open:
            raise ClusterUnavailable(f"the connection to {self.peer} is closed")
        call = self._channel.call(for_level(message, self.peer.level), now=self._clock.now(), timeout_s=timeout_s)
        future: asyncio.Future[msgspec.Struct] = self._loop.create_future()
        self._futures[call] = future
        self._flush()
        self._arm_timer()
        return call, future

    def forget(self, call: int) -> bool:
        """Abandon a call. Return True if it was already sent and may therefore be executed."""
        return self._futures.pop(call, None) is not None and self._channel.forget(call)

    async def call(self, message: msgspec.Struct | bytes, timeout_s: float) -> msgspec.Struct:
        """Send a request and return the reply.

        Raises ClusterUnavailable if it was not sent, OutcomeUnknown on a disconnect or timeout after it was sent,
        SpecError if it does not fit in a frame, or the error that the peer raised.
        """
        call, future = self.send_request(message, timeout_s=timeout_s)
        try:
            return await future
        finally:
            self.forget(call)

    def flush(self) -> None:
        if self._open and self._channel.queue_bytes:
            self._flush()

    def abort(self, reason: str = "aborted") -> None:
        """Close immediately, dropping queued messages."""
        self._end(reason)

    async def close(self) -> None:
        """Flush the queue and close the connection, waiting only briefly for a peer that does not read."""
        deadline = self._clock.now() + _FLUSH_S
        while self._open and self._clock.now() < deadline:
            if not self._channel.queue_bytes and self._writing_since is None:
                return self._end("closed", linger=True)
            await asyncio.sleep(0.002)
        return self._end("closed with unsent messages")

    def start(self) -> None:
        """Run the connection in a task. Nothing is received before the caller's next await."""
        self._runner = self._loop.create_task(self.run())

    async def run(self) -> None:
        """Serve the connection until it closes. Call only once."""
        if not self._open:  # Closed before its task started.
            return
        self._writer = self._loop.create_task(self._write())
        self._reader = self._loop.create_task(self._read())
        self._run_callback("on_open", self._handler.on_open, self)
        try:
            await self.closed.wait()
        except asyncio.CancelledError:
            self._end("stopped")
            raise

    # --- frame I/O ---

    async def _read(self) -> None:
        while self._open:
            try:
                frame = await self._wire.receive(FRAME_BYTES_MAX)
            except BadFrame:
                reason = "a frame is too large"
                logger.warning("closing the connection to %s: %s", self.peer, reason)
                self._end(reason)
                return
            except OSError:
                self._end("closed by the peer")
                return
            if self._quota is not None:
                await self._quota.wait()
            try:
                self._on_frame(frame)
            except Exception as error:
                logger.exception("a frame from %s could not be processed", self.peer)
                self._end(f"{type(error).__name__}: {error}")

    def _on_frame(self, frame: bytes) -> None:
        self.frames_received += 1
        try:
            for envelope in self._channel.receive(frame, now=self._clock.now()):
                self._receive(envelope)
        except BadFrame as error:
            logger.warning("closing the connection to %s: %s", self.peer, error)
            self._end(str(error))
            return
        if self._channel.queue_bytes:
            self._flush()
        self._arm_timer()

    def _receive(self, envelope: Envelope) -> None:
        if not self._open:
            return

        if isinstance(envelope, Reply):
            self._resolve(envelope.id, self._decoded(envelope.body))
        elif isinstance(envelope, Failure):
            self._resolve(envelope.id, remote_error(envelope))
        elif isinstance(envelope, Request):
            try:
                message = self._decoded(envelope.body)
            except BadFrame as error:
                if self.role not in _REFUSALS:
                    raise
                self._respond(envelope.id, envelope, _REFUSALS[self.role](str(error)))
                return

            if self._fast_path is not None:
                respond = partial(self._respond, envelope.id, message)
                if self._fast_path(self, message, respond):
                    return
            self._tasks[envelope.id] = self._loop.create_task(self._serve(envelope.id, message))
        else:
            assert isinstance(envelope, Push)
            self._run_callback("on_push", self._receive_push, self._decoded(envelope.body))

    def _receive_push(self, message: msgspec.Struct) -> None:
        try:
            self._handler.on_push(self, message)
        except RequestRefused as error:
            raise BadFrame(str(error)) from None

    def _decoded(self, body: msgspec.Raw) -> msgspec.Struct:
        try:
            return self._handler.decode(self.role, bytes(body))
        except Exception as error:
            # Any decoding failure is attributed to the peer.
            question = f"is the {self.role} running another version than {jobrunner.__version__}?"
            raise BadFrame(f"cannot decode message: {type(error).__name__}: {error}: {question}") from None

    async def _write(self) -> None:
        try:
            while True:
                frame = self._channel.next_frame()
                if frame is None:
                    self._writer_wakeup = self._loop.create_future()
                    await self._writer_wakeup
                    continue
                self._wire.send(frame)
                self._writing_since = self._clock.now()
                await self._wire.drain()
                self._writing_since = None
        except OSError as error:
            # Let the reader run first: the peer's last responses may have arrived together with the disconnect.
            self._loop.call_soon(self._end, f"{type(error).__name__}: {error}")

    def _flush(self) -> None:
        """Write the first frame of a loop iteration immediately, and coalesce later messages into one more frame.

        A master sends log entries and responses just before it blocks on fsync, which would also delay the writer task.
        """
        if self._writer_wakeup is None or self._writer_wakeup.done():
            # The writer is busy and will pick up the rest.
            return
        if self._has_written_in_iteration or self._channel.queue_bytes > _DIRECT_WRITE_BYTES or not self._is_idle():
            self._writer_wakeup.set_result(None)
        elif frame := self._channel.next_frame():
            self._has_written_in_iteration = True
            self._loop.call_soon(self._start_iteration)
            self._wire.send(frame)

    def _is_idle(self) -> bool:
        return not self._transport.is_closing() and self._transport.get_write_buffer_size() == 0

    def _start_iteration(self) -> None:
        self._has_written_in_iteration = False

    # --- incoming requests ---

    async def _serve(self, request: int, message: msgspec.Struct) -> None:
        outcome: msgspec.Struct | JobrunnerError
        try:
            outcome = await self._handler.on_request(self, message)
        except JobrunnerError as error:
            outcome = error
        except Exception:
            logger.exception("%s from %s failed", type(message).__name__, self.peer)
            outcome = ClusterUnavailable(f"{type(message).__name__} failed on the server; see its log")
        finally:
            self._tasks.pop(request, None)
        self._respond(request, message, outcome)

    def _respond(self, request: int, message: msgspec.Struct, outcome: msgspec.Struct | JobrunnerError) -> None:
        """Queue a response. The outbox coalesces the responses of one loop iteration into one frame."""
        if not self._open:
            return
        try:
            if isinstance(outcome, JobrunnerError):
                queued = self._channel.fail(request, outcome)
            else:
                queued = self._channel.reply_to(request, for_level(outcome, self.peer.level))
        except SpecError as error:
            logger.warning("%s from %s: %s", type(message).__name__, self.peer, error)
            queued = self._channel.fail(request, error)
        if not queued:
            self._end("the peer does not read its replies")
        else:
            self._outbox.add(self)

    # --- outgoing calls ---

    def _resolve(self, call: int, outcome: msgspec.Struct | JobrunnerError) -> None:
        future = self._futures.pop(call, None)
        if future is None or future.done():
            return
        if isinstance(outcome, JobrunnerError):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)

    def _arm_timer(self) -> None:
        if self._channel.earliest >= self._timer_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = self._channel.earliest
        # Event loops may fire a timer slightly early, which would force it to be rearmed.
        self._timer = self._loop.call_later(max(self._timer_at - self._clock.now(), 0) + 0.002, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = inf
        # The response may be in the frame that is arriving, or behind it.
        if self._wire.is_in_frame and self.liveness != self._liveness_at_deadline:
            self._liveness_at_deadline = self.liveness
            self._timer_at = -inf  # No new call may fire the timer sooner.
            self._timer = self._loop.call_later(_FRAME_STALL_S, self._on_timer)
            return

        expired = self._channel.expire(self._clock.now())
        for call, sent in expired.calls.items():
            problem = "did not respond in time" if sent else "did not accept the call in time"
            self._resolve(call, self._no_response_error(sent, problem))
        for request in expired.requests:
            if task := self._tasks.pop(request, None):
                task.cancel()
        self._arm_timer()

    def _no_response_error(self, sent: bool, problem: str) -> ClusterUnavailable:
        text = f"{self.peer} {problem}"
        if sent:
            return OutcomeUnknown(f"{text}; the request may or may not have been executed")
        return ClusterUnavailable(text)

    # --- shutdown ---

    def _end(self, reason: str, *, linger: bool = False) -> None:
        if not self._open:
            return
        self._open = False
        self.closed.set()
        logger.debug("connection to %s ended: %s", self.peer, reason)
        sent = self._channel.close()
        # A call that the channel no longer tracks was sent: its response arrived but will not be processed.
        for call in list(self._futures):
            self._resolve(call, self._no_response_error(sent.get(call, True), f"is gone ({reason})"))
        if self._timer is not None:
            self._timer.cancel()
        current = asyncio.current_task(self._loop)
        for task in (*self._tasks.values(), self._reader, self._writer):
            if task is not None and task is not current:
                task.cancel()
        self._tasks.clear()
        self._wire.close(linger=linger)
        if self._writer is not None:
            # `run` was called, and so was `on_open`.
            self._loop.call_soon(self._run_callback, "on_close", self._handler.on_close, self)

    def _run_callback(self, name: str, callback: Callable[..., object], *arguments: object) -> None:
        try:
            callback(*arguments)
        except BadFrame:
            raise
        except Exception:
            logger.exception("%s of the connection to %s failed", name, self.peer)


def _limit_unacknowledged(transport: asyncio.BaseTransport, timeout_ms: int) -> None:
    """Make the kernel drop connections to unreachable hosts instead of retransmitting for 15 minutes."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family in (sockets.AF_INET, sockets.AF_INET6):
        # Already closed; the reader will detect that.
        with contextlib.suppress(OSError):
            files_and_sockets.limit_unacknowledged(sock, timeout_ms)
