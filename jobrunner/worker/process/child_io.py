"""The agent's ends of the sockets and pipes to its children. They never block the agent's loop.

Each byte that a child writes to stdout or stderr goes into the log of the attempt that wrote it. A slot with prefetched
attempts does not wait for the agent between two attempts. But the slot reports the end of an attempt only when all its
output is read. So while there is output to read, its writer is the first attempt whose end has not been received. If
such an end arrives just before the read, the agent looks at the pipe again.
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

from jobrunner import system
from jobrunner.ids import Token
from jobrunner.runtime import ipc
from jobrunner.worker.logs import AttemptLog, StreamLog

_READ_BYTES = 262_144
_DRAIN_BYTES_MAX = 16 * 1_048_576  # More than the kernel holds for one socket or pipe.
_T = TypeVar("_T")

MakeLog = Callable[[], AttemptLog]


class Link(Generic[_T]):
    """A message socket to a fork server or slot. The loop, or `drain`, calls the callbacks."""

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
        """Send a message, or queue it until the other end reads. Closes `fds` here once they are sent."""
        if not self.open:
            _close(fds)
            return
        self._unsent.append((ipc.frame(message), fds))
        if len(self._unsent) == 1:
            self._write()

    def drain(self) -> None:
        """Read all that the other end has sent. If it is dead, nothing can follow."""
        while self.open and self._read():
            pass

    def listen(self, on: bool) -> None:
        """Read messages as they arrive, or only in `drain`, which saves turns of the loop."""
        if self.open and on != self._listens:
            self._listens = on
            if on:
                self._loop.add_reader(self._socket.fileno(), self._read)
            else:
                self._loop.remove_reader(self._socket.fileno())

    def finish(self) -> None:
        """Send nothing more. The other end reads what was sent, then the end of the stream. It may still answer."""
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
        """Return whether there may be more to read."""
        try:
            data = self._socket.recv(_READ_BYTES)
        except (BlockingIOError, InterruptedError):
            return False
        except OSError:
            data = b""
        self._received += self._frames.feed(data)
        while self._received:  # A callback may call `drain`. The order of messages stays the same.
            self._on_message(self._received.popleft())
        if not data and self.open:
            self.close()
            self._on_closed()
        return bool(data)

    def _write(self) -> None:
        while self._unsent:
            data, fds = self._unsent[0]
            try:
                sent = socket.send_fds(self._socket, [data], list(fds)) if fds else self._socket.send(data)
            except (BlockingIOError, InterruptedError):
                self._loop.add_writer(self._socket.fileno(), self._write)
                return
            except OSError:  # The other end is gone. The next read finds this out.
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
    """A socket that brings attempts to a slot, which takes one at a time.

    The agent keeps the slot's end too, so it can take back what the slot has not taken.
    """

    def __init__(self) -> None:
        self._ours, self._theirs = system.packet_socketpair(ipc.ATTEMPT_BYTES_MAX)
        self._ours.setblocking(False)
        self._unsent: deque[bytes] = deque()  # Does not fit into the socket yet.
        self._loop = asyncio.get_running_loop()
        self._decode = msgspec.msgpack.Decoder(ipc.ExecuteAttempt).decode

    def other_end(self) -> int:
        """Return a new descriptor of the slot's end."""
        return os.dup(self._theirs.fileno())

    def send(self, run: ipc.ExecuteAttempt) -> None:
        self._unsent.append(ipc.encode(run))
        if len(self._unsent) == 1:
            self._write()

    def take_back(self) -> list[Token]:
        """Take back the attempts that the slot has not taken."""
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


# --- stdout and stderr -----------------------------------------------------------------------------------------------


class LogPipe:
    """The read end of a child's stdout or stderr."""

    def __init__(self, fd: int, take: Callable[[bytes], None], writer_is_known: Callable[[], bool]) -> None:
        """`writer_is_known` is asked, before each read, whether it is certain which attempt wrote the bytes."""
        os.set_blocking(fd, False)
        self._fd = fd
        self._take = take
        self._writer_is_known = writer_is_known
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(fd, self._readable)
        self._open = True

    def drain(self) -> None:
        """Read all that is in the pipe. The caller knows who wrote it."""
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
        """Look for bytes first, then ask who wrote them: until they are read, their writer cannot report its end."""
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
    """A child's stdout and stderr, and the logs of the attempts that it was sent, in order.

    A log is made when its attempt first writes something.
    """

    def __init__(self, out: int, err: int) -> None:
        self.read_messages: Callable[[], None] = lambda: None  # Reads the child's messages, which may end attempts.
        self._logs: deque[MakeLog] = deque()
        self._log: AttemptLog | None = None  # Of the first attempt.
        self._first_ended = False  # Nothing follows the first attempt yet. Late output still belongs to it.
        self._ended = 0
        self._out = LogPipe(out, lambda data: self._write(data, lambda log: log.stdout), self._writer_is_known)
        self._err = LogPipe(err, lambda data: self._write(data, lambda log: log.stderr), self._writer_is_known)

    @property
    def attempts(self) -> int:
        """Number of attempts that have not ended."""
        return len(self._logs) - self._first_ended

    def add_attempt(self, make_log: MakeLog) -> None:
        """The child will run another attempt, after those it already has."""
        if self._first_ended:
            self.drain()
            self._drop_first()
        self._logs.append(make_log)

    def end_attempt(self) -> None:
        """The first attempt has ended."""
        self._ended += 1
        if len(self._logs) > 1:
            self._drop_first()
        else:
            self._first_ended = True

    def remove_last(self, count: int) -> None:
        """The child will not run the last `count` attempts."""
        for _ in range(min(count, self.attempts)):
            self._logs.pop()

    def log(self) -> AttemptLog | None:
        """The log of the first attempt."""
        if self._log is None and self._logs:
            self._log = self._logs[0]()
        return self._log

    def tail(self) -> str:
        """The end of what the first attempt has written."""
        self.drain()
        return self._log.tail.text() if self._log is not None else ""

    def drain(self) -> None:
        """Read what is in the pipes. All of it belongs to the first attempt."""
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
        self._log, self._first_ended = None, False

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
            except OSError:  # A full disk costs the log, not the attempt.
                return


def _is_at_end(pipe: int) -> bool:
    """Return whether everything is read and nobody can write any more."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    is_closed = any(events & select.POLLHUP for _, events in poll.poll(0))
    return is_closed and not ipc.has_unread_bytes(pipe)  # macOS sets POLLIN at the end too.


def _close(fds: Sequence[int]) -> None:
    for fd in fds:
        os.close(fd)
