"""Messages between the agent, its fork servers and its slots: frames on Unix sockets of this host.

A frame is its length (4 bytes, little endian) and a struct in msgpack. File descriptors travel with the first byte of
their frame, so frames and descriptors arrive in the same order.

    agent ──► fork server:  AgentHello, StartForkServer, ImportModules, ForkSlot, KillChild, WarnChild
    agent ──► slot:         ImportModules if it waits for a job; ExecuteAttempt, on a socket of its own
    agent ◄── fork server:  ModulesImported, ImportFailed, ChildForked, ChildExited
    agent ◄── slot:         ModulesImported, ImportFailed, ProgressMade, InputFetched, Finished, LostInput

Both ends always run the same version: they are forked from one process.
"""

import array
import fcntl
import socket
import struct
import termios
import threading
from pathlib import Path
from typing import Any, Generic, TypeVar

import msgspec

from jobrunner import system
from jobrunner.ids import AttemptId, Token
from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import Ended, LossKind, Start
from jobrunner.rpc.tls import Certificates

_LENGTH = struct.Struct("<I")
_READ_BYTES = 262_144
FDS_MAX = 4
CAN_PREFETCH = system.CAN_WATCH_PIPE  # A slot must see whether the agent has read its output.
ATTEMPT_BYTES_MAX = 65_536  # Each attempt is one packet.
OUTPUTS_BYTES_MAX = 4_096  # In such a packet.


class IpcMessage(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    pass


# --- agent to fork server --------------------------------------------------------------------------------------------


class AgentHello(IpcMessage, frozen=True):
    """First message to the base fork server. It exits when the process `agent` dies."""

    agent: int


class StartForkServer(IpcMessage, frozen=True):
    """Fork a fork server that waits for a job. Descriptors: its socket, stdout and stderr."""

    child: int


class ImportModules(IpcMessage, frozen=True):
    """First message to a fork server or slot that waits for a job: import this job's modules."""

    code: str  # File of the code bundle.
    plan: str  # File of the plan.
    import_timeout_ms: int


class ForkSlot(IpcMessage, frozen=True):
    """Fork a slot. Descriptors: its socket, stdout, stderr, and the socket that brings its attempts.

    A slot of the base fork server imports `code` at its first attempt, or waits for ImportModules.
    """

    child: int
    code: str = ""
    waits: bool = False
    warm_up_directory: str = ""  # If set, a waiting slot warms up, and writes its files there.


class KillChild(IpcMessage, frozen=True):
    """Kill the process group of a child. ChildExited follows."""

    child: int


class WarnChild(IpcMessage, frozen=True):
    """Send a slot the signal that it has too much memory."""

    child: int


# --- fork server to agent --------------------------------------------------------------------------------------------


class ModulesImported(IpcMessage, frozen=True):
    """The job's modules are imported.

    No slot may be forked from this process if it has more than one of `threads`, or if the import has left
    `open_files`: forks would share their offsets and connections.
    """

    threads: int
    open_files: int = 0


class ImportFailed(IpcMessage, frozen=True):
    """The job's modules raised an error."""

    cause: EndCause
    message: str
    traceback: str


class ChildForked(IpcMessage, frozen=True):
    child: int
    pid: int


class ChildExited(IpcMessage, frozen=True):
    """A child and its process group are gone. `signal` is 0 unless a signal killed it.

    `error` says why it could not be started at all.
    """

    child: int
    status: int
    signal: int
    error: str = ""


# --- agent to slot ---------------------------------------------------------------------------------------------------


class Outputs(msgspec.Struct, frozen=True, array_like=True):
    """Encoded MapOutputs or Winners. Long ones are in a file."""

    file: str = ""
    data: bytes = b""

    def read(self) -> bytes:
        return Path(self.file).read_bytes() if self.file else self.data


class ExecuteAttempt(IpcMessage, frozen=True):
    """Run one attempt. It names files that hold all that the masters know: a slot never talks to them."""

    start: Start
    plan: str  # File of the JobPlan.
    directory: str  # The worker's directory. Block files are below it.
    scratch: str  # The slot's own directory, which may not exist yet. The agent deletes it when the slot has exited.
    directory_id: str
    cluster_token: str
    certificates: Certificates | None = None
    memory_bytes: int = 0  # Limit of the attempt; 0: none.
    outputs: Outputs = Outputs()  # The MapOutputs that it reads, or the Winners that it publishes.
    gpus: tuple[str, ...] = ()  # The slot's own. A slot keeps them for all its attempts.


# --- slot to agent ---------------------------------------------------------------------------------------------------


class ProgressMade(IpcMessage, frozen=True):
    token: Token


class InputFetched(IpcMessage, frozen=True):
    """The attempt has all its input on this host. Lost map output no longer affects it."""

    token: Token


class Finished(IpcMessage, frozen=True):
    """The attempt has ended, and the agent has read all that it wrote to stdout and stderr.

    A `spent` slot must run no other attempt: this one may have left state in the process.
    """

    report: Ended
    run_us: int = 0
    spent: bool = False


class LostInput(IpcMessage, frozen=True):
    """The attempt has ended because it could not read some map outputs."""

    token: Token
    lost: list[AttemptId]
    kind: LossKind
    message: str


ToForkServer = AgentHello | StartForkServer | ImportModules | ForkSlot | KillChild | WarnChild
ForkServerRequest = StartForkServer | ForkSlot | ImportModules
FromForkServer = ModulesImported | ImportFailed | ChildForked | ChildExited
AttemptEvent = ProgressMade | InputFetched | Finished | LostInput
FromSlot = AttemptEvent | ModulesImported | ImportFailed

encode = msgspec.msgpack.Encoder().encode
_T = TypeVar("_T")


def frame(message: IpcMessage) -> bytes:
    body = encode(message)
    return _LENGTH.pack(len(body)) + body


def has_unread_bytes(fd: int) -> bool:
    """Return whether a pipe holds bytes that nobody has read. `fd` is either end. False if this cannot be known."""
    count = array.array("i", [0])
    try:
        fcntl.ioctl(fd, termios.FIONREAD, count)
    except OSError:  # User code has closed it, or put something else in its place.
        return False
    return count[0] > 0


class FrameDecoder(Generic[_T]):
    """Cuts a stream of bytes into messages."""

    def __init__(self, kind: Any) -> None:
        self._decode = msgspec.msgpack.Decoder(kind).decode
        self._data = bytearray()

    def feed(self, data: bytes) -> list[_T]:
        self._data += data
        messages: list[_T] = []
        start = 0
        while len(self._data) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._data, start)
            end = start + _LENGTH.size + length
            if end > len(self._data):
                break
            messages.append(self._decode(bytes(self._data[start + _LENGTH.size : end])))
            start = end
        del self._data[:start]
        return messages


class MessageSocket(Generic[_T]):
    """The blocking end of a socket, for fork servers and slots. The agent's end is `child_io.Link`."""

    def __init__(self, sock: socket.socket, kind: Any) -> None:
        self.socket = sock
        self.fds: list[int] = []  # Received, in order, not yet taken.
        self.waiting: list[_T] = []  # Received, not yet taken.
        self._frames = FrameDecoder[_T](kind)
        self._sending = threading.Lock()

    def send(self, message: IpcMessage) -> None:
        """Send a whole frame. Any thread may call this."""
        with self._sending:
            self.socket.sendall(frame(message))

    def receive(self) -> list[_T] | None:
        """Wait for the next messages. Return at least one, or None if the other end is closed."""
        while not self.waiting:
            data, fds, _, _ = socket.recv_fds(self.socket, _READ_BYTES, FDS_MAX)
            self.fds += fds
            if not data:
                return None
            self.waiting = self._frames.feed(data)
        messages, self.waiting = self.waiting, []
        return messages

    def receive_one(self) -> _T | None:
        """Wait for the next message. Return None if the other end is closed."""
        messages = self.receive()
        if messages is None:
            return None
        self.waiting = messages[1:]
        return messages[0]

    def take_fds(self, count: int) -> list[int]:
        taken, self.fds = self.fds[:count], self.fds[count:]
        assert len(taken) == count, (taken, count)
        return taken
