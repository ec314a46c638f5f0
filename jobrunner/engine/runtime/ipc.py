"""Messages between the agent, its fork servers and its slots, framed over Unix sockets.

A frame is a 4-byte little-endian length followed by a msgpack struct. File descriptors are attached to the first byte
of their frame, so frames and descriptors arrive in the same order.

    agent ──► fork server:  AgentHello, StartForkServer, ImportPandas, ImportModules, ForkSlot, KillChild, WarnChild
    agent ──► slot:         CallsGranted, InputLocated, InputMoved
                            and, on a separate socket, ExecuteAttempt
    agent ◄── fork server:  InstallationBegun, ModulesImported, ImportFailed, ChildForked, ChildExited
    agent ◄── slot:         ProgressMade, AttemptDelayed, InputArriving, InputStalled, InputWanted, CallsWanted,
                            AttemptFinished, PreloadFinished

Both ends always run the same version, because they are forked from the same process.
"""

import socket
import struct
import threading
from pathlib import Path
from typing import Any, Generic, TypeVar

import msgspec

from jobrunner.engine.shuffle.files.blocks import block_file
from jobrunner.protocol.map_outputs import ExpectedOwners
from jobrunner.protocol.rpc.tls import Certificates
from jobrunner.protocol.values import EndCause, TaskKind
from jobrunner.protocol.worker import Ended, LossKind, ReserveCalls, SlowFunction, Start
from jobrunner.support.ids import AttemptId, StageName, Token
from jobrunner.support.system.disk_limit import DiskLimit

_LENGTH = struct.Struct("<I")
_READ_BYTES = 262_144
FDS_MAX = 4

# Each ExecuteAttempt message is sent as one packet.
ATTEMPT_BYTES_MAX = 65_536

# Larger EncodedOutputs are passed in a file, to keep the packet small.
OUTPUTS_BYTES_MAX = 4_096


class IpcMessage(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    pass


# --- agent to fork server --------------------------------------------------------------------------------------------


class AgentHello(IpcMessage, frozen=True):
    """First message to the base fork server, the parent of all others. It exits when the agent dies."""

    agent: int  # The agent's pid.


class StartForkServer(IpcMessage, frozen=True):
    """Fork a spare fork server, which has no job yet. Attached file descriptors: its socket, stdout and stderr."""

    child: int  # The number by which messages refer to the new process. It is not a pid.


class ImportPandas(IpcMessage, frozen=True):
    """First message to the pandas server, which then forks the fork servers of jobs. It exits if the import fails."""

    import_timeout_ms: int


class ImportModules(IpcMessage, frozen=True):
    """First message to a spare fork server: import this job's modules."""

    code: str  # Path of the code bundle.
    plan: str  # Path of the plan.
    import_timeout_ms: int
    has_requirements: bool = False


class ForkSlot(IpcMessage, frozen=True):
    """Fork a slot. Attached file descriptors: its socket, stdout, stderr and its socket for ExecuteAttempt.

    A slot forked from the base fork server loads `imports` on its first attempt.
    """

    child: int
    imports: ImportModules | None = None


class KillChild(IpcMessage, frozen=True):
    """Kill a child's process group. The response is ChildExited."""

    child: int


class WarnChild(IpcMessage, frozen=True):
    """Signal a slot that it has exceeded its memory limit."""

    child: int


# --- fork server to agent --------------------------------------------------------------------------------------------


class InstallationBegun(IpcMessage, frozen=True):
    """The import must wait for the installation of the job's requirements."""


class ModulesImported(IpcMessage, frozen=True):
    """The job's modules were imported successfully.

    Slots must not be forked from this process if `threads` exceeds 1 or the import left `open_files`, whose offsets and
    connections the children would share.
    """

    threads: int
    open_files: int = 0


class ImportFailed(IpcMessage, frozen=True):
    cause: EndCause
    message: str
    traceback: str


class ChildForked(IpcMessage, frozen=True):
    child: int
    pid: int


class ChildExited(IpcMessage, frozen=True):
    """A child and its process group have exited. `signal` is 0 unless it was killed by a signal.

    `error` is set if the child could not be started.
    """

    child: int
    status: int
    signal: int
    error: str = ""


# --- agent to slot ---------------------------------------------------------------------------------------------------


class EncodedOutputs(msgspec.Struct, frozen=True, array_like=True):
    """The encoded locations of map outputs, or the attempts whose output to publish. Large data is in `file`."""

    file: str = ""
    data: bytes = b""

    def read(self) -> bytes:
        if self.file:
            return Path(self.file).read_bytes()
        return self.data


class ExecuteAttempt(IpcMessage, frozen=True):
    """Run one attempt. All data from the masters is in the message or its files: slots never contact the masters."""

    start: Start
    plan: str  # Path of the JobPlan.
    directory: str  # The worker directory, which contains the block files.
    scratch: str  # The slot's private directory. It may not exist yet. The agent deletes it after the slot exits.
    directory_id: str  # Identifies `directory`, so that the slot can tell which map output is local.
    cluster_token: str
    certificates: Certificates | None = None
    memory_bytes: int = 0  # The attempt's memory limit, or 0 for none.
    outputs: tuple[EncodedOutputs, ...] = ()  # The MapOutputs of each of `start.inputs`, or the Winners to publish.
    gpus: tuple[str, ...] = ()  # Assigned to the slot for its whole lifetime.
    thread_variables: tuple[str, ...] = ()  # Variables such as OMP_NUM_THREADS, to be set to the task's CPUs.
    finished: tuple[str, ...] = ()  # The directories in which to keep finished work. See AgentConfig.
    split: str = ""  # Path of the attempt's TaskSplit, if the list of input files is stored outside the plan.
    consecutive_failures: dict[str, int] = {}  # From the AttemptFinished of the attempt whose place this one takes.
    temporary: str = ""  # A directory that lasts as long as the slot. Its path is short enough for Unix sockets.
    disk_limit: DiskLimit = DiskLimit()

    @property
    def block_file(self) -> str:
        return block_file(f"{self.directory}/blocks", self.start.attempt, self.start.token)


class CallsGranted(IpcMessage, frozen=True):
    """The response to CallsWanted: permits for `count` calls starting in `delay_s`, or why the masters refuse."""

    delay_s: float
    count: int
    refusal: str = ""


class InputLocated(IpcMessage, frozen=True):
    """The response to InputWanted: the current MapOutputs of that stage."""

    outputs: EncodedOutputs


class InputMoved(IpcMessage, frozen=True):
    """The response to InputStalled: the maps whose output is known to be no longer on the expected worker."""

    numbers: list[int]


# --- slot to agent ---------------------------------------------------------------------------------------------------


class ProgressMade(IpcMessage, frozen=True):
    token: Token
    slow_function: SlowFunction | None = None


class InputArriving(IpcMessage, frozen=True):
    """The attempt has waited another `seconds` for data from other workers, and goes on waiting."""

    token: Token
    seconds: float


class AttemptDelayed(IpcMessage, frozen=True):
    """The attempt waits for a store, a service or a thread. It repeats the message if it still does after `seconds`."""

    token: Token
    reason: str
    seconds: float


class InputStalled(IpcMessage, frozen=True):
    """A worker that the attempt fetches from does not respond. The attempt repeats this while it waits."""

    token: Token
    expected: ExpectedOwners  # The workers on which the attempt expects the map outputs to be.


class InputWanted(IpcMessage, frozen=True):
    """The attempt has fetched all available output of a stage, and waits for the maps in `missing`.

    `lost` lists outputs that it could not read at their recorded location, all for the reason `kind`.
    """

    token: Token
    stage: StageName
    missing: list[int]
    lost: list[AttemptId]
    kind: LossKind


class CallsWanted(IpcMessage, frozen=True):
    """The attempt needs permits under a rate limit. A slot has one such request pending at most."""

    request: ReserveCalls


class AttemptFinished(IpcMessage, frozen=True):
    """The attempt has finished, and the slot has flushed its stdout and stderr.

    With `needs_new_process`, the slot must not be reused, because the attempt may have left state in it.
    """

    report: Ended
    kind: TaskKind
    run_us: int = 0
    needs_new_process: bool = False
    needs_closing: bool = False  # The slot has a `close_slot()` to run, so it should be asked to exit, not killed.
    consecutive_failures: dict[str, int] = {}  # By function, the records that have failed since its last success.
    has_pandas: bool = False  # The slot has imported or inherited pandas.


class PreloadFinished(IpcMessage, frozen=True):
    """The slot has loaded its models. If that fails, it exits instead."""

    needs_closing: bool


ForkServerRequest = StartForkServer | ForkSlot | ImportPandas | ImportModules
ToForkServer = AgentHello | ForkServerRequest | KillChild | WarnChild
FromForkServer = InstallationBegun | ModulesImported | ImportFailed | ChildForked | ChildExited
AttemptEvent = (
    ProgressMade | AttemptDelayed | InputArriving | InputStalled | InputWanted | CallsWanted | AttemptFinished
)
FromSlot = AttemptEvent | PreloadFinished
SlotResponse = CallsGranted | InputLocated | InputMoved

encode = msgspec.msgpack.Encoder().encode
_T = TypeVar("_T")


def frame(message: IpcMessage) -> bytes:
    body = encode(message)
    return _LENGTH.pack(len(body)) + body


class FrameDecoder(Generic[_T]):
    """An incremental decoder that splits a byte stream into messages."""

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
    """The blocking end of a socket, for fork servers and slots. The agent's end is `child_io.ChildLink`."""

    def __init__(self, sock: socket.socket, kind: Any) -> None:
        self.socket = sock
        self.fds: list[int] = []  # Received but not yet consumed, in order.
        self.waiting: list[_T] = []  # Received but not yet consumed.
        self._frames = FrameDecoder[_T](kind)
        self._send_lock = threading.Lock()

    def send(self, message: IpcMessage) -> None:
        """Send one frame. Thread-safe."""
        with self._send_lock:
            self.socket.sendall(frame(message))

    def receive(self) -> list[_T] | None:
        """Wait for the next messages. Return at least one, or None if the other end is closed."""
        while not self.waiting:
            data, fds, _, _ = socket.recv_fds(self.socket, _READ_BYTES, FDS_MAX)
            self.fds += fds
            if not data:
                return None
            self.waiting = self._frames.feed(data)
        messages = self.waiting
        self.waiting = []
        return messages

    def receive_one(self) -> _T | None:
        """Wait for the next message. Return None if the other end is closed."""
        messages = self.receive()
        if messages is None:
            return None
        self.waiting = messages[1:]
        return messages[0]

    def take_fds(self, count: int) -> list[int]:
        taken = self.fds[:count]
        self.fds = self.fds[count:]
        assert len(taken) == count, (taken, count)
        return taken
