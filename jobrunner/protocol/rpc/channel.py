"""The wire protocol, and the I/O-free state of a connection: request ids, deadlines, limits and frame encoding.

Each end of a connection has a channel. Outgoing envelopes wait in a queue with a byte limit. `next_frame` coalesces
them into one frame, so a burst costs a single write. A call counts as sent once its frame is dequeued. If the
connection is lost before that, the call was not executed; after that, its outcome is unknown.
"""

import heapq
from collections import deque
from math import inf
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from jobrunner.support.encoding.big_integers import BigIntegerEncoder
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError, SpecError, error_from_wire

# --- envelopes -------------------------------------------------------------------------------------------------------
# Envelope bodies are opaque here; other packages define them.
#
# The caller sends `OpeningFrame`, with the cluster token, and the server responds with `OpeningResponse`. If the token
# is accepted and no path was requested, the caller sends `Hello`. The server responds with `Welcome`, or with
# `Rejection` and closes the connection. Both sides then exchange msgpack arrays of envelopes.

PROTOCOL = 1  # Increment on changes that older peers cannot understand.

Role = Literal["master", "bulk", "worker", "client"]
ROLES: frozenset[str] = frozenset(("master", "bulk", "worker", "client"))

# One day. To wait longer, resend the request.
DEADLINE_MS_MAX = 86_400_000

ID_MAX = (1 << 63) - 1
FRAME_BYTES_MAX = 1 << 20  # The largest message between processes.

# The size limit for the items in one page of a long response.
PAGE_BYTES = FRAME_BYTES_MAX // 2

# A larger request gets the time to cross a link of this speed, in addition to its timeout.
_LARGE_REQUEST_BYTES = 16_384
_BYTES_PER_S_MIN = 4_096

# Unsent bytes per connection before messages are dropped.
QUEUE_BYTES_MAX = 8 << 20

CALLS_MAX = 4_096  # Outstanding calls per connection.

# Keeps the first byte of the length prefix 0, which distinguishes RPC from HTTP.
OPENING_BYTES_MAX = 8_192


class OpeningFrame(msgspec.Struct, frozen=True):
    """The first frame of a connection."""

    cluster_token: str
    address: str  # The server's address, as the caller knows it.
    path: str = ""  # The path of a value (bytes, such as a blob) to fetch or a stream to open, or "" to make calls.


class OpeningResponse(msgspec.Struct, frozen=True):
    """The response to `OpeningFrame`. A value follows it as `size` plain bytes, since it may not fit in a frame."""

    status: int  # As in HTTP.
    size: Annotated[int, msgspec.Meta(ge=0)] = 0


class Hello(msgspec.Struct, frozen=True, tag="hello", tag_field="type"):
    """The caller's handshake. Unknown fields are ignored so that callers with a newer protocol get a clear error."""

    protocol: int
    cluster_id: str
    role: str  # One of ROLES. "bulk" is a master's second connection, for large messages.
    identity: str  # UUID of the master's or worker's directory (32 hex digits), or "" for a client.
    name: str  # Display name, such as "worker-2".
    expects: str = ""  # The expected server identity, or "" for any.
    address: str = ""  # A calling master's listen address, for servers that do not know it yet.
    # The caller's consensus protocol and commit quorum, which are checked only for masters.
    consensus: tuple[str, int] = ("raft", 0)
    level: int = 2  # See levels.py. Releases before 0.3.0 do not send it.


class Welcome(msgspec.Struct, frozen=True, tag="welcome", tag_field="type"):
    protocol: int
    cluster_id: str
    role: str
    identity: str
    name: str
    level: int = 2


class Rejection(msgspec.Struct, frozen=True, tag="rejection", tag_field="type"):
    """Handshake response that rejects the caller. The rejection is permanent unless `for_now` is set."""

    reason: str
    for_now: bool = False


class Request(msgspec.Struct, frozen=True, array_like=True, tag=0, forbid_unknown_fields=True):
    """A request. `id` is unique per connection. The caller stops waiting after `deadline_ms`."""

    id: Annotated[int, msgspec.Meta(ge=1, le=ID_MAX)]
    deadline_ms: Annotated[int, msgspec.Meta(ge=0, le=DEADLINE_MS_MAX)]
    body: msgspec.Raw


class Reply(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    id: int
    body: msgspec.Raw


class Failure(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    """An error response. `kind` is the name of a class in errors.py."""

    id: int
    kind: str
    message: str
    fields: dict[str, Any]


class Push(msgspec.Struct, frozen=True, array_like=True, tag=3, forbid_unknown_fields=True):
    """A one-way message with best-effort delivery."""

    body: msgspec.Raw


Envelope = Request | Reply | Failure | Push


# --- channel ---------------------------------------------------------------------------------------------------------

# Size limit for frames with several envelopes. A larger frame would delay its first envelope.
_COALESCE_BYTES = 65_536
_ENVELOPE_BYTES = 32  # Upper bound on the frame and envelope overhead of a body.
_RESERVED_FIELDS = frozenset(("self", "message", "args", "fields", "with_traceback", "add_note", "exit_status"))

# Characters of the message to keep if an error does not fit in a frame.
_FAILURE_TEXT_MAX = 8_192


class BadFrame(Exception):
    """A protocol violation by the peer. The connection must be closed."""


class ExpiredCalls(NamedTuple):
    """Calls and requests past their deadline. `calls` maps each outgoing call to whether it was sent."""

    calls: dict[int, bool]
    requests: list[int]


class _QueuedEnvelope(NamedTuple):
    """An encoded envelope. `call` is the request id, or 0 for other envelopes."""

    call: int
    data: bytes


class RequestTimeouts:
    """A deadline heap with lazy deletion. It is rebuilt once most of its entries are stale."""

    def __init__(self) -> None:
        self.by_id: dict[int, float] = {}
        self._heap: list[tuple[float, int]] = []

    def add(self, key: int, deadline: float) -> None:
        self.by_id[key] = deadline
        if len(self._heap) > 2 * len(self.by_id) + 64:
            self._heap = [(when, live_key) for live_key, when in self.by_id.items()]
            heapq.heapify(self._heap)
        else:
            heapq.heappush(self._heap, (deadline, key))

    def remove(self, key: int) -> bool:
        return self.by_id.pop(key, None) is not None

    def first(self) -> float:
        """Return the earliest deadline, or infinity."""
        while self._heap and self.by_id.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        if self._heap:
            return self._heap[0][0]
        return inf

    def pop_expired(self, now: float) -> list[int]:
        expired: list[int] = []
        while self.first() <= now:
            key = heapq.heappop(self._heap)[1]
            del self.by_id[key]
            expired.append(key)
        return expired


class Channel:
    """The outstanding calls (outgoing) and requests (incoming) of one connection. `now` is in monotonic seconds."""

    def __init__(self, *, frame_bytes_max: int, queue_bytes_max: int, calls_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.queue_bytes_max = queue_bytes_max
        self.calls_max = calls_max
        self.queue_bytes = 0
        self.earliest = inf  # Lower bound on the next deadline. `expire` makes it exact.
        self._queue: deque[_QueuedEnvelope] = deque()
        self._calls = RequestTimeouts()  # Outgoing calls awaiting a response.
        self._unsent: set[int] = set()  # Calls that are still in the queue.
        self._requests = RequestTimeouts()  # Incoming requests awaiting a response.
        self._last_id = 0
        self._encoder = BigIntegerEncoder()
        self._failure_encoder = msgspec.msgpack.Encoder(enc_hook=str)
        self._decoder = msgspec.msgpack.Decoder(list[Envelope])

    # --- sending ---

    def call(self, message: msgspec.Struct | bytes, *, now: float, timeout_s: float) -> int:
        """Queue a request and return its id.

        Raises SpecError if it does not fit in a frame, or ClusterUnavailable if too many calls are outstanding or the
        queue is full.
        """
        if len(self._calls.by_id) >= self.calls_max:
            raise ClusterUnavailable(f"{self.calls_max} calls are outstanding on this connection")
        call = self._last_id + 1
        body = self._body(message)
        if len(body) > _LARGE_REQUEST_BYTES:
            timeout_s += len(body) / _BYTES_PER_S_MIN
        deadline_ms = min(max(round(timeout_s * 1000), 0), DEADLINE_MS_MAX)
        if not self._enqueue(self._encoder.encode(Request(call, deadline_ms, body)), call=call):
            raise ClusterUnavailable(f"{self.queue_bytes} bytes are queued on this connection")
        self._last_id = call
        self._unsent.add(call)
        self._set_deadline(self._calls, call, now + deadline_ms / 1000)
        return call

    def forget(self, call: int) -> bool:
        """Abandon a call, dropping it if it is still queued. Return True if it was already sent."""
        self._calls.remove(call)
        sent = call not in self._unsent
        self._unsent.discard(call)
        return sent

    def push(self, message: msgspec.Struct | bytes) -> bool:
        """Queue a one-way message. Return False if the queue is full. Raises SpecError if it is too large."""
        return self._enqueue(self._encoder.encode(Push(self._body(message))))

    def reply_to(self, request: int, message: msgspec.Struct | bytes) -> bool:
        """Queue the reply to a request. Return False if the queue is full. Raises SpecError if it is too large."""
        data = self._encoder.encode(Reply(request, self._body(message)))
        return not self._requests.remove(request) or self._enqueue(data)

    def fail(self, request: int, error: JobrunnerError) -> bool:
        """Queue an error response, truncated to fit in a frame. Return False if the queue is full."""
        return not self._requests.remove(request) or self._fail(request, error)

    def next_frame(self) -> bytes | None:
        """Return the next frame to write, or None. Its calls now count as sent."""
        chunks: list[msgspec.Raw] = []
        size = 0
        while self._queue:
            call, data = self._queue[0]
            abandoned = call and call not in self._unsent
            if chunks and not abandoned and size + len(data) > _COALESCE_BYTES:
                break
            self._queue.popleft()
            self.queue_bytes -= len(data)
            if abandoned:
                continue
            self._unsent.discard(call)
            chunks.append(msgspec.Raw(data))
            size += len(data)
        if not chunks:
            return None
        return self._encoder.encode(chunks)

    # --- receiving ---

    def receive(self, frame: bytes, *, now: float) -> list[Envelope]:
        """Decode a frame and return its requests, responses and pushes in order.

        Responses to abandoned calls are dropped, and requests over the limit are rejected. Raises BadFrame.
        """
        if len(frame) > self.frame_bytes_max:
            raise BadFrame(f"a frame of {len(frame)} bytes (the limit is {self.frame_bytes_max})")
        try:
            envelopes = self._decoder.decode(frame)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise BadFrame(f"not a frame: {error}") from None
        return [envelope for envelope in envelopes if self._accept(envelope, now)]

    def _accept(self, envelope: Envelope, now: float) -> bool:
        if isinstance(envelope, Push):
            return True
        if not isinstance(envelope, Request):
            return envelope.id not in self._unsent and self._calls.remove(envelope.id)
        if envelope.id in self._requests.by_id:
            raise BadFrame(f"request {envelope.id} is already in progress")
        if len(self._requests.by_id) >= self.calls_max:
            refusal = ClusterUnavailable(f"{self.calls_max} calls from this peer are outstanding")
            if not self._fail(envelope.id, refusal):
                raise BadFrame("sends requests without reading replies")
            return False
        self._set_deadline(self._requests, envelope.id, now + envelope.deadline_ms / 1000)
        return True

    # --- deadlines and shutdown ---

    def expire(self, now: float) -> ExpiredCalls:
        """Remove expired calls and requests. An expired call that is still queued is never sent."""
        expired = ExpiredCalls(
            {call: self.forget(call) for call in self._calls.pop_expired(now)}, self._requests.pop_expired(now)
        )
        self.earliest = min(self._calls.first(), self._requests.first())
        return expired

    def close(self) -> dict[int, bool]:
        """Clear all state. Return the outstanding calls, each mapped to whether it was sent."""
        calls = {call: call not in self._unsent for call in self._calls.by_id}
        self._queue.clear()
        self.queue_bytes = 0
        self._unsent.clear()
        self._calls = RequestTimeouts()
        self._requests = RequestTimeouts()
        self.earliest = inf
        return calls

    def _set_deadline(self, deadlines: RequestTimeouts, key: int, deadline: float) -> None:
        deadlines.add(key, deadline)
        if deadline < self.earliest:
            self.earliest = deadline

    def _body(self, message: msgspec.Struct | bytes) -> msgspec.Raw:
        if isinstance(message, bytes):
            kind = "message"
            body = message
        else:
            kind = type(message).__name__
            body = self._encoder.encode(message)
        if len(body) + _ENVELOPE_BYTES > self.frame_bytes_max:
            raise SpecError(f"a {kind} of {len(body)} bytes does not fit a frame of {self.frame_bytes_max}")
        return msgspec.Raw(body)

    def _fail(self, request: int, error: JobrunnerError) -> bool:
        kind = type(error).__name__
        try:
            data = self._failure_encoder.encode(Failure(request, kind, error.message, error.fields))
        except TypeError, ValueError, OverflowError, RecursionError:
            # msgpack cannot encode one of the fields.
            data = b""
        if not data or len(data) + _ENVELOPE_BYTES > self.frame_bytes_max:
            text = error.message[:_FAILURE_TEXT_MAX].encode(errors="replace").decode()
            data = self._encoder.encode(Failure(request, kind, text, {}))
        return self._enqueue(data)

    def _enqueue(self, data: bytes, *, call: int = 0) -> bool:
        if self._queue and self.queue_bytes + len(data) > self.queue_bytes_max:
            return False
        self.queue_bytes += len(data)
        self._queue.append(_QueuedEnvelope(call, data))
        return True


def remote_error(failure: Failure) -> JobrunnerError:
    """Reconstruct the error that the peer raised, omitting fields that are not valid attribute names."""
    fields = {
        name: value
        for name, value in failure.fields.items()
        if name.isidentifier() and not name.startswith("_") and name not in _RESERVED_FIELDS
    }
    return error_from_wire(failure.kind, failure.message, fields)
