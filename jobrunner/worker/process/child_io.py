"""The agent's non-blocking ends of the sockets and pipes to its children.

Every byte that a child writes to stdout or stderr goes to the log of the attempt that wrote it. A slot with prefetched
attempts does not wait for the agent between attempts, but it reports an attempt only after its output is drained.
Unread output therefore belongs to the first attempt whose report has not been received. If a report arrives just before
a read, the agent checks the pipe again.
"""

import asyncio
import contextlib
import os
import select
import socket
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

import msgspec

from jobrunner.engine.runtime import ipc
from jobrunner.support.ids import Token
from jobrunner.support.system import portability
from jobrunner.worker.logs import AttemptLog, StreamLog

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
        self._frames: ipc.FrameDecoder[_T] = ipc.FrameDecoder(kind)
        self._on_message = on_message
        self._on_closed = on_closed
        self._received: deque[_T] = deque()
        self._unsent: deque[tuple[bytes, Sequence[int]]] = deque()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(sock.fileno(), self._read)
        self._listens = True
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

    def listen(self, on: bool) -> None:
        """Choose between reading messages as they arrive and only in `drain`, which saves loop iterations."""
        if self.open and on != self._listens:
            self._listens = on
            if on:
                self._loop.add_reader(self._socket.fileno(), self._read)
            else:
                self._loop.remove_reader(self._socket.fileno())

    def finish(self) -> None:
        """Half-close the socket. The peer reads the pending data, then EOF, and may still respond."""
        if self.open:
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
        except (BlockingIOError, InterruptedError):
            return False
        except OSError:
            data = b""
        self._received += self._frames.feed(data)
        while self._received:  # Callbacks may call `drain`. The queue preserves message order.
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
            except (BlockingIOError, InterruptedError):
                self._loop.add_writer(self._socket.fileno(), self._write)
                return
            except OSError:  # The peer is gone, which the next read will detect.
                _close(fds)
                self._unsent.popleft()
                continue
            _close(fds)
            if sent < len(data):
                self._unsent[0] = (data[sent:], ())
            else:
                self._unsent.popleft()
        self._loop.remove_writer(self._socket.fileno())


class AttemptQueue:
    """A socket that delivers attempts to a slot, one at a time.

    The agent also holds the slot's end, so that it can recall attempts that the slot has not read.
    """

    def __init__(self) -> None:
        self._ours, self._theirs = portability.packet_socketpair(ipc.ATTEMPT_BYTES_MAX)
        self._ours.setblocking(False)
        self._unsent: deque[bytes] = deque()  # Attempts that do not fit in the socket buffer yet.
        self._loop = asyncio.get_running_loop()
        self._decode = msgspec.msgpack.Decoder(ipc.ExecuteAttempt).decode

    def other_end(self) -> int:
        """Return a duplicate descriptor for the slot's end."""
        return os.dup(self._theirs.fileno())

    def send(self, run: ipc.ExecuteAttempt) -> None:
        self._unsent.append(ipc.encode(run))
        if len(self._unsent) == 1:
            self._write()

    def recall(self) -> list[Token]:
        """Remove the attempts that the slot has not read, and return their tokens."""
        taken: list[bytes] = []
        with contextlib.suppress(BlockingIOError):
            while True:
                taken.append(self._theirs.recv(ipc.ATTEMPT_BYTES_MAX, socket.MSG_DONTWAIT))
        taken += self._unsent
        self._unsent.clear()
        return [self._decode(data).start.token for data in taken]

    def close(self) -> None:
        self._loop.remove_writer(self._ours.fileno())
        self._ours.close()
        self._theirs.close()

    def _write(self) -> None:
        try:
            while self._unsent:
                self._ours.send(self._unsent[0])
                self._unsent.popleft()
        except (BlockingIOError, InterruptedError):
            self._loop.add_writer(self._ours.fileno(), self._write)
        else:
            self._loop.remove_writer(self._ours.fileno())


class LogPipe:
    """The read end of a child's stdout or stderr."""

    def __init__(self, fd: int, take: Callable[[bytes], None], writer_is_known: Callable[[], bool]) -> None:
        """`writer_is_known` is called before each read to check that the bytes can be attributed to an attempt."""
        os.set_blocking(fd, False)
        self._fd = fd
        self._take = take
        self._writer_is_known = writer_is_known
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(fd, self._readable)
        self._open = True

    def drain(self) -> None:
        """Read everything in the pipe. The caller must know which attempt wrote it."""
        taken = 0
        while self._open and taken < _DRAIN_BYTES_MAX:
            count = self._read()
            if not count:
                return
            taken += count

    def close(self) -> None:
        if self._open:
            self._open = False
            self._loop.remove_reader(self._fd)
            os.close(self._fd)

    def _readable(self) -> None:
        """Check for data before identifying the writer, which cannot report completion until the data is read."""
        while self._open and ipc.has_unread_bytes(self._fd):
            if self._writer_is_known():
                self._read()
                return
        if self._open and _is_at_end(self._fd):
            self.close()

    def _read(self) -> int:
        try:
            data = os.read(self._fd, _READ_BYTES)
        except (BlockingIOError, InterruptedError):
            return 0
        except OSError:
            data = b""
        if data:
            self._take(data)
        else:
            self.close()
        return len(data)


class ChildOutput:
    """A child's stdout and stderr, and the logs of the attempts dispatched to it, in order.

    Each log is created on its attempt's first write.
    """

    def __init__(self, out: int, err: int) -> None:
        self.read_messages: Callable[[], None] = lambda: None  # Reads the child's messages, which may finish attempts.
        self._logs: deque[MakeLog] = deque()
        self._log: AttemptLog | None = None  # Log of the first attempt.
        self._first_ended = False  # The first attempt finished with no successor, so late output is still its own.
        self._ended = 0
        self._out = LogPipe(out, lambda data: self._write(data, lambda log: log.stdout), self._writer_is_known)
        self._err = LogPipe(err, lambda data: self._write(data, lambda log: log.stderr), self._writer_is_known)

    @property
    def attempts(self) -> int:
        """Number of unfinished attempts."""
        if self._first_ended:
            return len(self._logs) - 1
        return len(self._logs)

    def add_attempt(self, make_log: MakeLog) -> None:
        """Append an attempt to the child's queue."""
        if self._first_ended:
            self.drain()
            self._drop_first()
        self._logs.append(make_log)

    def end_attempt(self) -> None:
        """Mark the first attempt as finished."""
        self._ended += 1
        if len(self._logs) > 1:
            self._drop_first()
        else:
            self._first_ended = True

    def remove_last(self, count: int) -> None:
        """Remove the last `count` attempts, which the child will not run."""
        for _ in range(min(count, self.attempts)):
            self._logs.pop()

    def log(self) -> AttemptLog | None:
        """Return the log of the first attempt."""
        if self._log is None and self._logs:
            self._log = self._logs[0]()
        return self._log

    def tail(self) -> str:
        """Return the tail of the first attempt's output."""
        self.drain()
        if self._log is None:
            return ""
        return self._log.tail.text()

    def drain(self) -> None:
        """Drain both pipes into the first attempt's log."""
        self._out.drain()
        self._err.drain()

    def close(self) -> None:
        self.drain()
        self._out.close()
        self._err.close()
        if self._log is not None:
            self._log.close()

    def _drop_first(self) -> None:
        self._logs.popleft()
        if self._log is not None:
            self._log.close()
        self._log = None
        self._first_ended = False

    def _writer_is_known(self) -> bool:
        if self.attempts <= 1:
            return True
        before = self._ended
        self.read_messages()
        return self._ended == before

    def _write(self, data: bytes, stream: Callable[[AttemptLog], StreamLog]) -> None:
        log = self.log()
        if log is not None:
            try:
                stream(log).write(data)
            except OSError:  # A full disk loses log output but does not fail the attempt.
                return


def _is_at_end(pipe: int) -> bool:
    """Return whether the pipe is empty and all writers have closed it."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    is_closed = any(events & select.POLLHUP for _, events in poll.poll(0))
    return is_closed and not ipc.has_unread_bytes(pipe)  # macOS also sets POLLIN at EOF.


def _close(fds: Sequence[int]) -> None:
    for fd in fds:
        os.close(fd)
