"""The agent's non-blocking ends of the sockets and pipes to its children.

Every byte that a child writes to stdout or stderr goes to the log of the attempt that wrote it. A slot flushes
both before it reports an attempt, and the agent drains them before it sends the next one.
"""

import asyncio
import contextlib
import os
import socket
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

from jobrunner.engine.runtime import ipc
from jobrunner.support.system.portability import files_and_sockets
from jobrunner.worker.logs.capture import AttemptLog, StreamLog

_READ_BYTES = 262_144
_DRAIN_BYTES_MAX = 16 * 1_048_576  # Exceeds the kernel buffer of any socket or pipe.
_T = TypeVar("_T")

MakeLog = Callable[[], AttemptLog]


class ChildLink(Generic[_T]):
    """A message socket to a fork server or slot. Callbacks are invoked by the event loop or by `drain`."""

    def __init__(
        self, sock: socket.socket, kind: Any, on_message: Callable[[_T], None], on_closed: Callable[[], None]
    ) -> None:
        sock.setblocking(False)
        self._socket = sock
        self._frames: ipc.FrameDecoder[_T] = ipc.FrameDecoder(kind)  # `kind` is the type of incoming messages.
        self._on_message = on_message
        self._on_closed = on_closed
        self._received: deque[_T] = deque()
        self._unsent: deque[tuple[bytes, Sequence[int]]] = deque()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(sock.fileno(), self._read)
        self.open = True

    def send(self, message: ipc.IpcMessage, fds: Sequence[int] = ()) -> None:
        """Send a message, buffering it if the socket is full. Close `fds` once they are sent."""
        if not self.open:
            _close(fds)
            return
        self._unsent.append((ipc.frame(message), fds))
        if len(self._unsent) == 1:
            self._write()

    def drain(self) -> None:
        """Read everything that the peer has sent so far."""
        while self.open and self._read():
            pass

    def finish(self) -> None:
        """Half-close the socket. The peer reads the pending data, then EOF, and may still respond."""
        # Either end may be closed already.
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        if not self.open:
            return
        self.open = False
        self._loop.remove_reader(self._socket.fileno())
        self._loop.remove_writer(self._socket.fileno())
        self._socket.close()
        for _, fds in self._unsent:
            _close(fds)
        self._unsent.clear()

    def _read(self) -> bool:
        """Read and dispatch messages. Return whether there may be more."""
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError, InterruptedError:
            return False
        except OSError:
            data = b""
        self._received += self._frames.feed(data)
        # Callbacks may call `drain`. The queue preserves message order.
        while self._received:
            self._on_message(self._received.popleft())
        if not data and self.open:
            self.close()
            self._on_closed()
        return bool(data)

    def _write(self) -> None:
        while self._unsent:
            data, fds = self._unsent[0]
            try:
                if fds:
                    sent = socket.send_fds(self._socket, [data], list(fds))
                else:
                    sent = self._socket.send(data)
            except BlockingIOError, InterruptedError:
                self._loop.add_writer(self._socket.fileno(), self._write)
                return
            except OSError:
                # The peer is gone, which the next read will detect.
                sent = len(data)  # Drop the message.
            _close(fds)
            if sent < len(data):
                self._unsent[0] = (data[sent:], ())
            else:
                self._unsent.popleft()
        self._loop.remove_writer(self._socket.fileno())


class AttemptSocket:
    """A socket that delivers attempts to a slot. At most one attempt is in flight, so sending never blocks.

    The agent also holds the slot's end, so that it can determine whether a dead slot had read its attempt.
    """

    def __init__(self) -> None:
        self._agent_end, self._slot_end = files_and_sockets.packet_socketpair(ipc.ATTEMPT_BYTES_MAX)

    def duplicate_slot_end(self) -> int:
        return os.dup(self._slot_end.fileno())

    def send(self, run: ipc.ExecuteAttempt) -> None:
        self._agent_end.send(ipc.encode(run))

    def finish(self) -> None:
        """Tell the slot that no attempt follows."""
        self._agent_end.send(b"")

    def discard_unread(self) -> bool:
        """Discard the pending attempt if the slot has not read it. Return whether an attempt was discarded."""
        try:
            return bool(self._slot_end.recv(ipc.ATTEMPT_BYTES_MAX, socket.MSG_DONTWAIT))
        except BlockingIOError:
            return False

    def close(self) -> None:
        self._agent_end.close()
        self._slot_end.close()


class LogPipe:
    """The read end of a child's stdout or stderr."""

    def __init__(self, fd: int, on_data: Callable[[bytes], None]) -> None:
        os.set_blocking(fd, False)
        self._fd = fd
        self._on_data = on_data
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(fd, self._read)
        self._open = True

    def drain(self) -> None:
        bytes_read = 0
        while self._open and bytes_read < _DRAIN_BYTES_MAX:
            count = self._read()
            if not count:
                return
            bytes_read += count

    def close(self) -> None:
        if self._open:
            self._open = False
            self._loop.remove_reader(self._fd)
            os.close(self._fd)

    def _read(self) -> int:
        try:
            data = os.read(self._fd, _READ_BYTES)
        except BlockingIOError, InterruptedError:
            return 0
        except OSError:
            data = b""
        if data:
            self._on_data(data)
        else:
            self.close()
        return len(data)


class ChildOutput:
    """A child's stdout and stderr, and the log of its latest attempt or import, which is created on the first write."""

    def __init__(self, out: int, err: int) -> None:
        self._make_log: MakeLog | None = None
        self._log: AttemptLog | None = None
        self._out = LogPipe(out, lambda data: self._write(data, lambda log: log.stdout))
        self._err = LogPipe(err, lambda data: self._write(data, lambda log: log.stderr))

    def switch_log(self, make_log: MakeLog) -> None:
        """Complete the current log, and send further output to a new one."""
        if self._make_log is not None:
            self.drain()
        if self._log is not None:
            self._log.close()
        self._make_log = make_log
        self._log = None

    def log(self) -> AttemptLog | None:
        if self._log is None and self._make_log is not None:
            self._log = self._make_log()
        return self._log

    def tail(self) -> str:
        """Return the end of the current log."""
        self.drain()
        if self._log is None:
            return ""
        return self._log.tail.text()

    def drain(self) -> None:
        self._out.drain()
        self._err.drain()

    def close(self) -> None:
        self.drain()
        self._out.close()
        self._err.close()
        if self._log is not None:
            self._log.close()

    def _write(self, data: bytes, stream: Callable[[AttemptLog], StreamLog]) -> None:
        log = self.log()
        if log is not None:
            # A full disk loses log output but does not fail the attempt.
            with contextlib.suppress(OSError):
                stream(log).write(data)


def _close(fds: Sequence[int]) -> None:
    for fd in fds:
        os.close(fd)
